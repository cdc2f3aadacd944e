//! Tracks the servers of a cluster and fails over when the current one is lost. `repeat` decides what can be retried.
//!
//! The server list comes from the kubeconfig, its directory, or the cluster itself (`ApiClient::watch`).
//!
//! A server is lost when it is unreachable, reports that it is unavailable, or stops responding while another one is
//! available. A slow request proves nothing, so liveness is probed separately. The only known server is never
//! abandoned. If no server is available, `waiting` explains the delay to the user.

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{Request, Response, StatusCode, Uri, header};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::BodyExt;
use hyper_util::client::legacy;
use kube::client::Body;
use kube::config::{Cluster, Kubeconfig};
use parking_lot::RwLock;
use phalanx_local::ClusterView;
use phalanx_local::address::{fallback, is_elsewhere};
use phalanx_local::layout::{NodeDir, api_address};
use phalanx_security::{certificates, is_cluster_root};
use phalanx_sys::errors::root_cause;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::repeat::{Executed, executed};
use super::waiting::{self, Availability};
use crate::CliError;
use crate::text::{int_at, list_at};

/// How long to wait for one server before also probing the next.
const PROBE_STAGGER: Duration = Duration::from_millis(250);
/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The path to probe. Reading it needs a quorum, so a partitioned server fails the probe.
const PROBE_PATH: &str = "/api/v1/namespaces/default";
/// Timeout for the start of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of the liveness probes during a pending request. A server answers them without contacting others.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(400);
const LIVENESS_PATH: &str = "/livez";
/// Liveness timeout for a nearby server. With the interval and the search for another server, failover stays under a
/// second.
pub const LIVENESS_TIMEOUT: Duration = Duration::from_millis(400);
/// Liveness timeout as a multiple of the last round trip. A probe may need a new connection, which takes three.
const LIVENESS_ROUND_TRIPS: u64 = 4;
/// How long a request keeps trying once any server has been available. A restart takes a second or two.
const RETRY_WINDOW: Duration = Duration::from_secs(10);
/// How long a server waits for a leader before it rejects a request. One that has long been leaderless rejects sooner,
/// and the client then retries for correspondingly longer.
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Delay before retrying when no server is available.
const RETRY: Duration = Duration::from_millis(100);
/// Timeout for querying the state of all servers. With [`waiting::QUIET`], a delay is explained within two seconds.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval between two such queries.
const SURVEY_INTERVAL: Duration = Duration::from_secs(2);
/// How often available servers may reject a request as temporary. Beyond that the cause is elsewhere, such as the log
/// of a pod whose node is gone.
const REFUSALS_MAX: u32 = 3;

/// A server, and the connections to it.
struct Server {
    url: String,
    client: kube::Client,
    /// Time and result of the last liveness probe, shared by all watches.
    life: Mutex<Option<(Instant, bool)>>,
    /// The last round trip in milliseconds, or 0 if there was none.
    took_ms: AtomicU64,
}

impl Server {
    fn new(url: String, client: kube::Client) -> Self {
        Self { url, client, life: Mutex::new(None), took_ms: AtomicU64::new(0) }
    }

    fn unreachable(&self, why: impl ToString) -> CliError {
        CliError::Unreachable { server: self.url.clone(), why: why.to_string() }
    }

    /// Returns the status code of a GET, or `None` on timeout.
    async fn status_of(&self, path: &'static str, deadline: Duration) -> Option<StatusCode> {
        let request = Request::get(path).body(Body::empty()).ok()?;
        let answer = async {
            let answer = self.client.send(request).await.ok()?;
            let status = answer.status();
            // The connection is only reused once the body has been read.
            answer.into_body().collect().await.ok()?;
            Some(status)
        };
        let begun = Instant::now();
        let status = tokio::time::timeout(deadline, answer).await.ok().flatten()?;
        self.took_ms.store(u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX).max(1), Ordering::Relaxed);
        Some(status)
    }

    /// Probes liveness. The timeout is extended for a server with a long round trip.
    async fn is_alive(&self, deadline: Duration) -> bool {
        let mut life = self.life.lock().await;
        if let Some((asked, is_alive)) = *life
            && asked.elapsed() < LIVENESS_INTERVAL / 2
        {
            return is_alive;
        }
        let far = match self.took_ms.load(Ordering::Relaxed) {
            0 => PROBE_TIMEOUT,
            took_ms => Duration::from_millis(took_ms.saturating_mul(LIVENESS_ROUND_TRIPS)).min(PROBE_TIMEOUT),
        };
        let is_alive = self.status_of(LIVENESS_PATH, deadline.max(far)).await.is_some();
        *life = Some((Instant::now(), is_alive));
        is_alive
    }

    async fn answers(&self) -> Answer {
        match self.status_of(PROBE_PATH, PROBE_TIMEOUT).await {
            Some(status) if status.is_server_error() => Answer::Lives,
            Some(_) => Answer::Serves,
            None => Answer::Silent,
        }
    }
}

/// Prints a message to the user.
pub type Notifier = Arc<dyn Fn(&str) + Send + Sync>;

/// The last explanation of a delay that was printed.
#[derive(Default)]
struct LastNotice {
    text: String,
    /// When the state of the servers was last queried.
    checked_at: Option<Instant>,
}

/// A request that got no response.
pub struct Lost {
    /// Whether the request may have been executed.
    pub perhaps_done: bool,
    pub error: CliError,
}

/// The servers that a client knows.
pub struct Servers {
    /// Append-only, so indices stay valid.
    known: RwLock<Vec<Arc<Server>>>,
    /// Index of the current server.
    now: AtomicUsize,
    /// How long a request keeps trying other servers.
    goes_on: Duration,
    /// Whether any server has responded yet. If none has, the cluster may simply be down, which is reported at once.
    has_served: AtomicBool,
    /// Prints explanations of delays, if enabled.
    notifier: Option<Notifier>,
    last_notice: Mutex<LastNotice>,
}

impl Servers {
    /// A single server, without failover.
    pub fn one(url: String, client: kube::Client) -> Self {
        Self::of(vec![Arc::new(Server::new(url, client))], Duration::ZERO)
    }

    /// Several servers of one cluster. The first is used unless another one is found to be available instead.
    pub async fn several(all: Vec<(String, kube::Client)>, notifier: Option<Notifier>) -> Self {
        let known: Vec<_> = all.into_iter().map(|(url, client)| Arc::new(Server::new(url, client))).collect();
        let count = known.len();
        let servers = Self { notifier, ..Self::of(known, RETRY_WINDOW) };
        if count > 1 {
            let found = servers.explained(servers.first_serving((0..count).collect())).await;
            servers.now.store(found.map_or(0, |(at, _)| at), Ordering::Relaxed);
            servers.has_served.store(matches!(found, Some((_, Answer::Serves))), Ordering::Relaxed);
        }
        servers
    }

    fn of(known: Vec<Arc<Server>>, goes_on: Duration) -> Self {
        let (now, has_served, last_notice) = (AtomicUsize::new(0), AtomicBool::new(false), Mutex::default());
        Self { known: RwLock::new(known), now, goes_on, has_served, notifier: None, last_notice }
    }

    /// Adds a server of the same cluster.
    pub fn add(&self, url: String, client: kube::Client) {
        let mut known = self.known.write();
        if known.iter().all(|server| server.url != url) {
            known.push(Arc::new(Server::new(url, client)));
        }
    }

    fn now(&self) -> usize {
        self.now.load(Ordering::Relaxed)
    }

    fn count(&self) -> usize {
        self.known.read().len()
    }

    fn server(&self, at: usize) -> Arc<Server> {
        Arc::clone(&self.known.read()[at])
    }

    /// Returns the URL of the current server.
    pub fn url(&self) -> String {
        self.server(self.now()).url.clone()
    }

    /// Returns the index and client of the current server.
    pub fn asked(&self) -> (usize, kube::Client) {
        let at = self.now();
        (at, self.server(at).client.clone())
    }

    /// Returns whether failed requests are retried.
    pub fn goes_on(&self) -> bool {
        !self.goes_on.is_zero()
    }

    /// Fails over from an unreachable server. Returns false if the error should be reported instead.
    pub async fn found_another(&self, at: usize, since: Instant) -> bool {
        let may = self.may_go_on(since);
        if may {
            self.leave(at).await;
        }
        may
    }

    /// Retries until a server responds, and returns its index with the response. A request that may have been executed
    /// is retried only if `harmless`; the failover happens either way.
    pub async fn ask(&self, request: &Request<Bytes>, harmless: bool) -> Result<(usize, Response<Body>), Lost> {
        self.explained(self.ask_all(request, harmless)).await
    }

    async fn ask_all(&self, request: &Request<Bytes>, harmless: bool) -> Result<(usize, Response<Body>), Lost> {
        let (begun, mut since, mut gone, mut refusals) = (Instant::now(), None, 0, 0);
        loop {
            let at = self.now();
            let lost = match self.attempt(at, request).await {
                Ok(response) => {
                    self.has_served.store(true, Ordering::Relaxed);
                    return Ok((at, response));
                }
                Err(lost) => lost,
            };
            let mut lost_at = Instant::now();
            if matches!(lost.error, CliError::Server { .. }) {
                self.has_served.store(true, Ordering::Relaxed);
                lost_at = lost_at.max(begun + LEADER_WAIT);
            }
            if !self.may_go_on(*since.get_or_insert(lost_at)) {
                // No server is available: at least check whether each one is down.
                gone += 1;
                if lost.perhaps_done || !matches!(lost.error, CliError::Unreachable { .. }) || gone >= self.count() {
                    return Err(lost);
                }
                self.now.store((at + 1) % self.count(), Ordering::Relaxed);
                continue;
            }
            tracing::debug!(error = %lost.error, "trying another server");
            let one_serves = self.leave(at).await;
            if lost.perhaps_done && !harmless {
                return Err(lost);
            }
            if one_serves && matches!(lost.error, CliError::Server { .. }) {
                refusals += 1;
                if refusals >= REFUSALS_MAX {
                    return Err(lost);
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Runs `work`, and explains the delay to the user if no server is available.
    async fn explained<T>(&self, work: impl Future<Output = T>) -> T {
        let Some(notifier) = &self.notifier else { return work.await };
        tokio::select! {
            done = work => done,
            never = self.explain(notifier) => never,
        }
    }

    /// Tells the user why a command waits, if this client shows notices.
    pub fn notify(&self, notice: &str) {
        if let Some(notifier) = &self.notifier {
            notifier(notice);
        }
    }

    /// Never resolves.
    async fn explain<T>(&self, notifier: &Notifier) -> T {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(waiting::QUIET).await;
            // One query serves all waiting requests.
            let mut last_notice = self.last_notice.lock().await;
            if last_notice.checked_at.is_some_and(|checked_at| checked_at.elapsed() < SURVEY_INTERVAL) {
                continue;
            }
            let availability = self.availability().await;
            last_notice.checked_at = Some(Instant::now());
            if availability.one_serves {
                last_notice.text.clear();
            }
            if let Some(remark) = waiting::remark(begun.elapsed(), availability, &last_notice.text) {
                notifier(&remark);
                last_notice.text = remark;
            }
        }
    }

    async fn availability(&self) -> Availability {
        let ask = |server: Arc<Server>| async move {
            let for_cluster = server.status_of(PROBE_PATH, SURVEY_TIMEOUT);
            let (for_cluster, for_itself) = tokio::join!(for_cluster, server.status_of(LIVENESS_PATH, SURVEY_TIMEOUT));
            let serves = for_cluster.is_some_and(|status| !status.is_server_error());
            (serves, for_cluster.or(for_itself).is_some())
        };
        let known = self.known.read().clone();
        let answers = futures::future::join_all(known.into_iter().map(ask)).await;
        Availability {
            known: answers.len(),
            living: answers.iter().filter(|(_, is_alive)| *is_alive).count(),
            one_serves: answers.iter().any(|(serves, _)| *serves),
        }
    }

    /// Returns whether a request that started at `since` may still be retried.
    fn may_go_on(&self, since: Instant) -> bool {
        self.has_served.load(Ordering::Relaxed) && since.elapsed() < self.goes_on
    }

    async fn attempt(&self, at: usize, request: &Request<Bytes>) -> Result<Response<Body>, Lost> {
        let server = self.server(at);
        let sent = tokio::select! {
            sent = tokio::time::timeout(RESPONSE_TIMEOUT, server.client.send(request.clone().map(Body::from))) => sent,
            () = self.silence(at, LIVENESS_TIMEOUT) => {
                return Err(Lost { perhaps_done: true, error: server.unreachable("it stopped responding") });
            }
        };
        let response = match sent {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(Lost { perhaps_done: !is_unsent(&error), error: server.unreachable(root_cause(&error)) });
            }
            Err(_) => {
                let why =
                    format!("it accepted the request but did not respond within {} s", RESPONSE_TIMEOUT.as_secs());
                return Err(Lost { perhaps_done: true, error: server.unreachable(why) });
            }
        };
        if !matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT) {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) => return Err(Lost { perhaps_done: true, error: server.unreachable(root_cause(&error)) }),
        };
        let code = head.status.as_u16();
        let after = head.headers.get(header::RETRY_AFTER).and_then(|after| after.to_str().ok());
        let perhaps_done = match executed(request.uri().path(), code, after, &body) {
            Executed::Answered => return Ok(Response::from_parts(head, Body::from(body))),
            Executed::No => false,
            Executed::Perhaps => true,
        };
        Err(Lost { perhaps_done, error: CliError::from_answer(code, &body) })
    }

    /// Resolves when a server fails its liveness probe while another one is available, and switches to that one.
    async fn silence(&self, at: usize, deadline: Duration) {
        if !self.goes_on() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(LIVENESS_INTERVAL).await;
            // Other servers may have been discovered in the meantime.
            if self.count() > 1 && !self.server(at).is_alive(deadline).await {
                self.leave(at).await;
                if self.now() != at {
                    return;
                }
            }
        }
    }

    /// Resolves with an error when the server of a long-running response has stopped responding.
    pub async fn falls_silent(&self, at: usize, deadline: Duration) -> CliError {
        self.silence(at, deadline).await;
        self.server(at).unreachable("it stopped responding")
    }

    /// Returns the error for a truncated response.
    pub fn truncated(&self, at: usize, error: &(dyn Error + 'static)) -> CliError {
        self.server(at).unreachable(root_cause(error))
    }

    /// Switches to an available server, unless another request already has. Returns false if there is none.
    async fn leave(&self, at: usize) -> bool {
        if self.now() != at {
            return true;
        }
        // Try the failed server last: it may have recovered by then.
        let count = self.count();
        let found = self.first_serving((1..=count).map(|step| (at + step) % count).collect()).await;
        if let Some((next, _)) = found {
            self.now.store(next, Ordering::Relaxed);
        }
        let one_serves = matches!(found, Some((_, Answer::Serves)));
        if one_serves {
            self.has_served.store(true, Ordering::Relaxed);
        } else {
            tokio::time::sleep(RETRY).await;
        }
        one_serves
    }

    async fn first_serving(&self, numbers: Vec<usize>) -> Option<(usize, Answer)> {
        let candidates = numbers.into_iter().map(|at| (at, self.server(at))).collect();
        let ask = |(at, server): (usize, Arc<Server>)| async move {
            let answer = server.answers().await;
            ((at, answer), answer)
        };
        first_serving(candidates, ask).await
    }
}

/// Returns whether a request failed before a connection was established.
pub fn is_unsent(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |cause| (**cause).source());
    causes.any(|cause| cause.downcast_ref::<legacy::Error>().is_some_and(legacy::Error::is_connect))
}

/// Returns the servers of a kubeconfig in the order to try them: the current context's, then others with the same CA.
pub fn named(kubeconfig: &Kubeconfig) -> Vec<Uri> {
    let current = kubeconfig.current_context.as_ref().and_then(|name| {
        let context = kubeconfig.contexts.iter().find(|c| &c.name == name)?.context.as_ref()?;
        kubeconfig.clusters.iter().find(|c| c.name == context.cluster)?.cluster.as_ref()
    });
    let Some(current) = current else { return Vec::new() };
    let Some(authority) = own_authority(current) else { return Vec::new() };
    let mut urls: Vec<&String> = current.server.iter().collect();
    for other in kubeconfig.clusters.iter().filter_map(|c| c.cluster.as_ref()) {
        if other.certificate_authority_data.as_ref() == Some(authority)
            && let Some(url) = &other.server
            && !urls.contains(&url)
        {
            urls.push(url);
        }
    }
    urls.into_iter().filter_map(|u| u.parse().ok()).collect()
}

/// Returns the CA of a cluster if it identifies that cluster. Other products, such as minikube and Rancher, use one CA
/// for several clusters, and a request must not fail over from one to another.
pub fn own_authority(cluster: &Cluster) -> Option<&String> {
    let data = cluster.certificate_authority_data.as_ref()?;
    let pem = STANDARD.decode(data.split_whitespace().collect::<String>()).ok()?;
    let roots = certificates(&String::from_utf8_lossy(&pem)).ok()?;
    roots.iter().all(|root| is_cluster_root(root)).then_some(data)
}

/// Returns the servers known to the kubeconfig's directory, which may be that of a local cluster or of a server.
pub fn neighbours(kubeconfig: &Path, named: &[Uri]) -> Vec<Uri> {
    let Some(dir) = kubeconfig.parent() else { return Vec::new() };
    match ClusterView::open(dir) {
        Ok(Some(cluster)) => local(&cluster, named),
        // Users may keep their own kubeconfigs in that directory, under other names.
        _ if kubeconfig.ends_with("kubeconfig") => members(&NodeDir(dir.to_owned()), named),
        _ => Vec::new(),
    }
}

/// Returns each server's own address if the kubeconfig refers to this cluster. Stopped servers come last, since they
/// may start while a command waits.
fn local(cluster: &ClusterView, named: &[Uri]) -> Vec<Uri> {
    let mut nodes = cluster.nodes();
    let all = nodes.iter().filter_map(|node| node.api_url.clone()).chain(cluster.shared_api_url());
    let all: Vec<Uri> = all.filter_map(|url| url.parse().ok()).collect();
    let is_named = named.iter().any(|named| all.iter().any(|url| url.authority() == named.authority()));
    if !is_named || nodes.iter().all(|node| node.pid.is_none()) {
        return Vec::new();
    }
    nodes.sort_by_key(|node| node.pid.is_none());
    nodes.iter().filter_map(|node| node.api_url.as_ref()?.parse().ok()).collect()
}

/// Returns the configured servers, then the others that this server last knew of, then loopback if the machine lacks
/// this server's address.
fn members(dir: &NodeDir, named: &[Uri]) -> Vec<Uri> {
    if named.is_empty() {
        return Vec::new();
    }
    let members = dir.members().unwrap_or_default();
    let servers = members.iter().filter(|member| member.server_id.is_some()).filter_map(api_address);
    let own = dir.known().ok().flatten().and_then(|node| api_address(&node.member));
    let servers = servers.chain(own.filter(|api| is_elsewhere(api.ip())).map(fallback));

    let mut all = named.to_vec();
    for url in servers.filter_map(|address| format!("https://{address}").parse::<Uri>().ok()) {
        if all.iter().all(|known| known.authority() != url.authority()) {
            all.push(url);
        }
    }
    all
}

/// Returns the server addresses in the EndpointSlices of the `kubernetes` Service.
pub fn told(slices: &Value) -> Vec<Uri> {
    let mut all = Vec::new();
    for slice in list_at(slices, "/items") {
        let Ok(port) = u16::try_from(int_at(slice, "/ports/0/port")) else { continue };
        for address in list_at(slice, "/endpoints").iter().flat_map(|endpoint| list_at(endpoint, "/addresses")) {
            let at = address.as_str().and_then(|address| Some(SocketAddr::new(address.parse().ok()?, port)));
            all.extend(at.and_then(|at| format!("https://{at}").parse::<Uri>().ok()));
        }
    }
    all
}

/// The result of probing a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// The server is available.
    Serves,
    /// The server responds, but is unavailable.
    Lives,
    /// The server does not respond: it is down, frozen or partitioned.
    Silent,
}

/// Returns the first available candidate, or else one that responds. The next one is probed after [`PROBE_STAGGER`], so a
/// frozen server causes little delay.
async fn first_serving<C, T, Asked>(candidates: Vec<C>, ask: impl Fn(C) -> Asked) -> Option<T>
where
    Asked: Future<Output = (T, Answer)>,
{
    let (mut waiting, mut asked, mut is_alive) = (candidates.into_iter(), FuturesUnordered::new(), None);
    loop {
        match waiting.next() {
            Some(candidate) => asked.push(ask(candidate)),
            None if asked.is_empty() => return is_alive,
            None => {}
        }
        tokio::select! {
            answer = asked.next() => match answer {
                Some((candidate, Answer::Serves)) => return Some(candidate),
                Some((candidate, Answer::Lives)) => is_alive = is_alive.or(Some(candidate)),
                Some((_, Answer::Silent)) | None => {}
            },
            () = tokio::time::sleep(PROBE_STAGGER), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests;
