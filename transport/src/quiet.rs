//! Quiet connections, for a node with thousands of peers: they cost almost nothing while idle.
//!
//! ```text
//!   dialer    acceptor    the connection
//!   usual     any         has the usual keep-alives and idle timeout, because QUIC takes the shorter timeout
//!   quiet     usual       the same
//!   quiet     quiet       a keep-alive every 5 s; lost after 15 s, or when an expected answer does not come
//! ```
//! QUIC fixes both times in the handshake, before the acceptor knows the peer's name. So a node with any quiet peer
//! accepts all connections as quiet, and leaves the choice to the dialer. Existing connections never change.
//!
//! Such a node also spaces its handshakes. After its restart, thousands at once would delay every packet on the
//! transport's thread.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    Transport,
    config::{Limits, Timings},
    event::LossReason,
    link::CloseCode,
    transport::quic_config,
};

const DIALER_KEEP_ALIVE_MS: u64 = 5_000;
/// Longer than the dialer's, so that only one side sends keep-alives.
const ACCEPTOR_KEEP_ALIVE_MS: u64 = 6_000;
const IDLE_TIMEOUT_MS: u64 = 15_000;
/// The time between two inbound handshakes: a few times what one costs.
const ACCEPT_EVERY: Duration = Duration::from_millis(2);
/// The time between two dials of quiet peers. Longer, because the peers usually dial too.
const DIAL_EVERY: Duration = Duration::from_millis(4);

/// `expect_answer` waits in steps, so that a pause of this process does not use up the time.
const WAIT_STEPS: u32 = 4;

/// The peers to which connections may be quiet. See [`Transport::set_quiet_peers`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum QuietPeers {
    /// All connections use the configured [`Timings`].
    #[default]
    None,
    /// These peers.
    Only(Vec<String>),
    /// All peers but these.
    Except(Vec<String>),
}

/// The QUIC settings for each kind of connection, and which peers get which.
pub(crate) struct Quiet {
    peers: RwLock<QuietPeers>,
    has_had_peers: AtomicBool,
    usual: Arc<quinn::TransportConfig>,
    dialing: Arc<quinn::TransportConfig>,
    accepting: Arc<quinn::TransportConfig>,
    next_dial: Mutex<Option<Instant>>,
    next_accept: Mutex<Option<Instant>>,
}

impl Quiet {
    pub(crate) fn new(usual: Arc<quinn::TransportConfig>, limits: &Limits, timings: &Timings) -> Self {
        let config = |keep_alive_ms: u64| {
            let quiet = Timings {
                keep_alive_ms: keep_alive_ms.max(timings.keep_alive_ms),
                idle_timeout_ms: IDLE_TIMEOUT_MS.max(timings.idle_timeout_ms),
                ..timings.clone()
            };
            Arc::new(quic_config(limits, &quiet))
        };

        Self {
            peers: RwLock::default(),
            has_had_peers: AtomicBool::new(false),
            usual,
            dialing: config(DIALER_KEEP_ALIVE_MS),
            accepting: config(ACCEPTOR_KEEP_ALIVE_MS),
            next_dial: Mutex::default(),
            next_accept: Mutex::default(),
        }
    }

    pub(crate) fn for_dialing(&self, peer: &str) -> Arc<quinn::TransportConfig> {
        if self.includes(peer) { self.dialing.clone() } else { self.usual.clone() }
    }

    pub(crate) fn for_accepting(&self) -> Arc<quinn::TransportConfig> {
        if self.has_peers() { self.accepting.clone() } else { self.usual.clone() }
    }

    pub(crate) async fn turn_to_dial(&self, peer: &str) {
        if self.includes(peer) {
            turn(&self.next_dial, DIAL_EVERY).await;
        }
    }

    pub(crate) async fn turn_to_accept(&self) {
        if self.has_peers() {
            turn(&self.next_accept, ACCEPT_EVERY).await;
        }
    }

    fn has_peers(&self) -> bool {
        *self.peers.read() != QuietPeers::None
    }

    fn includes(&self, peer: &str) -> bool {
        match &*self.peers.read() {
            QuietPeers::None => false,
            QuietPeers::Only(names) => names.iter().any(|name| name == peer),
            QuietPeers::Except(names) => names.iter().all(|name| name != peer),
        }
    }
}

impl Transport {
    /// Makes future connections to these peers quiet, if the peer asks for that too.
    ///
    /// A quiet connection sends a keep-alive only every 5 s, and is lost after 15 s without a packet. An application
    /// that detects failures by other means can end it sooner with [`Transport::expect_answer`].
    pub fn set_quiet_peers(&self, peers: QuietPeers) {
        let before = std::mem::replace(&mut *self.node.quiet.peers.write(), peers.clone());
        if before != peers {
            self.node.quiet.has_had_peers.store(true, Ordering::Relaxed);
            self.node.refresh_server_config();
        }
    }

    /// Returns whether [`Transport::set_quiet_peers`] has ever been in effect, so that connections may be quiet.
    pub fn has_quiet_peers(&self) -> bool {
        self.node.quiet.has_had_peers.load(Ordering::Relaxed)
    }

    /// Closes the connection to `node` unless the peer acknowledges something within the configured idle timeout, as if
    /// the connection were not quiet. Send something to the peer along with this call. It does nothing unless
    /// [`Transport::has_quiet_peers`].
    pub fn expect_answer(&self, node: &str) {
        let link = self.node.peer(node).filter(|_| self.has_quiet_peers()).and_then(|slot| slot.link());
        let Some(link) = link.filter(|link| !link.awaits_answer.swap(true, Ordering::Relaxed)) else {
            return;
        };

        // Other packets would prove only one direction.
        let before = link.conn.stats().frame_rx.acks;
        let step = (Duration::from_millis(self.node.timings.idle_timeout_ms) + 3 * link.conn.rtt()) / WAIT_STEPS;
        let backlog = self.node.backlog.clone();

        self.node.driver.spawn(async move {
            let mut steps = 0;
            while steps < WAIT_STEPS {
                sleep(step).await;
                if link.conn.stats().frame_rx.acks != before || link.conn.close_reason().is_some() {
                    return link.awaits_answer.store(false, Ordering::Relaxed);
                }
                // The answer may be waiting in this node's socket.
                steps += u32::from(backlog.age().is_zero());
            }
            link.close(CloseCode::Closing, LossReason::IdleTimeout, "no answer");
        });
    }
}

/// Waits until `every` has passed since the previous caller's turn.
async fn turn(next: &Mutex<Option<Instant>>, every: Duration) {
    let now = Instant::now();
    let due = {
        let mut next = next.lock();
        let due = next.map_or(now, |next| next.max(now));
        *next = Some(due + every);
        due
    };

    if due > now {
        sleep_until(due).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_dials_of_quiet_peers_are_spaced() {
        let quiet = Quiet::new(Arc::default(), &Limits::default(), &Timings::default());
        *quiet.peers.write() = QuietPeers::Except(vec!["server".into()]);
        let start = Instant::now();

        let waits = join_all(["a", "b", "server", "c"].map(async |peer| {
            quiet.turn_to_dial(peer).await;
            start.elapsed()
        }));

        assert_eq!(waits.await, [0, 1, 0, 2].map(|turns| DIAL_EVERY * turns));
    }
}
