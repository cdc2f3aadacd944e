//! The pods behind one backend: which get new requests, which can still answer, and how many requests may be repeated.
//!
//! Does no I/O. `table` updates it in place, and `exchange` reads it.
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_network::proxy::balancer::{Balancer, Older, Via};
use phalanx_network::{Protocol, ServicePort};
use tokio::sync::watch;
use tokio::time::Instant;

/// How many requests earn one repetition. Failing pods then raise the load on the others by at most a fifth.
const REQUESTS_PER_REPETITION: u32 = 5;
/// The number of repetitions that can be saved up, for all the requests that wait when a node dies.
const REPETITIONS_MAX: u32 = 2_000;
const BUDGET_MAX: u32 = REPETITIONS_MAX * REQUESTS_PER_REPETITION;
/// How long an endpoint that did not answer a connection is the last choice. Usually the control plane removes it
/// sooner, but the node may be away.
const AVOIDANCE: Duration = Duration::from_secs(5);

pub struct Upstream {
    pub balancer: Balancer,
    /// Why the backend is unusable regardless of its endpoints.
    broken: Mutex<Option<String>>,
    http2: AtomicBool,
    serving: watch::Sender<BTreeSet<SocketAddr>>,
    /// In requests; see [`REQUESTS_PER_REPETITION`].
    budget: AtomicU32,
    /// The endpoints that did not answer, and until when they are avoided.
    avoided: Mutex<Vec<(SocketAddr, Instant)>>,
}

/// A resolved backend.
pub struct Lead {
    pub port: ServicePort,
    /// The endpoints that can still answer. Those of a suspect node are not among them, but terminating ones are.
    pub serving: BTreeSet<SocketAddr>,
    pub http2: bool,
}

impl Upstream {
    pub fn new(lead: Result<Lead, String>) -> Self {
        let upstream = Self {
            balancer: Balancer::new(empty_port()),
            broken: Mutex::default(),
            http2: AtomicBool::default(),
            serving: watch::Sender::default(),
            budget: AtomicU32::new(BUDGET_MAX),
            avoided: Mutex::default(),
        };
        upstream.set(lead);
        upstream
    }

    pub fn set(&self, lead: Result<Lead, String>) -> Older {
        *self.broken.lock() = lead.as_ref().err().cloned();
        let lead = lead.unwrap_or_else(|_| Lead { port: empty_port(), serving: BTreeSet::new(), http2: false });
        self.http2.store(lead.http2, Ordering::Relaxed);

        // The balancer goes first, because waiting requests ask it as soon as they are woken.
        let older = self.balancer.set(lead.port);
        self.serving.send_if_modified(|serving| std::mem::replace(serving, lead.serving) != *serving);
        older
    }

    /// Whether the pods speak HTTP/2 without negotiation.
    pub fn http2(&self) -> bool {
        self.http2.load(Ordering::Relaxed)
    }

    /// Why there is no endpoint.
    pub fn explain(&self) -> String {
        let broken = self.broken.lock().clone();
        broken.unwrap_or_else(|| format!("no pod behind the service {} is ready", self.balancer.port().name))
    }

    /// Selects an endpoint that was not `tried`.
    pub fn choose(&self, client: IpAddr, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let now = Instant::now();
        let choose = |excluded: &[SocketAddr]| self.balancer.choose(client, Via::Cluster, excluded, now);

        let mut avoided = self.avoided.lock();
        avoided.retain(|(_, until)| *until > now);
        if avoided.is_empty() {
            drop(avoided);
            return choose(tried);
        }

        let excluded: Vec<SocketAddr> = avoided.iter().map(|(endpoint, _)| endpoint).chain(tried).copied().collect();
        choose(&excluded).or_else(|| choose(tried))
    }

    /// Makes an endpoint the last choice for a while.
    pub fn avoid(&self, endpoint: SocketAddr) {
        let mut avoided = self.avoided.lock();
        avoided.retain(|(known, _)| *known != endpoint);
        avoided.push((endpoint, Instant::now() + AVOIDANCE));
    }

    /// Whether an endpoint that was not `tried` is ready.
    pub fn has_other(&self, tried: &[SocketAddr]) -> bool {
        self.balancer.port().endpoints.iter().any(|endpoint| !tried.contains(endpoint))
    }

    /// Resolves when `endpoint` can no longer be expected to answer, and one that was not `tried` can.
    pub async fn lost(&self, endpoint: SocketAddr, tried: &[SocketAddr]) {
        let mut serving = self.serving.subscribe();
        // The channel stays open, because `self` is its sender.
        let _ = serving.wait_for(|serving| !serving.contains(&endpoint) && self.has_other(tried)).await;
    }

    /// Adds one request to the budget of repetitions.
    pub fn earn(&self) {
        // The budget is usually full, and then the threads share no write.
        if self.budget.load(Ordering::Relaxed) < BUDGET_MAX {
            self.budget.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Takes one repetition from the budget, if there is one.
    pub fn spend(&self) -> bool {
        let spend = |budget: u32| budget.checked_sub(REQUESTS_PER_REPETITION);
        self.budget.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok()
    }
}

/// A port without endpoints.
fn empty_port() -> ServicePort {
    ServicePort::new(String::new(), Protocol::Tcp, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repetitions_are_limited_to_a_share_of_the_requests() {
        let upstream = Upstream::new(Err(String::new()));
        upstream.earn();
        assert_eq!((0..5_000).filter(|_| upstream.spend()).count(), 2_000);

        let repeated = (0..100).filter(|_| {
            upstream.earn();
            upstream.spend()
        });
        assert_eq!(repeated.count(), 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_endpoint_is_the_last_choice_for_a_while() {
        let [silent, other]: [SocketAddr; 2] = ["10.0.0.1:80", "10.0.0.2:80"].map(|text| text.parse().unwrap());
        let mut port = empty_port();
        port.endpoints = vec![silent, other];
        let upstream = Upstream::new(Ok(Lead { port, serving: BTreeSet::new(), http2: false }));
        let choose = |tried: &[SocketAddr]| upstream.choose([192, 0, 2, 1].into(), tried).unwrap();

        upstream.avoid(silent);
        assert_eq!([choose(&[]), choose(&[]), choose(&[other])], [other, other, silent]);

        tokio::time::advance(AVOIDANCE).await;
        assert!([choose(&[]), choose(&[])].contains(&silent));
    }
}
