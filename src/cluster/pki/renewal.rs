//! Keeps this member's credentials new while it runs: its certificate, the cluster's roots, and the kubeconfigs in its directory.
//!
//! ```text
//!   transport: due ──▶ server: signs itself │ agent: asks a server ──▶ transport takes it ──▶ disk, HTTPS face
//!   leader: the store's roots ──▶ one is added, signs, goes (`security::renewal`) ──▶ every server's trust, kubeconfigs, ConfigMaps
//!                                                                                 └─▶ everybody else's, see `roots`
//! ```
//! Must never give a node another name than the one that it has proven on its connection. Begins from the disk and the store, so a restart
//! misses nothing. Started by `member`.

use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{Actor, Backoff, Ctx, Exit, Handler, Message, Reply};
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Identity, IdentityEvent, Remote, Transport};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::credentials::Credentials;
use super::roots::{self, RootsNow};
use crate::member::MemberError;
use crate::member::identity::NodeIdentity;
use crate::member::server::Server;
use crate::membership::roster::MEMBERSHIP_PATH;
use crate::membership::{Membership, ROOTS_KEY};
use phalanx_node::Agent;
use phalanx_security::renewal::{Life, now_s};
use phalanx_security::{
    AuthorityError, GivenCertificate, IssuedCertificate, NodeRequest, Roots, certificate_life, certificates,
};
use phalanx_store::{Consistency, Revision, Store, prefix_end};

/// How often roots and kubeconfigs are looked at. They change over months, but the clock may be set at any time.
const LOOK_EVERY: Duration = Duration::from_secs(60);
/// The pause after a watch that ended, and the first after a look that failed.
const RETRY: Duration = Duration::from_secs(1);
/// After looks that failed.
const RETRIES: Backoff = Backoff::doubling(RETRY, LOOK_EVERY);
/// How long a server may take to sign; the transport gives all of them a minute together.
const SIGN_DEADLINE: Duration = Duration::from_secs(10);

/// A node asks a server for its next certificate.
#[derive(Serialize, Deserialize)]
struct NextCertificate {
    /// Signing request for its new key, PEM.
    csr_pem: String,
    /// The certificate that it has, with its chain: the next one has the same names.
    present_pem: String,
}

impl NextCertificate {
    /// When the certificate that it has begins; whether that is one is seen when the next is signed.
    fn begins_s(&self) -> Result<i64, AuthorityError> {
        let chain = certificates(&self.present_pem)?;
        chain.first().map_or(Ok(0), |leaf| certificate_life(leaf).map(|life| life.begins_s))
    }
}

/// What it is given.
#[derive(Serialize, Deserialize)]
struct Signed {
    /// Its certificate and the root, PEM.
    chain_pem: String,
    /// All roots that the cluster trusts, PEM.
    roots_pem: String,
    /// As of which revision of the store; 0 from earlier versions.
    #[serde(default)]
    roots_as_of: Revision,
}

impl Remote for NextCertificate {
    const NAME: &'static str = "NextCertificate";
    type Reply = Signed;
}

/// Signs the next certificates of nodes. Called on servers.
pub(crate) fn serve(transport: &Transport, credentials: &Arc<Credentials>, membership: &Membership) {
    let (credentials, membership) = (credentials.clone(), membership.clone());
    transport.serve(MEMBERSHIP_PATH, move |peer, request: NextCertificate| {
        let (credentials, membership) = (credentials.clone(), membership.clone());
        async move {
            let node = &*peer.node;
            let signed = async {
                if membership.member(node).await.map_err(|error| in_one_line(&error))?.is_none() {
                    return Err(format!("{node} is not a member of this cluster"));
                }
                // This server may not have heard yet that the name has another machine.
                let begins_s = request.begins_s().map_err(|error| in_one_line(&error))?;
                membership.check_holder(node, begins_s).await.map_err(|error| in_one_line(&error))?;
                // Nor that another root signs.
                let roots = RootsNow::read(&membership, &credentials).await.map_err(|error| in_one_line(&error))?;
                sign(&roots, node, &request).map_err(|error| in_one_line(&error))
            };
            let signed = signed.await;
            match &signed {
                Ok(_) => tracing::info!(node, "renewed the certificate of a node"),
                Err(why) => tracing::warn!(node, why, "refused to renew the certificate of a node"),
            }
            signed
        }
    });
}

fn sign(roots: &RootsNow, node: &str, request: &NextCertificate) -> Result<Signed, MemberError> {
    let present = GivenCertificate::read(&request.present_pem, &roots.roots_pem)?;
    let issued = present.renew(&roots.authority, node, &request.csr_pem)?;
    Ok(Signed { chain_pem: issued.chain_pem, roots_pem: roots.roots_pem.clone(), roots_as_of: roots.as_of })
}

/// What a member needs to keep its credentials new.
pub(crate) struct Renewing {
    pub me: Arc<NodeIdentity>,
    /// Whom an agent asks.
    pub servers: watch::Receiver<Vec<String>>,
    /// Signs for itself, and has the cluster's roots.
    pub server: Option<Arc<Server>>,
    pub transport: Transport,
}

impl Renewing {
    /// The next certificate of this member: a server signs it itself, an agent asks one server after the other.
    pub(crate) async fn next_identity(&self) -> Result<Identity, MemberError> {
        let credentials = &self.me.credentials;
        let key = NodeRequest::generate()?;
        let request = NextCertificate { csr_pem: key.csr_pem()?, present_pem: credentials.identity().chain_pem };
        let trusted = credentials.trusted();
        let signed = match &self.server {
            // Also without the others.
            Some(_) => sign(&credentials.roots_known()?, self.me.name(), &request)?,
            None => self.ask_servers(&request).await?,
        };
        // An answer may be late: who has other roots or another certificate since must not go back to those of before.
        if trusted.has_changed().unwrap_or_default() || credentials.identity().chain_pem != request.present_pem {
            return Err(MemberError::NotSigned("its certificate or its roots have changed meanwhile".to_owned()));
        }
        if self.server.is_none() {
            credentials.trust(&signed.roots_pem, signed.roots_as_of, &self.transport)?;
        }
        Ok(credentials.offer(key.accept(IssuedCertificate { chain_pem: signed.chain_pem }))?)
    }

    /// Asks one server after the other until one answers.
    pub(crate) async fn ask_servers<M: Remote + Sync>(&self, request: &M) -> Result<M::Reply, MemberError> {
        let all = self.servers.borrow().clone();
        // Each that is away costs its whole time.
        let (near, away): (Vec<_>, Vec<_>) = all.into_iter().partition(|server| self.transport.is_connected(server));
        let mut last = "no server is known".to_owned();
        for server in near.into_iter().chain(away) {
            match self.transport.ask(&server, MEMBERSHIP_PATH, request, SIGN_DEADLINE).await {
                Ok(answer) => return Ok(answer),
                Err(error) => last = format!("{server}: {}", in_one_line(&error)),
            }
        }
        Err(MemberError::NotSigned(last))
    }

    /// Brings roots and kubeconfigs up to date.
    async fn look(&self) -> Result<(), MemberError> {
        let credentials = &self.me.credentials;
        credentials.keep(&self.transport)?;
        let (Some(server), Some(own)) = (&self.server, credentials.roots()) else { return Ok(()) };
        let membership = server.membership();
        let stored = membership.roots(Consistency::Local).await.map_err(MemberError::Roots)?;
        let (roots, as_of) = stored.unwrap_or_else(|| (own.clone(), 0));
        // What the store lacks after a start may be closed with a key of before.
        let before = credentials.log_keys_of(&roots);
        credentials.learn_roots(roots, as_of, &self.transport)?;
        server.store.hold_log_keys([credentials.log_keys(), before].concat());
        let leads = server.store.leadership().borrow().is_self;
        if leads && let Some((next, as_of)) = self.next_roots(&membership, own).await? {
            credentials.learn_roots(next, as_of, &self.transport)?;
        }
        credentials.renew_kubeconfigs(self.me.dir.kubeconfigs(), dice(self.me.name()))
    }

    /// Changes the roots in the store if it is time.
    async fn next_roots(&self, membership: &Membership, own: Roots) -> Result<Option<(Roots, Revision)>, MemberError> {
        let stored = membership.roots(Consistency::Linearizable).await.map_err(MemberError::Roots)?;
        let (roots, revision) = match stored {
            Some((roots, revision)) => (roots, Some(revision)),
            None => (own, None),
        };
        let Some(next) = roots.next(&self.me.node.cluster, &self.me.credentials.clock)? else { return Ok(None) };
        let written = membership.write_roots(&next, revision).await.map_err(MemberError::Roots)?;
        tracing::info!(written = written.is_some(), "the roots of the cluster's certificates change");
        Ok(written.map(|as_of| (next, as_of)))
    }
}

/// From 0 to 1, always the same for one node: not all do it at the same moment.
fn dice(node: &str) -> f64 {
    let hash = node.bytes().fold(5_381_u32, |hash, byte| hash.wrapping_mul(33) ^ u32::from(byte));
    f64::from(hash) / f64::from(u32::MAX)
}

/// See the module.
pub struct Renewal {
    renewing: Arc<Renewing>,
    /// Tells people; a witness has none.
    agent: Option<Arc<Agent>>,
    /// Looks that failed one after the other.
    failures: u32,
    looking: bool,
    /// Something happened meanwhile.
    again: bool,
}

impl Renewal {
    /// For one member.
    pub(crate) fn new(renewing: Arc<Renewing>, agent: Option<Arc<Agent>>) -> Self {
        Self { renewing, agent, failures: 0, looking: false, again: false }
    }

    fn look(&mut self, ctx: &mut Ctx<Self>) {
        self.again = self.looking;
        if std::mem::replace(&mut self.looking, true) {
            return;
        }
        let renewing = self.renewing.clone();
        ctx.pipe(async move { renewing.look().await }, |this, done, ctx| {
            this.looking = false;
            if let Err(error) = &done {
                tracing::warn!(error = in_one_line(error), "cannot look after certificates; trying again");
                ctx.send_after(RETRIES.delay(this.failures, 0.0), Look);
                this.failures = this.failures.saturating_add(1);
            } else {
                this.failures = 0;
            }
            if this.again {
                this.look(ctx);
            }
        });
    }

    /// Tells people while there is time.
    fn heard(&self, event: &IdentityEvent) {
        let me = &self.renewing.me;
        match event {
            IdentityEvent::RenewalFailed { reason, expires_secs, .. } => {
                let (now_s, life) = (now_s(&me.credentials.clock), me.credentials.identity().life());
                if life.is_ok_and(|life: Life| life.runs_short(now_s)) {
                    let end = i64::try_from(*expires_secs).ok().and_then(|end| jiff::Timestamp::from_second(end).ok());
                    let message = format!(
                        "The certificate of this node ends at {} and cannot be renewed: {reason}. The node is lost then",
                        end.unwrap_or_default()
                    );
                    tracing::error!(message);
                    if let Some(agent) = &self.agent {
                        agent.warn("CertificateNotRenewed", message);
                    }
                }
            }
            IdentityEvent::Expired => tracing::error!(
                "the certificate of {} has ended and the cluster refuses this node; end it, and start it once with --join TOKEN, from `phalanx token create` on a server: it keeps its name",
                me.name()
            ),
            IdentityEvent::Changed { .. } | IdentityEvent::Due { .. } => {}
        }
    }
}

impl Actor for Renewal {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let transport = &self.renewing.transport;
        let mut events = transport.identity_events();
        let renewing = self.renewing.clone();
        transport.renew_with(move || {
            let renewing = renewing.clone();
            async move { renewing.next_identity().await.map_err(|error| in_one_line(&error)) }
        });
        let me = ctx.self_ref();
        ctx.spawn(async move {
            use tokio::sync::broadcast::error::RecvError;
            loop {
                let heard = match events.recv().await {
                    Ok(event) => me.send(Heard(event)).await,
                    Err(RecvError::Lagged(_)) => me.send(Look).await,
                    Err(RecvError::Closed) => return,
                };
                if heard.is_err() {
                    return;
                }
            }
        });
        if let Some(store) = self.renewing.server.as_ref().map(|server| server.store.clone()) {
            let me = ctx.self_ref();
            ctx.spawn(async move {
                while let Ok(mut watch) = store.watch(ROOTS_KEY.into(), prefix_end(ROOTS_KEY), 0) {
                    loop {
                        // The first time for what has changed before it began.
                        if me.send(Look).await.is_err() {
                            return;
                        }
                        let Some(Ok(_)) = watch.next().await else { break };
                    }
                    tokio::time::sleep(RETRY).await;
                }
            });
        }
        if self.renewing.server.is_none() {
            let renewing = self.renewing.clone();
            ctx.spawn(async move { roots::follow(&renewing).await });
        }
        let me = ctx.self_ref();
        ctx.spawn(async move {
            while me.send(Look).await.is_ok() {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        });
        Ok(())
    }
}

/// It may be time for something.
pub struct Look;

impl Message for Look {
    type Reply = ();
}

impl Handler<Look> for Renewal {
    fn handle(&mut self, _: Look, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.look(ctx);
        ().into()
    }
}

struct Heard(IdentityEvent);

impl Message for Heard {
    type Reply = ();
}

impl Handler<Heard> for Renewal {
    fn handle(&mut self, Heard(event): Heard, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.heard(&event);
        self.look(ctx);
        ().into()
    }
}

#[cfg(test)]
pub(crate) mod tests;
