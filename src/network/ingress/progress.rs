//! Tracks activity on connections and request bodies for idle timeouts, and limits the size of bodies.
//!
//! Never closes anything itself. Used by `listener` and `forward`.
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

/// The time of the last activity.
#[derive(Clone, Debug)]
pub struct Progress(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    last: Instant,
    response_timeout: Duration,
    /// Whether the request body exceeded its limit.
    too_long: bool,
}

impl Progress {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(State { last: Instant::now(), response_timeout: Duration::ZERO, too_long: false })))
    }

    fn made(&self) {
        self.0.lock().last = Instant::now();
    }

    /// Extends the idle timeout to at least `silence` from now on.
    pub fn extend_timeout(&self, silence: Duration) {
        let mut state = self.0.lock();
        state.response_timeout = state.response_timeout.max(silence);
    }

    /// Whether a request body has exceeded its limit.
    pub fn too_long(&self) -> bool {
        self.0.lock().too_long
    }

    /// Resolves after no activity for `after`, or for the extended timeout if that is longer.
    pub async fn stalled(&self, after: Duration) {
        loop {
            let due = {
                let state = self.0.lock();
                state.last + after.max(state.response_timeout)
            };
            if due <= Instant::now() {
                return;
            }
            sleep_until(due).await;
        }
    }
}

/// A connection that records its activity.
pub struct Watched<S> {
    inner: S,
    progress: Progress,
}

impl<S> Watched<S> {
    pub fn new(inner: S, progress: Progress) -> Self {
        Self { inner, progress }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let done = ready!(Pin::new(&mut self.inner).poll_read(cx, buf));
        self.progress.made();
        Poll::Ready(done)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, buf));
        self.progress.made();
        Poll::Ready(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, bufs));
        self.progress.made();
        Poll::Ready(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// The body of a request on its way to a pod.
pub struct Upload {
    body: Incoming,
    progress: Progress,
    /// The number of bytes still allowed.
    left: u64,
}

/// Why a request body did not reach the pod completely.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error(transparent)]
    Client(hyper::Error),
    #[error("the body exceeds the size limit")]
    TooLong,
}

impl Upload {
    pub fn new(body: Incoming, progress: Progress) -> Self {
        Self { body, progress, left: u64::MAX }
    }

    /// Sets the size limit, and returns whether the declared length fits. Call it before the body is read.
    pub fn limit(&mut self, bytes_max: Option<u64>) -> bool {
        self.left = bytes_max.unwrap_or(u64::MAX);
        self.body.size_hint().lower() <= self.left
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        self.progress.made();
        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(UploadError::Client)?;
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            let Some(left) = self.left.checked_sub(length) else {
                self.progress.0.lock().too_long = true;
                return Err(UploadError::TooLong);
            };
            self.left = left;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn extended_idle_timeout_delays_stall_detection() {
        let (progress, begun) = (Progress::new(), Instant::now());
        progress.stalled(Duration::from_secs(5)).await;
        assert!(begun.elapsed() < Duration::from_secs(6));
        progress.extend_timeout(Duration::from_secs(60));
        progress.stalled(Duration::from_secs(5)).await;
        assert!(begun.elapsed() >= Duration::from_secs(60));
    }
}
