//! The supervised actor that runs one entity. It takes the key's calls from the gate, one turn each, inside `ctx.wait`.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

use futures::FutureExt;
use phalanx_actors::{Actor, AnyRef, AskError, ChildSpec, Ctx, Handler, Reply, Trace};
use tokio::time::Instant;
use tracing::Instrument;

use super::commit::Committer;
use super::outage::read_in_time;
use super::turns::Loaded;
use crate::dispatch::finish;
use crate::gate::Call;
use crate::shard::{Shard, Site};
use crate::spans::Caller;
use crate::ticket::Work;
use crate::wire::Refusal;

/// How many acknowledgments and audits an entity takes without yielding. With one at a time, the sender of a fan-out would
/// get no more turns than each of its receivers, and fall ever further behind.
const BOOKKEEPING_TURNS_MAX: usize = 256;

/// Returns the specification of an entity's actor.
pub(crate) fn child(id: String, _: Arc<Site>, key: Arc<str>) -> ChildSpec {
    ChildSpec::actor(id, move || Runner { key: key.clone(), loaded: None })
}

/// Lets an entity's actor answer calls until its queue is empty. After an error, those that it has begun are unanswered.
pub(crate) async fn drain(actor: AnyRef, shard: Arc<Shard>) -> Result<(), Refusal> {
    let runner = actor.downcast::<Runner>().expect("the shards of entities start only runners");
    runner.ask_tracked(Drain(shard), None, Arc::default()).await.map_err(|error| match error {
        AskError::Exited(exit) => Refusal::Exited(exit),
        other => Refusal::Failed(other.to_string()),
    })
}

struct Runner {
    key: Arc<str>,
    /// `None` before the first turn, during turns, and after a write has failed.
    loaded: Option<Box<Loaded>>,
}

struct Drain(Arc<Shard>);

phalanx_actors::messages!(Drain => ());

impl Actor for Runner {}

impl Handler<Drain> for Runner {
    fn handle(&mut self, Drain(shard): Drain, ctx: &mut Ctx<Self>) -> Reply<()> {
        let (reply, replier) = ctx.defer();
        ctx.wait(take_turns(shard, self.key.clone(), self.loaded.take()), |runner, loaded, _| {
            runner.loaded = loaded;
            replier.reply(());
        });
        reply
    }
}

async fn take_turns(shard: Arc<Shard>, key: Arc<str>, mut loaded: Option<Box<Loaded>>) -> Option<Box<Loaded>> {
    // After an alarm or other work, calls get as much time as it has taken, and at least one turn.
    let mut calls_first_until = None;
    let mut bookkeeping_turns = 0;

    loop {
        let begun = Instant::now();
        let next = shard.gate.lock().next(&key, calls_first_until.is_some());
        let Some(call) = next else { break };
        let is_chore = !matches!(call.work, Work::Message(_));
        let is_bookkeeping = matches!(call.work, Work::Returned(_) | Work::Audit(_));

        loaded = turn(&shard, &key, loaded, call).await;

        let ended = Instant::now();
        calls_first_until =
            if is_chore { Some(ended + (ended - begun)) } else { calls_first_until.filter(|until| *until > ended) };
        if !shard.gate.lock().has_queued(&key) {
            break;
        }
        if is_bookkeeping && bookkeeping_turns < BOOKKEEPING_TURNS_MAX && shard.site.may_run() {
            bookkeeping_turns += 1;
            continue;
        }

        bookkeeping_turns = 0;
        // Other entities get the thread, and the lease is checked before the next handler.
        tokio::task::yield_now().await;
    }

    let mut loaded = loaded?;
    loaded.committer.flush().await.ok().map(|()| loaded)
}

/// Returns the entity, unless it must be loaded again.
async fn turn(shard: &Arc<Shard>, key: &Arc<str>, loaded: Option<Box<Loaded>>, call: Arc<Call>) -> Option<Box<Loaded>> {
    let envelope = if let Work::Message(envelope) = &call.work { Some(envelope) } else { None };
    let deadline = envelope.map(|envelope| envelope.deadline);
    if deadline.is_some_and(|deadline| deadline <= Instant::now()) || !call.ticket.delivery.begin() {
        finish(shard, key, &call, Err(Refusal::Timeout));
        return loaded;
    }
    shard.gate.lock().begin(key, call.number, Instant::now());

    let mut loaded = match loaded {
        Some(loaded) => loaded,
        None => {
            let loading = Committer::load(shard.clone(), key.clone(), matches!(call.work, Work::Erase), deadline);
            // Boxed, so that the future of each turn stays small.
            let committer =
                Box::pin(read_in_time(shard, &call.ticket, call.arrived, deadline, Box::pin(loading))).await;
            Box::new(Loaded::new(committer.map_err(|refusal| finish(shard, key, &call, Err(refusal))).ok()?))
        }
    };
    if let Some(envelope) = envelope.filter(|envelope| loaded.needs_lookup(envelope)) {
        let looking = Box::pin(loaded.look_up(envelope));
        if let Err(refusal) = Box::pin(read_in_time(shard, &call.ticket, call.arrived, deadline, looking)).await {
            finish(shard, key, &call, Err(refusal));
            return Some(loaded);
        }
    }

    // Its caller may have been told during the load that it was not handled.
    if call.ticket.is_over() {
        finish(shard, key, &call, Err(Refusal::Timeout));
        return Some(loaded);
    }

    let caller = envelope.map_or(&Caller::None, |envelope| &envelope.caller);
    let span = caller.handler_span(&shard.site.kind.name, key, call.work.name());
    let working = AssertUnwindSafe(loaded.work(&call.work).instrument(span)).catch_unwind();
    // The trace of the call that has started the runner must not spread to the others.
    let trace = envelope.and_then(|envelope| envelope.trace);
    let worked = match trace == Trace::current() {
        true => working.await,
        false => Trace::replace_async(trace, working).await,
    };
    loaded.committer.clear_suspect();

    match worked {
        Ok(outcome) => loaded.committer.hold(call, outcome),
        Err(panic) => {
            // The calls before this one must not share its fate.
            let _ = loaded.committer.flush().await;
            resume_unwind(panic)
        }
    }

    if !loaded.committer.can_wait() {
        loaded.committer.flush().await.ok()?;
    }
    Some(loaded)
}
