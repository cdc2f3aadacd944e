//! Taking a member out of the cluster for good, and what the others and the member itself make of that.
//!
//! ```text
//!   may it go? ─▶ cast out, without a vote, lost ─▶ its pods, its Node ─▶ its name is free
//! ```
//! Each step may be repeated, and the record of the member goes last: whoever is interrupted asks again, and it goes on from there. From "cast out" on
//! the member is refused by everybody, so it cannot come back half way. It learns why, ends what it runs, and ends.
//!
//! Must never free a name whose machine may still run pods that must not run twice: a member that lives is cast out first, and its lease lapses.
//! Who may ask: whoever may open the control socket of a server (`administration`), and administrators over HTTPS (`front`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use parking_lot::Mutex;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{NodeName, PeerEvent, Remote, Transport};
use serde::{Deserialize, Serialize};
use tokio::sync::{broadcast, watch};

use super::departed::{Outdated, REMOVED_PREFIX, lives, may_go};
use super::roster::MEMBERSHIP_PATH;
use super::votes::without_vote;
use super::{Membership, MembershipError};
use crate::member::Shared;
use crate::member::identity::NodeIdentity;
use crate::pki::credentials::Credentials;
use crate::retry::retry;
use phalanx_api::{FieldSelector, Status};
use phalanx_failover::lease::RESTART_MS;
use phalanx_objects::{DeleteOptions, ListOptions, Registry};
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::now_s;
use phalanx_store::{Consistency, ReplicatedStore, Store, StoreError, prefix_end};

/// How long a member that is cast out may keep its lease. It ends soon: agents hear of it within [`LOOK_EVERY`], servers at once. But after a power cut
/// one that is silent has [`RESTART_MS`] until it is lost.
const LOST_DEADLINE: Duration = Duration::from_millis(RESTART_MS + 15_000);
const LOST_LOOK: Duration = Duration::from_millis(20);
/// How often an agent asks whose certificates count no more.
const LOOK_EVERY: Duration = Duration::from_secs(2);
const LOOK_DEADLINE: Duration = Duration::from_secs(1);
/// The pause after a watch that ended.
const RETRY: Duration = Duration::from_millis(100);
/// How long a member that starts again waits for a first word of the others. Longer than it takes to connect, and short where nobody runs.
const FIRST_WORD: Duration = Duration::from_millis(500);

/// What a server needs to remove a member.
pub(crate) struct Removal {
    pub me: String,
    pub store: ReplicatedStore,
    pub registry: Registry,
    pub membership: Membership,
    pub credentials: Arc<Credentials>,
}

impl Removal {
    /// Removes a member; with `force` also one that lives.
    pub async fn remove(&self, name: &str, force: bool) -> Result<(), MembershipError> {
        let members = self.membership.members(Consistency::Linearizable).await.map_err(|error| match error {
            MembershipError::Store(StoreError::Unavailable { .. }) => MembershipError::Refused(
                "this needs a server that leads, and none does; `phalanx status` says why, and what to do".into(),
            ),
            error => error,
        })?;
        let is_there = members.iter().any(|member| member.name == name);
        if !is_there && self.membership.last_of(name).await?.revision > 0 {
            // Somebody was faster, or asks again.
            return Ok(());
        }
        let lost = self.membership.lost().await?;
        let voteless = without_vote(&members, &self.store.status().members);
        let member = may_go(name, &members, &voteless, &lost, force).map_err(MembershipError::Refused)?;
        if name == self.me {
            let why = format!("{name} cannot remove itself; ask another server, with its --dir");
            return Err(MembershipError::Refused(why));
        }
        let living = lives(member, &lost);
        if living {
            // While it is there: the others may need it to agree on that.
            self.take_vote(member).await?;
        }
        if !self.membership.cast_out(member, now_s(&self.credentials.clock)).await? {
            return Ok(());
        }
        match living {
            true => wait_until_lost(&self.membership, name).await?,
            // It cannot come back in between any more.
            false => self.take_vote(member).await?,
        }
        self.clear(name).await.map_err(|status| {
            MembershipError::Refused(format!(
                "{name} is cast out, and not all of it is cleared: {}; repeat the command",
                status.message
            ))
        })?;
        self.membership.strike(member).await?;
        tracing::info!(node = name, force, "removed from the cluster");
        Ok(())
    }

    /// Makes room for a machine that joins by the name of another one: an administrator has deleted the Node, and the leader says that it is lost.
    pub async fn give_way(&self, name: &str) -> Result<bool, MembershipError> {
        if self.membership.member(name).await?.is_some_and(|member| member.witness_id.is_some()) {
            // It never has a Node, so that nobody has said by that that it is gone.
            return Ok(false);
        }
        let lost = self.membership.lost().await?;
        let node = self.registry.api::<Node>().get(None, name).await;
        let deleted = node.is_err_and(|status| status.http_code() == 404);
        if !deleted || !lost.iter().any(|lost| lost == name) {
            return Ok(false);
        }
        self.remove(name, false).await.map(|()| true)
    }

    async fn take_vote(&self, member: &MemberRecord) -> Result<(), MembershipError> {
        match member.raft_id() {
            Some(id) => Ok(self.store.remove_server(id).await?),
            None => Ok(()),
        }
    }

    /// Deletes what the API has of the node. Its lease has lapsed, so that nothing runs there that must not run twice.
    async fn clear(&self, name: &str) -> Result<(), Status> {
        let pods = self.registry.api::<Pod>();
        let field = FieldSelector::parse(pods.kind()?, &format!("spec.nodeName={name}"))?;
        let on_node = pods.list(None, &ListOptions { field, ..ListOptions::default() }).await?;
        let deleted = join_all(on_node.iter().map(|pod| {
            let (uid, at_once) = (pod.metadata.uid.clone(), Some(0));
            let options = DeleteOptions { grace_period_seconds: at_once, uid, ..DeleteOptions::default() };
            let pods = &pods;
            async move {
                pods.delete(
                    pod.metadata.namespace.as_deref(),
                    pod.metadata.name.as_deref().unwrap_or_default(),
                    &options,
                )
                .await
            }
        }));
        let gone = |result: Result<_, Status>| match result {
            Err(status) if !matches!(status.http_code(), 404 | 409) => Err(status),
            _ => Ok(()),
        };
        deleted.await.into_iter().try_for_each(|result| gone(result.map(drop)))?;
        gone(self.registry.api::<Node>().delete(None, name, &DeleteOptions::default()).await.map(drop))
    }
}

async fn wait_until_lost(membership: &Membership, name: &str) -> Result<(), MembershipError> {
    let look = || async {
        match membership.lost().await?.iter().any(|lost| lost == name) {
            true => Ok(()),
            false => Err(MembershipError::Refused(format!(
                "{name} is cast out, and has not let go of its lease yet; repeat the command"
            ))),
        }
    };
    retry((LOST_DEADLINE, LOST_LOOK), |_| true, look).await
}

/// An agent asks whose certificates count no more.
#[derive(Serialize, Deserialize)]
struct OutdatedRequest;

impl Remote for OutdatedRequest {
    const NAME: &'static str = "Outdated";
    type Reply = Outdated;
}

/// Answers [`OutdatedRequest`]. Called on servers.
pub(crate) fn serve(transport: &Transport, credentials: &Arc<Credentials>) {
    let credentials = credentials.clone();
    transport.serve(MEMBERSHIP_PATH, move |_, OutdatedRequest| {
        let outdated = credentials.outdated();
        async move { Ok(outdated) }
    });
}

/// Keeps this member from letting in who was removed: servers see it in the store, agents ask a server.
pub(crate) async fn keep_out(member: Shared) {
    let (credentials, transport) = (&member.me.credentials, &member.transport);
    let Some(server) = &member.server else {
        loop {
            let leader = member.leases.status().borrow().leader.clone();
            if let Some((leader, _)) = leader
                && let Ok(outdated) = transport.ask(&leader, MEMBERSHIP_PATH, &OutdatedRequest, LOOK_DEADLINE).await
            {
                credentials.outdate(outdated, transport);
                member.leave_alone();
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    };
    let membership = server.membership();
    let look = || async {
        match membership.outdated().await {
            Ok(outdated) => {
                credentials.outdate(outdated, transport);
                member.leave_alone();
            }
            Err(error) => tracing::warn!(error = in_one_line(&error), "cannot read who was removed"),
        }
    };
    loop {
        let watch = server.store.watch(REMOVED_PREFIX.into(), prefix_end(REMOVED_PREFIX), 0);
        look().await;
        if let Ok(mut watch) = watch {
            // Also now and then without news: a member is struck off after it was cast out.
            while let Ok(Some(Ok(_))) | Err(_) = tokio::time::timeout(LOOK_EVERY, watch.next()).await {
                look().await;
            }
        }
        tokio::time::sleep(RETRY).await;
    }
}

impl Shared {
    /// Looks no more for machines that were removed.
    fn leave_alone(&self) {
        let members = self.roster.members();
        let members = members.borrow();
        for name in self.me.credentials.outdated().keys() {
            if members.iter().all(|member| member.name != *name) && !self.transport.is_connected(name) {
                self.transport.remove_peer(name);
            }
        }
    }
}

/// What the servers make of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    None,
    Welcome,
    /// It was removed. That is never taken back, so one of them is enough.
    Removed,
}

/// Hears whether this member was removed, or is kept out as an older copy of itself.
#[derive(Clone)]
pub(crate) struct Fate {
    word: watch::Sender<Word>,
    /// Shared by all clones, so that a restart of [`Fate::listen`] loses no event.
    events: Arc<tokio::sync::Mutex<broadcast::Receiver<PeerEvent>>>,
    servers: watch::Receiver<Vec<String>>,
    me: String,
    boot: u64,
    kept_out: Arc<Mutex<Option<(NodeName, String)>>>,
}

impl Fate {
    pub fn new(
        me: &NodeIdentity,
        events: broadcast::Receiver<PeerEvent>,
        servers: watch::Receiver<Vec<String>>,
    ) -> Self {
        let (word, events) = (watch::Sender::new(Word::None), Arc::new(events.into()));
        Self { word, events, servers, me: me.name().to_owned(), boot: me.incarnation, kept_out: me.kept_out.clone() }
    }

    /// Processes the transport's events. Only servers are trusted. Never returns.
    pub async fn listen(self) {
        let Self { word: to, events, servers, me, boot, kept_out } = self;
        let mut events = events.lock().await;
        loop {
            let is_server = |node: &str| node != me && servers.borrow().iter().any(|server| server == node);
            match events.recv().await {
                Ok(PeerEvent::Up { node, .. }) if is_server(&node) => {
                    // Since it was started anew it has seen no later boot.
                    kept_out.lock().take_if(|(server, _)| *server == node);
                    to.send_if_modified(|word| {
                        *word == Word::None && {
                            *word = Word::Welcome;
                            true
                        }
                    });
                }
                Ok(PeerEvent::Refused { node: Some(node), reason, .. }) if is_server(&node) => {
                    if reason.revokes_ours(&me) {
                        to.send_replace(Word::Removed);
                        return std::future::pending().await;
                    }
                    // That is no reason to end: each further start would count, until the others let in an old store.
                    if let Some(newest) = reason.newer_than(boot) {
                        let mut kept_out = kept_out.lock();
                        if kept_out.is_none() {
                            let why = format!(
                                "the others have seen its boot {newest}, and this is boot {boot}: its directory is an older copy. Start it from the newest one, or replace it, see `phalanx node remove`"
                            );
                            tracing::error!("{me} is kept out of the cluster: {why}");
                            // Nobody else says so.
                            *kept_out = Some((node, why));
                        }
                    }
                }
                Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return std::future::pending().await,
            }
        }
    }

    /// Resolves when it was removed.
    pub fn removed(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut word = self.word.subscribe();
        async move {
            if word.wait_for(|word| *word == Word::Removed).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits a moment for what the others say to a member that comes back.
    pub async fn first_word(&self) {
        let mut word = self.word.subscribe();
        // Without a word it goes on, and hears it later.
        let _ = tokio::time::timeout(FIRST_WORD, word.wait_for(|word| *word != Word::None)).await;
    }

    /// Whether it was removed.
    pub fn is_removed(&self) -> bool {
        *self.word.borrow() == Word::Removed
    }
}

#[cfg(test)]
pub(crate) mod tests;
