//! The body of an answer that somebody else gives: it keeps its request's place until its end, and breaks off when its sender is nobody any more.
//!
//! Must never say how long it is: what has a length is taken for an answer that is in this server's memory (`audit`, `compress`).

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
    /// What ends it early, if anything may.
    end: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    stopping: CancellationToken,
    _place: Place,
}

/// `stopping`: the gateway's, which lets answers under way end.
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
                // An orderly end would pass for that of the whole answer.
                return Poll::Ready(Some(Err(axum::Error::new("who has asked for this is not known any more"))));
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
    async fn an_answer_breaks_off_with_its_sender_and_not_with_the_gateway() {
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
