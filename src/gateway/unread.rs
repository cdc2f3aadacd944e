//! Drains a request body that its handler did not read.
//!
//! A rejected request's body is not read. Over HTTP/2, a stream reset then follows the response (RFC 9113, 8.1), and
//! some clients drop the response because of it: curl reports `Stream error in the HTTP/2 framing layer`. Over
//! HTTP/1, hyper closes the connection without notice, so that a client that is still sending sees a broken pipe instead
//! of the response (RFC 9112, 9.6). The rest of the body is therefore discarded in the background, whatever its size,
//! without delaying the response. Called by `server`.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::{Request, Version};
use tokio::runtime::Handle;
use tokio::time::timeout;

/// How long the rest is discarded, in all and without data: nginx's `lingering_time` and `lingering_timeout`.
const UNREAD_DEADLINE: Duration = Duration::from_secs(30);
const UNREAD_SILENCE: Duration = Duration::from_secs(5);

/// A body that is drained when dropped. The connection's stream limit bounds how many are drained at once.
struct Unread {
    body: Option<Incoming>,
    /// False while an HTTP/1 client waits for `100 Continue`, which the first read sends.
    is_sending: bool,
}

impl HttpBody for Unread {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let this = self.get_mut();
        this.is_sending = true;
        match &mut this.body {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        if let Some(body) = self.body.take()
            && self.is_sending
            && !body.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(discard(body));
        }
    }
}

/// Wraps the request's body so that it is drained on drop, if the client would otherwise see a reset.
pub fn read_to_the_end(request: Request<Incoming>) -> Request<Body> {
    let is_sending = request.version() == Version::HTTP_2 || !request.headers().contains_key(EXPECT);
    request.map(|body| match body.is_end_stream() {
        true => Body::new(body),
        false => Body::new(Unread { body: Some(body), is_sending }),
    })
}

async fn discard(mut body: Incoming) {
    let read = async { while let Ok(Some(Ok(_))) = timeout(UNREAD_SILENCE, body.frame()).await {} };
    // A client that sends for longer has received the response long before the reset.
    let _ = timeout(UNREAD_DEADLINE, read).await;
}
