//! Drains a request body that its handler did not read, for the API server and the Ingress.
//!
//! A rejected request's body is not read. Over HTTP/2, a stream reset then follows the response (RFC 9113, 8.1), and
//! some clients drop the response because of it: curl reports `Stream error in the HTTP/2 framing layer`. Over
//! HTTP/1, hyper closes the connection without notice, so that a client that is still sending sees a broken pipe instead
//! of the response (RFC 9112, 9.6). The rest of the body is therefore discarded in the background, whatever its size,
//! without delaying the response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::Version;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// How long the rest is discarded, in all and without data: nginx's `lingering_time` and `lingering_timeout`.
pub const LINGER: Duration = Duration::from_secs(30);
pub const LINGER_SILENCE: Duration = Duration::from_secs(5);

type Drain = Box<dyn FnOnce(Incoming) -> BoxFuture<'static, ()> + Send + Sync>;

/// A body that can be drained when dropped. The connection's stream limit bounds how many are drained at once.
pub struct RequestBody {
    body: Option<Incoming>,
    /// `None` if the rest is simply dropped, or there is none.
    drain: Option<Drain>,
    /// False while an HTTP/1 client waits for `100 Continue`, which the first read sends.
    is_sending: bool,
}

impl RequestBody {
    /// A body whose rest is simply dropped.
    pub fn new(body: Incoming) -> Self {
        Self { body: Some(body), drain: None, is_sending: true }
    }

    /// A body whose rest is passed to `drain`, in a task of its own.
    pub fn drained<F>(head: &Parts, body: Incoming, drain: impl FnOnce(Incoming) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let is_sending = head.version == Version::HTTP_2 || !head.headers.contains_key(EXPECT);
        let drain: Drain = Box::new(|rest| drain(rest).map(drop).boxed());
        Self { body: Some(body), drain: Some(drain), is_sending }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        self.is_sending = true;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };

        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.drain = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some((drain, body)) = self.drain.take().zip(self.body.take())
            && self.is_sending
            && !body.is_end_stream()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(drain(body));
        }
    }
}

/// Reads and drops a body. Returns whether it has ended in time.
pub async fn discard(mut body: Incoming) -> bool {
    let reading = async {
        // Once it has responded, hyper ends a body with a length only when the next request arrives.
        while !body.is_end_stream() {
            match timeout(LINGER_SILENCE, body.frame()).await {
                Ok(Some(Ok(_))) => {}
                Ok(None) => return true,
                Ok(Some(Err(_))) | Err(_) => return false,
            }
        }
        true
    };

    // A client that sends for longer has received the response long before the reset.
    timeout(LINGER, reading).await.unwrap_or(false)
}
