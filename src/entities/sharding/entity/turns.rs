//! One turn of an entity: a call, a batch of sends or a wake. It runs the handler, and commits or discards the result.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use phalanx_actors::Exit;
use phalanx_transport::Packed;
use tokio::time::timeout;

use super::alarms::{ALARM_RETRY, note_failure};
use super::archive::Lookups;
use super::commit::Committer;
use super::erased::{Handling, Replied};
use super::fingerprint::{combine, hash_bytes};
use super::live::Live;
use super::message::{Cause, Message, Stage, shortened};
use super::outbox::LimitError;
use super::outgoing::Completion;
use super::recall::{id_of_call, repeated_reply};
use super::receipts::{RECEIPT_KEPT_MS, Window};
use super::record::{AUDIT_RETRY_MS, Alarm, Alarms};
use super::scope::{CURRENT, Effects, Occasion, Scope};
use super::{Context, DeclineReason, Declined};
use crate::clock::duration_ms;
use crate::error::StateError;
use crate::records::encode;
use crate::report::Failure;
use crate::ticket::{Envelope, Work};
use crate::wire::{Origin, Outcome, Refusal};

/// How errors name a run of [`Entity::declined`](super::Entity::declined).
const RETURN: &str = "a declined message";
/// The encodings of `()` and `Ok(())`.
const EMPTY_REPLIES: [&[u8]; 2] = [b"\xc0", b"\x81\xa2Ok\xc0"];

pub(super) struct Loaded {
    pub committer: Committer,
    /// A turn takes it, and puts it back only if it agrees with the ledger.
    pub live: Option<Live>,
    pub lookups: Lookups,
}

/// A call or a send.
pub(super) struct Incoming<'a> {
    pub message: &'a Packed,
    /// Set if this entity has sent the message, and gets it back.
    pub returned: Option<&'a Declined>,
    /// The id of its receipt.
    pub id: Option<String>,
    pub origin: &'a Origin,
    pub window: Window,
    pub attempt: u32,
    /// See [`Receipt::sent_ms`](super::receipts::Receipt::sent_ms).
    pub foreign_sent_ms: Option<u64>,
}

impl Incoming<'_> {
    fn begin<'a>(&self, live: &'a mut Live, ctx: &'a mut Context) -> Handling<'a> {
        match self.returned {
            Some(declined) => Ok(live.entity.declined(declined.clone(), ctx).map(Replied::from).boxed_local()),
            None => live.entity.handle(self.message, ctx),
        }
    }
}

/// What has become of a handler.
pub(super) struct Handled {
    pub outcome: Outcome,
    pub verdict: Verdict,
}

pub(super) enum Verdict {
    Committed {
        /// Whether it has changed something, or has awaited something and is no read.
        has_effect: bool,
    },
    RolledBack,
    Declined(String),
}

impl Loaded {
    pub fn new(committer: Committer) -> Self {
        Self { committer, live: None, lookups: Lookups::default() }
    }

    pub async fn work(&mut self, work: &Work) -> Outcome {
        if matches!(work, Work::Message(_) | Work::Wake { .. }) {
            self.apply_expiry()?;
        }

        let now_ms = self.now_ms();
        if self.committer.ledger.rewind_retries(now_ms) {
            self.committer.change();
        }

        // The rare turns are boxed, so that the future of a call stays small.
        match work {
            Work::Message(envelope) => {
                return match Stage::of_call(envelope.message.name()) {
                    Some(stage) => Box::pin(self.receive(stage, &envelope.message)).await,
                    None => self.answer(envelope).await,
                };
            }
            Work::Wake { failure } => Box::pin(self.wake(failure.as_deref())).await?,
            Work::Audit(among) => return Ok(encode(&self.committer.ledger.pending(among.as_ref()))),
            Work::Returned(returned) => self.note(&returned.0).await?,
            Work::Repair(intervention) => return Ok(encode(&self.repair(intervention))),
            Work::Erase => {
                self.live = None;
                self.committer.change().erase(now_ms);
            }
        }
        Ok(Bytes::new())
    }

    pub fn now_ms(&self) -> u64 {
        self.committer.storage().now_ms()
    }

    fn apply_expiry(&mut self) -> Result<(), Refusal> {
        let storage = self.committer.storage();
        if self.committer.ledger.has_expired(storage.retention, storage.now_ms()) {
            // Code that cannot load the entity must not delete it either.
            self.take_live()?;
            self.committer.change().state = Bytes::new();
        } else if self.committer.ledger.lacks_expiry(storage.retention)
            && let Ok(live) = self.take_live()
        {
            self.live = Some(live);
            self.committer.change();
        }
        Ok(())
    }

    async fn answer(&mut self, envelope: &Envelope) -> Outcome {
        let Envelope { message, idempotency_key, origin, .. } = envelope;
        if idempotency_key.as_deref() == Some("") {
            return Err(Refusal::Unreadable(
                "its idempotency key is empty; use one that is unique for the request".into(),
            ));
        }

        let call = Incoming {
            message,
            id: id_of_call(envelope),
            origin,
            window: self.window_of(envelope),
            returned: None,
            attempt: 1,
            foreign_sent_ms: None,
        };
        if let Some(receipt) = self.recall(&call).await? {
            return repeated_reply(receipt, origin);
        }

        // Also without a change, or a late copy of this call could succeed after its caller has seen it rejected. But a
        // handler that runs again must get a current answer to a read, and a new chance after an error.
        let handled = self.handle(&call).await?;
        if matches!(handled.verdict, Verdict::Committed { has_effect: true }) || !origin.is_derived {
            self.remember(call, handled.outcome.clone().ok());
        }
        handled.outcome
    }

    pub async fn handle(&mut self, incoming: &Incoming<'_>) -> Result<Handled, Refusal> {
        let Incoming { message, returned, id, origin, window, attempt, .. } = incoming;
        let name = if returned.is_some() { RETURN } else { message.name() };
        let id = id.as_ref().map(hash_bytes);
        if id.is_some() || origin.is_repeated {
            let work = id.unwrap_or_else(|| combine(hash_bytes(name), hash_bytes(message.body())));
            if let Some((_, refusal)) = self.screen(name, work, origin.is_repeated).await? {
                return Err(refusal);
            }
        }

        // A handler that awaits may act on what it sees, so that must be saved.
        if self.committer.can_wait() && !self.committer.storage().never_awaits(name) {
            self.committer.flush().await?;
        }

        let mut live = self.take_live()?;
        let id = id.unwrap_or_else(|| self.committer.storage().new_id());
        let scope = self.scope(Occasion { id, cause: origin.cause.clone(), window: *window, attempt: *attempt });
        scope.effects.lock().continues_work = origin.cause.is_some() && !origin.is_derived;
        let mut ctx = Context::new(scope.clone());
        let ran = match incoming.begin(&mut live, &mut ctx) {
            Ok(handling) => self.run(name, &scope, handling).await,
            Err(unreadable) => Err(unreadable),
        };
        let (Replied { outcome, is_err }, has_awaited) = match ran {
            Ok(ran) => ran,
            Err(unreadable @ Refusal::Unreadable(_)) => {
                self.live = Some(live);
                return Err(unreadable);
            }
            Err(refusal) => {
                self.committer.report(Failure::Call, format_args!("has failed a call: {refusal}"));
                return Err(refusal);
            }
        };
        self.committer.storage().note_handler(name, has_awaited);

        if is_err {
            log_first_rollback(name, &live, &scope, &self.committer.ledger.alarms);
            let reason = scope.effects.lock().declined.take().filter(|_| returned.is_none());
            return Ok(Handled { outcome, verdict: reason.map_or(Verdict::RolledBack, Verdict::Declined) });
        }

        let has_changed = self.commit(live, &scope).await?;
        let is_command = outcome.as_deref().is_ok_and(|reply| EMPTY_REPLIES.contains(&reply));
        Ok(Handled { outcome, verdict: Verdict::Committed { has_effect: has_changed || (has_awaited && is_command) } })
    }

    /// Runs one alarm that is due, and removes what has expired. The flush that follows repeats the due messages.
    async fn wake(&mut self, failure: Option<&str>) -> Result<(), Refusal> {
        let now_ms = self.now_ms();
        let due = self.committer.ledger.alarms.iter().filter(|(_, alarm)| alarm.at_ms <= now_ms);
        let first =
            due.min_by_key(|(_, alarm)| alarm.at_ms).map(|(name, alarm)| (name.clone(), alarm.identified(name)));

        match (first, failure) {
            // Its last run could save nothing, as after a panic. It must not keep the entity's other alarms from firing.
            (Some((name, alarm)), Some(failure)) => {
                self.committer.ledger.note_alarm_error(&name, failure);
                if alarm.due_ms == 0 {
                    self.committer.change().set_alarm(name.clone(), alarm.postponed(alarm.at_ms));
                }

                // Code that cannot load the entity only saves the first error. The alarm stays due for code that can.
                self.live = Some(self.take_live()?);
                self.committer.change().set_alarm(name, repeated(alarm, now_ms));
            }
            (Some((name, alarm)), None) => self.fire(name, alarm).await?,
            (None, _) => {}
        }

        if self.committer.ledger.wake_ms.is_some_and(|wake_ms| wake_ms <= now_ms) {
            self.committer.change();
        }
        Ok(())
    }

    async fn fire(&mut self, name: String, alarm: Alarm) -> Result<(), Refusal> {
        let what = describe_alarm(&name);
        let may_have_run = alarm.at_ms <= self.committer.storage().started_ms;
        if let Some((until_ms, refusal)) = self.screen(&what, hash_bytes(&what), may_have_run).await? {
            // It is woken meanwhile, so that reports keep naming it.
            let at_ms = until_ms.min(self.now_ms() + duration_ms(ALARM_RETRY.max));
            if !matches!(refusal, Refusal::Retry(_)) {
                self.committer.change().note_alarm_error(&name, refusal);
            }
            self.committer.change().set_alarm(name, alarm.postponed(at_ms));
            return Ok(());
        }
        self.committer.flush().await?;

        let mut live = self.take_live()?;
        let site = self.committer.shard.site.clone();
        let cause = Cause(self.committer.address(), alarm.id);
        let attempt = alarm.failures.saturating_add(1);
        let scope = self.scope(Occasion { id: alarm.id, cause: Some(cause), window: Window::OF_WORK, attempt });
        let mut ctx = Context::new(scope.clone());
        ctx.cancel_alarm(&name);
        let other_alarms = scope.effects.lock().alarms.clone();
        site.counters.count_alarm();

        let (fired, _) = self.run(&what, &scope, live.entity.alarm(&name, &mut ctx)).await?;
        let Err(error) = fired else { return self.commit(live, &scope).await.map(drop) };
        note_failure(&site, &self.committer.key, format_args!("{name:?}: {error}"));
        log_first_rollback("an alarm", &live, &scope, &other_alarms);

        let retry = repeated(alarm, self.now_ms());
        let ledger = self.committer.change();
        ledger.note_alarm_error(&name, error);
        ledger.set_alarm(name, retry);
        Ok(())
    }

    async fn note(&mut self, completion: &Completion) -> Result<(), Refusal> {
        let now_ms = self.now_ms();
        match completion {
            Completion::Delivered(delivery) => {
                let ledger = &mut self.committer.ledger;
                ledger.outbox.complete(delivery, now_ms);
                if ledger.outbox.should_save(ledger.wake_ms, now_ms) {
                    self.committer.change();
                }
            }
            Completion::Audited { verdicts, archived } => {
                // The receipts that are renewed can fill a part by themselves.
                self.committer.flush().await?;
                self.lookups = Lookups::default();

                let receipts = &mut self.committer.change().receipts;
                receipts.apply_audit(verdicts, now_ms, now_ms + RECEIPT_KEPT_MS);
                match archived {
                    Some(ids) => receipts.note_archived(ids, now_ms),
                    None => receipts.hold_until(now_ms + AUDIT_RETRY_MS),
                }
            }
        }
        Ok(())
    }

    /// Returns until when and why work must wait that may have ended a process. If it may run, its attempt is saved.
    async fn screen(&mut self, what: &str, work: u64, may_have_run: bool) -> Result<Option<(u64, Refusal)>, Refusal> {
        let work = self.suspect_id(work);
        let suspect = self.committer.ledger.suspects.find(work);
        let mut solitude = None;

        if let Some(suspect) = suspect {
            let until_ms = suspect.not_before_ms(self.committer.storage().started_ms, self.now_ms());
            let seconds = until_ms.saturating_sub(self.now_ms()).div_ceil(1_000);
            let attempts = suspect.attempts;
            if seconds > 0 && suspect.is_set_aside() {
                let reason = format!(
                    "has set {what} aside for {seconds} s, because {attempts} attempts were cut off, probably by ending their \
                     process; fix the handler or the state, or discard it"
                );
                self.committer.report(Failure::SetAside, &reason);
                return Ok(Some((until_ms, Refusal::Unavailable(format!("it {reason}")))));
            }

            solitude =
                suspect.must_run_alone().then(|| self.committer.storage().solitude.clone().try_acquire_owned().ok());
            if seconds > 0 || matches!(solitude, Some(None)) {
                let until_ms = if seconds > 0 { until_ms } else { suspect.soon_after(self.now_ms()) };
                return Ok(Some((until_ms, Refusal::Retry(format!("its last attempt to handle {what} was cut off")))));
            }

            let actor = &self.committer.shard.site.kind.name;
            tracing::warn!(
                actor,
                key = &*self.committer.key,
                attempts,
                "repeating {what}, which may have ended its process"
            );
        }

        if may_have_run || suspect.is_some() {
            self.committer.note_suspect(work, solitude.flatten()).await?;
        }
        Ok(None)
    }

    /// A new version of the code gets new attempts.
    pub fn suspect_id(&self, work: u64) -> u64 {
        combine(combine(work, hash_bytes(&*self.committer.key)), self.committer.storage().kind.version.into())
    }

    fn take_live(&mut self) -> Result<Live, Refusal> {
        self.live.take().map_or_else(|| Live::create(&self.committer), Ok)
    }

    fn scope(&self, occasion: Occasion) -> Arc<Scope> {
        let effects = Mutex::new(Effects { alarms: self.committer.ledger.alarms.clone(), ..Effects::default() });
        Arc::new(Scope { site: self.committer.shard.site.clone(), key: self.committer.key.clone(), occasion, effects })
    }

    /// Returns the result of a handler, and whether it has awaited something.
    async fn run<F: Future>(
        &mut self,
        what: &str,
        scope: &Arc<Scope>,
        handler: F,
    ) -> Result<(F::Output, bool), Refusal> {
        let mut handler = pin!(CURRENT.scope(scope.clone(), handler));
        if let Poll::Ready(result) = futures::poll!(&mut handler) {
            return Ok((result, false));
        }

        // The calls before it must not wait for it.
        self.committer.flush().await?;

        let limit = self.committer.storage().kind.options.handler_timeout;
        let overdue = |_| Refusal::Exited(Exit::Error(format!("its handler of {what} was canceled after {limit:?}")));
        let mut handler = pin!(timeout(limit, handler));
        if self.committer.has_suspect() {
            // A handover may cut the handler off, but that is no death.
            tokio::select! {
                biased;
                result = &mut handler => return Ok((result.map_err(overdue)?, true)),
                () = self.committer.shard.closed.cancelled() => self.committer.clear_suspect(),
            }
            self.committer.flush().await?;
        }
        Ok((handler.await.map_err(overdue)?, true))
    }

    fn take_overflow(&mut self, scope: &Scope) -> Vec<Message> {
        let mut effects = scope.effects.lock();
        let limits = self.committer.outbox_limits(effects.continues_work);
        self.committer.ledger.outbox.take_overflow(&mut effects.messages, limits)
    }

    /// Lets the entity take back the messages whose receivers are full, as a part of the handler that has sent them.
    async fn return_overflow(&mut self, live: &mut Live, scope: &Scope, overflow: Vec<Message>) -> Result<(), Refusal> {
        let full = |to, reason: &str| Refusal::NotSaved(LimitError::Receiver { to, reason: shortened(reason) }.into());

        for (index, Message { to, content, .. }) in (0..).zip(overflow) {
            // A refund would be deleted with the state.
            if scope.effects.lock().is_deleted {
                return Err(full(to, "it deletes itself"));
            }

            let inner = self.scope(Occasion { id: combine(scope.occasion.id, index), ..scope.occasion.clone() });
            let swap_effects = || std::mem::swap(&mut *scope.effects.lock(), &mut *inner.effects.lock());
            let transport = scope.site.link.transport.clone();
            let declined = Declined { to: to.clone(), content, reason: DeclineReason::Full, transport };
            let mut ctx = Context::new(inner.clone());

            swap_effects();
            let (result, _) = self.run(RETURN, &inner, live.entity.declined(declined, &mut ctx)).await?;
            result.map_err(|error| full(to, &error.to_string()))?;
            swap_effects();
            scope.site.counters.count_decline();
        }

        // What it has sent in turn cannot come back again, or this might never end.
        self.take_overflow(scope)
            .pop()
            .map_or(Ok(()), |message| Err(full(message.to, "`Entity::declined` has sent it")))
    }

    /// Enters what a handler has done in the ledger. Returns whether that is anything.
    async fn commit(&mut self, mut live: Live, scope: &Scope) -> Result<bool, Refusal> {
        let overflow = self.take_overflow(scope);
        if !overflow.is_empty() {
            Box::pin(self.return_overflow(&mut live, scope, overflow)).await?;
        }

        let mut effects = std::mem::take(&mut *scope.effects.lock());
        if effects.declined.is_some() {
            let problem = "its handler has called `ctx.decline`, and must then return an `Err`";
            return Err(Refusal::NotSaved(StateError::Encoding(problem.into())));
        }

        let is_deleted = effects.is_deleted;
        let state = if is_deleted {
            effects.alarms = Arc::default();
            (!self.committer.ledger.state.is_empty()).then(Bytes::new)
        } else {
            live.changed_state(&self.committer, &effects).map_err(|error| Refusal::NotSaved(error.into()))?
        };

        let has_changed = state.is_some() || !effects.messages.is_empty() || !effects.events.is_empty();
        let omitted = state.is_some().then(|| live.omitted(&self.committer.ledger.omitted));
        self.committer.commit(state, effects).map_err(Refusal::NotSaved)?;
        if let Some(omitted) = omitted {
            self.committer.ledger.omitted = omitted;
        }
        self.live = (!is_deleted).then_some(live);
        Ok(has_changed)
    }
}

/// Logs the first `Err` of each handler that discards a change, because its author may expect that to be saved.
fn log_first_rollback(handler: &str, live: &Live, scope: &Scope, alarms_before: &Alarms) {
    let logged = &scope.storage().kind.logged_rollbacks;
    if logged.lock().contains(handler) {
        return;
    }

    let has_effects = scope.effects.lock().has_any(alarms_before);
    if (has_effects || live.has_changed()) && logged.lock().insert(handler.to_owned()) {
        tracing::warn!(
            actor = scope.site.kind.name,
            key = &*scope.key,
            "the handler of {handler} has returned `Err`, so its changes are discarded; return `Ok` to keep them \
             (logged once for each handler)"
        );
    }
}

/// Returns how errors name an alarm. Its hash identifies a saved suspect.
pub(super) fn describe_alarm(name: &str) -> String {
    format!("the alarm {name:?}")
}

/// Returns the next attempt of an alarm that has failed.
fn repeated(failed: Alarm, now_ms: u64) -> Alarm {
    let at_ms = now_ms + duration_ms(ALARM_RETRY.delay(failed.failures, 0.0));
    Alarm { failures: failed.failures.saturating_add(1), ..failed.postponed(at_ms) }
}
