//! The body of a proxied response. It holds the request's permit until it ends, and aborts when the sender's
//! credentials are revoked.
//!
//! Must never report its length, because `audit` and `compress` assume that a body of known length is in memory.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::flow::Place;

struct Held<B> {
    body: B,
    /// Aborts the body, if it can be revoked.
    end: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    stopping: CancellationToken,
    _place: Place,
}

/// `stopping` is the gateway's token. Shutdown lets responses in progress finish.
pub fn held(body: Incoming, place: Place, stopping: &CancellationToken) -> Body {
    let end = place.stays().map(|end| Box::pin(end.clone().cancelled_owned()));
    Body::new(Held { body, end, stopping: stopping.clone(), _place: place })
}

impl<B> HttpBody for Held<B>
where
    B: HttpBody<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.end.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_ready()) {
            if !self.stopping.is_cancelled() {
                // A clean end would look like a complete response.
                return Poll::Ready(Some(Err(axum::Error::new("the credentials of this request were revoked"))));
            }
            self.end = None;
        }
        Pin::new(&mut self.body).poll_frame(cx).map_err(axum::Error::new)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};

    use super::*;

    #[tokio::test]
    async fn response_is_aborted_by_its_backend_not_by_the_gateway() {
        for (gateway_stops, goes_on) in [(false, false), (true, true)] {
            let stopping = CancellationToken::new();
            let end = stopping.child_token();
            let body = Full::<Bytes>::from(Bytes::from_static(b"whole"));
            let waits = Some(Box::pin(end.clone().cancelled_owned()));
            let mut held = Held { body, end: waits, stopping: stopping.clone(), _place: Place::default() };
            let ended = if gateway_stops { &stopping } else { &end };
            ended.cancel();
            let frame = held.frame().await.expect("something");
            assert_eq!(frame.is_ok_and(|frame| frame.into_data().is_ok_and(|data| data == "whole")), goes_on);
        }
    }
}
