//! Run-time changes to the node's identity, trust roots and revocations, certificate expiry, and their effect on open
//! connections.
//!
//! The invariant: no connection stays open that would be refused if it were made now. The transport issues no
//! certificates; the application owns the CA.
//!
//! ```text
//!  set_trust, set_revoked, the clock ──► every link: would its certificate be accepted now? ──no──► closed, Down
//!  set_identity ──► checked ──► handshakes from now on, and each link gets the new certificate (see `standing`)
//!  renewal (pure) ──due──► the hook of renew_with ──► set_identity, or a retry after a delay
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    future::Future,
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Notify, broadcast};

use crate::{
    config::Identity,
    endpoint::{Node, Phase},
    error::IdentityError,
    event::{IdentityEvent, LossReason, NodeName, Refusal},
    link::CloseCode,
    peer::PeerSlot,
    reauth::CHAIN_MAX,
    renewal::{RENEW_AFTER, Renewal, Step},
    tls::{Clock, Side, Tls, server_name, window_of},
    transport::Transport,
};

/// How many identity events a subscriber may lag behind before it misses some.
const EVENTS_MAX: usize = 64;

/// The timeout of the `renew_with` callback.
const RENEW_TIMEOUT: Duration = Duration::from_secs(60);

/// The SHA-256 hash of a certificate's DER encoding. It is formatted and parsed as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, certificate);
        let mut bytes = [0; 32];
        bytes.copy_from_slice(digest.as_ref());
        Self(bytes)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// A string is not a valid [`Fingerprint`].
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[error("{0:?} is not a fingerprint: expected 64 hexadecimal digits")]
pub struct ParseFingerprintError(String);

impl FromStr for Fingerprint {
    type Err = ParseFingerprintError;

    fn from_str(text: &str) -> Result<Self, ParseFingerprintError> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| ParseFingerprintError(text.into()))?;
        Ok(Self(bytes))
    }
}

/// The nodes and certificates to refuse, regardless of which CA signed them. It is a complete set, so that an
/// application can pass in the cluster's current list at startup and on every change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Revoked {
    /// Nodes by name. This covers all their current and future certificates.
    pub nodes: BTreeSet<NodeName>,
    /// Individual certificates of nodes or intermediate CAs, for example after a key was lost. The node can reconnect
    /// with a new certificate.
    pub certificates: BTreeSet<Fingerprint>,
}

type Renew = Arc<dyn Fn() -> BoxFuture<'static, Result<Identity, String>> + Send + Sync>;

pub(crate) struct Credentials {
    /// Serializes changes, so that one cannot overwrite another.
    changing: Mutex<()>,
    tls: RwLock<Arc<Tls>>,
    revoked: RwLock<Revoked>,
    /// For each node, a time in Unix seconds. Certificates that start at or before it belong to an earlier machine with
    /// that name.
    outdated: RwLock<BTreeMap<NodeName, u64>>,
    renewal: Mutex<Renewal>,
    renew: Mutex<Option<Renew>>,
    /// Wakes the check loop after a callback was set or the clock changed.
    wake: Notify,
    events: broadcast::Sender<IdentityEvent>,
    /// The number of identities used so far.
    identities: AtomicU64,
    clock: Clock,
}

impl Credentials {
    /// `chance` is a random number from 0 to 1.
    pub(crate) fn new(tls: Tls, revoked: Revoked, clock: Clock, chance: f64) -> Self {
        let renewal = Renewal::new(tls.window(), RENEW_AFTER, now_secs(&clock), chance);
        Self {
            changing: Mutex::default(),
            tls: RwLock::new(Arc::new(tls)),
            revoked: RwLock::new(revoked),
            outdated: RwLock::default(),
            renewal: Mutex::new(renewal),
            renew: Mutex::default(),
            wake: Notify::new(),
            events: broadcast::Sender::new(EVENTS_MAX),
            identities: AtomicU64::new(0),
            clock,
        }
    }

    /// Returns the number of the identity that new handshakes use.
    pub(crate) fn identity_number(&self) -> u64 {
        self.identities.load(Ordering::SeqCst)
    }

    pub(crate) fn tls(&self) -> Arc<Tls> {
        self.tls.read().clone()
    }

    pub(crate) fn now_secs(&self) -> u64 {
        now_secs(&self.clock)
    }

    /// Fails if the node is revoked by name.
    pub(crate) fn check_name(&self, node: &str) -> Result<(), Refusal> {
        if self.revoked.read().nodes.contains(node) {
            return Err(Refusal::Revoked(node.into()));
        }
        Ok(())
    }

    /// Checks whether `node` may be connected with this certificate now. Called under the peer's lock before a link is
    /// installed, so that a trust change between handshake and installation is not missed.
    pub(crate) fn admit(
        &self,
        cluster: &str,
        node: &str,
        chain: &[CertificateDer<'_>],
        side: Side,
    ) -> Result<(), Refusal> {
        self.check_name(node)?;
        if chain.len() > CHAIN_MAX {
            return Err(Refusal::Tls(format!("the chain has {} certificates, the limit is {CHAIN_MAX}", chain.len())));
        }
        {
            let revoked = self.revoked.read();
            let is_revoked = |der: &CertificateDer<'_>| revoked.certificates.contains(&Fingerprint::of(der));
            if !revoked.certificates.is_empty() && chain.iter().any(is_revoked) {
                return Err(Refusal::of_certificate(node));
            }
        }
        if let Some(until_secs) = self.outdated.read().get(node)
            && chain.first().and_then(window_of).is_none_or(|window| window.not_before_secs <= *until_secs)
        {
            return Err(Refusal::of_certificate(node));
        }
        let tls = self.tls();
        tls.verify(chain, side, &server_name(cluster, node)).map_err(|e| Refusal::Tls(e.to_string()))
    }

    /// Drops the renewal callback, which may hold the transport and so form a reference cycle.
    pub(crate) fn clear(&self) {
        let renew = self.renew.lock().take();
        // Drop the callback outside the lock.
        drop(renew);
    }

    fn emit(&self, event: IdentityEvent) {
        // There may be no subscriber.
        let _ = self.events.send(event);
    }
}

fn now_secs(clock: &Clock) -> u64 {
    clock.current_time().map_or(0, |now| now.as_secs())
}

impl Node {
    /// Applies changed QUIC settings to the connections that are accepted from now on.
    pub(crate) fn refresh_server_config(&self) {
        // Otherwise this could bring back a certificate that is just being replaced.
        let _changing = self.credentials.changing.lock();
        self.endpoint.set_server_config(Some(self.server_config(&self.credentials.tls())));
    }

    fn change(
        &self,
        make: impl FnOnce(&Tls) -> (Identity, Vec<CertificateDer<'static>>),
    ) -> Result<Arc<Tls>, IdentityError> {
        let _changing = self.credentials.changing.lock();
        let old = self.credentials.tls();
        let (identity, trust) = make(&old);
        let tls = Tls::new(identity, trust, self.credentials.clock.clone())?;
        tls.check_own(&self.me.cluster, &self.me.node)?;
        let tls = Arc::new(tls);
        *self.credentials.tls.write() = tls.clone();
        self.endpoint.set_server_config(Some(self.server_config(&tls)));
        Ok(tls)
    }

    fn set_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        let tls = self.change(|old| (identity, old.trust.clone()))?;
        let expires_secs = tls.window().not_after_secs;
        {
            let mut renewal = self.credentials.renewal.lock();
            *renewal = renewal.of(tls.window(), self.credentials.now_secs(), self.random.fraction());
        }
        tracing::info!(expires_secs, "this node's certificate was replaced");
        // Every handshake that starts after this uses the new identity.
        self.credentials.identities.fetch_add(1, Ordering::SeqCst);
        for slot in self.peers() {
            // Take the peer's lock: a link is either installed already, or will see the new identity when it is
            // installed.
            let _state = slot.lock();
            if let Some(link) = slot.link() {
                link.show_identity(&tls.identity);
            }
        }
        self.credentials.emit(IdentityEvent::Changed { expires_secs });
        Ok(())
    }

    /// Rechecks all links, or only those with an expired certificate.
    fn recheck(&self, expired_only: bool) {
        let now_secs = self.credentials.now_secs();
        for slot in self.peers() {
            // Check without the lock first, because nearly all links need no action.
            let Some(link) = slot.link() else {
                continue;
            };
            if !expired_only || link.standing.check_again_secs() <= now_secs {
                self.recheck_peer(&slot);
            }
        }
    }

    /// Closes the link to this peer if it is no longer allowed.
    pub(crate) fn recheck_peer(&self, slot: &Arc<PeerSlot>) {
        let now_secs = self.credentials.now_secs();
        let mut state = slot.lock();
        let Some(link) = slot.link() else {
            return;
        };
        let Err(refusal) = link.admit(&self.credentials, &self.me.cluster, now_secs) else {
            return;
        };
        let (reason, text) = match refusal {
            Refusal::Revoked(_) => (LossReason::Revoked, refusal.to_string()),
            other => {
                let text = other.to_string();
                (LossReason::Untrusted(text.clone()), format!("certificate no longer trusted: {text}"))
            }
        };
        tracing::warn!(node = %slot.name, "closing the connection to {}: {reason}", slot.name);
        link.cast_out(CloseCode::Refused, reason.clone(), &text);
        // Do this now, not in the connection's task, so that when the calling method returns, monitors have fired and
        // no more of the peer's messages are handled.
        slot.lose(&mut state, &link, &reason, &self.registry, &self.events);
    }

    fn set_outdated(&self, outdated: BTreeMap<NodeName, u64>) {
        let before = std::mem::replace(&mut *self.credentials.outdated.write(), outdated.clone());
        if before == outdated {
            return;
        }
        self.recheck(false);
        for (name, until_secs) in &outdated {
            if before.get(name) != Some(until_secs)
                && let Some(slot) = self.peer(name)
            {
                let mut state = slot.lock();
                // A connected peer is already the new machine. Otherwise, forget the old machine's incarnations.
                if slot.link().is_none() {
                    state.forget_boots();
                }
            }
        }
    }

    fn set_revoked(&self, change: impl FnOnce(&mut Revoked)) {
        {
            let _changing = self.credentials.changing.lock();
            let mut revoked = self.credentials.revoked.read().clone();
            change(&mut revoked);
            // Ignore the node's own name, so that it cannot lock itself out.
            revoked.nodes.remove(&self.me.node);
            *self.credentials.revoked.write() = revoked;
        }
        self.recheck(false);
        for slot in self.peers() {
            // Dial reinstated peers immediately.
            let mut state = slot.lock();
            if slot.link().is_none() && state.addr.is_some() && self.credentials.check_name(&slot.name).is_ok() {
                state.nudged = true;
                slot.wake.notify_one();
            }
        }
    }
}

/// Checks certificates for expiry and renews this node's own, until the transport stops.
pub(crate) async fn watch(node: Arc<Node>) {
    let mut phase = node.phase.subscribe();
    let every = Duration::from_millis(node.timings.certificate_check_ms.max(1));
    loop {
        let step = {
            let now_secs = node.credentials.now_secs();
            node.recheck(true);
            node.credentials.renewal.lock().poll(now_secs)
        };
        match step {
            Some(Step::Renew { first }) => begin_renewal(&node, first),
            Some(Step::Expired) => {
                tracing::error!("this node's certificate has expired: peers refuse it until it gets a new one");
                node.credentials.emit(IdentityEvent::Expired);
            }
            None => {}
        }
        tokio::select! {
            () = tokio::time::sleep(every) => {}
            () = node.credentials.wake.notified() => {}
            _ = phase.wait_for(|p| *p != Phase::Running) => return,
        }
    }
}

fn begin_renewal(node: &Arc<Node>, first: bool) {
    let credentials = &node.credentials;
    let expires_secs = credentials.renewal.lock().window().not_after_secs;
    if first {
        tracing::info!(expires_secs, "this node's certificate is due for renewal");
        credentials.emit(IdentityEvent::Due { expires_secs });
    }
    let Some(renew) = credentials.renew.lock().clone() else {
        // Without a callback, an event subscriber must renew. The attempt stays open until a callback or an identity is
        // set.
        return;
    };
    let node = node.clone();
    let handlers = node.handlers.clone();
    node.driver.clone().spawn(async move {
        // Run the callback on the handlers' runtime. A panic fails this attempt.
        let asked = handlers.spawn(async move { std::panic::AssertUnwindSafe(renew()).catch_unwind().await });
        let aborted = asked.abort_handle();
        let answer = match tokio::time::timeout(RENEW_TIMEOUT, asked).await {
            Ok(Ok(Ok(answer))) => answer,
            Ok(_) => Err("the renewal panicked or was dropped".into()),
            Err(_) => {
                aborted.abort();
                Err(format!("timed out after {} s", RENEW_TIMEOUT.as_secs()))
            }
        };
        let taken = answer.and_then(|identity| node.set_identity(identity).map_err(|e| e.to_string()));
        if let Err(reason) = taken {
            let credentials = &node.credentials;
            let retry_in_secs = credentials.renewal.lock().failed(credentials.now_secs(), node.random.fraction());
            tracing::warn!("this node's certificate was not renewed, next attempt in {retry_in_secs} s: {reason}");
            credentials.emit(IdentityEvent::RenewalFailed { reason, retry_in_secs, expires_secs });
        }
    });
}

/// Certificates, trust and revocation at run time.
impl Transport {
    /// Replaces this node's certificate and key.
    ///
    /// New handshakes use the new identity. Open connections stay up and lose no messages: on each, the node presents
    /// the new certificate and proves that it has the key.
    ///
    /// # Errors
    /// If the certificate is not for this node, has expired, or is not signed by a trusted root, or if the key does not
    /// match. Nothing changes in that case.
    pub fn set_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        self.node.set_identity(identity)
    }

    /// Replaces the trusted roots. Before this returns, every connection whose peer has no certificate that chains to
    /// one of them is closed with `LossReason::Untrusted`.
    ///
    /// To rotate the CA, complete each of these steps on every node before starting the next:
    ///
    /// 1. `set_trust` with the old and the new CA.
    /// 2. `set_identity` with a certificate from the new CA.
    /// 3. `set_trust` with only the new CA.
    ///
    /// # Errors
    /// If `trust` is empty, a root cannot be parsed, or this node's own certificate does not chain to one of the roots.
    /// Nothing changes in that case.
    pub fn set_trust(&self, trust: Vec<CertificateDer<'static>>) -> Result<(), IdentityError> {
        self.node.change(|old| (old.identity.clone(), trust))?;
        self.node.recheck(false);
        Ok(())
    }

    /// Returns the connected nodes that [`set_trust`](Self::set_trust) would disconnect with these roots. Use it to
    /// check that all peers have presented new certificates before you remove a CA.
    ///
    /// # Errors
    /// If `trust` is empty or a root cannot be parsed.
    pub fn untrusted_with(&self, trust: Vec<CertificateDer<'static>>) -> Result<Vec<NodeName>, IdentityError> {
        let credentials = &self.node.credentials;
        let tls = Tls::new(credentials.tls().identity.clone(), trust, credentials.clock.clone())?;
        let is_untrusted = |slot: &Arc<PeerSlot>| {
            let link = slot.link();
            link.is_some_and(|link| !link.is_trusted_by(&tls, &self.node.me.cluster))
        };
        let peers = self.node.peers();
        Ok(peers.iter().filter(|slot| is_untrusted(slot)).map(|slot| slot.name.clone()).collect())
    }

    /// Replaces the set of revoked nodes and certificates. Anything not in the new set is reinstated.
    ///
    /// Before this returns, the affected connections are closed with `LossReason::Revoked`, their monitors have fired,
    /// and no further message from them starts being handled. The peer is sent the reason. Revoked nodes are not
    /// dialed.
    pub fn set_revoked(&self, revoked: Revoked) {
        self.node.set_revoked(|now| *now = revoked);
    }

    /// Revokes one node by name.
    pub fn revoke(&self, node: &str) {
        self.node.set_revoked(|now| {
            now.nodes.insert(node.into());
        });
    }

    /// Removes one node from the revoked set.
    pub fn reinstate(&self, node: &str) {
        self.node.set_revoked(|now| {
            now.nodes.remove(node);
        });
    }

    /// Rejects the certificates of machines whose node name has been reassigned.
    ///
    /// For each listed node, a certificate whose validity starts at or before the given Unix time is refused, whichever
    /// CA signed it. Connections that use one are closed before this returns, as with
    /// [`set_revoked`](Self::set_revoked). The new machine may restart its incarnation numbers. The map replaces the
    /// previous one. An entry for this node has no local effect.
    pub fn set_outdated(&self, until_secs: BTreeMap<NodeName, u64>) {
        self.node.set_outdated(until_secs);
    }

    /// Returns the revoked nodes and certificates.
    pub fn revoked(&self) -> Revoked {
        self.node.credentials.revoked.read().clone()
    }

    /// Returns the last second in which this node's certificate is valid, as a Unix time.
    pub fn identity_expires_secs(&self) -> u64 {
        self.node.credentials.tls().window().not_after_secs
    }

    /// Subscribes to changes, renewal requests and the expiry of this node's certificate.
    pub fn identity_events(&self) -> broadcast::Receiver<IdentityEvent> {
        self.node.credentials.events.subscribe()
    }

    /// Triggers a check of all certificates against the clock, without waiting for
    /// [`Timings::certificate_check_ms`](crate::Timings::certificate_check_ms). Call it after the clock was changed.
    pub fn check_certificates(&self) {
        self.node.credentials.wake.notify_one();
    }

    /// Sets the fraction of the certificate's lifetime, from 0 to 1, after which it is renewed, with a jitter of one
    /// fifteenth of the lifetime. The default is two thirds. A smaller value lets a node stay offline longer without
    /// expiring.
    pub fn set_renew_after(&self, part: f64) {
        let credentials = &self.node.credentials;
        {
            let mut renewal = credentials.renewal.lock();
            *renewal = Renewal::new(renewal.window(), part, credentials.now_secs(), self.node.random.fraction());
        }
        credentials.wake.notify_one();
    }

    /// Enables automatic certificate renewal.
    ///
    /// `renew` is called on the handlers' runtime after two thirds of the certificate's lifetime, or the fraction from
    /// [`set_renew_after`](Self::set_renew_after). A jitter of one fifteenth of the lifetime keeps nodes from renewing
    /// at once. The result is installed as with [`set_identity`](Self::set_identity).
    ///
    /// An attempt that fails or takes more than a minute is retried. The delay starts at one second, doubles up to ten
    /// minutes, and shortens again as expiry approaches.
    pub fn renew_with<F, Fut>(&self, renew: F)
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Identity, String>> + Send + 'static,
    {
        let credentials = &self.node.credentials;
        *credentials.renew.lock() = Some(Arc::new(move || Box::pin(renew())));
        {
            // If a renewal came due before there was a callback, start it now.
            let mut renewal = credentials.renewal.lock();
            *renewal = renewal.of(renewal.window(), credentials.now_secs(), self.node.random.fraction());
        }
        credentials.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprint_round_trips() {
        let fingerprint = Fingerprint::of(&CertificateDer::from(vec![1, 2, 3]));
        assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
        assert!(fingerprint.to_string().starts_with("039058c6f2c0cb49"));
        for text in ["", "ab", &"g".repeat(64), &"é".repeat(32)] {
            assert!(text.parse::<Fingerprint>().is_err(), "{text}");
        }
    }
}
