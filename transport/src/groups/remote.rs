//! Members on other nodes, as they appear in this node's groups.

use std::{
    marker::PhantomData,
    sync::{Arc, Weak},
};

use futures::future::BoxFuture;
use phalanx_actors::{
    AskError as LocalAskError, Exit, Group, Membership, Message, Receive, Rejected, SendError as LocalSendError,
};

use super::MemberSink;
use super::local::member_path;
use crate::{
    ask::{DEADLINE_MAX, Request},
    endpoint::Node,
    event::NodeName,
    link::Link,
    receive::{local_ask_error, local_send_error},
    refs,
    remote::{Envelope, Remote},
};

/// Adds remote members to a local group.
pub(super) struct GroupSink<M: Message> {
    pub(super) group: Group<M>,
    pub(super) node: Weak<Node>,
}

impl<M> MemberSink for GroupSink<M>
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    fn enter(&self, link: &Arc<Link>, id: u64) -> Membership {
        self.group.enter(Elsewhere {
            own: self.node.clone(),
            link: Arc::downgrade(link),
            node: link.peer.node.clone(),
            path: member_path(link.peer.incarnation, id).into(),
            message: PhantomData,
        })
    }
}

/// A member on another node. It is reachable only over the connection that announced it.
struct Elsewhere<M> {
    own: Weak<Node>,
    link: Weak<Link>,
    node: NodeName,
    path: Arc<str>,
    message: PhantomData<fn(M)>,
}

impl<M> Elsewhere<M> {
    fn connection(&self) -> Option<(Arc<Node>, Arc<Link>)> {
        let own = self.own.upgrade().filter(|own| own.is_running())?;
        Some((own, self.link.upgrade()?))
    }
}

impl<M> Receive<M> for Elsewhere<M>
where
    M: Remote + Message<Reply = <M as Remote>::Reply>,
{
    fn try_tell(&self, message: M) -> Result<(), Rejected<M>> {
        let Some((_own, link)) = self.connection() else {
            return Err(Rejected { error: LocalSendError::Closed, message });
        };
        let sent = refs::tell(&link, &self.path, None, &message);
        sent.map_err(|error| Rejected { error: local_send_error(error), message })
    }

    fn send(&self, message: M) -> BoxFuture<'static, Result<(), LocalSendError>> {
        let (connection, path) = (self.connection(), self.path.clone());
        Box::pin(async move {
            let (_own, link) = connection.ok_or(LocalSendError::Closed)?;
            refs::send(link, &path, None, message).await.map_err(local_send_error)
        })
    }

    fn ask(&self, message: M) -> BoxFuture<'static, Result<<M as Message>::Reply, LocalAskError>> {
        let path = self.path.clone();
        let connection = self.connection().map(|(own, _)| {
            let request = Request::new(&own, &self.node, &path, Envelope::of::<M>(), DEADLINE_MAX).at_once();
            (own, request)
        });
        Box::pin(async move {
            let (own, request) = connection.ok_or(LocalAskError::Exited(Exit::NoConnection))?;
            refs::ask(&own, request, &path, message).await.map_err(local_ask_error)
        })
    }

    fn pid(&self) -> Option<phalanx_actors::Pid> {
        None
    }
}
