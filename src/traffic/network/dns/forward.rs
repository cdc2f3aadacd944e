//! Forwards queries for names outside the cluster to upstream servers, and caches their whole responses.
//!
//! Servers are asked in their order, as by the C library: a later one sees a name only if the earlier ones fail or time
//! out. Clients that ask the same question at the same time share one query.
//!
//! Must never forward to itself, so the cluster DNS addresses are excluded from the upstream list. Reads no file unless
//! it is given [`Upstreams::File`]. Used by `server`.
mod cache;
mod exchange;

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RecordType};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout_at};

use self::cache::{Cache, Response};
use super::files::{NAMESERVERS_MAX, ResolvConf};
use super::scoped;
use super::settings::Settings;
use super::zone::dotted;

/// The limit of concurrent forwarded queries. Further ones fail at once with `SERVFAIL`.
const FORWARDED_MAX: usize = 1_024;
/// The timeout of a query, which its servers share equally. Clients must get a failure response before their own
/// timeout, which is five seconds by default.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// After a timeout, a server is still asked first, but for `SUSPICION` it gets only `SUSPECT_TIMEOUT` to respond. A
/// server that is down then delays few queries by its whole share.
const SUSPICION: Duration = Duration::from_secs(30);
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(250);
/// How often the host's file is checked for changes, as when a laptop changes networks.
const FILE_POLL: Duration = Duration::from_secs(5);

/// The upstream DNS servers.
#[derive(Clone, Debug)]
pub enum Upstreams {
    /// The current `nameserver` lines of this file.
    File(PathBuf),
    These(Vec<SocketAddr>),
}

impl Default for Upstreams {
    fn default() -> Self {
        Self::File("/etc/resolv.conf".into())
    }
}

impl Upstreams {
    /// The current servers, except for those at the addresses `never`. Blocks.
    pub fn servers(&self, never: &[IpAddr]) -> Vec<SocketAddr> {
        read(self, never)
    }
}

/// Everything about a query that its response depends on.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Question {
    pub name: Name,
    pub kind: RecordType,
    pub dnssec_ok: bool,
    pub checking_disabled: bool,
}

pub(super) struct Forwarder {
    present: Mutex<Present>,
    permits: Semaphore,
    /// Whether the lack of a server has been logged.
    has_warned: AtomicBool,
}

struct Present {
    upstreams: Upstreams,
    /// This server's own addresses.
    never: Vec<IpAddr>,
    settings: Arc<Settings>,
    routes: Arc<Routes>,
    checked_at: Instant,
}

/// One choice of servers, and what they have answered. Another choice starts with an empty cache.
#[derive(Default)]
struct Routes {
    default: Vec<Server>,
    stubs: BTreeMap<String, Vec<Server>>,
    cache: Mutex<Cache>,
    pending: Mutex<HashMap<Question, Arc<Outcome>>>,
}

/// The result of a query. `None` if no server has answered.
type Outcome = OnceCell<Option<Response>>;

/// Removes a question from the pending ones, also if its query is canceled.
struct Fetching<'a> {
    routes: &'a Routes,
    question: &'a Question,
}

struct Server {
    address: SocketAddr,
    /// When it last timed out, unless it has responded since.
    timed_out_at: Mutex<Option<Instant>>,
}

impl Forwarder {
    pub fn new(upstreams: Upstreams, never: Vec<IpAddr>) -> Self {
        let settings = Arc::<Settings>::default();
        let routes = Arc::new(Routes::new(&read(&upstreams, &never), &settings));
        let present = Present { upstreams, never, settings, routes, checked_at: Instant::now() };

        // Each query holds its own sockets, so leave enough file descriptors for the rest of the process.
        let permits = usize::try_from(phalanx_sys::open_files::limit() / 16).unwrap_or(usize::MAX).min(FORWARDED_MAX);
        Self { present: Mutex::new(present), permits: Semaphore::new(permits), has_warned: AtomicBool::new(false) }
    }

    pub fn set_upstreams(&self, upstreams: Upstreams) {
        let mut present = self.present.lock();
        present.upstreams = upstreams;

        let settings = present.settings.clone();
        present.refresh(&settings);
    }

    /// Returns the response with what remains of its TTLs, or `None` if no server answers. Does not wait if the
    /// response is in the cache.
    pub async fn ask(&self, question: &Question, settings: &Arc<Settings>) -> Option<Message> {
        let routes = self.routes(settings);
        let cached = routes.cache.lock().get(question);
        if let Some(response) = cached {
            return response.message();
        }

        let outcome = routes.pending.lock().entry(question.clone()).or_default().clone();
        let fetch = || async {
            let _fetching = Fetching { routes: &routes, question };
            // Boxed, or every query's future would include the memory for an exchange that few need.
            let response = Box::pin(self.fetch(routes.servers(&question.name), question)).await;
            if let Some(response) = &response {
                routes.cache.lock().insert(question.clone(), response.clone());
            }
            response
        };
        outcome.get_or_init(fetch).await.as_ref()?.message()
    }

    fn routes(&self, settings: &Arc<Settings>) -> Arc<Routes> {
        let mut present = self.present.lock();
        if !Arc::ptr_eq(&present.settings, settings) || present.checked_at.elapsed() >= FILE_POLL {
            present.refresh(settings);
        }
        present.routes.clone()
    }

    async fn fetch(&self, servers: &[Server], question: &Question) -> Option<Response> {
        let _permit = self.permits.try_acquire().ok()?;
        if servers.is_empty() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "pods cannot resolve names outside the cluster: /etc/resolv.conf is missing or has no usable name \
                 server; add one there, or set upstreamNameservers in the ConfigMap kube-dns in kube-system"
            );
        }

        let end = Instant::now() + QUERY_TIMEOUT;
        for (index, server) in servers.iter().enumerate() {
            let now = Instant::now();
            let remaining = (servers.len() - index) as u32;
            let is_suspect = remaining > 1 && server.timed_out_at.lock().is_some_and(|at| at.elapsed() < SUSPICION);
            let share = if is_suspect { SUSPECT_TIMEOUT } else { (end - now) / remaining };

            match timeout_at(now + share, exchange::ask(server.address, question)).await {
                Ok(Ok(response)) => {
                    *server.timed_out_at.lock() = None;
                    return Some(response);
                }
                Ok(Err(error)) => tracing::debug!(?question, %error, "an upstream DNS query failed"),
                Err(_) if is_suspect => {}
                Err(_) => *server.timed_out_at.lock() = Some(Instant::now()),
            }
        }
        None
    }
}

impl Present {
    /// Replaces the routes if the servers or the settings have changed.
    fn refresh(&mut self, settings: &Arc<Settings>) {
        let servers = match settings.upstreams.as_slice() {
            [] => read(&self.upstreams, &self.never),
            these => these.to_vec(),
        };
        let has_others = !self.routes.default.iter().map(|server| &server.address).eq(&servers);
        if has_others {
            tracing::info!(?servers, "the upstream DNS servers changed");
        }
        if has_others || settings.stubs != self.settings.stubs {
            self.routes = Arc::new(Routes::new(&servers, settings));
        }

        self.settings = settings.clone();
        self.checked_at = Instant::now();
    }
}

impl Routes {
    fn new(default: &[SocketAddr], settings: &Settings) -> Self {
        let servers = |addresses: &[SocketAddr]| -> Vec<Server> {
            addresses.iter().map(|address| Server { address: *address, timed_out_at: Mutex::default() }).collect()
        };
        let stubs = settings.stubs.iter().map(|(domain, addresses)| (domain.clone(), servers(addresses))).collect();
        Self { default: servers(default), stubs, ..Self::default() }
    }

    /// The servers of the longest stub domain that contains `name`, or else the default ones.
    fn servers(&self, name: &Name) -> &[Server] {
        let name = dotted(name);
        let mut domains = std::iter::successors(Some(name.as_str()), |&name| Some(name.split_once('.')?.1));
        domains.find_map(|domain| self.stubs.get(domain)).unwrap_or(&self.default)
    }
}

impl Drop for Fetching<'_> {
    fn drop(&mut self) {
        self.routes.pending.lock().remove(self.question);
    }
}

fn read(upstreams: &Upstreams, never: &[IpAddr]) -> Vec<SocketAddr> {
    let all = match upstreams {
        Upstreams::These(servers) => servers.clone(),
        Upstreams::File(path) => {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let servers = ResolvConf::parse(&text).nameservers.into_iter().filter_map(|ip| scoped::parse(&ip, 53));
            servers.filter(|server| !never.contains(&server.ip())).collect()
        }
    };
    all.into_iter().take(NAMESERVERS_MAX).collect()
}
