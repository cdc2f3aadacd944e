//! Members of this node: served to others and announced, as they come and go.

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
    remote::{Envelope, Remote},
    shared::answered,
    tells::{Rest, Teller},
};

/// Where a member is served on its node. With the number of the boot, for the next boot counts its members anew.
pub(super) fn member_path(incarnation: u64, number: u64) -> String {
    format!("@member/{incarnation}/{number}")
}

/// What has become of a member since the last look; `None`: it has left.
type Changes<M> = BTreeMap<u64, Option<Recipient<M>>>;

/// Serves and announces the members of this node, as they come and go.
pub(super) async fn pump<M>(node: Weak<Node>, key: Key, serial: u64, members: Vec<Member<M>>, mut watch: GroupWatch<M>)
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    let mut members = members.into_iter();
    let mut numbers = BTreeMap::new();
    loop {
        let mut changes = Changes::new();
        // All who were there before any event, for an event may be of them.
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
        // Others of this runtime have their turns, however many come and go.
        tokio::task::yield_now().await;
    }
}

/// Those that were entered by hand are somebody else's to announce.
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
        // One that came just now was never announced, and need not be taken back.
        GroupEvent::Left(_) => match changes.remove(&id) {
            Some(Some(_)) => {}
            _ => drop(changes.insert(id, None)),
        },
    }
}

/// False if the group is not spread any more. `numbers`: what each member is announced as.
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
                // Served before anybody can know of it.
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
    let is_spread = node.groups.changed(key, serial, joined.clone(), left);
    if !is_spread {
        joined.into_iter().for_each(|number| unserve(node, number));
    }
    is_spread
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

/// A member of this node, to the others.
struct MemberHere<M: Message> {
    recipient: Recipient<M>,
    node: Weak<Node>,
}

impl<M> Serve for MemberHere<M>
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    fn ask(&self, _: Peer, body: Bytes, _: Instant) -> BoxFuture<'static, Outcome> {
        // The node is not held while the member takes its time: one that waits for its own actor would keep itself from closing.
        let message = self.node.upgrade().ok_or(Failure::NoProc).and_then(|node| refs::read::<M>(&node, &body));
        let recipient = self.recipient.clone();
        Box::pin(async move { answered(recipient.ask(message?).await) })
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
