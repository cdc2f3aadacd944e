//! The [`Journal`] entity. Each change is an idempotent call that is counted, publishes an event, and may set or cancel
//! an alarm. Each alarm adds an entry to the saved state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use phalanx_sharding::{BoxError, Context, Entity, EntityOptions, Handle};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::life::Life;
use super::pauses::time_of_day;
use crate::notes::Notes;

/// They differ from the keys of the counters.
pub const KEYS: [&str; 6] = ["j1", "j2", "j3", "j4", "j5", "j6"];
pub const TOPIC: &str = "changes";

const SHARDS: u16 = 4;
/// Journals are often stopped, so that alarms must wake them, and repeated calls need the saved receipts.
const IDLE: Duration = Duration::from_millis(150);
/// With this much in each reply, four receipts overflow into a part.
const PADDING: [u8; 1_024] = [0; 1_024];
/// How long a handler awaits, so that faults can interrupt it.
const WORK: Duration = Duration::from_millis(2);
/// One in this many alarms fails once.
const FAILING_ONE_IN: u64 = 5;

#[derive(Default, Serialize, Deserialize)]
pub struct Journal {
    changes: u64,
    /// How many alarms have had their effect.
    effects: u64,
    /// The alarms of the effects that no caller has confirmed, by the number of the effect.
    unconfirmed: BTreeMap<u64, u64>,
    #[serde(skip)]
    life: Option<Life>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Change {
    /// Unique in the run. It is the idempotency key, and the name of the alarm that the change sets.
    pub id: u64,
    pub alarm: AlarmChange,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum AlarmChange {
    None,
    /// At this time of the run.
    Set(Duration),
    Cancel(u64),
}

#[derive(Serialize, Deserialize)]
pub struct Changed {
    /// The number of changes, including this one.
    pub count: u64,
    pub has_canceled: bool,
    padding: Bytes,
}

/// The event of a change.
#[derive(Serialize, Deserialize)]
pub struct Event {
    pub id: u64,
    pub count: u64,
}

/// Returns the effects after the number `confirmed`, and forgets the others.
#[derive(Serialize, Deserialize)]
pub struct ReadEffects {
    pub confirmed: u64,
}

phalanx_sharding::handles!(Journal { Change, ReadEffects });

impl Journal {
    pub fn options(notes: Arc<Notes>, window: Duration) -> EntityOptions {
        EntityOptions::default().shards(SHARDS).idle_timeout(IDLE).idempotency_window(window).resource(notes)
    }

    /// Reports the beginning of a handler, and awaits something. An entity learns its key only in its first handler.
    async fn work(&mut self, what: &str, ctx: &Context) -> Arc<Notes> {
        let notes = notes_of(ctx);
        let life = self.life.get_or_insert_with(|| Life::begin(notes.clone(), ctx.key(), ctx.node(), ctx.token()));
        life.callback(what);

        sleep(WORK).await;
        life.callback("the rest of a handler");
        notes
    }
}

fn notes_of(ctx: &Context) -> Arc<Notes> {
    ctx.resource::<Arc<Notes>>().expect("the options have it").clone()
}

impl Entity for Journal {
    const NAME: &'static str = "journal";

    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        let id = name.parse()?;
        let notes = notes_of(ctx);
        notes.count("alarms");
        notes.invariants.lock().alarms.fired(notes.elapsed(), id);
        self.work("an alarm", ctx).await;

        if id % FAILING_ONE_IN == 0 && ctx.attempt() == 1 {
            return Err("the first attempt fails".into());
        }

        self.effects += 1;
        self.unconfirmed.insert(self.effects, id);
        Ok(())
    }
}

impl Handle<Change> for Journal {
    type Reply = Changed;

    async fn handle(&mut self, Change { id, alarm }: Change, ctx: &mut Context) -> Changed {
        let notes = self.work("a message", ctx).await;

        let mut has_canceled = false;
        match alarm {
            AlarmChange::None => {}
            AlarmChange::Set(at) => ctx.set_alarm(id.to_string(), time_of_day(at)),
            AlarmChange::Cancel(alarm) => {
                has_canceled = ctx.cancel_alarm(&alarm.to_string());
            }
        }

        self.changes += 1;
        ctx.publish(TOPIC, &Event { id, count: self.changes });
        notes.invariants.lock().events.published(id);
        Changed { count: self.changes, has_canceled, padding: Bytes::from_static(&PADDING) }
    }
}

impl Handle<ReadEffects> for Journal {
    type Reply = BTreeMap<u64, u64>;

    async fn handle(&mut self, ReadEffects { confirmed }: ReadEffects, ctx: &mut Context) -> Self::Reply {
        self.work("a message", ctx).await;

        self.unconfirmed.retain(|number, _| *number > confirmed);
        self.unconfirmed.clone()
    }
}
