//! The certificates that a link's peer has proven, in the handshake or since, and whether they are still valid. This
//! module also sends this node's new certificate. `credentials` decides what is trusted, and `reauth` defines the
//! proof.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;

use crate::{
    config::Identity,
    credentials::Credentials,
    endpoint::Node,
    event::{LossReason, Refusal},
    frame::{FrameError, Kind, encode},
    link::{CloseCode, Link},
    peer::PeerSlot,
    reauth::{self, Proof},
    tls::{Side, Tls, node_of, server_name, window_of},
};

/// How many certificates a peer may present on one connection before it is disconnected. Each costs a signature check.
const IDENTITIES_SHOWN_MAX: u32 = 1_000;

/// A certificate and its intermediates, leaf first.
type Chain = Arc<[CertificateDer<'static>]>;

#[derive(Debug)]
pub(crate) struct Standing {
    proven: Mutex<Proven>,
    /// The number of certificates that the peer has presented since the handshake.
    shown: AtomicU32,
    /// When the peer's certificate may have expired, in Unix seconds.
    check_again_secs: AtomicU64,
    /// Whether the peer has been revoked or become untrusted. No more of its messages start being handled.
    cast_out: AtomicBool,
}

#[derive(Clone, Debug)]
struct Proven {
    /// The chain that was valid at the last check.
    good: Chain,
    /// A newer chain that is unchecked or not yet trusted.
    newest: Option<Chain>,
}

impl Standing {
    pub(crate) fn new(presented: Vec<CertificateDer<'static>>, now_secs: u64) -> Self {
        Self {
            check_again_secs: AtomicU64::new(check_again_secs(&presented, now_secs)),
            proven: Mutex::new(Proven { good: presented.into(), newest: None }),
            shown: AtomicU32::new(0),
            cast_out: AtomicBool::new(false),
        }
    }

    pub(crate) fn check_again_secs(&self) -> u64 {
        self.check_again_secs.load(Ordering::Relaxed)
    }
}

/// Returns when a valid chain must be rechecked, which is when its first certificate expires.
fn check_again_secs(chain: &[CertificateDer<'_>], now_secs: u64) -> u64 {
    chain
        .iter()
        .filter_map(window_of)
        .map(|window| window.not_after_secs.saturating_add(1))
        .filter(|expired| *expired > now_secs)
        .min()
        .unwrap_or(u64::MAX)
}

impl Link {
    /// Closes the connection to a peer that is no longer allowed, and stops handling its messages.
    pub(crate) fn cast_out(&self, code: CloseCode, cause: LossReason, text: &str) {
        self.standing.cast_out.store(true, Ordering::Release);
        self.close(code, cause, text);
    }

    pub(crate) fn is_cast_out(&self) -> bool {
        self.standing.cast_out.load(Ordering::Acquire)
    }

    /// Checks that one of the peer's two proven certificates is valid now, trying the newer first. Records when to
    /// check again.
    pub(crate) fn admit(&self, credentials: &Credentials, cluster: &str, now_secs: u64) -> Result<(), Refusal> {
        let Proven { good, newest } = self.standing.proven.lock().clone();
        let admit = |chain: &Chain| credentials.admit(cluster, &self.peer.node, chain, self.side());
        let good = match newest {
            Some(newest) if admit(&newest).is_ok() => {
                let mut proven = self.standing.proven.lock();
                proven.good = newest.clone();
                // The peer may have presented another one in the meantime.
                proven.newest.take_if(|now| Arc::ptr_eq(now, &newest));
                newest
            }
            _ => {
                admit(&good)?;
                good
            }
        };
        self.standing.check_again_secs.store(check_again_secs(&good, now_secs), Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether these roots trust one of the peer's two proven certificates.
    pub(crate) fn is_trusted_by(&self, tls: &Tls, cluster: &str) -> bool {
        let Proven { good, newest } = self.standing.proven.lock().clone();
        let name = server_name(cluster, &self.peer.node);
        newest.iter().chain([&good]).any(|chain| tls.verify(chain, self.side(), &name).is_ok())
    }

    /// Presents and proves this node's certificate to the peer.
    pub(crate) fn show_identity(&self, identity: &Identity) {
        let own = if self.origin.dialed_by_us { Side::Dialer } else { Side::Acceptor };
        let Some(binding) = self.binding(own) else {
            // The connection was closed in the meantime.
            return;
        };
        let shown = reauth::prove(&identity.cert_chain, &identity.key, &binding)
            .map_err(|e| e.to_string())
            .and_then(|proof| encode(Kind::Identity, &proof, self.frame_bytes).map_err(|e| format!("{e:?}")));
        match shown {
            Ok(frame) => {
                let _ = self.control.push_unbounded(&frame);
            }
            Err(error) => tracing::warn!(
                node = %self.peer.node,
                "cannot present the new certificate to {}; the connection will close when the old one expires: {error}",
                self.peer.node
            ),
        }
    }

    /// Handles a new certificate from the peer.
    pub(crate) fn take_identity(&self, node: &Node, slot: &Arc<PeerSlot>, proof: &Proof<'_>) -> Result<(), FrameError> {
        if self.standing.shown.fetch_add(1, Ordering::Relaxed) >= IDENTITIES_SHOWN_MAX {
            return Err(FrameError::Identity(format!(
                "more than {IDENTITIES_SHOWN_MAX} certificates on one connection"
            )));
        }
        let Some(binding) = self.binding(self.side()) else {
            return Ok(());
        };
        let chain = reauth::check(proof, &binding).map_err(FrameError::Identity)?;
        match node_of(&chain[0], &node.me.cluster) {
            Ok(name) if name == *self.peer.node => {}
            Ok(name) => return Err(FrameError::Identity(format!("it belongs to node {name}"))),
            Err(refusal) => return Err(FrameError::Identity(refusal.to_string())),
        }
        // Keep it even if it is not trusted yet, because the new roots may be installed later.
        self.standing.proven.lock().newest = Some(chain.into());
        node.recheck_peer(slot);
        Ok(())
    }

    /// Returns the peer's side of the connection.
    fn side(&self) -> Side {
        if self.origin.dialed_by_us { Side::Acceptor } else { Side::Dialer }
    }

    fn binding(&self, prover: Side) -> Option<[u8; reauth::BINDING_BYTES]> {
        let mut binding = [0; reauth::BINDING_BYTES];
        let context = reauth::exporter_context(prover);
        self.conn.export_keying_material(&mut binding, reauth::EXPORTER_LABEL, context).ok()?;
        Some(binding)
    }
}
