//! Runs whole transports as hosts of a [turmoil](https://docs.rs/turmoil) simulation, in virtual time on one thread.
//! The seed determines everything, so every run is reproducible.
//!
//! ```
//! use std::time::Duration;
//! use phalanx_transport::Transport;
//! use phalanx_transport_sim::{Authority, PORT, addr, config};
//!
//! let authority = Authority::new("test");
//! let mut sim = turmoil::Builder::new().rng_seed(1).udp_capacity(1_024).build();
//! for node in ["n1", "n2"] {
//!     let authority = authority.clone();
//!     let other = if node == "n1" { "n2" } else { "n1" };
//!     sim.client(node, async move {
//!         let transport = Transport::start(config(&authority, node, 1, 1))?;
//!         transport.set_peer(other, addr(other));
//!         while !transport.is_connected(other) {
//!             tokio::time::sleep(Duration::from_millis(10)).await;
//!         }
//!         Ok(())
//!     });
//! }
//! sim.run().expect("both connect");
//! assert!(sim.elapsed() < Duration::from_secs(1));
//! ```
//!
//! turmoil provides latency, partitions, one-way cuts, crashes and restarts.
//! [`Transport::faults`](phalanx_transport::Transport::faults) adds packet loss, reordering and duplication. A crashed
//! host sends nothing more, like a machine that lost power.
//!
//! Three things are *not* simulated: threads (so races between them are not found), the system clock that certificates
//! are checked against, and key generation.
//!
//! Use this crate only in tests and simulations. Its certificates are not secure.
#![forbid(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod authority;
mod network;
mod stage;

pub use authority::Authority;
pub use network::{AlwaysWritable, SimNetwork};
pub use stage::{Node, Stage, Started};

use std::{net::SocketAddr, sync::Arc};

use phalanx_transport::TransportConfig;
use tokio::runtime::Handle;

/// The UDP port of every simulated node. Each host has its own IP address.
pub const PORT: u16 = 7_443;

/// Returns the transport address of a simulated host.
///
/// # Panics
/// If called outside a simulation.
pub fn addr(host: &str) -> SocketAddr {
    SocketAddr::new(turmoil::lookup(host), PORT)
}

/// Returns a configuration whose network, timers, handlers and randomness all belong to the calling simulated host.
/// `seed` is mixed with the node name and incarnation, so that each boot of each node gets its own.
///
/// # Panics
/// If called outside a simulated host.
pub fn config(authority: &Authority, node: &str, incarnation: u64, seed: u64) -> TransportConfig {
    let any = SocketAddr::from(([0, 0, 0, 0], PORT));
    let identity = authority.identity(node);
    let mut config =
        TransportConfig::new(authority.cluster(), node, incarnation, any, identity, vec![authority.root()]);
    config.driver = Some(Handle::current());
    config.handlers = Some(Handle::current());
    config.network = Arc::new(SimNetwork);
    config.seed = Some(mix(seed, node, incarnation));
    config
}

/// Uses FNV-1a, because the standard library's hasher may change between versions.
fn mix(seed: u64, node: &str, incarnation: u64) -> u64 {
    let bytes = seed.to_le_bytes().into_iter().chain(incarnation.to_le_bytes()).chain(node.bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
