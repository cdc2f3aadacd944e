//! Drains a request body that its handler did not read.
//!
//! A rejected request's body is not read. Over HTTP/2, a stream reset then follows the response (RFC 9113, 8.1), and
//! some clients drop the response because of it: curl reports `Stream error in the HTTP/2 framing layer`. Over
//! HTTP/1, hyper closes the connection without notice, so that the client's next request fails. The rest of the body is
//! therefore discarded in the background, without delaying the response. Called by `server`.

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

/// How much is discarded at most: the amount that hyper lets a client send before the body is read.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// Timeout for draining.
const UNREAD_DEADLINE: Duration = Duration::from_secs(5);

/// A body that is drained when dropped. The connection's stream limit bounds how many are drained at once.
struct Unread(Option<Incoming>);

impl HttpBody for Unread {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.get_mut().0 {
            Some(body) => Pin::new(body).poll_frame(context),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or_else(SizeHint::default, HttpBody::size_hint)
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        if let Some(body) = self.0.take()
            && !body.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(discard(body));
        }
    }
}

/// Wraps the request's body so that it is drained on drop, if the client would otherwise see a reset.
pub fn read_to_the_end(request: Request<Incoming>) -> Request<Body> {
    // Reading would send `100 Continue` to an HTTP/1 client that is still waiting for permission to send the body.
    let is_sending = request.version() == Version::HTTP_2 || !request.headers().contains_key(EXPECT);
    request.map(|body| match is_sending && !body.is_end_stream() {
        true => Body::new(Unread(Some(body))),
        false => Body::new(body),
    })
}

async fn discard(mut body: Incoming) {
    let read = async {
        let mut bytes = 0;
        while bytes < UNREAD_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            bytes += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // A client that sends more, or more slowly, has received the response long before the reset.
    let _ = tokio::time::timeout(UNREAD_DEADLINE, read).await;
}
