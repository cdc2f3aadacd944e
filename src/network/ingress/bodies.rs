//! The bodies of requests and responses on their way through the proxy, and what must live as long as they do.
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::client::{Busy, Client};
use super::pool::Lease;
use super::protections::Permit;
use super::traffic::Record;
use crate::proxy::balancer::Connecting;

/// The body of a request.
#[derive(Default)]
pub struct Upload {
    /// `None` for an empty body.
    stream: Option<Box<UploadStream>>,
    /// Dropped when hyper has written the head. Withdrawing the endpoint waits for that, not for the response.
    pub connecting: Option<Connecting>,
}

struct UploadStream {
    body: Incoming,
    progress: Arc<Progress>,
    /// The number of bytes still allowed.
    left: u64,
    has_ended: bool,
    busy: Busy,
}

/// What has happened to the body of a request.
pub struct Progress {
    last: Mutex<Instant>,
    is_too_long: AtomicBool,
}

/// Why a request body did not reach the pod completely.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error(transparent)]
    Client(hyper::Error),
    #[error("the body exceeds the size limit")]
    TooLong,
}

/// The body of a response.
#[derive(Default)]
pub struct Download {
    /// The whole body, if it is not streamed.
    whole: Bytes,
    stream: Option<(Incoming, Option<Lease>)>,
    /// Ends with the body.
    pub record: Option<Record>,
    pub permits: Vec<Permit>,
}

impl Upload {
    /// Returns `None` if the declared length exceeds `bytes_max`.
    pub fn new(body: Incoming, bytes_max: Option<u64>, client: &Arc<Client>) -> Option<Self> {
        if body.is_end_stream() {
            return Some(Self::default());
        }

        let left = bytes_max.unwrap_or(u64::MAX);
        if body.size_hint().lower() > left {
            return None;
        }

        let progress = Arc::new(Progress { last: Mutex::new(Instant::now()), is_too_long: AtomicBool::new(false) });
        let stream = UploadStream { body, progress, left, has_ended: false, busy: Busy::more(client) };
        Some(Self { stream: Some(Box::new(stream)), connecting: None })
    }

    /// Returns `None` for an empty body.
    pub fn progress(&self) -> Option<Arc<Progress>> {
        self.stream.as_ref().map(|stream| stream.progress.clone())
    }
}

impl Progress {
    pub fn is_too_long(&self) -> bool {
        self.is_too_long.load(Ordering::Relaxed)
    }

    /// Resolves when no part of the body was sent for this long.
    pub async fn stalled(&self, after: Duration) {
        loop {
            let due = *self.last.lock() + after;
            if due <= Instant::now() {
                return;
            }
            sleep_until(due).await;
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        self.connecting = None;
        let Some(stream) = &mut self.stream else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(&mut stream.body).poll_frame(cx));
        *stream.progress.last.lock() = Instant::now();
        if (frame.is_none() || stream.body.is_end_stream()) && !std::mem::replace(&mut stream.has_ended, true) {
            stream.busy.client().activity.end_body();
        }

        Poll::Ready(frame.map(|frame| {
            let frame = frame.map_err(UploadError::Client)?;
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            let Some(left) = stream.left.checked_sub(length) else {
                stream.progress.is_too_long.store(true, Ordering::Relaxed);
                return Err(UploadError::TooLong);
            };
            stream.left = left;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.as_ref().is_none_or(|stream| stream.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.stream.as_ref().map_or(SizeHint::with_exact(0), |stream| stream.body.size_hint())
    }
}

impl Download {
    pub fn whole(bytes: impl Into<Bytes>) -> Self {
        Self { whole: bytes.into(), ..Self::default() }
    }

    /// `lease` is the connection that carries the body. It returns to its pool only if the body is read to its end.
    pub fn streamed(body: Incoming, lease: Option<Lease>) -> Self {
        let mut download = Self { stream: Some((body, lease)), ..Self::default() };
        download.finish_if(false);
        download
    }

    fn finish_if(&mut self, has_ended: bool) {
        if let Some((_, Some(lease))) = self.stream.take_if(|(body, _)| has_ended || body.is_end_stream()) {
            lease.give_back();
        }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = match &mut self.stream {
            Some((body, _)) => ready!(Pin::new(body).poll_frame(cx)),
            None => Some(std::mem::take(&mut self.whole)).filter(|bytes| !bytes.is_empty()).map(Frame::data).map(Ok),
        };

        if let Some(Err(_)) = frame {
            return Poll::Ready(frame);
        }
        if let (Some(Ok(frame)), Some(record)) = (&frame, &mut self.record) {
            record.sent(frame.data_ref().map_or(0, Bytes::len));
        }
        self.finish_if(frame.is_none());
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_none() && self.whole.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        self.stream.as_ref().map_or(SizeHint::with_exact(self.whole.len() as u64), |(body, _)| body.size_hint())
    }
}
