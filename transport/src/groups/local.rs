//! Local group members, which are served to other nodes and announced as they join and leave.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak, atomic::Ordering},
};

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx_actors::{GroupEvent, GroupWatch, Member, Message, Recipient, SendError as LocalSendError};
use tokio::time::Instant;

use super::{IDS_MAX, Key};
use crate::{
    endpoint::Node,
    event::Peer,
    refs::{self, Reader},
    registry::{Failure, Outcome, Serve},
    remote::{Envelope, Fields, Remote},
    shared::answered,
    tells::{Rest, Teller},
};

/// Returns the path at which a member is served. It includes the node's incarnation, because member numbers restart
/// with each boot.
pub(super) fn member_path(incarnation: u64, number: u64) -> String {
    format!("@member/{incarnation}/{number}")
}

/// The changes since the last announcement. `None` means that the member left.
type Changes<M> = BTreeMap<u64, Option<Recipient<M>>>;

/// Serves and announces local members as they join and leave.
pub(super) async fn pump<M>(node: Weak<Node>, key: Key, serial: u64, members: Vec<Member<M>>, mut watch: GroupWatch<M>)
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    let mut members = members.into_iter();
    let mut numbers = BTreeMap::new();
    loop {
        let mut changes = Changes::new();
        // Announce all initial members before any event, because an event may refer to them.
        for member in members.by_ref().filter(is_own).take(IDS_MAX) {
            changes.insert(member.id(), Some(member.recipient().clone()));
        }
        if changes.is_empty() {
            note(watch.next().await, &mut changes);
        }
        while changes.len() < IDS_MAX
            && let Some(event) = watch.try_next()
        {
            note(event, &mut changes);
        }
        let Some(node) = node.upgrade() else {
            return;
        };
        if !publish(&node, &key, serial, &mut numbers, changes) {
            return;
        }
        drop(node);
        // Yield, so that heavy churn does not starve other tasks.
        tokio::task::yield_now().await;
    }
}

/// Returns whether a member is a local actor. Members added with `Group::enter` are not announced.
fn is_own<M: Message>(member: &Member<M>) -> bool {
    member.pid().is_some()
}

fn note<M: Message>(event: GroupEvent<M>, changes: &mut Changes<M>) {
    if !is_own(event.member()) {
        return;
    }
    let id = event.member().id();
    match event {
        GroupEvent::Joined(member) => drop(changes.insert(id, Some(member.recipient().clone()))),
        // A member that joined in this batch was never announced, so its leave is not either.
        GroupEvent::Left(_) => match changes.remove(&id) {
            Some(Some(_)) => {}
            _ => drop(changes.insert(id, None)),
        },
    }
}

/// Returns false if the group is no longer distributed. `numbers` maps each member to its announced number.
fn publish<M>(node: &Arc<Node>, key: &Key, serial: u64, numbers: &mut BTreeMap<u64, u64>, changes: Changes<M>) -> bool
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    if changes.is_empty() {
        return true;
    }
    let (mut joined, mut left) = (vec![], vec![]);
    for (id, recipient) in changes {
        match recipient {
            Some(recipient) => {
                let number = node.groups.next_member.fetch_add(1, Ordering::Relaxed);
                numbers.insert(id, number);
                // Serve the member before announcing it.
                serve(node, number, recipient);
                joined.push(number);
            }
            None => {
                if let Some(number) = numbers.remove(&id) {
                    unserve(node, number);
                    left.push(number);
                }
            }
        }
    }
    let is_distributed = node.groups.changed(key, serial, joined.clone(), left);
    if !is_distributed {
        joined.into_iter().for_each(|number| unserve(node, number));
    }
    is_distributed
}

pub(super) fn unserve(node: &Node, number: u64) {
    node.registry.unserve(&member_path(node.me.incarnation, number));
}

fn serve<M>(node: &Arc<Node>, number: u64, recipient: Recipient<M>)
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    let path = member_path(node.me.incarnation, number);
    node.registry.serve(&path, Envelope::of::<M>(), Arc::new(MemberHere { recipient, node: Arc::downgrade(node) }));
}

/// Serves a local member to other nodes.
struct MemberHere<M: Message> {
    recipient: Recipient<M>,
    node: Weak<Node>,
}

impl<M> Serve for MemberHere<M>
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    fn ask(&self, _: Peer, body: Bytes, _: Instant) -> BoxFuture<'static, Outcome> {
        // Do not hold the node while awaiting the member, or a slow actor would keep the node from closing.
        let message = self.node.upgrade().ok_or(Failure::NoProc).and_then(|node| refs::read::<M>(&node, &body));
        let recipient = self.recipient.clone();
        Box::pin(async move { answered(Fields::of::<M>(), recipient.ask(message?).await) })
    }

    fn teller(self: Arc<Self>) -> Result<Box<dyn Teller>, Failure> {
        Ok(Box::new(MemberTeller(self.recipient.clone())))
    }
}

struct MemberTeller<M: Message>(Recipient<M>);

impl<M: Remote + Message> Teller for MemberTeller<M> {
    fn tell(&mut self, reader: &mut Reader, _: &Peer, body: &[u8]) -> Result<Option<Rest>, Failure> {
        let Err(rejected) = self.0.try_tell(reader.read(body)?) else {
            return Ok(None);
        };
        if rejected.error != LocalSendError::Full {
            return Err(Failure::NoProc);
        }
        let recipient = self.0.clone();
        Ok(Some(Box::pin(async move { recipient.send(rejected.message).await.map_err(|_| Failure::NoProc) })))
    }
}
