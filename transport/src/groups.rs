//! Process groups that span nodes (OTP `pg`).
//!
//! Nodes that have both [distributed](Transport::distribute_group) a group announce their local members to each other.
//! A node's view is its own members plus the latest announcements of each connected peer.
//!
//! ```text
//!  a link is up, or a group distributed ─── Spread ──► peer           I have this group
//!  peer has it too, no list was sent yet ── Members ─► back           all of mine; from now on each change
//!  GroupWatch ── pump ── Joined, Left ───────────────► those peers ─► Group::enter, Membership dropped
//!  the link is lost, or Gone ────────────────────────► all memberships of that peer dropped
//!  Recipient of a remote member ──── tell, ask ──────► "@member/…" there ──► Recipient of the actor
//! ```
//!
//! No consensus is needed. A peer's members belong to its connection, so they leave before the loss of that peer is
//! reported.
//!
//! Announcements are tells on the control lane to a reserved path. The lane's reader processes them inline, so they
//! stay in order and are never dropped. Nodes without group support ignore them. Each is recorded and sent under one
//! lock, so that no change falls between a member list and the updates after it.
//!
//! While that lock is held, this module never waits and calls no outside code except the groups themselves.

mod local;
mod remote;

use std::{
    any::TypeId,
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Weak, atomic::AtomicU64},
};

use parking_lot::Mutex;
use phalanx_actors::{Group, Membership, Message};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;

use self::local::{pump, unserve};
use self::remote::GroupSink;
use crate::{
    Transport, decode,
    error::DistributeError,
    event::{LossReason, NodeName},
    frame::{Kind, Tell, encode},
    link::{CloseCode, Link},
    outbox::PushError,
    remote::{Envelope, Remote},
};

/// The reserved path for announcements. No path in a supervision tree looks like it.
pub(crate) const GROUPS_PATH: &str = "@groups";

/// The maximum number of distributed groups per node.
const DISTRIBUTED_MAX: usize = 4_096;

/// The maximum length of a distributed group's name, in bytes.
const NAME_BYTES_MAX: usize = 255;

/// The maximum number of members per announcement, which bounds how long one blocks the lane.
const IDS_MAX: usize = 256;

/// Longer announcements are dropped. This is four times the largest that a node sends, in bytes.
const NEWS_BYTES_MAX: usize = 16 << 10;

/// An announcement about one group. Members are identified by numbers that are unique within an incarnation of their
/// node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum News<'a> {
    /// The sender has distributed the group and knows none of the receiver's members.
    Spread { group: &'a str, message: &'a str, version: u16, version_min: u16 },
    /// The sender's member list, which replaces any earlier one. `Joined` announcements may continue it.
    Members { group: &'a str, message: &'a str, version: u16, version_min: u16, ids: Vec<u64> },
    /// Members that joined.
    Joined { group: &'a str, message: &'a str, ids: Vec<u64> },
    /// Members that left.
    Left { group: &'a str, message: &'a str, ids: Vec<u64> },
    /// The sender no longer distributes the group.
    Gone { group: &'a str, message: &'a str },
}

/// A group's name and the name of its messages.
type Key = (Arc<str>, Arc<str>);

impl News<'_> {
    fn key(&self) -> Key {
        match *self {
            News::Spread { group, message, .. }
            | News::Members { group, message, .. }
            | News::Joined { group, message, .. }
            | News::Left { group, message, .. }
            | News::Gone { group, message } => (group.into(), message.into()),
        }
    }
}

/// This node's distributed groups, and the members that its peers have announced.
pub(crate) struct Groups {
    state: Mutex<State>,
    next_member: AtomicU64,
    members_max: usize,
    frame_bytes: usize,
}

#[derive(Default)]
struct State {
    distributed: BTreeMap<Key, Distributed>,
    /// The connected peers that may support groups. Sorted by name, so that the order of sending is deterministic.
    partners: BTreeMap<NodeName, Partner>,
    /// How many groups have been distributed so far.
    serial: u64,
    closed: bool,
}

/// A group that this node has distributed.
struct Distributed {
    sink: Arc<dyn MemberSink>,
    message: Envelope<'static>,
    type_id: TypeId,
    /// Distinguishes it from a later group with the same name.
    serial: u64,
    /// The local members that have been announced.
    own: BTreeSet<u64>,
    _pump: Pump,
}

/// The task that announces changes. It is aborted on drop.
struct Pump(AbortHandle);

impl Drop for Pump {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Adds remote members to a group, with the message type erased.
trait MemberSink: Send + Sync {
    fn enter(&self, link: &Arc<Link>, id: u64) -> Membership;
}

/// A connected peer.
struct Partner {
    link: Weak<Link>,
    /// The groups whose local members have been sent to the peer.
    announced: BTreeSet<Key>,
    /// The peer's members, for the groups that it has announced.
    heard: BTreeMap<Key, BTreeMap<u64, Membership>>,
    /// The total number of the peer's members.
    members: usize,
    /// Whether the warning about too many members has been logged.
    is_over: bool,
    /// Whether the warning about an incompatible message version has been logged.
    is_other: bool,
}

impl Groups {
    pub(crate) fn new(members_max: usize, frame_bytes: usize) -> Self {
        Self { state: Mutex::default(), next_member: AtomicU64::new(1), members_max, frame_bytes }
    }

    /// Asks a newly connected peer for its members of each group.
    pub(crate) fn greet(&self, link: &Arc<Link>) {
        let mut state = self.state.lock();
        if state.closed {
            return;
        }
        let partner = Partner {
            link: Arc::downgrade(link),
            announced: BTreeSet::new(),
            heard: BTreeMap::new(),
            members: 0,
            is_over: false,
            is_other: false,
        };
        for (key, distributed) in &state.distributed {
            partner.send_frame(self.frame(&distributed.asks(key)).as_deref());
        }
        state.partners.insert(link.peer.node.clone(), partner);
    }

    /// Removes a lost peer's members from all groups before returning.
    pub(crate) fn lost(&self, link: &Arc<Link>) {
        let mut state = self.state.lock();
        let partner = match state.partners.get(&link.peer.node) {
            Some(partner) if partner.is(link) => state.partners.remove(&link.peer.node),
            _ => None,
        };
        drop(state);
        // No more members can be added for this link.
        drop(partner);
    }

    /// Handles an announcement from a link.
    pub(crate) fn hear(&self, link: &Arc<Link>, body: &[u8]) {
        let node = &link.peer.node;
        if body.len() > NEWS_BYTES_MAX {
            let bytes = body.len();
            return tracing::debug!(%node, "dropped an oversized group announcement of {bytes} bytes");
        }
        let news: News<'_> = match decode::from_slice(body) {
            Ok(news) => news,
            // An announcement of an unknown kind is not an error.
            Err(error) => return tracing::debug!(%node, "dropped an invalid group announcement: {error}"),
        };
        let key = news.key();
        let mut state = self.state.lock();
        let State { distributed, partners, .. } = &mut *state;
        // Ignore announcements from a lost link, and about groups that are not distributed here.
        let (Some(partner), Some(distributed)) =
            (partners.get_mut(node).filter(|partner| partner.is(link)), distributed.get(&key))
        else {
            return;
        };
        match news {
            News::Spread { version, version_min, .. } if distributed.reads(version, version_min) => {
                self.tell(&key, distributed, partner);
            }
            News::Members { version, version_min, ids, .. } if distributed.reads(version, version_min) => {
                self.tell(&key, distributed, partner);
                partner.keep(&key, &ids);
                partner.enter(link, &key, distributed, ids, self.members_max);
            }
            News::Spread { version, .. } | News::Members { version, .. } => {
                if !std::mem::replace(&mut partner.is_other, true) {
                    let (group, message, ours) = (&key.0, &key.1, distributed.message.version);
                    tracing::warn!(
                        %node,
                        "group {group} uses {message} version {version} on {node}, but version {ours} on this node: \
                         the nodes will not see each other's members"
                    );
                }
            }
            News::Joined { ids, .. } => partner.enter(link, &key, distributed, ids, self.members_max),
            News::Left { ids, .. } => partner.leave(&key, &ids),
            News::Gone { .. } => {
                partner.announced.remove(&key);
                partner.forget(&key);
            }
        }
    }

    /// Sends a peer the local members of a group, unless it already has them.
    fn tell(&self, key: &Key, distributed: &Distributed, partner: &mut Partner) {
        if !partner.announced.insert(key.clone()) {
            return;
        }
        let (group, message) = (&*key.0, &*key.1);
        let own: Vec<u64> = distributed.own.iter().copied().collect();
        let mut rest = own.chunks(IDS_MAX);
        let Envelope { version, version_min, .. } = distributed.message;
        let ids = rest.next().unwrap_or_default().to_vec();
        partner.send_frame(self.frame(&News::Members { group, message, version, version_min, ids }).as_deref());
        for ids in rest {
            partner.send_frame(self.frame(&News::Joined { group, message, ids: ids.to_vec() }).as_deref());
        }
    }

    /// Announces up to [`IDS_MAX`] local joins and as many leaves. Returns false if the group is no longer distributed.
    fn changed(&self, key: &Key, serial: u64, joined: Vec<u64>, left: Vec<u64>) -> bool {
        let mut state = self.state.lock();
        let State { distributed, partners, .. } = &mut *state;
        let Some(distributed) = distributed.get_mut(key).filter(|distributed| distributed.serial == serial) else {
            return false;
        };
        distributed.own.extend(&joined);
        for number in &left {
            distributed.own.remove(number);
        }
        let (group, message) = (&*key.0, &*key.1);
        let joined = (!joined.is_empty()).then(|| self.frame(&News::Joined { group, message, ids: joined })).flatten();
        let left = (!left.is_empty()).then(|| self.frame(&News::Left { group, message, ids: left })).flatten();
        for partner in partners.values().filter(|partner| partner.announced.contains(key)) {
            partner.send_frame(joined.as_deref());
            partner.send_frame(left.as_deref());
        }
        true
    }

    /// Distributes a group. Returns false if it is already distributed.
    fn add(
        &self,
        key: &Key,
        type_id: TypeId,
        distributed: impl FnOnce(u64) -> Distributed,
    ) -> Result<bool, DistributeError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(DistributeError::Closed);
        }
        if let Some(known) = state.distributed.get(key) {
            let other = DistributeError::OtherType { group: key.0.to_string(), message: key.1.to_string() };
            return if known.type_id == type_id { Ok(false) } else { Err(other) };
        }
        if state.distributed.len() >= DISTRIBUTED_MAX {
            return Err(DistributeError::TooMany(DISTRIBUTED_MAX));
        }
        state.serial += 1;
        let distributed = distributed(state.serial);
        let asks = self.frame(&distributed.asks(key));
        for partner in state.partners.values() {
            partner.send_frame(asks.as_deref());
        }
        state.distributed.insert(key.clone(), distributed);
        Ok(true)
    }

    /// Stops distributing a group. Remote members leave it here, and local members leave it on other nodes.
    fn remove(&self, key: &Key, type_id: TypeId) -> Option<Distributed> {
        let mut state = self.state.lock();
        let State { distributed, partners, .. } = &mut *state;
        if distributed.get(key)?.type_id != type_id {
            return None;
        }
        let (group, message) = (&*key.0, &*key.1);
        let frame = self.frame(&News::Gone { group, message });
        for partner in partners.values_mut() {
            partner.announced.remove(key);
            partner.forget(key);
            partner.send_frame(frame.as_deref());
        }
        distributed.remove(key)
    }

    /// Clears all state and rejects further changes.
    pub(crate) fn clear(&self) {
        // Drop the members outside the lock.
        let _all = std::mem::replace(&mut *self.state.lock(), State { closed: true, ..State::default() });
    }

    fn frame(&self, news: &News<'_>) -> Option<Vec<u8>> {
        let body = rmp_serde::to_vec(news).ok()?;
        let tell = Tell { path: GROUPS_PATH, name: "groups/News", version: 1, body: &body, more: None };
        let frame = encode(Kind::Tell, &tell, self.frame_bytes);
        if frame.is_err() {
            tracing::warn!("a group announcement exceeds the frame limit of {} bytes", self.frame_bytes);
        }
        frame.ok()
    }
}

impl Distributed {
    fn asks<'a>(&self, key: &'a Key) -> News<'a> {
        let Envelope { version, version_min, .. } = self.message;
        News::Spread { group: &key.0, message: &key.1, version, version_min }
    }

    /// Returns whether the peer's message version is compatible with the local one.
    fn reads(&self, version: u16, version_min: u16) -> bool {
        self.message.reads(&Envelope { name: self.message.name, version, version_min })
    }
}

impl Partner {
    fn is(&self, link: &Arc<Link>) -> bool {
        self.link.as_ptr() == Arc::as_ptr(link)
    }

    fn send_frame(&self, frame: Option<&[u8]>) {
        let (Some(link), Some(frame)) = (self.link.upgrade(), frame) else {
            return;
        };
        if link.control.push_unbounded(frame) == Err(PushError::Full) {
            // Skipping a change would leave the views inconsistent forever. Closing the connection resets them.
            let text = "the peer is not reading its group announcements";
            link.close(CloseCode::Protocol, LossReason::Protocol(text.into()), text);
        }
    }

    /// Removes the members that are not in a new list.
    fn keep(&mut self, key: &Key, ids: &[u64]) {
        let held = self.heard.entry(key.clone()).or_default();
        let before = held.len();
        let listed: BTreeSet<u64> = ids.iter().copied().collect();
        held.retain(|id, _| listed.contains(id));
        self.members -= before - held.len();
    }

    /// Adds members up to the limit, provided that the peer has sent its list.
    fn enter(&mut self, link: &Arc<Link>, key: &Key, distributed: &Distributed, ids: Vec<u64>, max: usize) {
        let Some(held) = self.heard.get_mut(key) else {
            return;
        };
        for id in ids {
            if held.contains_key(&id) {
                continue;
            }
            if self.members >= max {
                if !std::mem::replace(&mut self.is_over, true) {
                    let node = &link.peer.node;
                    tracing::warn!(%node, "node {node} has more than {max} group members: ignoring the rest");
                }
                return;
            }
            held.insert(id, distributed.sink.enter(link, id));
            self.members += 1;
        }
    }

    fn leave(&mut self, key: &Key, ids: &[u64]) {
        let Some(held) = self.heard.get_mut(key) else {
            return;
        };
        for id in ids {
            if held.remove(id).is_some() {
                self.members -= 1;
            }
        }
    }

    fn forget(&mut self, key: &Key) {
        if let Some(held) = self.heard.remove(key) {
            self.members -= held.len();
        }
    }
}

// ---- public API ----------------------------------------------------------------------------------------------------------------

impl Transport {
    /// Distributes the group with this name and message type across the cluster (OTP `pg`). Local actors that join it
    /// become members on every connected node that has also distributed it, and vice versa.
    ///
    /// The result is the attached system's ordinary [`System::group`](phalanx_actors::System::group). Its `tell_all`,
    /// `tell_one` and `ask_one` reach members on any node. A remote member has no
    /// [`pid`](phalanx_actors::Recipient::pid), and its actor type does not need to be [shared](Self::share).
    ///
    /// Each node has its own view: its local members plus the latest announcements of each connected node. A lost
    /// node's members leave before the [`Down`](crate::PeerEvent::Down) event, and join as new members when it
    /// reconnects. [`Limits::group_members`](crate::Limits::group_members) bounds the members per node.
    ///
    /// The group stays distributed until [`undistribute_group`](Self::undistribute_group) is called or the transport
    /// stops. Calling this method again has no further effect.
    ///
    /// Sending a remote member a message that does not fit in a frame logs a warning and fails with
    /// [`Closed`](phalanx_actors::SendError::Closed).
    ///
    /// # Errors
    /// See [`DistributeError`].
    pub fn distribute_group<M>(&self, name: &str) -> Result<Group<M>, DistributeError>
    where
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        if name.len() > NAME_BYTES_MAX {
            return Err(DistributeError::Name { bytes: name.len(), limit: NAME_BYTES_MAX });
        }
        let node = &self.node;
        if !node.is_running() {
            return Err(DistributeError::Closed);
        }
        let group = node.shared.system().ok_or(DistributeError::NoSystem)?.group::<M>(name);
        let key: Key = (name.into(), M::NAME.into());
        let (members, watch) = group.watch();
        node.groups.add(&key, TypeId::of::<M>(), |serial| {
            let pump = pump(Arc::downgrade(node), key.clone(), serial, members, watch);
            Distributed {
                sink: Arc::new(GroupSink { group: group.clone(), node: Arc::downgrade(node) }),
                message: Envelope::of::<M>(),
                type_id: TypeId::of::<M>(),
                serial,
                own: BTreeSet::new(),
                _pump: Pump(node.handlers.spawn(pump).abort_handle()),
            }
        })?;
        Ok(group)
    }

    /// Makes a distributed group local again. Remote members have left it when this returns, and other nodes remove
    /// this node's members.
    pub fn undistribute_group<M>(&self, name: &str)
    where
        M: Remote + Message<Reply = <M as Remote>::Reply>,
    {
        let gone = self.node.groups.remove(&(name.into(), M::NAME.into()), TypeId::of::<M>());
        for id in gone.iter().flat_map(|gone| &gone.own) {
            unserve(&self.node, *id);
        }
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        write!(f, "Groups({} distributed, {} partners)", state.distributed.len(), state.partners.len())
    }
}
