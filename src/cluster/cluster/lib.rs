//! Assembles nodes from the other crates, and runs clusters of them as processes on one machine.
//!
//! ```text
//! member        one server or agent: start-up, its supervision tree (`member::tree`), shutdown; `member::witness` only votes
//! api_server    connects the HTTPS gateway to the node: joins, logs, exec streams, the shared address, the kubelet port
//! admin         answers on the local control socket
//! membership    member records, joining, votes, removal
//! pki           node certificates and their renewal, CA rotation, CSR signing, the service account key
//! addresses     ports, advertised addresses, and following an address change
//! failover      fencing on this node; on the leader, the detector's settings and the record of lost nodes
//! configuration checks the files that users write, and reports invalid ones
//! encryption    encryption at rest: loads keys and re-encrypts
//! backup        backup, restore and scheduled backups
//! launcher      a cluster of local processes: `phalanx up`, `down` and `chaos`
//! retry         retries with a deadline
//! ```
//! The files on disk and the socket's protocol, which clients need too, are in [`phalanx_local`].
//!
//! How a node ends:
//! ```text
//! SIGTERM, SIGINT        its containers keep running and the next start adopts them. Without a start within ten seconds, its pods are replaced
//! it gives up            the same, with a non-zero exit code. `launcher` and `phalanx_embedded` restart their nodes
//! `down`, `chaos stop`   its containers are stopped too
//! `chaos kill`           like a power cut: the node and everything it runs are killed
//! `shutdown`             its pods are terminated and replaced before the machine is switched off
//! ```
//! A node chooses its ports at its first start and binds the same ones later, so that nodes find each other after all of them were stopped. If
//! another program has taken such a port, the start fails with an error that names it.
//!
//! It may use every other crate of a node; only the CLI and `phalanx_embedded` may use it.
#![forbid(unsafe_code)]

pub mod addresses;
pub mod admin;
pub mod api_server;
pub mod backup;
pub mod configuration;
mod encryption;
mod failover;
pub mod launcher;
pub mod member;
pub mod membership;
pub mod pki;
pub mod retry;
pub mod shutdown;

#[doc(hidden)]
pub use phalanx_local::installed;
pub use phalanx_local::{kubeconfig, layout, stored_settings};

#[cfg(test)]
mod tests;
