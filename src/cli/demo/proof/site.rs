//! Sends GET requests to the user's URLs.
//!
//! Unlike the demo's visitor, it knows nothing about the nodes and repeats nothing. Each request opens a connection, as
//! a new user does, because a kept one would measure only the replica behind it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::warn;
use phalanx_sys::errors::root_cause;
use reqwest::redirect::Policy;
use reqwest::{Client, StatusCode, Url};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::log::{Log, Reply};
use super::plan::Hold;
use super::report::Measurement;
use crate::cadence::{self, TIMEOUT};

/// The limits of the time between two requests to a URL.
const PERIOD_MIN: Duration = Duration::from_millis(100);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// The number of requests that each URL must answer beforehand. Their median is its usual latency.
const SAMPLES: usize = 9;

#[derive(Debug, thiserror::Error)]
#[error("expected an HTTP or HTTPS URL, such as http://127.0.0.1:8000/")]
pub(super) struct InvalidUrl;

pub(super) fn parse(text: &str) -> Result<Url, InvalidUrl> {
    Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https")).ok_or(InvalidUrl)
}

pub(super) struct Sites {
    /// Each with its usual latency.
    sites: Vec<(Site, Duration)>,
    period: Duration,
}

impl Sites {
    /// Fails unless every URL answers. Chooses a rate at which an application with one worker is idle half of the time.
    pub async fn calibrate(urls: &[Url]) -> Result<Self, CliError> {
        let mut sites = Vec::new();
        for url in urls {
            let site = Site::new(url)?;
            let latency = site.usual_latency().await?;
            sites.push((site, latency));
        }

        let busy: Duration = sites.iter().map(|(_, latency)| *latency).sum();
        Ok(Self { sites, period: (busy * 2).clamp(PERIOD_MIN, PERIOD_MAX) })
    }

    /// Fails unless every URL answers.
    pub async fn check(&self) -> Result<(), CliError> {
        for (site, _) in &self.sites {
            site.check().await?;
        }
        Ok(())
    }

    /// Sends requests from now on. The `hold` begins when the node is `unplugged`.
    pub async fn measure(&self, hold: Hold, unplugged: &Notify) -> Vec<Measurement> {
        let origin = Instant::now();
        let logs: Vec<_> = self.sites.iter().map(|(_, usual)| Mutex::new(Log::new(self.period, *usual))).collect();
        let is_over = |since: Instant| {
            since.elapsed() >= hold.max
                || (since.elapsed() >= hold.min && logs.iter().all(|log| log.lock().is_steady()))
        };
        let until_over = async |since: Instant| {
            while !is_over(since) {
                sleep(self.period).await;
            }
            since
        };

        let fault = async {
            unplugged.notified().await;
            until_over(Instant::now()).await
        };
        let since = self.send_during(fault, &logs, origin).await;
        // The last requests may have failed after all.
        while !is_over(since) {
            self.send_during(until_over(since), &logs, origin).await;
        }

        self.sites.iter().zip(&logs).map(|((site, _), log)| log.lock().measurement(site.name())).collect()
    }

    /// Sends requests until `wait` resolves, and then waits for the outcome of each.
    async fn send_during<T>(&self, wait: impl Future<Output = T>, logs: &[Mutex<Log>], origin: Instant) -> T {
        let stop = CancellationToken::new();
        let mut senders = Vec::new();
        for ((site, _), log) in self.sites.iter().zip(logs) {
            senders.push(site.send(self.period, &stop, log, origin));
        }

        let wait = async {
            let _stop = stop.drop_guard_ref();
            wait.await
        };
        tokio::join!(wait, join_all(senders)).0
    }
}

#[derive(Clone)]
struct Site {
    url: Url,
    client: Client,
}

impl Site {
    fn new(url: &Url) -> Result<Self, CliError> {
        let host = url.host_str().unwrap_or_default();
        let is_localhost = host == "localhost" || host.ends_with(".localhost");
        let is_loopback = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());

        let mut builder = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .retry(reqwest::retry::never())
            .pool_max_idle_per_host(0)
            .user_agent("phalanx-drill");
        if is_localhost {
            // As in browsers and curl, but not in every resolver. Port 0 stands for that of the URL.
            builder = builder.resolve(host, SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        }
        if url.scheme() == "http" {
            // Loading the machine's root certificates fails if it has none.
            builder = builder.tls_certs_only([]);
        } else if is_localhost || is_loopback {
            // No public CA signs these names, and the request does not leave this machine.
            builder = builder.tls_danger_accept_invalid_certs(true);
        }

        Ok(Self { url: url.clone(), client: builder.build().map_err(CliError::new)? })
    }

    /// Returns the URL without its credentials.
    fn name(&self) -> String {
        let mut url = self.url.clone();
        // These fail only for a URL without a host.
        let _ = url.set_password(None);
        let _ = url.set_username("");
        url.into()
    }

    async fn usual_latency(&self) -> Result<Duration, CliError> {
        if self.check().await?.is_redirection() {
            warn(&format!("{} redirects; the proof measures the redirect, and does not follow it", self.name()));
        }

        let mut latencies = [Duration::ZERO; SAMPLES];
        for latency in &mut latencies {
            let begun = Instant::now();
            self.check().await?;
            *latency = begun.elapsed();
        }

        latencies.sort();
        Ok(latencies[SAMPLES / 2])
    }

    async fn check(&self) -> Result<StatusCode, CliError> {
        let answer = self.get(Instant::now()).await;
        answer.map_err(|failure| CliError::new(format!("{} does not answer: {failure}", self.name())))
    }

    async fn send(&self, period: Duration, stop: &CancellationToken, log: &Mutex<Log>, origin: Instant) {
        let request = |_, due: Instant| {
            let index = log.lock().begin(due - origin);
            let site = self.clone();
            async move {
                match site.get(due).await {
                    Ok(_) => (index, Reply::After(due.elapsed())),
                    Err(failure) => (index, Reply::Failed(failure.to_string())),
                }
            }
        };
        cadence::run(period, stop, request, |(index, reply)| log.lock().finish(index, reply)).await;
    }

    async fn get(&self, due: Instant) -> Result<StatusCode, Failure> {
        let exchange = async {
            let mut response = self.client.get(self.url.clone()).send().await.map_err(Failure::Connection)?;
            let status = response.status();
            if !status.is_success() && !status.is_redirection() {
                return Err(Failure::Status(status));
            }

            while response.chunk().await.map_err(Failure::Connection)?.is_some() {}
            Ok(status)
        };
        timeout_at(due + TIMEOUT, exchange).await.unwrap_or(Err(Failure::TimedOut))
    }
}

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", root_cause(.0))]
    Connection(reqwest::Error),
    #[error("{0}")]
    Status(StatusCode),
    #[error("no response within {} s", TIMEOUT.as_secs())]
    TimedOut,
}
