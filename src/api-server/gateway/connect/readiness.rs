//! Holds back the output of `exec` and `attach` until a WebSocket client can take it.
//!
//! Before 1.34, client-go starts to read the connection while it still creates its streams, and discards a message for
//! a stream that does not exist yet: output, or the exit status. The protocol has no signal for that moment. Input
//! proves that the streams exist. Without input, the answer to a ping proves that the client runs, and it then gets
//! time to finish. SPDY, and so `kubectl port-forward`, is not affected, because its client announces each stream.

use std::time::Duration;

use axum::extract::ws::Message;
use axum::http::{HeaderMap, header};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The first minor version of client-go that creates its streams before it reads.
const FIXED_MINOR: u32 = 34;
/// The client needs microseconds, but on a busy machine its thread waits for a CPU.
const SETUP_TIME: Duration = Duration::from_millis(100);
/// The longest delay, in case a proxy drops the ping.
const PONG_TIMEOUT: Duration = Duration::from_secs(2);

/// The time from which a client is taken to be ready, or `None` once it is.
pub(super) struct Readiness(watch::Sender<Option<Instant>>);

impl Readiness {
    /// The readiness of a client that has just sent these request headers.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let agent = headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
        let deadline = agent.is_some_and(may_discard).then(|| Instant::now() + PONG_TIMEOUT);
        Self(watch::Sender::new(deadline))
    }

    pub(super) fn is_ready(&self) -> bool {
        self.0.borrow().is_none()
    }

    /// Notes a message from the client.
    pub(super) fn observe(&self, message: &Message) {
        let Some(deadline) = *self.0.borrow() else { return };
        self.0.send_replace(match message {
            Message::Ping(_) | Message::Pong(_) => Some(deadline.min(Instant::now() + SETUP_TIME)),
            _ => None,
        });
    }

    /// Waits until output can be sent.
    pub(super) async fn wait(&self) {
        let mut changes = self.0.subscribe();
        loop {
            let Some(deadline) = *changes.borrow_and_update() else { return };
            if timeout_at(deadline, changes.changed()).await.is_err() {
                self.0.send_replace(None);
            }
        }
    }
}

/// Returns whether a user agent is client-go, and not known to be a fixed version.
fn may_discard(agent: &str) -> bool {
    let minor = agent.split_once("/v1.").and_then(|(_, rest)| rest.split('.').next()?.parse::<u32>().ok());
    let is_go = agent.contains(" kubernetes/") || agent.starts_with("Go-http-client/");
    is_go && minor.is_none_or(|minor| minor < FIXED_MINOR)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    const OLD: &str = "kubectl/v1.33.9 (linux/amd64) kubernetes/0123abc";

    #[tokio::test(start_paused = true)]
    async fn output_waits_only_for_a_client_that_could_discard_it() {
        let late = Duration::from_secs(1);
        for (agent, message, expected) in [
            (OLD, Some(Message::Pong("".into())), late + SETUP_TIME),
            (OLD, Some(Message::Binary("\0input".into())), late),
            (OLD, None, PONG_TIMEOUT),
            ("operator/v0.0.0 (linux/amd64) kubernetes/$Format", None, PONG_TIMEOUT),
            ("Go-http-client/1.1", None, PONG_TIMEOUT),
            ("kubectl/v1.34.5 (linux/amd64) kubernetes/0123abc", None, Duration::ZERO),
            ("Mozilla/5.0", None, Duration::ZERO),
        ] {
            let headers = HeaderMap::from_iter([(header::USER_AGENT, HeaderValue::from_static(agent))]);
            let readiness = Readiness::of(&headers);
            let start = Instant::now();
            let client = async {
                tokio::time::sleep(late).await;
                message.iter().for_each(|message| readiness.observe(message));
            };
            let server = async {
                readiness.wait().await;
                start.elapsed()
            };

            assert_eq!(tokio::join!(client, server).1, expected, "{agent}: {message:?}");
            assert!(readiness.is_ready());
        }
    }
}
