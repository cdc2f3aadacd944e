//! Sends ten requests a second to a Service, and counts the responses and failures while nodes die.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global, text};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::feed::Shown;

const PERIOD: Duration = Duration::from_millis(100);
/// Maximum number of concurrent requests.
const IN_FLIGHT_MAX: usize = 2;
const DEADLINE: Duration = Duration::from_secs(2);
/// The window of the response rate.
const SECOND: Duration = Duration::from_secs(1);

/// The results of probing a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// `shop/web:80`.
    pub service: String,
    /// The API proxy path of the Service.
    pub path: String,
    /// The times of the responses in the last second.
    answers: VecDeque<Duration>,
    pub ended: u64,
    pub failed: u64,
}

impl Probe {
    pub fn of(namespace: &str, name: &str, port: &str) -> Self {
        let path = format!("/api/v1/namespaces/{namespace}/services/{name}:{port}/proxy/");
        Self { service: format!("{namespace}/{name}:{port}"), path, answers: VecDeque::new(), ended: 0, failed: 0 }
    }

    /// Records the result of a request.
    pub fn end(&mut self, is_answered: bool, now: Duration) {
        self.ended += 1;
        if is_answered {
            self.answers.push_back(now);
        } else {
            self.failed += 1;
        }
        while self.answers.front().is_some_and(|at| now.saturating_sub(*at) > SECOND) {
            self.answers.pop_front();
        }
    }

    /// `shop/web:80: 10 responses a second, 0 of 120 failed`.
    pub fn summary(&self, now: Duration) -> String {
        let answers = self.answers.iter().filter(|at| now.saturating_sub(**at) <= SECOND).count();
        let answers = text::counted(answers, "response");
        format!("{}: {answers} a second, {} of {} failed", self.service, self.failed, self.ended)
    }
}

/// Returns the first TCP port in a Service's ports column, such as `53/UDP,80:30080/TCP`.
pub fn port(ports: &str) -> Option<&str> {
    ports.split(',').find_map(|port| port.strip_suffix("/TCP"))?.split(':').next()
}

/// Probes this path until the task is dropped.
pub async fn ask(shown: Shown, global: Global, path: String) {
    let client = loop {
        match ApiClient::connect(&global).await {
            Ok(client) => break client,
            Err(error) => tracing::debug!(%error, "cannot probe the Service; retrying"),
        }
        sleep(DEADLINE).await;
    };
    let mut due = interval(PERIOD);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            _ = due.tick() => {
                if in_flight.len() < IN_FLIGHT_MAX {
                    let (client, path) = (client.clone(), path.clone());
                    in_flight.spawn_local(async move { is_answered(&client, &path).await });
                }
            }
            Some(ended) = in_flight.join_next() => {
                let mut screen = shown.screen.lock();
                // The user may have switched to another Service.
                if let Some(probe) = screen.probe.as_mut().filter(|probe| probe.path == path) {
                    probe.end(ended.unwrap_or(false), shown.begun.elapsed());
                }
            }
        }
    }
}

async fn is_answered(client: &ApiClient, path: &str) -> bool {
    let answer = async {
        let mut pieces = client.stream(path, "*/*").await?;
        while let Some(piece) = pieces.next().await {
            piece?;
        }
        Ok::<(), CliError>(())
    };
    match timeout(DEADLINE, answer).await {
        Ok(Ok(())) => true,
        // A client error still shows that the Service is up.
        Ok(Err(CliError::Server { code, .. })) => code < 500,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_counted_per_second_and_failures_cumulatively() {
        let mut probe = Probe::of("shop", "web", "80");
        assert_eq!(probe.path, "/api/v1/namespaces/shop/services/web:80/proxy/");
        for (is_answered, at_ms) in [(true, 0), (true, 600), (false, 900), (true, 1_300)] {
            probe.end(is_answered, Duration::from_millis(at_ms));
        }
        let summary = |at_ms| probe.summary(Duration::from_millis(at_ms));
        assert_eq!(summary(1_300), "shop/web:80: 2 responses a second, 1 of 4 failed");
        assert_eq!(summary(5_000), "shop/web:80: 0 responses a second, 1 of 4 failed");
    }

    #[test]
    fn the_first_tcp_port_is_probed() {
        assert_eq!(port("53/UDP,80:30080/TCP,443/TCP"), Some("80"));
        assert_eq!(port("8080/TCP"), Some("8080"));
        assert_eq!([port("53/UDP"), port("<none>"), port("")], [None; 3]);
    }
}
