//! Process groups (OTP `pg`): named sets of actors that can be listed, watched and sent messages.
//!
//! A group has one message type, and any actor that handles that type can join. Groups with the same name but different
//! message types are distinct. A group is never created or deleted explicitly; it exists while it has members or
//! handles.
//!
//! This crate knows only one system. To span machines, a transport such as `Transport::distribute_group` in
//! `phalanx-transport` does three things:
//!
//! - It announces the local members to the other nodes: all of them on connection, then each change from
//!   [`Group::watch`].
//! - For each remote member, it adds a forwarding [`Recipient`] with [`Group::enter`]. Such a member has no
//!   [`Recipient::pid`], which distinguishes it from local members.
//! - It drops a node's [`Membership`]s when that node goes down.
//!
//! As with OTP's `pg`, each node has its own view, and the views are eventually consistent.
//!
//! No user code runs while a group is locked. An exiting actor leaves its groups before any monitor fires (see
//! [`crate::pid`]).

use crate::actor::{Handler, Message};
use crate::error::{AskError, JoinError, SendError};
use crate::pid::Pid;
use crate::recipient::{Receive, Recipient, Rejected};
use crate::refs::Ref;
use crate::system::System;
use parking_lot::Mutex;
use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// The queue length at which a [`GroupWatch`] discards matching pairs of unread join and leave events. What remains is
/// bounded by the number of current members plus the members that the watch has already reported.
pub const GROUP_EVENTS: usize = 1_024;

/// All groups of a system.
#[derive(Default)]
pub(crate) struct Groups {
    next_member: AtomicU64,
    named: Mutex<HashMap<Key, Weak<dyn AnyGroup>>>,
}

type Key = (Arc<str>, TypeId);

/// A group with its message type erased.
pub(crate) trait AnyGroup: Any + Send + Sync {
    /// Removes a membership.
    fn left(&self, member: u64);
    fn info(&self) -> GroupInfo;
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

/// A non-empty group, as listed by [`System::groups`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupInfo {
    /// The group's name.
    pub name: String,
    /// The Rust type of its messages.
    pub message: &'static str,
    /// The number of members.
    pub members: usize,
}

/// A group of receivers for messages of type `M`. Clones refer to the same group.
///
/// ```
/// use phalanx_actors::testkit::{Probe, simulate};
/// use phalanx_actors::*;
///
/// #[derive(Clone, Debug, PartialEq)]
/// struct Job(u32);
/// impl Message for Job {
///     type Reply = ();
/// }
///
/// simulate(1, |sim| async move {
///     let workers = sim.system().group::<Job>("workers");
///     let mut a = Probe::<Job>::start(sim.system(), "a").await;
///     let mut b = Probe::<Job>::start(sim.system(), "b").await;
///     workers.join(&a.actor()).unwrap();
///     workers.join(&b.actor()).unwrap();
///
///     workers.tell_one(Job(1)).unwrap(); // round-robin
///     workers.tell_one(Job(2)).unwrap();
///     assert_eq!(a.expect_message().await, Job(1));
///     assert_eq!(b.expect_message().await, Job(2));
///     assert_eq!(workers.tell_all(Job(3)), 2);
///
///     a.pid().stop(Exit::Normal); // an actor leaves its groups when it exits
///     a.pid().exited().await;
///     assert_eq!(workers.len(), 1);
/// });
/// ```
pub struct Group<M: Message>(Arc<Cell<M>>);

struct Cell<M: Message> {
    name: Arc<str>,
    groups: Arc<Groups>,
    members: Mutex<Members<M>>,
}

struct Members<M: Message> {
    /// In join order.
    list: BTreeMap<u64, Recipient<M>>,
    /// The member that round-robin selected last.
    last: u64,
    watches: Vec<Weak<Post<M>>>,
}

/// One membership of a group. An actor that joined twice has two.
pub struct Member<M: Message> {
    id: u64,
    recipient: Recipient<M>,
}

/// A membership change. A [`GroupWatch`] reports each change once.
#[derive(Clone, Debug)]
pub enum GroupEvent<M: Message> {
    /// A member joined.
    Joined(Member<M>),
    /// A member left or exited.
    Left(Member<M>),
}

/// Reports the joins and leaves that happen after it was created. Created by [`Group::watch`].
///
/// ```
/// use phalanx_actors::testkit::{Probe, simulate};
/// use phalanx_actors::*;
///
/// #[derive(Clone, Debug, PartialEq)]
/// struct Job(u32);
/// impl Message for Job {
///     type Reply = ();
/// }
///
/// simulate(1, |sim| async move {
///     let workers = sim.system().group::<Job>("workers");
///     let (members, mut watch) = workers.watch();
///     assert!(members.is_empty());
///     let a = Probe::<Job>::start(sim.system(), "a").await;
///     workers.join(&a.actor()).unwrap();
///     let GroupEvent::Joined(joined) = watch.next().await else { panic!("expected a join") };
///     assert_eq!(joined.recipient().pid(), Some(a.pid()));
///
///     // For remote receivers: the membership lasts until it is dropped.
///     let membership: Membership = workers.enter(a.actor());
///     assert!(matches!(watch.next().await, GroupEvent::Joined(_)));
///     drop(membership);
///     assert!(matches!(watch.next().await, GroupEvent::Left(_)));
///
///     a.pid().stop(Exit::Normal);
///     let GroupEvent::Left(left) = watch.next().await else { panic!("expected a leave") };
///     assert_eq!((left.id(), workers.len()), (joined.id(), 0));
/// });
/// ```
pub struct GroupWatch<M: Message> {
    post: Arc<Post<M>>,
    /// Keeps the group alive.
    _group: Group<M>,
}

struct Post<M: Message> {
    queue: Mutex<Queue<M>>,
    news: Notify,
}

struct Queue<M: Message> {
    events: VecDeque<GroupEvent<M>>,
    /// The queue length at which matching joins and leaves are removed.
    tidy_at: usize,
}

/// A membership created by [`Group::enter`]. It ends when this value is dropped.
#[must_use = "the membership ends when this is dropped"]
pub struct Membership {
    group: Arc<dyn AnyGroup>,
    member: u64,
}

impl System {
    /// Returns the group with this name for messages of type `M`. It is empty until a member joins.
    pub fn group<M: Message>(&self, name: &str) -> Group<M> {
        let groups = self.all_groups();
        let key = (Arc::<str>::from(name), TypeId::of::<M>());
        let mut named = groups.named.lock();
        let known = named.get(&key).and_then(Weak::upgrade).and_then(|group| group.into_any().downcast().ok());
        if let Some(cell) = known {
            return Group(cell);
        }
        let members = Mutex::new(Members { list: BTreeMap::new(), last: 0, watches: Vec::new() });
        let cell = Arc::new(Cell::<M> { name: key.0.clone(), groups: groups.clone(), members });
        let any: Arc<dyn AnyGroup> = cell.clone();
        named.insert(key, Arc::downgrade(&any));
        Group(cell)
    }

    /// Lists all non-empty groups, sorted by name (OTP `which_groups`).
    pub fn groups(&self) -> Vec<GroupInfo> {
        // Drop these outside the lock: dropping the last reference to a group takes that lock.
        let groups: Vec<_> = self.all_groups().named.lock().values().filter_map(Weak::upgrade).collect();
        let mut infos: Vec<_> = groups.iter().map(|group| group.info()).filter(|info| info.members > 0).collect();
        infos.sort_unstable_by(|a, b| (&a.name, a.message).cmp(&(&b.name, b.message)));
        infos
    }
}

impl<M: Message> Group<M> {
    /// Returns the group's name.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Adds an actor to the group until it exits or leaves. An actor can join several groups, and the same group
    /// several times.
    pub fn join<A: Handler<M>>(&self, actor: &Ref<A>) -> Result<(), JoinError> {
        let id = self.0.groups.next_member.fetch_add(1, Relaxed) + 1;
        // Hold the lock, so that a concurrent exit of the actor finds the new member and removes it.
        let mut members = self.0.members.lock();
        if !actor.pid().joins(self.any(), id) {
            return Err(JoinError::Ended(actor.pid()));
        }
        let rest = members.add(id, actor.recipient());
        drop(members);
        drop(rest);
        Ok(())
    }

    /// Removes the most recent membership of `pid`. Returns false if it is not a member.
    pub fn leave(&self, pid: &Pid) -> bool {
        let left = pid.leaves(&self.any());
        if let Some(id) = left {
            self.0.left(id);
        }
        left.is_some()
    }

    /// Adds any receiver to the group until the returned [`Membership`] is dropped. Use this for receivers that are not
    /// actors of this system, whose exit the group cannot detect.
    pub fn enter(&self, receiver: impl Receive<M>) -> Membership {
        let member = self.0.groups.next_member.fetch_add(1, Relaxed) + 1;
        let rest = self.0.members.lock().add(member, Recipient::new(receiver));
        drop(rest);
        Membership { group: self.any(), member }
    }

    /// Returns the members in join order.
    pub fn members(&self) -> Vec<Member<M>> {
        self.0.members.lock().snapshot()
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.0.members.lock().list.len()
    }

    /// Returns whether the group has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the current members and a watch that reports each later change once (OTP `pg:monitor`).
    pub fn watch(&self) -> (Vec<Member<M>>, GroupWatch<M>) {
        let queue = Mutex::new(Queue { events: VecDeque::new(), tidy_at: GROUP_EVENTS });
        let post = Arc::new(Post { queue, news: Notify::new() });
        let mut members = self.0.members.lock();
        members.watches.push(Arc::downgrade(&post));
        (members.snapshot(), GroupWatch { post, _group: self.clone() })
    }

    /// Sends the message to all members and returns how many accepted it. A member with a full mailbox misses it.
    pub fn tell_all(&self, message: M) -> usize
    where
        M: Clone,
    {
        let members = self.members();
        members.iter().filter(|member| member.tell(message.clone()).is_ok()).count()
    }

    /// Sends the message to one member, round-robin, skipping members that are full or exiting. Fails with
    /// [`SendError::NoProc`] if there is no member, and with [`SendError::Full`] if all are full.
    pub fn tell_one(&self, mut message: M) -> Result<(), SendError> {
        let mut failed = SendError::NoProc;
        for _ in 0..self.len() {
            let Some(recipient) = self.next() else { break };
            match recipient.try_tell(message) {
                Ok(()) => return Ok(()),
                Err(Rejected { error, message: back }) => {
                    message = back;
                    if failed != SendError::Full {
                        failed = error;
                    }
                }
            }
        }
        Err(failed)
    }

    /// Asks one member, round-robin. There is no retry: if that member exits before it replies, the error is returned.
    pub async fn ask_one(&self, message: M) -> Result<M::Reply, AskError> {
        for _ in 0..self.len() {
            let Some(recipient) = self.next() else { break };
            if recipient.pid().is_none_or(|pid| !pid.ending()) {
                return recipient.ask(message).await;
            }
        }
        Err(AskError::NoProc)
    }

    /// Returns the next member in round-robin order.
    fn next(&self) -> Option<Recipient<M>> {
        let mut members = self.0.members.lock();
        let after = members.list.range((Bound::Excluded(members.last), Bound::Unbounded)).next();
        let (&id, recipient) = after.or_else(|| members.list.first_key_value())?;
        let recipient = recipient.clone();
        members.last = id;
        Some(recipient)
    }

    fn any(&self) -> Arc<dyn AnyGroup> {
        self.0.clone()
    }
}

/// Values to drop after the lock is released. Dropping the last reference to a mailbox drops its messages, which runs
/// user code.
struct Rest<M: Message> {
    _events: Vec<GroupEvent<M>>,
    _posts: Vec<Arc<Post<M>>>,
}

impl<M: Message> Members<M> {
    fn snapshot(&self) -> Vec<Member<M>> {
        self.list.iter().map(|(&id, recipient)| Member { id, recipient: recipient.clone() }).collect()
    }

    fn add(&mut self, id: u64, recipient: Recipient<M>) -> Rest<M> {
        self.list.insert(id, recipient.clone());
        self.tell(|| GroupEvent::Joined(Member { id, recipient: recipient.clone() }))
    }

    fn tell(&mut self, event: impl Fn() -> GroupEvent<M>) -> Rest<M> {
        let mut rest = Rest { _events: Vec::new(), _posts: Vec::new() };
        self.watches.retain(|watch| {
            let Some(post) = watch.upgrade() else { return false };
            rest._events.append(&mut post.put(event()));
            rest._posts.push(post);
            true
        });
        rest
    }
}

impl<M: Message> AnyGroup for Cell<M> {
    fn left(&self, id: u64) {
        let mut members = self.members.lock();
        let Some(recipient) = members.list.remove(&id) else { return };
        let rest = members.tell(|| GroupEvent::Left(Member { id, recipient: recipient.clone() }));
        drop(members);
        drop((rest, recipient));
    }

    fn info(&self) -> GroupInfo {
        let members = self.members.lock().list.len();
        GroupInfo { name: self.name.to_string(), message: std::any::type_name::<M>(), members }
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

impl<M: Message> Drop for Cell<M> {
    fn drop(&mut self) {
        let key = (self.name.clone(), TypeId::of::<M>());
        let mut named = self.groups.named.lock();
        // A new group with this key may have been created in the meantime.
        if named.get(&key).is_some_and(|group| group.strong_count() == 0) {
            named.remove(&key);
        }
    }
}

impl<M: Message> Member<M> {
    /// Returns an id that is unique among all memberships of this system.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the member's receiver.
    pub fn recipient(&self) -> &Recipient<M> {
        &self.recipient
    }
}

impl<M: Message> std::ops::Deref for Member<M> {
    type Target = Recipient<M>;

    fn deref(&self) -> &Recipient<M> {
        &self.recipient
    }
}

impl<M: Message> GroupWatch<M> {
    /// Waits for the next change.
    pub async fn next(&mut self) -> GroupEvent<M> {
        loop {
            if let Some(event) = self.try_next() {
                return event;
            }
            self.post.news.notified().await;
        }
    }

    /// Returns the next change if one is queued.
    pub fn try_next(&mut self) -> Option<GroupEvent<M>> {
        self.post.queue.lock().events.pop_front()
    }
}

impl<M: Message> Post<M> {
    /// Queues an event. Returns the events that were discarded as obsolete.
    fn put(&self, event: GroupEvent<M>) -> Vec<GroupEvent<M>> {
        let mut queue = self.queue.lock();
        queue.events.push_back(event);
        let old = if queue.events.len() >= queue.tidy_at { queue.tidy() } else { Vec::new() };
        drop(queue);
        self.news.notify_one();
        old
    }
}

impl<M: Message> Queue<M> {
    /// Removes the events of members that joined and left without being read.
    fn tidy(&mut self) -> Vec<GroupEvent<M>> {
        let id_left = |event: &GroupEvent<M>| match event {
            GroupEvent::Left(member) => Some(member.id),
            GroupEvent::Joined(_) => None,
        };
        let left: HashSet<u64> = self.events.iter().filter_map(id_left).collect();
        let both: HashSet<u64> = self
            .events
            .iter()
            .filter_map(|event| match event {
                GroupEvent::Joined(member) if left.contains(&member.id) => Some(member.id),
                _ => None,
            })
            .collect();
        let events = std::mem::take(&mut self.events);
        let (old, news): (VecDeque<_>, VecDeque<_>) = events.into_iter().partition(|e| both.contains(&e.member().id));
        self.events = news;
        self.tidy_at = (self.events.len() * 2).max(GROUP_EVENTS);
        old.into()
    }
}

impl<M: Message> GroupEvent<M> {
    /// Returns the member that joined or left.
    pub fn member(&self) -> &Member<M> {
        match self {
            GroupEvent::Joined(member) | GroupEvent::Left(member) => member,
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.group.left(self.member);
    }
}

impl<M: Message> Clone for Group<M> {
    fn clone(&self) -> Self {
        Group(self.0.clone())
    }
}

impl<M: Message> Clone for Member<M> {
    fn clone(&self) -> Self {
        Member { id: self.id, recipient: self.recipient.clone() }
    }
}

impl<M: Message> fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Group({}, {} members)", self.0.name, self.len())
    }
}

impl<M: Message> fmt::Debug for Member<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Member({}, {:?})", self.id, self.recipient)
    }
}

impl fmt::Debug for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Membership({})", self.member)
    }
}
