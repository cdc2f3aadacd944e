//! Actor messages between machines over QUIC.
//!
//! A [`Transport`] is one node of a cluster. It keeps a mutually authenticated QUIC connection to each peer and carries
//! one-way messages (tells), requests (asks), monitors, streams and datagrams over it. Messages are addressed by node
//! name and path, and the transport attaches no meaning to paths.
//!
//! ```text
//!  tell ──► outbox ──► tells lane (one ordered stream) ─────► inbox of the path ──► handler
//!  ask ───► a stream of its own, reset if the caller cancels ──────────────────────► handler
//!  monitor, tell_control ──► control lane (first stream, highest priority) ──► Down, inbox
//!  pid of a reference, link, stop, kill ──► the same lane ──► the actor's own signals
//!  open_stream ──► a stream of its own, lowest priority ───────────────────────────► handler
//!  datagram ──► QUIC datagram, may be lost ──────────────► handler, inline on the transport's thread
//! ```
//!
//! There are four ways to address something on another node:
//!
//! - A path with handlers: [`Transport::serve`], [`Transport::ask`] and [`Transport::tell`].
//! - The current actor at a path: [`RemoteNamed`].
//! - One incarnation of an actor: [`RemoteRef`].
//! - The members of a process group: [`Transport::distribute_group`].
//!
//! This example runs two nodes in one process, with a newly generated CA:
//! ```
//! use phalanx_transport::{Exit, Identity, Remote, Transport, TransportConfig, server_name};
//! use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
//! use rustls::pki_types::PrivateKeyDer;
//! use serde::{Deserialize, Serialize};
//! use std::{error::Error, time::Duration};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Ping(u64);
//!
//! impl Remote for Ping {
//!     const NAME: &'static str = "example/Ping";
//!     type Reply = u64;
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn Error>> {
//!     let ca_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
//!     let mut params = CertificateParams::new(vec![])?;
//!     params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
//!     let root = params.self_signed(&ca_key)?.der().clone();
//!     let ca = Issuer::new(params, ca_key);
//!
//!     let start = |node: &str| -> Result<Transport, Box<dyn Error>> {
//!         let mut params = CertificateParams::new(vec![server_name("prod", node)])?;
//!         // A node is both a TLS client and a TLS server.
//!         params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
//!         let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
//!         let cert_chain = vec![params.signed_by(&key, &ca)?.der().clone()];
//!         let identity = Identity { cert_chain, key: PrivateKeyDer::try_from(key.serialize_der())? };
//!         let any_port = ([127, 0, 0, 1], 0).into();
//!         Ok(Transport::start(TransportConfig::new("prod", node, 1, any_port, identity, vec![root.clone()]))?)
//!     };
//!     let (n1, n2) = (start("n1")?, start("n2")?);
//!
//!     let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
//!     n2.serve::<Ping, _, _>("pings", move |peer, Ping(n)| {
//!         let heard = heard.clone();
//!         async move {
//!             heard.send((peer.node.to_string(), n)).map_err(|e| e.to_string())?;
//!             Ok(n + 1)
//!         }
//!     });
//!     n1.set_peer("n2", n2.local_addr());
//!     // An ask waits for the connection, a tell does not.
//!     assert_eq!(n1.ask("n2", "pings", &Ping(1), Duration::from_secs(10)).await?, 2);
//!     n1.tell("n2", "pings", &Ping(5))?;
//!     assert_eq!(hears.recv().await, Some(("n1".into(), 1)));
//!     assert_eq!(hears.recv().await, Some(("n1".into(), 5)));
//!
//!     // A monitor fires when its node is lost, whatever the reason.
//!     let watched = n1.monitor("n2", "pings");
//!     n2.close().await;
//!     assert_eq!(watched.await.reason, Exit::NoConnection);
//!     n1.close().await;
//!     Ok(())
//! }
//! ```
//!
//! The crate's README lists the delivery guarantees and links to further guides.
#![forbid(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod ask;
mod backlog;
mod bulk;
mod config;
mod credentials;
mod decode;
mod driven;
mod endpoint;
mod error;
mod event;
mod fault;
mod fault_socket;
mod flow;
mod frame;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod gate;
mod groups;
mod guard;
mod handshakes;
mod hello;
mod identify;
mod inbox;
mod lane;
mod link;
mod monitor;
mod named;
mod network;
mod outbox;
mod packed;
mod peer;
mod quiet;
mod random;
mod reauth;
mod receive;
mod refs;
mod registry;
mod remote;
mod renewal;
mod requests;
mod shared;
#[cfg(unix)]
mod socket;
mod standing;
mod stream;
mod tells;
mod ties;
mod tls;
mod transport;

mod watch;

pub use bulk::Bulk;
pub use config::{Identity, Limits, Timings, TransportConfig};
pub use credentials::{Fingerprint, ParseFingerprintError, Revoked};
pub use error::{AskError, AttachError, DistributeError, IdentityError, Rejected, SendError, StartError};
pub use event::{IdentityEvent, LossReason, NodeName, Peer, PeerEvent, PeerInfo, PeerState, Refusal};
pub use fault::{Direction, Faults, Target};
pub use frame::{MAX_FRAME_BYTES, PROTOCOL_VERSION};
pub use gate::Gate;
pub use monitor::{Down, Monitor};
pub use named::RemoteNamed;
pub use network::{Network, OnPeers, UdpNetwork};
pub use packed::Packed;
pub use quiet::QuietPeers;
pub use refs::{RemoteAddress, RemoteRef};
pub use remote::Remote;
pub use shared::{Protocol, RemoteActor};
pub use stream::{RecvStream, SendStream};
pub use tls::{ALPN, server_name};
pub use transport::Transport;

pub use phalanx_actors::Exit;
/// The trait of `TransportConfig::clock`.
pub use rustls::time_provider::TimeProvider;
// The types that a `Network` implementation needs.
pub use quinn::{AsyncUdpSocket, UdpPoller, udp};
