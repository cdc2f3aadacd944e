//! Cluster DNS: the server that runs on each node, and the files that point pods to it.
//!
//! ```text
//!   pod ── 10.96.0.10:53, redirected by the packet filter ──▶ server ─┬─▶ zone       the cluster's own names, from memory
//!                                                                    └─▶ forward    all others, cached
//! ```
//! `files` generates `/etc/resolv.conf` and `/etc/hosts`. This module must never contact the control plane: the agent's
//! `services` actor starts the server and provides the zone. Only `docker`, `files` and `settings` are built without
//! the feature `networking`.
pub mod docker;
pub mod files;
#[cfg(feature = "networking")]
mod forward;
#[cfg(feature = "networking")]
mod scoped;
#[cfg(feature = "networking")]
mod server;
pub mod settings;
#[cfg(feature = "networking")]
mod wire;
#[cfg(feature = "networking")]
pub mod zone;

pub use files::{ClusterDns, ResolvConf, hostname, hosts};
#[cfg(feature = "networking")]
pub use forward::Upstreams;
#[cfg(feature = "networking")]
pub use server::{DnsError, DnsServer, DnsSockets};
#[cfg(feature = "networking")]
pub use zone::Zone;

/// The default cluster domain.
pub const CLUSTER_DOMAIN: &str = "cluster.local";

/// An invalid cluster domain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a domain name: use one like cluster.local")]
pub struct DomainError(String);
