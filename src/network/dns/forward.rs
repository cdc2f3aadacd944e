//! Forwards queries for names outside the cluster to the host's DNS servers, and caches the responses for their TTL.
//!
//! Must never forward to itself, so the cluster DNS addresses are excluded from the upstream list. Used by `server`.
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::files::{NAMESERVERS_MAX, ResolvConf};

/// The limit of concurrent forwarded queries. Further ones fail at once with `SERVFAIL`.
const FORWARDED_MAX: usize = 1_024;
/// The size of the cache.
const CACHE_ANSWERS_MAX: u64 = 8_192;
/// The timeout of one attempt, and the number of retries.
const ATTEMPT_MS: u64 = 2_000;
const RETRIES: u64 = 1;
/// The default `timeout` in resolv.conf. Clients must get a failure response before it expires.
const CLIENT_MS: u64 = 5_000;
const _: () = assert!((1 + RETRIES) * ATTEMPT_MS < CLIENT_MS);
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
    upstreams: Upstreams,
    /// This server's own addresses.
    never: Vec<IpAddr>,
    present: Mutex<Present>,
    permits: Semaphore,
}

struct Present {
    servers: Vec<SocketAddr>,
    resolver: Option<Arc<TokioResolver>>,
    checked_at: Instant,
}

impl Forwarder {
    pub fn new(upstreams: Upstreams, never: Vec<IpAddr>) -> Self {
        let servers = read(&upstreams, &never);
        let present = Present { resolver: resolver(&servers), servers, checked_at: Instant::now() };
        // Each query holds its own sockets, so leave enough file descriptors for the node.
        let permits = usize::try_from(phalanx_sys::open_files::limit() / 16).unwrap_or(usize::MAX).min(FORWARDED_MAX);
        Self { upstreams, never, present: Mutex::new(present), permits: Semaphore::new(permits) }
    }

    pub async fn ask(&self, name: &Name, kind: RecordType) -> Forwarded {
        let (Ok(_permit), Some(resolver)) = (self.permits.try_acquire(), self.resolver()) else {
            return Forwarded::failed(ResponseCode::ServFail);
        };
        match resolver.lookup(name.clone(), kind).await {
            Ok(lookup) => {
                Forwarded { code: ResponseCode::NoError, answers: lookup.answers().to_vec(), authority: Vec::new() }
            }
            Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                let authority = none.soa.map(|soa| soa.into_record_of_rdata()).into_iter().collect();
                Forwarded { code: none.response_code, answers: Vec::new(), authority }
            }
            Err(error) => {
                tracing::debug!(%name, %kind, %error, "an upstream DNS query failed");
                Forwarded::failed(ResponseCode::ServFail)
            }
        }
    }

    fn resolver(&self) -> Option<Arc<TokioResolver>> {
        let mut present = self.present.lock();
        if present.checked_at.elapsed() >= Duration::from_millis(FILE_POLL_MS) {
            present.checked_at = Instant::now();
            let servers = read(&self.upstreams, &self.never);
            if servers != present.servers {
                tracing::info!(?servers, "the upstream DNS servers changed");
                present.resolver = resolver(&servers);
                present.servers = servers;
            }
        }
        present.resolver.clone()
    }
}

fn read(upstreams: &Upstreams, never: &[IpAddr]) -> Vec<SocketAddr> {
    let all = match upstreams {
        Upstreams::These(servers) => servers.clone(),
        Upstreams::File(path) => {
            let text = std::fs::read_to_string(path).unwrap_or_default();
            let servers = ResolvConf::parse(&text).nameservers.into_iter().filter_map(|ip| ip.parse::<IpAddr>().ok());
            servers.filter(|ip| !never.contains(ip)).map(|ip| SocketAddr::new(ip, 53)).collect()
        }
    };
    all.into_iter().take(NAMESERVERS_MAX).collect()
}

fn resolver(servers: &[SocketAddr]) -> Option<Arc<TokioResolver>> {
    if servers.is_empty() {
        return None;
    }
    let servers = servers.iter().map(|server| {
        let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()];
        let connections = connections.map(|mut connection| {
            connection.port = server.port();
            connection
        });
        NameServerConfig::new(server.ip(), true, connections.to_vec())
    });
    let config = ResolverConfig::from_name_servers(servers.collect());
    let mut builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    let options = builder.options_mut();
    options.timeout = Duration::from_millis(ATTEMPT_MS);
    options.attempts = RETRIES as usize;
    options.cache_size = CACHE_ANSWERS_MAX;
    // The host's `/etc/hosts` does not apply to pods.
    options.use_hosts_file = ResolveHosts::Never;
    // Clients need the intermediate CNAME records.
    options.preserve_intermediates = true;
    builder
        .build()
        .map(Arc::new)
        .inspect_err(|error| tracing::warn!(%error, "cannot create the upstream DNS resolver"))
        .ok()
}
