//! Forwards queries for names outside the cluster to upstream servers, and caches the responses for their TTL.
//!
//! Servers are asked in their order, as by the C library: a later one sees a name only if the earlier ones fail or time
//! out. Each has its own resolver, because hickory's pool spends its whole timeout on a first server that is down.
//!
//! Must never forward to itself, so the cluster DNS addresses are excluded from the upstream list. Used by `server`.
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_resolver::Resolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::{DnsError, NetError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::files::{NAMESERVERS_MAX, ResolvConf};
use super::scoped::{self, Sockets};
use super::settings::Settings;
use super::zone::dotted;

/// The limit of concurrent forwarded queries. Further ones fail at once with `SERVFAIL`.
const FORWARDED_MAX: usize = 1_024;
/// The size of each server's cache.
const CACHE_ANSWERS_MAX: u64 = 8_192;
/// The timeout of one attempt, and the number of retries.
const ATTEMPT_MS: u64 = 2_000;
const RETRIES: u64 = 1;
/// The default `timeout` in resolv.conf. Clients must get a failure response before it expires.
const CLIENT_MS: u64 = 5_000;
/// The timeout of a query, which its servers share equally.
const QUERY_MS: u64 = (1 + RETRIES) * ATTEMPT_MS;
const _: () = assert!(QUERY_MS < CLIENT_MS);
/// After a timeout, a server is still asked first, but for `SUSPECT_MS` it gets only `SUSPECT_QUERY_MS` to respond. A
/// server that is down then delays few queries by its whole share.
const SUSPECT_MS: u64 = 30_000;
const SUSPECT_QUERY_MS: u64 = 250;
/// How often the host's file is checked for changes, as when a laptop changes networks.
const FILE_POLL_MS: u64 = 5_000;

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

/// An upstream response.
pub(super) struct Forwarded {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    /// The authority section of a negative response.
    pub authority: Vec<Record>,
}

impl Forwarded {
    fn failed(code: ResponseCode) -> Self {
        Self { code, answers: Vec::new(), authority: Vec::new() }
    }
}

pub(super) struct Forwarder {
    upstreams: Mutex<Upstreams>,
    /// This server's own addresses.
    never: Vec<IpAddr>,
    present: Mutex<Present>,
    permits: Semaphore,
    /// Whether the lack of a server has been logged.
    has_warned: AtomicBool,
}

struct Present {
    settings: Arc<Settings>,
    servers: Vec<SocketAddr>,
    default: Arc<[Server]>,
    stubs: BTreeMap<String, Arc<[Server]>>,
    checked_at: Instant,
}

struct Server {
    resolver: Resolver<Sockets>,
    /// When it last timed out, unless it has responded since.
    timed_out_at: Mutex<Option<Instant>>,
}

impl Forwarder {
    pub fn new(upstreams: Upstreams, never: Vec<IpAddr>) -> Self {
        let servers = read(&upstreams, &never);
        let (settings, stubs) = (Arc::default(), BTreeMap::new());
        let present = Present { settings, default: resolvers(&servers), servers, stubs, checked_at: Instant::now() };
        // Each query holds its own sockets, so leave enough file descriptors for the node.
        let permits = usize::try_from(phalanx_sys::open_files::limit() / 16).unwrap_or(usize::MAX).min(FORWARDED_MAX);
        Self {
            upstreams: Mutex::new(upstreams),
            never,
            present: Mutex::new(present),
            permits: Semaphore::new(permits),
            has_warned: AtomicBool::new(false),
        }
    }

    pub fn set_upstreams(&self, upstreams: Upstreams) {
        *self.upstreams.lock() = upstreams;
    }

    pub async fn ask(&self, name: &Name, kind: RecordType, settings: &Arc<Settings>) -> Forwarded {
        let Ok(_permit) = self.permits.try_acquire() else { return Forwarded::failed(ResponseCode::ServFail) };
        let servers = self.servers(name, settings);
        if servers.is_empty() && !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "pods cannot resolve names outside the cluster: /etc/resolv.conf is missing or has no usable name \
                 server; add one there, or set upstreamNameservers in the ConfigMap kube-dns in kube-system"
            );
        }
        let end = Instant::now() + Duration::from_millis(QUERY_MS);
        for (index, server) in servers.iter().enumerate() {
            let (now, remaining) = (Instant::now(), (servers.len() - index) as u32);
            let is_recent = |at: Instant| at.elapsed() < Duration::from_millis(SUSPECT_MS);
            let is_suspect = remaining > 1 && server.timed_out_at.lock().is_some_and(is_recent);
            let share = if is_suspect { Duration::from_millis(SUSPECT_QUERY_MS) } else { (end - now) / remaining };
            match timeout_at(now + share, server.ask(name, kind)).await {
                Ok(Some(forwarded)) => {
                    *server.timed_out_at.lock() = None;
                    return forwarded;
                }
                Err(_) if !is_suspect => *server.timed_out_at.lock() = Some(Instant::now()),
                Ok(None) | Err(_) => {}
            }
        }
        Forwarded::failed(ResponseCode::ServFail)
    }

    /// The servers of the longest stub domain that contains `name`, or else the default ones.
    fn servers(&self, name: &Name, settings: &Arc<Settings>) -> Arc<[Server]> {
        let mut present = self.present.lock();
        let is_changed = !Arc::ptr_eq(&present.settings, settings);
        if is_changed {
            present.settings = settings.clone();
            present.stubs = settings.stubs.iter().map(|(domain, list)| (domain.clone(), resolvers(list))).collect();
        }
        if is_changed || present.checked_at.elapsed() >= Duration::from_millis(FILE_POLL_MS) {
            present.checked_at = Instant::now();
            let servers = match settings.upstreams.as_slice() {
                [] => read(&self.upstreams.lock(), &self.never),
                these => these.to_vec(),
            };
            if servers != present.servers {
                tracing::info!(?servers, "the upstream DNS servers changed");
                present.default = resolvers(&servers);
                present.servers = servers;
            }
        }
        let name = dotted(name);
        let mut domains = std::iter::successors(Some(name.as_str()), |&name| Some(name.split_once('.')?.1));
        domains.find_map(|domain| present.stubs.get(domain)).unwrap_or(&present.default).clone()
    }
}

impl Server {
    /// Returns `None` if the server fails or refuses the query. "No such name" is a response.
    async fn ask(&self, name: &Name, kind: RecordType) -> Option<Forwarded> {
        match self.resolver.lookup(name.clone(), kind).await {
            Ok(lookup) => {
                let answers = lookup.answers().to_vec();
                Some(Forwarded { code: ResponseCode::NoError, answers, authority: Vec::new() })
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                let authority = none.soa.map(|soa| soa.into_record_of_rdata()).into_iter().collect();
                Some(Forwarded { code: none.response_code, answers: Vec::new(), authority })
            }
            Err(error) => {
                tracing::debug!(%name, %kind, %error, "an upstream DNS query failed");
                None
            }
        }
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

fn resolvers(servers: &[SocketAddr]) -> Arc<[Server]> {
    servers.iter().filter_map(resolver).map(|resolver| Server { resolver, timed_out_at: Mutex::default() }).collect()
}

fn resolver(server: &SocketAddr) -> Option<Resolver<Sockets>> {
    let sockets = Sockets::new(*server);
    let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(|mut connection| {
        connection.port = server.port();
        connection
    });
    let server = NameServerConfig::new(server.ip(), true, connections.to_vec());
    let config = ResolverConfig::from_name_servers(vec![server]);
    let mut builder = Resolver::builder_with_config(config, sockets);
    let options = builder.options_mut();
    options.timeout = Duration::from_millis(ATTEMPT_MS);
    options.attempts = RETRIES as usize;
    options.cache_size = CACHE_ANSWERS_MAX;
    // The host's `/etc/hosts` does not apply to pods.
    options.use_hosts_file = ResolveHosts::Never;
    // Clients need the intermediate CNAME records.
    options.preserve_intermediates = true;
    builder.build().inspect_err(|error| tracing::warn!(%error, "cannot create the upstream DNS resolver")).ok()
}
