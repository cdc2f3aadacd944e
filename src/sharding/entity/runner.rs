//! The supervised actor that runs one entity. Each job is one turn, inside `ctx.wait`.
//!
//! A turn takes the entity out of the actor, and puts it back only if memory and storage agree. So after a timeout or a
//! failed save, the next turn starts from what is saved.

use std::sync::Arc;

use bytes::Bytes;
use phalanx_actors::__private::Delivery;
use phalanx_actors::{Actor, AnyRef, AskError, ChildSpec, Ctx, Exit, Handler, Reply};
use phalanx_transport::Packed;
use tokio::time::{Instant, timeout};
use tracing::{Instrument, Span};

use super::alarms::{ALARM_RETRY, note_failure};
use super::erased::AnyEntity;
use super::receipts::Receipt;
use super::record::{Alarm, Ledger, Meta};
use super::shard_storage::READ_TIMEOUT;
use super::{Context, SavedState, ShardStorage};
use crate::clock::duration_ms;
use crate::error::StateError;
use crate::shard::Site;
use crate::storage::StorageError;
use crate::ticket::{Envelope, Work};
use crate::wire::{Outcome, Refusal};

/// Returns the specification of an entity's actor.
pub(crate) fn child(id: String, site: Arc<Site>, key: Arc<str>) -> ChildSpec {
    ChildSpec::actor(id, move || Runner { site: site.clone(), key: key.clone(), loaded: None })
}

/// Passes work to an entity's actor, and returns a future for the outcome.
pub(crate) fn ask(
    actor: AnyRef,
    work: &Work,
    span: Span,
    delivery: Arc<Delivery>,
) -> impl Future<Output = Outcome> + use<> {
    let (task, deadline) = match work {
        Work::Message(envelope) => {
            let Envelope { message, idempotency_key, deadline, .. } = &**envelope;
            (Task::Message(message.clone(), idempotency_key.clone()), Some(*deadline))
        }
        &Work::Wake { has_failed } => (Task::Wake { has_failed }, None),
        Work::Erase => (Task::Erase, None),
    };

    async move {
        let runner = actor.downcast::<Runner>().expect("the shards of entities start only runners");
        runner.ask_tracked(Job(task, span), deadline, delivery).await.map_err(|error| match error {
            AskError::Exited(exit) => Refusal::Exited(exit),
            AskError::Timeout => Refusal::Timeout,
            AskError::NoProc => Refusal::Retry("it is restarting".into()),
            other => Refusal::Failed(other.to_string()),
        })?
    }
}

struct Runner {
    site: Arc<Site>,
    key: Arc<str>,
    /// `None` before the first turn, during a turn, and after one that has failed.
    loaded: Option<Box<Loaded>>,
}

struct Job(Task, Span);

enum Task {
    /// With its idempotency key.
    Message(Packed, Option<String>),
    Wake {
        has_failed: bool,
    },
    Erase,
}

phalanx_actors::messages!(Job => Outcome);

impl Actor for Runner {}

impl Handler<Job> for Runner {
    fn handle(&mut self, Job(task, span): Job, ctx: &mut Ctx<Self>) -> Reply<Outcome> {
        let (reply, replier) = ctx.defer();
        let turn = turn(self.site.clone(), self.key.clone(), self.loaded.take(), task, ctx.deadline());

        ctx.wait(turn.instrument(span), |runner, turned, _| match turned {
            Ok((loaded, outcome)) => {
                runner.loaded = Some(loaded);
                replier.reply(outcome);
            }
            Err(refusal) => replier.reply(Err(refusal)),
        });
        reply
    }
}

/// Returns the entity with the outcome of the task, or an error if the entity must be loaded again.
async fn turn(
    site: Arc<Site>,
    key: Arc<str>,
    loaded: Option<Box<Loaded>>,
    task: Task,
    deadline: Option<Instant>,
) -> Result<(Box<Loaded>, Outcome), Refusal> {
    let mut loaded = match loaded {
        Some(loaded) => loaded,
        // State that cannot be decoded can still be deleted.
        None => Box::new(Loaded::load(site, key, !matches!(task, Task::Erase), deadline).await?),
    };

    let storage = ShardStorage::of(&loaded.ctx.site);
    if loaded.ledger.has_expired(&loaded.ctx.alarms, storage.retention, storage.now_ms()) {
        loaded.reset()?;
        loaded.save(true).await?;
    }

    let outcome = match task {
        Task::Message(message, idempotency_key) => loaded.handle(&message, idempotency_key).await?,
        Task::Wake { has_failed } => Ok(loaded.wake(has_failed).await.map(|()| Bytes::new())?),
        Task::Erase => {
            loaded.ctx.delete();
            Ok(loaded.save(false).await.map(|()| Bytes::new())?)
        }
    };
    Ok((loaded, outcome))
}

struct Loaded {
    entity: Box<dyn AnyEntity>,
    /// The encoding of the entity when it was last loaded or saved. A migration alone is not saved.
    encoded: Bytes,
    ledger: Ledger,
    ctx: Context,
}

impl Loaded {
    async fn load(
        site: Arc<Site>,
        key: Arc<str>,
        is_decoded: bool,
        deadline: Option<Instant>,
    ) -> Result<Self, Refusal> {
        let storage = ShardStorage::of(&site);
        let unloadable = |error: StorageError| match error {
            // The next owner can load it, or has begun to.
            StorageError::Fenced | StorageError::Unavailable(_) => Refusal::Retry(error.to_string()),
            _ => Refusal::Unavailable(format!("cannot load its state: {error}")),
        };

        // A one-way message has a distant deadline, and nobody who would send it again.
        let has_time = || deadline.is_some_and(|deadline| Instant::now() + READ_TIMEOUT < deadline);
        let record = loop {
            match storage.load(&key).await {
                Err(StorageError::Unavailable(_)) if has_time() => {}
                loaded => break loaded.map_err(unloadable)?.unwrap_or_default(),
            }
        };
        let mut meta = match Meta::decode(&record.meta) {
            Err(error) if is_decoded => return Err(undecodable(&error)),
            meta => meta.unwrap_or_default(),
        };
        let receipts = storage.load_receipts(&key, &mut meta).await.map_err(unloadable)?;

        let saved = SavedState { version: meta.version, state: record.state.clone() };
        let (entity, encoded) = create(storage, Some(saved).filter(|saved| is_decoded && !saved.state.is_empty()))?;
        let ledger = Ledger {
            state: record.state.clone(),
            version: meta.version,
            // Turning the expiry on must not delete an entity in the very call that wants it.
            changed_ms: if meta.expires || record.state.is_empty() { meta.changed_ms } else { 0 },
            receipts,
            wake_ms: record.wake_ms,
        };
        let encoded = if encoded == ledger.state { ledger.state.clone() } else { encoded };
        Ok(Self { entity, encoded, ledger, ctx: Context::new(site, key, meta.alarms) })
    }

    fn storage(&self) -> &ShardStorage {
        ShardStorage::of(&self.ctx.site)
    }

    /// Makes it a new entity that still has its receipts.
    fn reset(&mut self) -> Result<(), Refusal> {
        (self.entity, self.encoded) = create(self.storage(), None)?;
        self.ledger.state = Bytes::new();
        self.ctx.alarms.clear();
        self.ctx.have_alarms_changed = false;
        Ok(())
    }

    async fn handle(&mut self, message: &Packed, idempotency_key: Option<String>) -> Result<Outcome, Refusal> {
        let options = &self.storage().kind.options;
        let limit = options.handler_timeout;
        let window_ms = duration_ms(options.idempotency_window);

        let id = idempotency_key.map(|key| format!("{}/{key}", message.name()));
        if let Some(id) = &id {
            if let Some(reply) = self.ledger.receipts.find(id) {
                let forgotten =
                    || Refusal::BadReply("it was handled before, and its reply was too large to keep".into());
                return Ok(reply.clone().ok_or_else(forgotten));
            }
            if self.ledger.receipts.is_full() {
                // That drops the receipts that have expired.
                self.save(true).await?;
            }
            if self.ledger.receipts.is_full() {
                return Ok(Err(Refusal::Busy("it remembers too many idempotent calls within its window".into())));
            }
        }

        let handled = match self.entity.handle(message, &mut self.ctx) {
            Ok(handling) => timeout(limit, handling).await,
            Err(unreadable) => return Ok(Err(unreadable)),
        };
        let outcome = handled.map_err(|_| overdue(message.name(), limit)).inspect_err(|refusal| {
            let site = &self.ctx.site;
            site.counters.note_failure(&site.shard.kind, self.ctx.key(), format_args!("has failed a call: {refusal}"));
        })?;

        // Also without a change, or a late copy of this call could succeed after its caller has seen it rejected.
        let has_receipt = id.is_some();
        if let Some(id) = id {
            let until_ms = self.storage().now_ms() + window_ms;
            self.ledger.receipts.add(Receipt { id, until_ms, reply: outcome.clone().ok() });
        }
        self.save(has_receipt).await?;
        Ok(outcome)
    }

    /// Runs one alarm that is due, and removes what has expired.
    async fn wake(&mut self, has_failed: bool) -> Result<(), Refusal> {
        let now_ms = self.storage().now_ms();
        let due = self.ctx.alarms.iter().filter(|(_, alarm)| alarm.at_ms <= now_ms);
        match due.min_by_key(|(_, alarm)| alarm.at_ms).map(|(name, alarm)| (name.clone(), *alarm)) {
            // Its last run could save nothing, as after a panic. It must not keep the entity's other alarms from firing.
            Some((name, alarm)) if has_failed => {
                self.ctx.cancel_alarm(&name);
                self.repeat(name, alarm);
            }
            Some((name, alarm)) => self.fire(name, alarm).await?,
            None => {}
        }
        self.save(self.ledger.wake_ms.is_some_and(|wake_ms| wake_ms <= now_ms)).await?;

        // The schedule has taken out a wake, perhaps this one.
        if let Some(wake_ms) = self.ledger.wake_ms {
            self.storage().wakes.add(&self.ctx.key, wake_ms);
        }
        Ok(())
    }

    async fn fire(&mut self, name: String, alarm: Alarm) -> Result<(), Refusal> {
        let limit = self.storage().kind.options.handler_timeout;
        self.ctx.cancel_alarm(&name);
        self.ctx.site.counters.count_alarm();

        let fired = timeout(limit, self.entity.alarm(&name, &mut self.ctx)).await;
        let Err(error) = fired.map_err(|_| overdue(&format!("the alarm {name:?}"), limit))? else { return Ok(()) };

        note_failure(&self.ctx.site, self.ctx.key(), format_args!("{name:?}: {error}"));
        self.repeat(name, alarm);
        Ok(())
    }

    /// Sets an alarm that has failed again, also if its handler has already set it for its next period.
    fn repeat(&mut self, name: String, failed: Alarm) {
        let retry_ms = self.storage().now_ms() + duration_ms(ALARM_RETRY.delay(failed.failures, 0.0));
        let at_ms = self.ctx.alarms.get(&name).map_or(retry_ms, |next| next.at_ms.min(retry_ms));
        self.ctx.alarms.insert(name, Alarm { at_ms, failures: failed.failures.saturating_add(1) });
    }

    /// Saves the entity if it has changed or `is_forced` is set, and then publishes its events.
    async fn save(&mut self, is_forced: bool) -> Result<(), Refusal> {
        let events = std::mem::take(&mut self.ctx.events);
        let has_changed = self.note_changes()?;
        let mut unpublished = Unpublished { site: self.ctx.site.clone(), events };

        let must_write = has_changed || is_forced || self.ledger.lacks_expiry(self.storage().retention);
        if must_write {
            self.write().await?;
        }

        unpublished.publish();
        Ok(())
    }

    /// Moves what the handler has done into the ledger. Returns whether that is anything.
    fn note_changes(&mut self) -> Result<bool, Refusal> {
        if std::mem::take(&mut self.ctx.is_deleted) {
            let had_state = !self.ledger.state.is_empty();
            self.reset()?;
            self.ledger.changed_ms = self.storage().now_ms();
            return Ok(had_state);
        }

        let encoded =
            self.entity.encode().map_err(|error| Refusal::NotSaved(StateError::Encoding(error.to_string())))?;
        let have_alarms_changed = std::mem::take(&mut self.ctx.have_alarms_changed);
        if !have_alarms_changed && encoded == self.encoded {
            return Ok(false);
        }

        self.ledger.state = encoded.clone();
        self.ledger.version = self.storage().kind.version;
        self.ledger.changed_ms = self.storage().now_ms();
        self.encoded = encoded;

        let bytes = self.ledger.bytes(&self.ctx.alarms);
        let limit = self.storage().state_bytes_max();
        if bytes > limit { Err(Refusal::NotSaved(StateError::OverLimit { bytes, limit })) } else { Ok(true) }
    }

    async fn write(&mut self) -> Result<(), Refusal> {
        let Context { site, key, alarms, .. } = &self.ctx;
        let storage = ShardStorage::of(site);
        let wake_before = self.ledger.wake_ms;
        let write = self.ledger.write(key, alarms, storage.retention, storage.now_ms());

        let saved = storage.save(write).await;
        // Also after a failure, since the write may have been applied.
        if let Some(wake_ms) = self.ledger.wake_ms.filter(|wake_ms| Some(*wake_ms) != wake_before) {
            storage.wakes.add(key, wake_ms);
        }
        saved.map_err(|error| match error {
            StorageError::Fenced => Refusal::Failed(StateError::Fenced.to_string()),
            StorageError::Full(reason) => Refusal::NotSaved(StateError::Full(reason)),
            other => Refusal::NotSaved(StateError::Unavailable(other.to_string())),
        })?;

        if let Some(outdated_ms) = wake_before.filter(|_| self.ledger.wake_ms != wake_before) {
            storage.wakes.remove(key, outdated_ms);
        }
        site.counters.count_save();
        Ok(())
    }
}

/// The events of a turn that is being saved. Dropping them reports their loss, since a write that has failed or was
/// interrupted may still be applied.
struct Unpublished {
    site: Arc<Site>,
    events: Vec<(String, Option<Bytes>)>,
}

impl Unpublished {
    fn publish(&mut self) {
        for (topic, event) in self.events.drain(..) {
            match event {
                Some(event) => self.site.actors.publish_encoded(&topic, event),
                None => self.site.actors.topics().report_loss(Some(&topic)),
            }
        }
    }
}

impl Drop for Unpublished {
    fn drop(&mut self) {
        for (topic, _) in &self.events {
            self.site.actors.topics().report_loss(Some(topic));
        }
    }
}

/// Creates an entity, and returns it with its encoding.
fn create(storage: &ShardStorage, saved: Option<SavedState>) -> Result<(Box<dyn AnyEntity>, Bytes), Refusal> {
    let entity = (storage.kind.create)(saved).map_err(|error| undecodable(&error))?;
    let encoded = entity.encode().map_err(|error| Refusal::Unavailable(format!("cannot encode its state: {error}")))?;
    Ok((entity, encoded))
}

fn undecodable(error: &dyn std::fmt::Display) -> Refusal {
    Refusal::Unavailable(format!("cannot decode its saved state: {error}; deploy code that can, or delete the state"))
}

fn overdue(what: &str, limit: std::time::Duration) -> Refusal {
    Refusal::Exited(Exit::Error(format!("its handler of {what} was canceled after {limit:?}")))
}
