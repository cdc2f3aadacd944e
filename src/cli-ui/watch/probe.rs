//! Requests to a Service that is chosen, ten a second: how many are answered, and how many fail while machines die.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global, text};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::feed::Shown;

const PERIOD: Duration = Duration::from_millis(100);
/// Requests that may be under way.
const UNDER_WAY_MAX: usize = 2;
const DEADLINE: Duration = Duration::from_secs(2);
/// The time that answers are counted within.
const SECOND: Duration = Duration::from_secs(1);

/// How a Service has answered so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// `shop/web:80`.
    pub service: String,
    /// Where the API leads to it.
    pub path: String,
    /// When the answers of the last second came.
    answers: VecDeque<Duration>,
    pub ended: u64,
    pub failed: u64,
}

impl Probe {
    pub fn of(namespace: &str, name: &str, port: &str) -> Self {
        let path = format!("/api/v1/namespaces/{namespace}/services/{name}:{port}/proxy/");
        Self { service: format!("{namespace}/{name}:{port}"), path, answers: VecDeque::new(), ended: 0, failed: 0 }
    }

    /// A request has ended.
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

    /// `shop/web:80: 10 answers a second, 0 of 120 failed`.
    pub fn told(&self, now: Duration) -> String {
        let answers = self.answers.iter().filter(|at| now.saturating_sub(**at) <= SECOND).count();
        let answers = text::counted(answers, "answer");
        format!("{}: {answers} a second, {} of {} failed", self.service, self.failed, self.ended)
    }
}

/// The first port that takes requests, from the column of a Service's ports, such as `53/UDP,80:30080/TCP`.
pub fn port(ports: &str) -> Option<&str> {
    ports.split(',').find_map(|port| port.strip_suffix("/TCP"))?.split(':').next()
}

/// Asks at this path for as long as its task lives.
pub async fn ask(shown: Shown, global: Global, path: String) {
    let client = loop {
        match ApiClient::connect(&global).await {
            Ok(client) => break client,
            Err(error) => tracing::debug!(%error, "asking a Service later"),
        }
        sleep(DEADLINE).await;
    };
    let mut due = interval(PERIOD);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut under_way = JoinSet::new();
    loop {
        tokio::select! {
            _ = due.tick() => {
                if under_way.len() < UNDER_WAY_MAX {
                    let (client, path) = (client.clone(), path.clone());
                    under_way.spawn_local(async move { is_answered(&client, &path).await });
                }
            }
            Some(ended) = under_way.join_next() => {
                let mut screen = shown.screen.lock();
                // Somebody may have chosen another one in the meantime.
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
        // Who refuses lives.
        Ok(Err(CliError::Server { code, .. })) => code < 500,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_counted_for_a_second_and_failures_for_good() {
        let mut probe = Probe::of("shop", "web", "80");
        assert_eq!(probe.path, "/api/v1/namespaces/shop/services/web:80/proxy/");
        for (is_answered, at_ms) in [(true, 0), (true, 600), (false, 900), (true, 1_300)] {
            probe.end(is_answered, Duration::from_millis(at_ms));
        }
        let told = |at_ms| probe.told(Duration::from_millis(at_ms));
        assert_eq!(told(1_300), "shop/web:80: 2 answers a second, 1 of 4 failed");
        assert_eq!(told(5_000), "shop/web:80: 0 answers a second, 1 of 4 failed");
    }

    #[test]
    fn the_first_port_for_requests_is_asked() {
        assert_eq!(port("53/UDP,80:30080/TCP,443/TCP"), Some("80"));
        assert_eq!(port("8080/TCP"), Some("8080"));
        assert_eq!([port("53/UDP"), port("<none>"), port("")], [None; 3]);
    }
}
