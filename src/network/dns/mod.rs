//! Cluster DNS: the server that runs on each node, and the files that point pods to it.
//!
//! ```text
//!   pod ── 10.96.0.10:53, redirected by the packet filter ──▶ server ─┬─▶ zone       the cluster's own names, from memory
//!                                                                    └─▶ forward    all others, cached
//! ```
//! `files` generates `/etc/resolv.conf` and `/etc/hosts`. This module must never contact the control plane: the agent's
//! `services` actor starts the server and provides the zone.
pub mod files;
mod forward;
mod server;
pub mod zone;

pub use files::{ClusterDns, ResolvConf, hostname, hosts};
pub use forward::Upstreams;
pub use server::{DnsError, DnsServer};
pub use zone::{DomainError, Zone};

/// The default cluster domain.
pub const CLUSTER_DOMAIN: &str = "cluster.local";
