//! Lets the application refuse an authenticated peer before its connection replaces an existing one.

use std::net::SocketAddr;

use crate::event::{Peer, Refusal};

/// Decides about peers that have a valid certificate, for [`Transport::start_gated`](crate::Transport::start_gated).
///
/// Copies of one cluster share its CA and its node names. To tell them apart, each side of a connection announces an
/// *epoch*, a number whose meaning is up to the application. Both methods run on the transport's thread, and must not
/// block.
pub trait Gate: Send + Sync {
    /// Returns the epoch that this node announces.
    fn epoch(&self) -> u64;

    /// Checks a new connection. A peer without a gate announces the epoch 0.
    ///
    /// # Errors
    /// The reason for refusing the peer, which both sides log.
    fn admit(&self, peer: &Peer, address: SocketAddr, epoch: u64) -> Result<(), Refusal>;
}

/// Admits every peer.
pub(crate) struct Open;

impl Gate for Open {
    fn epoch(&self) -> u64 {
        0
    }

    fn admit(&self, _: &Peer, _: SocketAddr, _: u64) -> Result<(), Refusal> {
        Ok(())
    }
}
