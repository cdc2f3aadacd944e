//! What is left of a request's body when nobody wants it any more.
//!
//! Who refuses a request does not read it. Over HTTP/2 a reset of the stream then follows the answer (RFC 9113, 8.1), and some clients drop the
//! answer for that: curl says `Stream error in the HTTP/2 framing layer`. So the rest is read beside the answer, which never waits for it, and thrown
//! away. With HTTP/1 hyper itself sees to it. Called by `server`.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::{Request, Version};
use tokio::runtime::Handle;

/// Most that is read and thrown away: as much as hyper lets a client send before anybody reads.
const UNREAD_BYTES_MAX: usize = 1024 * 1024;
/// For how long.
const UNREAD_DEADLINE: Duration = Duration::from_secs(5);

/// A body whose rest is read when it is dropped. At most as many are being read at once as their connections may have streams.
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

/// The same request. Where its client must not see a reset, its body is read whoever drops it.
pub fn read_to_the_end(request: Request<Incoming>) -> Request<Body> {
    let is_http2 = request.version() == Version::HTTP_2;
    request.map(|body| match is_http2 && !body.is_end_stream() {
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
    // Who sends more, or more slowly, has had the answer for long when the reset comes.
    let _ = tokio::time::timeout(UNREAD_DEADLINE, read).await;
}
