//! The requests that a host serves: who may send them, and which shard gets them.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_transport::{Peer, Remote, RemoteAddress};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::call::TIMEOUT_MAX;
use crate::client::KEY_BYTES_MAX;
use crate::entity::queries;
use crate::host::Shared;
use crate::pipe::order::PipeOrder;
use crate::shard::Shard;
use crate::spans::Caller;
use crate::table::Mode;
use crate::ticket::{Envelope, Ticket, Work};
use crate::wire::{Deliver, HOST_PATH, Locate, Outcome, Refusal, Request, Wait, Waits};
use crate::{cycles, inspect, pipe};

/// Registers the host's handlers with its transport.
pub(crate) fn serve(host: &Arc<Shared>) {
    // A host accepts pipes before it has a session, so this call was meant for an earlier process. Without a handler, its
    // caller would report that it may have been handled, instead of waiting for the next table.
    handle(host, |host, _, _: Deliver| async move { Outcome::Err(host.retry("it has restarted")) });
    handle(host, |host, peer, locate| async move { host.locate(&peer, locate).await });
    handle(host, |host, peer, Waits(wait)| async move { host.waits(&peer, &wait) });
    inspect::serve(host);

    let shared = host.clone();
    let order = Arc::new(Mutex::new(PipeOrder::default()));
    host.link.transport.serve_stream(pipe::PATH, move |peer, _, send, receive| {
        let serving = pipe::serve::run(shared.clone(), order.clone(), peer.node, send, receive);
        let serving = AbortOnDropHandle::new(shared.link.transport.spawn(serving));
        async move { drop(serving.await) }
    });
}

pub(crate) fn handle<M: Remote, F>(host: &Arc<Shared>, handler: fn(Arc<Shared>, Peer, M) -> F)
where
    F: Future<Output = M::Reply> + Send + 'static,
{
    let shared = host.clone();
    host.link.transport.serve(HOST_PATH, move |peer, request| {
        let reply = handler(shared.clone(), peer, request);
        async move { Ok(reply.await) }
    });
}

impl Shared {
    /// Queues a call from the node `from`. After an error, the ticket is unanswered.
    pub fn submit(&self, from: &str, request: Request, caller: Caller, ticket: Arc<Ticket>) -> Result<(), Refusal> {
        let Request {
            kind,
            key,
            timeout_ms,
            is_nested,
            is_one_way,
            idempotency_key,
            trace,
            message,
            origin,
            stamp,
            ..
        } = request;
        let shard = self.shard_for_caller(from, kind, &key)?;
        if let Some(storage) = &shard.site.storage {
            if let Some(error) = storage.binding.error() {
                return Err(Refusal::Retry(error.to_string()));
            }
            if let Some(stamp) = &stamp {
                storage.binding.admit(self, from, stamp)?;
            }
        }

        // Nobody waits for a one-way message, so it does not expire.
        let timeout = if is_one_way { TIMEOUT_MAX } else { Duration::from_millis(timeout_ms).min(TIMEOUT_MAX) };
        let deadline = Instant::now() + timeout;
        if message.name() == queries::QUERY && shard.site.storage.is_some() {
            return queries::submit(&shard, key, &message, deadline, ticket);
        }

        if let Some(idempotency_key) = &idempotency_key {
            check_length(idempotency_key)?;
            if shard.site.storage.is_none() {
                return Err(self.retry("its code there is not an `Entity`, and cannot honor an idempotency key"));
            }
        }

        let envelope = Envelope { message, idempotency_key, deadline, origin, caller, trace };
        let queued = shard.submit(key_in(&shard, &key), is_nested, (ticket, Work::Message(Box::new(envelope))));
        if matches!(queued, Err(Refusal::Busy(_))) {
            shard.site.counters.count_rejection();
        }
        queued
    }

    fn shard_for_caller(&self, from: &str, kind: String, key: &str) -> Result<Arc<Shard>, Refusal> {
        // Only nodes with the right to take part get a session.
        if !self.actors.table().hosts.contains_key(from) {
            return Err(self.retry("the calling node has no session"));
        }
        self.shard(kind, key)
    }

    /// Returns the shard that has a key, if it runs here.
    pub fn shard(&self, kind: String, key: &str) -> Result<Arc<Shard>, Refusal> {
        check_length(key)?;
        let mode = self.kinds.get(&kind).ok_or_else(|| self.retry("the actor is not registered"))?.mode;

        let shard = if mode == Mode::Replicated {
            self.replicas.read().get(&kind).cloned()
        } else {
            let session = self.session.read().clone().filter(|session| session.is_valid());
            let session = session.ok_or_else(|| self.retry("it has no lease, for lack of a leader with a quorum"))?;
            let number = self.actors.table().shard(&kind, key).map(|(number, _)| number);
            number.and_then(|number| session.shard(&(kind, number)))
        };
        shard.ok_or_else(|| self.retry("its shard is not running"))
    }

    fn retry(&self, reason: &str) -> Refusal {
        Refusal::Retry(format!("node {}: {reason}", self.link.transport.node()))
    }

    async fn locate(&self, peer: &Peer, Locate { kind, key }: Locate) -> Result<RemoteAddress, Refusal> {
        let shard = self.shard_for_caller(&peer.node, kind, &key)?;
        let actor = shard.locate(key_in(&shard, &key)).await?;

        let transport = &self.link.transport;
        Ok(RemoteAddress {
            node: transport.node().clone(),
            incarnation: transport.incarnation(),
            path: actor.pid().path().into(),
            id: actor.pid().id(),
        })
    }

    fn waits(&self, peer: &Peer, wait: &Wait) -> Option<(bool, Vec<Wait>)> {
        let shard = self.shard_for_caller(&peer.node, wait.kind.clone(), &wait.key).ok()?;

        // In this order, so that the waits cannot be those of a later call.
        let waits = cycles::waits_of(&shard, &wait.key);
        let ticket = shard.gate.lock().held_up(&wait.key, &wait.id)?;
        Some((ticket.delivery.has_begun(), waits))
    }
}

/// A singleton or a replica has only the empty key.
pub(crate) fn key_in<'a>(shard: &Shard, key: &'a str) -> &'a str {
    if shard.site.kind.mode == Mode::Sharded { key } else { "" }
}

fn check_length(key: &str) -> Result<(), Refusal> {
    if key.len() > KEY_BYTES_MAX {
        return Err(Refusal::Unreadable(format!("the key is longer than {KEY_BYTES_MAX} bytes")));
    }
    Ok(())
}
