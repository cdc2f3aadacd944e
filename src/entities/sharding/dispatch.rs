//! Passes the calls of each key from the gate to its actor, on the shard's own thread.
//!
//! Only one call at a time waits in the actor's mailbox. If the actor exits before it has begun that call, the call goes
//! to the next instance. So a panic fails one call, and the others keep their order. An entity takes its calls from the
//! gate itself, so that several can share a save.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use futures::future::{BoxFuture, LocalBoxFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use phalanx_actors::__private::Delivery;
use phalanx_actors::{Actor, AnyRef, Ctx, Exit, Handler, Reply};
use phalanx_transport::AskError;
use serde::de::IgnoredAny;
use tokio::time::{Instant, sleep};

use crate::client::MESSAGE_BYTES_MAX;
use crate::gate::Call;
use crate::instance::Instance;
use crate::link::RETRY;
use crate::report::Failure;
use crate::shard::Shard;
use crate::ticket::{Envelope, Work};
use crate::wire::{Outcome, Refusal};
use crate::{cycles, entity};

/// A call fails once this many instances have exited before they began it. The first may have crashed in the previous
/// call; more mean that the actor cannot start.
const EXITS_MAX: u32 = 3;

/// The actor that owns a shard's dispatching futures.
pub(crate) struct Dispatcher;

/// Dispatches the calls of a key until its queue is empty.
pub(crate) struct Dispatch(pub Arc<Shard>, pub Arc<str>);

/// Runs a future for as long as the shard does.
pub(crate) struct Spawn(pub BoxFuture<'static, ()>);

phalanx_actors::messages!(Dispatch => (), Spawn => ());

impl Actor for Dispatcher {}

impl Handler<Dispatch> for Dispatcher {
    fn handle(&mut self, Dispatch(shard, key): Dispatch, ctx: &mut Ctx<Self>) -> Reply<()> {
        ctx.spawn(async move {
            let queue = Queue { shard: &shard, key: &key };
            if shard.site.storage.is_some() { queue.drain().await } else { queue.dispatch().await }
        });
        ().into()
    }
}

impl Handler<Spawn> for Dispatcher {
    fn handle(&mut self, Spawn(future): Spawn, ctx: &mut Ctx<Self>) -> Reply<()> {
        ctx.spawn(future);
        ().into()
    }
}

/// The queue of one key.
#[derive(Clone, Copy)]
struct Queue<'a> {
    shard: &'a Arc<Shard>,
    key: &'a Arc<str>,
}

/// What has become of a call that was offered to its actor.
enum Offer {
    Begun(LocalBoxFuture<'static, Outcome>),
    Ended(Outcome),
}

impl Queue<'_> {
    /// Lets an entity take the calls, and answers those that it cannot.
    async fn drain(self) {
        while self.shard.gate.lock().continue_dispatching(self.key) {
            let actor = match self.shard.actor(self.key).await {
                Ok(actor) => actor,
                Err(refusal) => {
                    self.refuse_next(refusal).await;
                    continue;
                }
            };

            let drained = tokio::select! {
                biased;
                drained = entity::drain(actor, self.shard.clone()) => drained,
                never = cycles::watch(self.shard, self.key) => match never {},
            };
            if let Err(refusal) = drained {
                let begun = self.shard.gate.lock().begun(self.key);
                begun.iter().for_each(|call| finish(self.shard, self.key, call, Err(refusal.clone())));
                // The supervisor may not have noticed the exit yet.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn refuse_next(self, refusal: Refusal) {
        // The entity is restarting, or its shard is about to end, which answers all calls.
        if matches!(refusal, Refusal::Retry(_)) {
            return sleep(RETRY / 4).await;
        }

        let next = self.shard.gate.lock().next(self.key, false);
        if let Some(call) = next {
            finish(self.shard, self.key, &call, Err(refusal));
        }
    }

    async fn dispatch(self) {
        let mut replies = FuturesUnordered::new();
        while let Some(call) = self.next() {
            let offer = {
                let mut offer = pin!(self.offer(&call));
                loop {
                    tokio::select! {
                        biased;
                        Some(()) = replies.next() => {}
                        offer = &mut offer => break offer,
                    }
                }
            };

            match offer {
                Offer::Begun(reply) => replies.push(self.await_reply(call, reply)),
                Offer::Ended(outcome) => finish(self.shard, self.key, &call, outcome),
            }
        }

        while replies.next().await.is_some() {}
    }

    fn next(self) -> Option<Arc<Call>> {
        let mut gate = self.shard.gate.lock();
        gate.continue_dispatching(self.key).then(|| gate.next(self.key, false)).flatten()
    }

    /// Returns when the actor has begun the call, or never will.
    async fn offer(self, call: &Call) -> Offer {
        let envelope = match &call.work {
            Work::Message(envelope) => envelope,
            Work::Erase => return Offer::Ended(self.erase().await),
            other => return Offer::Ended(Err(Refusal::Unreadable(format!("only an entity handles {}", other.name())))),
        };

        let delivery = &call.ticket.delivery;
        let mut exits = 0;
        while !call.ticket.is_over() {
            let actor = match self.shard.actor(self.key).await {
                Ok(actor) => actor,
                // It is restarting or not ready, and nobody would send a one-way message again.
                Err(Refusal::Retry(_)) if call.ticket.is_one_way() => {
                    sleep(RETRY).await;
                    continue;
                }
                Err(refusal) => return Offer::Ended(Err(refusal)),
            };

            let mut reply = self.ask(actor, envelope, delivery.clone());
            let outcome = tokio::select! {
                biased;
                outcome = &mut reply => outcome,
                () = delivery.begun() => {
                    self.shard.gate.lock().begin(self.key, call.number, Instant::now());
                    return Offer::Begun(reply);
                }
                () = call.ticket.over() => break,
                never = cycles::watch(self.shard, self.key) => match never {},
            };

            if delivery.has_begun() {
                self.shard.gate.lock().begin(self.key, call.number, Instant::now());
                return Offer::Ended(outcome);
            }
            exits += 1;
            if exits >= EXITS_MAX || !matches!(outcome, Err(Refusal::Exited(_) | Refusal::Retry(_))) {
                return Offer::Ended(outcome);
            }
        }
        Offer::Ended(Err(Refusal::Timeout))
    }

    fn ask(self, actor: AnyRef, envelope: &Envelope, delivery: Arc<Delivery>) -> LocalBoxFuture<'static, Outcome> {
        delivery.set_span(envelope.caller.handler_span(&self.shard.site.kind.name, self.key, envelope.message.name()));
        let reply = self.ask_actor(actor, envelope, delivery).boxed_local();
        match envelope.trace {
            Some(trace) => trace.scope_async(reply).boxed_local(),
            None => reply,
        }
    }

    fn ask_actor(
        self,
        actor: AnyRef,
        envelope: &Envelope,
        delivery: Arc<Delivery>,
    ) -> impl Future<Output = Outcome> + use<> {
        let transport = self.shard.site.link.transport.clone();
        let message = envelope.message.clone();
        let deadline = envelope.deadline;

        async move {
            // It runs the program's serde code, whose panic must not end the shard.
            let asking = AssertUnwindSafe(transport.ask_tracked(actor, &message, deadline, delivery));
            let Ok(reply) = asking.catch_unwind().await else {
                return Err(Refusal::BadReply(
                    "the decoding of the message or the encoding of its reply panicked".into(),
                ));
            };

            reply.map_err(|error| match error {
                AskError::NoProc { .. } => Refusal::Retry("it is restarting".into()),
                AskError::UnknownMessage { name, version, .. } => Refusal::Unreadable(format!(
                    "its code on node {} does not know the message {name} in version {version}",
                    transport.node()
                )),
                AskError::BadMessage { reason, .. } => Refusal::Unreadable(reason),
                AskError::Exited { exit, .. } => Refusal::Exited(exit),
                AskError::Timeout { .. } => Refusal::Timeout,
                other => Refusal::Failed(other.to_string()),
            })
        }
    }

    async fn await_reply(self, call: Arc<Call>, reply: LocalBoxFuture<'static, Outcome>) {
        // A deferred reply may never come.
        let outcome = tokio::select! {
            biased;
            outcome = reply => outcome,
            () = call.ticket.over() => Err(Refusal::Timeout),
        };
        finish(self.shard, self.key, &call, outcome);
    }

    /// Deletes what an actor has saved through its [`Instance`], and stops the instance that remembers it.
    async fn erase(self) -> Outcome {
        let instance = Instance::new(self.shard.site.clone(), self.key.clone());
        let deleted = async {
            instance.load::<IgnoredAny>().await?;
            instance.delete().await
        };
        deleted.await.map_err(Refusal::NotSaved)?;

        if let Some(pid) = self.shard.system.whereis(&self.shard.path_of(self.key)) {
            pid.stop(Exit::Shutdown);
            pid.exited().await;
        }
        Ok(Default::default())
    }
}

/// Answers a call, and removes it from the gate.
pub(crate) fn finish(shard: &Shard, key: &str, call: &Call, outcome: Outcome) {
    let site = &shard.site;
    let outcome = match site.rewound() {
        Some(error) if matches!(outcome, Err(Refusal::Retry(_))) || !matches!(call.work, Work::Message(_)) => {
            Err(Refusal::Retry(error.to_string()))
        }
        // Even an error may rest on lost writes. An idempotent call goes on to the next instance.
        Some(error) => Err(Refusal::Failed(error.to_string())),
        None => outcome,
    };
    let outcome = outcome.and_then(|reply| {
        if !site.may_run() {
            // Its thread was blocked or paused, so another instance may have started before this one replied.
            return Err(Refusal::Failed(format!("the lease of node {} has ended", site.link.transport.node())));
        }
        if reply.len() > MESSAGE_BYTES_MAX {
            let bytes = reply.len();
            return Err(Refusal::BadReply(format!(
                "the reply has {bytes} bytes, and the limit is {MESSAGE_BYTES_MAX}"
            )));
        }
        Ok(reply)
    });
    if matches!(call.work, Work::Message(_)) {
        site.counters.count_call(outcome.is_ok(), call.arrived.elapsed());
        if let Err(refusal @ (Refusal::Unavailable(_) | Refusal::NotSaved(_))) = &outcome {
            site.counters.note_failure(
                &site.shard.kind,
                key,
                Failure::Call,
                format_args!("has failed a call: {refusal}"),
            );
        }
    }

    let is_one_way = call.ticket.is_one_way();
    if let Some(Err(refusal)) = call.ticket.answer(outcome).filter(|_| is_one_way) {
        let actor = &site.kind.name;
        tracing::warn!(actor, key, handles = call.work.name(), %refusal, "a one-way message failed");
    }
    shard.finish(key, call.number);
}
