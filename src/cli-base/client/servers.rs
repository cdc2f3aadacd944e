//! The servers of a cluster, and which of them is asked: the next one, as soon as one is lost. `repeat` says what may be asked a second time.
//!
//! Which servers there are is said by the kubeconfig, by the directory in which it lies, or by the cluster (`ApiClient::watch`).
//!
//! A server is lost when it is gone, when it says that it cannot serve, or when it says nothing at all while another one serves: how long a
//! request takes says nothing, so it is asked for a sign of life beside it. Must never give up one that is the only one. Where none serves, people are
//! told why they wait (`waiting`).

use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use axum::http::{Request, Response, StatusCode, Uri, header};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::BodyExt;
use hyper_util::client::legacy;
use kube::client::Body;
use kube::config::Kubeconfig;
use parking_lot::RwLock;
use phalanx_cluster::launcher::LocalCluster;
use phalanx_cluster::layout::NodeDir;
use phalanx_cluster::member::roles::api_address;
use phalanx_sys::errors::root_cause;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::repeat::{Carried, carried};
use super::waiting::{self, Stand};
use crate::CliError;
use crate::text::{int_at, list_at};

/// How long one of several servers may take to answer before the next is asked, too.
const PATIENCE: Duration = Duration::from_millis(250);
/// How long each of them has in all.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// What they are asked: it takes a majority to answer, so that one that is cut off does not serve.
const PROBE_PATH: &str = "/api/v1/namespaces/default";
/// A server that has taken a request begins its answer within this time, or is given up.
const BEGIN_DEADLINE: Duration = Duration::from_secs(60);
/// How often a server that has something to say still is asked whether it lives, and with what. It needs nobody for the answer.
const LIFE_PERIOD: Duration = Duration::from_millis(400);
const LIFE_PATH: &str = "/livez";
/// How long it may take to say so, if it is near. With the period and the search for another one it stays below a second.
pub const LIFE_DEADLINE: Duration = Duration::from_millis(400);
/// The same by what its last answer took: the question may need a new connection, which goes three times there and back.
const LIFE_WAYS: u64 = 4;
/// For how long a request looks for a server that serves, after one has served before: restarts take a second or two.
const GO_ON: Duration = Duration::from_secs(10);
/// How long a server looks for a leader before it refuses. One that has had none for long refuses soon: whoever asks goes on for as much longer.
const LOOKS_FOR_LEADER: Duration = Duration::from_secs(5);
/// The pause after none was found.
const RETRY: Duration = Duration::from_millis(100);
/// How long servers may take to say how they stand. With [`waiting::QUIET`] people know within two seconds why they wait.
const STAND_DEADLINE: Duration = Duration::from_secs(1);
/// The least between two looks at that.
const STAND_PAUSE: Duration = Duration::from_secs(2);
/// How often servers that serve may refuse a request as for now. More, and it is no server's fault: the log of a pod whose node is gone, for one.
const REFUSALS_MAX: u32 = 3;

/// A server, and the connections to it.
struct Server {
    url: String,
    client: kube::Client,
    /// When it was asked last whether it lives, and whether it said so: thousands of watches need but one answer.
    life: Mutex<Option<(Instant, bool)>>,
    /// What it took to say something last, in milliseconds; 0: it never did.
    took_ms: AtomicU64,
}

impl Server {
    fn new(url: String, client: kube::Client) -> Self {
        Self { url, client, life: Mutex::new(None), took_ms: AtomicU64::new(0) }
    }

    fn unreachable(&self, why: impl ToString) -> CliError {
        CliError::Unreachable { server: self.url.clone(), why: why.to_string() }
    }

    /// The code of its answer; nothing if there is none in time.
    async fn says(&self, path: &'static str, deadline: Duration) -> Option<StatusCode> {
        let request = Request::get(path).body(Body::empty()).ok()?;
        let answer = async {
            let answer = self.client.send(request).await.ok()?;
            let status = answer.status();
            // A connection is used again when its answer was read.
            answer.into_body().collect().await.ok()?;
            Some(status)
        };
        let begun = Instant::now();
        let status = tokio::time::timeout(deadline, answer).await.ok().flatten()?;
        self.took_ms.store(u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX).max(1), Ordering::Relaxed);
        Some(status)
    }

    /// Whether it says within this time that it lives, or within what its answers take.
    async fn lives(&self, deadline: Duration) -> bool {
        let mut life = self.life.lock().await;
        if let Some((asked, lives)) = *life
            && asked.elapsed() < LIFE_PERIOD / 2
        {
            return lives;
        }
        let far = match self.took_ms.load(Ordering::Relaxed) {
            0 => PROBE_DEADLINE,
            took_ms => Duration::from_millis(took_ms.saturating_mul(LIFE_WAYS)).min(PROBE_DEADLINE),
        };
        let lives = self.says(LIFE_PATH, deadline.max(far)).await.is_some();
        *life = Some((Instant::now(), lives));
        lives
    }

    async fn answers(&self) -> Answer {
        match self.says(PROBE_PATH, PROBE_DEADLINE).await {
            Some(status) if status.is_server_error() => Answer::Lives,
            Some(_) => Answer::Serves,
            None => Answer::Silent,
        }
    }
}

/// Tells people something.
pub type Voice = Arc<dyn Fn(&str) + Send + Sync>;

/// What people were told last of why they wait.
#[derive(Default)]
struct Said {
    text: String,
    /// When was looked whether it is still so.
    looked: Option<Instant>,
}

/// A request that has no answer.
pub struct Lost {
    /// Whether it may have been carried out.
    pub perhaps_done: bool,
    pub error: CliError,
}

/// The servers that a client knows.
pub struct Servers {
    /// None ever leaves, so each keeps its number.
    known: RwLock<Vec<Arc<Server>>>,
    /// Which of them is asked.
    now: AtomicUsize,
    /// For how long a request looks for another one.
    goes_on: Duration,
    /// Whether one has served yet, or said that it cannot for now: else the cluster may just not run, which is to be said at once.
    has_served: AtomicBool,
    /// By whom people are told why they wait, if they are to be.
    voice: Option<Voice>,
    said: Mutex<Said>,
}

impl Servers {
    /// One server that is meant, and no other.
    pub fn one(url: String, client: kube::Client) -> Self {
        Self::of(vec![Arc::new(Server::new(url, client))], Duration::ZERO)
    }

    /// The first is asked, until one of the others is found to serve. All are of one cluster.
    pub async fn several(all: Vec<(String, kube::Client)>, voice: Option<Voice>) -> Self {
        let known: Vec<_> = all.into_iter().map(|(url, client)| Arc::new(Server::new(url, client))).collect();
        let count = known.len();
        let servers = Self { voice, ..Self::of(known, GO_ON) };
        if count > 1 {
            let found = servers.explained(servers.first_serving((0..count).collect())).await;
            servers.now.store(found.map_or(0, |(at, _)| at), Ordering::Relaxed);
            servers.has_served.store(matches!(found, Some((_, Answer::Serves))), Ordering::Relaxed);
        }
        servers
    }

    fn of(known: Vec<Arc<Server>>, goes_on: Duration) -> Self {
        let (now, has_served, said) = (AtomicUsize::new(0), AtomicBool::new(false), Mutex::default());
        Self { known: RwLock::new(known), now, goes_on, has_served, voice: None, said }
    }

    /// One more of the same cluster.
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

    /// The URL of the one that is asked now.
    pub fn url(&self) -> String {
        self.server(self.now()).url.clone()
    }

    /// Its number, and its connections.
    pub fn asked(&self) -> (usize, kube::Client) {
        let at = self.now();
        (at, self.server(at).client.clone())
    }

    /// Whether more than one attempt is wanted at all.
    pub fn goes_on(&self) -> bool {
        !self.goes_on.is_zero()
    }

    /// Leaves a server that cannot be reached; false if that is to be told instead.
    pub async fn found_another(&self, at: usize, since: Instant) -> bool {
        let may = self.may_go_on(since);
        if may {
            self.leave(at).await;
        }
        may
    }

    /// Asks until a server answers, whatever it says. Gives that server's number, too. What may have been carried out is asked again only if
    /// `harmless`; another server is found in any case.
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
                lost_at = lost_at.max(begun + LOOKS_FOR_LEADER);
            }
            if !self.may_go_on(*since.get_or_insert(lost_at)) {
                // Who has found none that serves looks at least whether each of them is gone.
                gone += 1;
                if lost.perhaps_done || !matches!(lost.error, CliError::Unreachable { .. }) || gone >= self.count() {
                    return Err(lost);
                }
                self.now.store((at + 1) % self.count(), Ordering::Relaxed);
                continue;
            }
            tracing::debug!(error = %lost.error, "asking another server");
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

    /// Does this work. If it takes long since no server serves, people are told so meanwhile.
    async fn explained<T>(&self, work: impl Future<Output = T>) -> T {
        let Some(voice) = &self.voice else { return work.await };
        tokio::select! {
            done = work => done,
            never = self.explain(voice) => never,
        }
    }

    /// Never ends.
    async fn explain<T>(&self, voice: &Voice) -> T {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(waiting::QUIET).await;
            // One look is enough for all that wait.
            let mut said = self.said.lock().await;
            if said.looked.is_some_and(|looked| looked.elapsed() < STAND_PAUSE) {
                continue;
            }
            let stand = self.stand().await;
            said.looked = Some(Instant::now());
            if stand.one_serves {
                said.text.clear();
            }
            if let Some(remark) = waiting::remark(begun.elapsed(), stand, &said.text) {
                voice(&remark);
                said.text = remark;
            }
        }
    }

    async fn stand(&self) -> Stand {
        let ask = |server: Arc<Server>| async move {
            let for_cluster = server.says(PROBE_PATH, STAND_DEADLINE);
            let (for_cluster, for_itself) = tokio::join!(for_cluster, server.says(LIFE_PATH, STAND_DEADLINE));
            let serves = for_cluster.is_some_and(|status| !status.is_server_error());
            (serves, for_cluster.or(for_itself).is_some())
        };
        let known = self.known.read().clone();
        let answers = futures::future::join_all(known.into_iter().map(ask)).await;
        Stand {
            known: answers.len(),
            living: answers.iter().filter(|(_, lives)| *lives).count(),
            one_serves: answers.iter().any(|(serves, _)| *serves),
        }
    }

    /// Whether a request that was lost then may still be asked elsewhere.
    fn may_go_on(&self, since: Instant) -> bool {
        self.has_served.load(Ordering::Relaxed) && since.elapsed() < self.goes_on
    }

    async fn attempt(&self, at: usize, request: &Request<Bytes>) -> Result<Response<Body>, Lost> {
        let server = self.server(at);
        let sent = tokio::select! {
            sent = tokio::time::timeout(BEGIN_DEADLINE, server.client.send(request.clone().map(Body::from))) => sent,
            () = self.silence(at, LIFE_DEADLINE) => {
                return Err(Lost { perhaps_done: true, error: server.unreachable("it says nothing any more") });
            }
        };
        let response = match sent {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => {
                return Err(Lost { perhaps_done: !is_unsent(&error), error: server.unreachable(root_cause(&error)) });
            }
            Err(_) => {
                let why = format!("it took the request and said nothing for {} s", BEGIN_DEADLINE.as_secs());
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
        let perhaps_done = match carried(request.uri().path(), code, after, &body) {
            Carried::Answered => return Ok(Response::from_parts(head, Body::from(body))),
            Carried::No => false,
            Carried::Perhaps => true,
        };
        Err(Lost { perhaps_done, error: CliError::from_answer(code, &body) })
    }

    /// Returns when a server says nothing at all, not even within this time whether it lives, while another one serves, which is asked from now on.
    async fn silence(&self, at: usize, deadline: Duration) {
        if !self.goes_on() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(LIFE_PERIOD).await;
            // The others may become known only now.
            if self.count() > 1 && !self.server(at).lives(deadline).await {
                self.leave(at).await;
                if self.now() != at {
                    return;
                }
            }
        }
    }

    /// Returns when an answer that goes on for a while will not: its server says nothing any more.
    pub async fn falls_silent(&self, at: usize, deadline: Duration) -> CliError {
        self.silence(at, deadline).await;
        self.server(at).unreachable("it says nothing any more")
    }

    /// An answer that broke off.
    pub fn broke_off(&self, at: usize, error: &(dyn Error + 'static)) -> CliError {
        self.server(at).unreachable(root_cause(error))
    }

    /// Looks for a server that takes over, unless another request has found one. False if none serves.
    async fn leave(&self, at: usize) -> bool {
        if self.now() != at {
            return true;
        }
        // Itself last: it may be back by then.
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

/// Whether a request has not left this machine: there was no connection.
pub fn is_unsent(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |cause| (**cause).source());
    causes.any(|cause| cause.downcast_ref::<legacy::Error>().is_some_and(legacy::Error::is_connect))
}

/// The servers of a kubeconfig in the order to try them: the current context's, then others of the same authority.
pub fn named(kubeconfig: &Kubeconfig) -> Vec<Uri> {
    let current = kubeconfig.current_context.as_ref().and_then(|name| {
        let context = kubeconfig.contexts.iter().find(|c| &c.name == name)?.context.as_ref()?;
        kubeconfig.clusters.iter().find(|c| c.name == context.cluster)?.cluster.as_ref()
    });
    let Some(current) = current else { return Vec::new() };
    let Some(authority) = current.certificate_authority_data.as_ref() else { return Vec::new() };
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

/// The servers that the directory of the kubeconfig tells of: those of the local cluster, or those that the server knows whose directory it is.
pub fn neighbours(kubeconfig: &Path, named: &[Uri]) -> Vec<Uri> {
    let Some(dir) = kubeconfig.parent() else { return Vec::new() };
    match LocalCluster::open(dir) {
        Ok(cluster) => local(&cluster, named),
        // It is also the place for kubeconfigs that people have written, but under other names.
        Err(_) if kubeconfig.ends_with("kubeconfig") => members(&NodeDir(dir.to_owned()), named),
        Err(_) => Vec::new(),
    }
}

/// Each at its own address, if the cluster is what the kubeconfig names. Those that do not run are last: they may while a command waits.
fn local(cluster: &LocalCluster, named: &[Uri]) -> Vec<Uri> {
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

/// The named ones first, then the others as the server saw them last.
fn members(dir: &NodeDir, named: &[Uri]) -> Vec<Uri> {
    if named.is_empty() {
        return Vec::new();
    }
    let members = dir.members().unwrap_or_default();
    let servers = members.iter().filter(|member| member.server_id.is_some()).filter_map(api_address);
    let mut all = named.to_vec();
    for url in servers.filter_map(|address| format!("https://{address}").parse::<Uri>().ok()) {
        if all.iter().all(|known| known.authority() != url.authority()) {
            all.push(url);
        }
    }
    all
}

/// Where the servers of a cluster answer, by the EndpointSlices of its service `kubernetes`.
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

/// What a server makes of a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    /// It can answer for the cluster.
    Serves,
    /// It says that it cannot.
    Lives,
    /// Nothing: killed, frozen, or cut off.
    Silent,
}

/// The first that serves, or one that lives. The next is asked when one has said nothing for [`PATIENCE`], so that one that is frozen
/// holds up nobody.
async fn first_serving<C, T, Asked>(candidates: Vec<C>, ask: impl Fn(C) -> Asked) -> Option<T>
where
    Asked: Future<Output = (T, Answer)>,
{
    let (mut waiting, mut asked, mut lives) = (candidates.into_iter(), FuturesUnordered::new(), None);
    loop {
        match waiting.next() {
            Some(candidate) => asked.push(ask(candidate)),
            None if asked.is_empty() => return lives,
            None => {}
        }
        tokio::select! {
            answer = asked.next() => match answer {
                Some((candidate, Answer::Serves)) => return Some(candidate),
                Some((candidate, Answer::Lives)) => lives = lives.or(Some(candidate)),
                Some((_, Answer::Silent)) | None => {}
            },
            () = tokio::time::sleep(PATIENCE), if waiting.len() > 0 => {}
        }
    }
}

#[cfg(test)]
mod tests;
