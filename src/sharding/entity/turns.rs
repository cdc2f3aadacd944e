//! One turn of an entity: a call, a parcel of letters or a wake. It runs the handler, and commits or discards the result.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_actors::Exit;
use phalanx_transport::Packed;
use tokio::time::{Instant, timeout};

use super::Context;
use super::alarms::{ALARM_RETRY, note_failure};
use super::books::Books;
use super::erased::Replied;
use super::errands::Finding;
use super::fingerprint::{combine, hash_bytes};
use super::letters::{Accepted, Address, Cause, Letter, PARCEL, Parcel, RECEIPT_KEPT_MS};
use super::live::Live;
use super::receipts::Receipt;
use super::record::Alarm;
use super::scope::{CURRENT, Effects, Occasion, Scope};
use crate::clock::duration_ms;
use crate::records::encode;
use crate::report::Failure;
use crate::ticket::{Envelope, Work};
use crate::wire::{Origin, Outcome, Refusal};

/// After this long, the rest of a parcel waits for the calls that have arrived meanwhile.
const PARCEL_TIME_MAX: Duration = Duration::from_millis(50);
/// The encodings of `()` and `Ok(())`.
const EMPTY_REPLIES: [&[u8]; 2] = [b"\xc0", b"\x81\xa2Ok\xc0"];
/// How much of an error reply is reported.
const REPORTED_CHARS_MAX: usize = 200;

pub(super) struct Loaded {
    pub books: Books,
    /// A turn takes it, and puts it back only if it agrees with the ledger.
    live: Option<Live>,
}

/// A call or a letter.
struct Incoming<'a> {
    message: &'a Packed,
    /// The id of its receipt.
    id: Option<String>,
    origin: &'a Origin,
    window_ms: u64,
}

/// What has become of a handler.
struct Handled {
    outcome: Outcome,
    is_rolled_back: bool,
    /// Whether it has changed something, or has awaited something and is no read.
    has_effect: bool,
}

impl Loaded {
    pub fn new(books: Books) -> Self {
        Self { books, live: None }
    }

    pub async fn work(&mut self, work: &Work) -> Outcome {
        if !matches!(work, Work::Erase) {
            self.apply_expiry()?;
        }

        let now_ms = self.now_ms();
        if self.books.ledger.rewind_retries(now_ms) {
            self.books.change();
        }

        // The rare turns are boxed, so that the future of a call stays small.
        match work {
            Work::Message(envelope) if envelope.message.name() == PARCEL => {
                return Box::pin(self.receive(&envelope.message)).await;
            }
            Work::Message(envelope) => return self.answer(envelope).await,
            &Work::Wake { has_failed } => Box::pin(self.wake(has_failed)).await?,
            Work::Returned(returned) => self.note(&returned.0).await?,
            Work::Erase => {
                self.live = None;
                self.books.change().erase(now_ms);
            }
        }
        Ok(Bytes::new())
    }

    fn now_ms(&self) -> u64 {
        self.books.storage().now_ms()
    }

    fn apply_expiry(&mut self) -> Result<(), Refusal> {
        let storage = self.books.storage();
        if self.books.ledger.has_expired(storage.retention, storage.now_ms()) {
            // Code that cannot load the entity must not delete it either.
            self.take_live()?;
            self.books.change().state = Bytes::new();
        } else if self.books.ledger.lacks_expiry(storage.retention) {
            self.books.change();
        }
        Ok(())
    }

    async fn answer(&mut self, envelope: &Envelope) -> Outcome {
        let Envelope { message, idempotency_key, origin, .. } = envelope;
        let kind = &self.books.storage().kind;
        let is_transactional = kind.is_transactional;
        if is_transactional && idempotency_key.as_deref() == Some("") {
            return Err(Refusal::Unreadable(
                "its idempotency key is empty; use one that is unique for the request".into(),
            ));
        }

        let call = Incoming {
            message,
            id: idempotency_key.as_ref().map(|key| format!("{}/{key}", message.name())),
            origin,
            window_ms: if origin.is_derived { origin.window_ms } else { duration_ms(kind.options.idempotency_window) },
        };
        if let Some(receipt) = self.recall(&call).await? {
            return repeated_reply(receipt, origin);
        }

        // Also without a change, or a late copy of this call could succeed after its caller has seen it rejected. But a
        // handler that runs again must get a current answer to a read, and a new chance after an error.
        let handled = self.handle(&call).await?;
        if handled.has_effect || !origin.is_derived {
            self.remember(call, handled.outcome.clone().ok());
        }
        handled.outcome
    }

    async fn receive(&mut self, parcel: &Packed) -> Outcome {
        let parcel = self.books.shard.site.link.transport.unpack(parcel.body());
        let Parcel { from, letters, failures } = parcel.map_err(|error| Refusal::Unreadable(error.to_string()))?;
        let begun = Instant::now();
        let mut accepted = Accepted::default();

        for Letter(id, message) in letters {
            let origin =
                Origin { cause: Some(Cause(from.clone(), id)), is_repeated: failures > 0, ..Origin::default() };
            let letter = Incoming {
                message: &message,
                id: Some(format!("/{id:x}")),
                origin: &origin,
                window_ms: RECEIPT_KEPT_MS,
            };
            if let Err(refusal) = self.accept(letter).await {
                accepted.problem = (!matches!(refusal, Refusal::Retry(_))).then(|| refusal.to_string());
                break;
            }

            accepted.count += 1;
            self.books.clear_suspect();
            if !self.books.can_wait() {
                self.books.flush().await?;
            }
            if begun.elapsed() >= PARCEL_TIME_MAX || !self.books.shard.site.may_run() {
                break;
            }
        }
        Ok(encode(&accepted))
    }

    async fn accept(&mut self, letter: Incoming<'_>) -> Result<(), Refusal> {
        if self.recall(&letter).await?.is_some() {
            return Ok(());
        }

        let handled = self.handle(&letter).await?;
        if handled.is_rolled_back {
            let reply = rmpv::decode::read_value(&mut &*handled.outcome?).unwrap_or(rmpv::Value::Nil).to_string();
            return Err(Refusal::Failed(format!("its handler has returned {reply:.REPORTED_CHARS_MAX$}")));
        }

        self.remember(letter, None);
        Ok(())
    }

    /// Returns the receipt of a message that was handled before. Otherwise ensures that there is room for one.
    async fn recall(&mut self, incoming: &Incoming<'_>) -> Result<Option<Receipt>, Refusal> {
        let Some(id) = &incoming.id else { return Ok(None) };

        // Once the outer call's key may be used again, the keys that are derived from it must be free too.
        let is_strict = incoming.origin.is_derived && incoming.origin.cause.is_none();
        let is_valid = |receipt: &&Receipt| !is_strict || receipt.until_ms > self.now_ms();
        if let Some(receipt) = self.books.ledger.receipts.find(id).filter(is_valid).cloned() {
            // Its audit must not come before the last copy of the message that is still on its way.
            if incoming.origin.cause.is_some() {
                let until_ms = receipt.until_ms.max(self.now_ms() + RECEIPT_KEPT_MS);
                self.books.change().add_receipt(Receipt { until_ms, ..receipt.clone() });
            }
            return Ok(Some(receipt));
        }

        if self.books.ledger.receipts.is_full() {
            // A write drops the receipts that have expired.
            self.books.change();
            self.books.flush().await?;
        }
        if self.books.ledger.receipts.is_full() {
            return Err(Refusal::Busy("it remembers too many idempotent calls within its window".into()));
        }
        Ok(None)
    }

    fn remember(&mut self, Incoming { id, origin, window_ms, .. }: Incoming<'_>, reply: Option<Bytes>) {
        let Some(id) = id else { return };
        let until_ms = self.now_ms().saturating_add(window_ms);
        let reply = reply.filter(|reply| reply.len() <= self.books.ledger.receipts.reply_bytes_max());
        let receipt = Receipt { id, until_ms, reply, digest: origin.digest, cause: origin.cause.clone() };
        self.books.change().add_receipt(receipt);
    }

    async fn handle(&mut self, incoming: &Incoming<'_>) -> Result<Handled, Refusal> {
        let Incoming { message, id, origin, window_ms } = incoming;
        let name = message.name();
        let id = id.as_ref().map(hash_bytes);
        if id.is_some() || origin.is_repeated {
            let work = id.unwrap_or_else(|| combine(hash_bytes(name), hash_bytes(message.body())));
            if let Some((_, refusal)) = self.screen(name, work, origin.is_repeated).await? {
                return Err(refusal);
            }
        }

        // A handler that awaits may act on what it sees, so that must be saved.
        if self.books.can_wait() && !self.books.storage().never_awaits(name) {
            self.books.flush().await?;
        }

        let mut live = self.take_live()?;
        let id = id.unwrap_or_else(|| self.books.storage().new_id());
        let scope = self.scope(Occasion { id, cause: origin.cause.clone(), window_ms: *window_ms });
        scope.effects.lock().are_of_letter = origin.cause.is_some() && !origin.is_derived;
        let mut ctx = Context::new(scope.clone());
        let ran = match live.entity.handle(message, &mut ctx) {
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
                self.books.report(Failure::Call, format_args!("has failed a call: {refusal}"));
                return Err(refusal);
            }
        };
        self.books.storage().note_handler(name, has_awaited);

        if is_err && self.books.storage().kind.is_transactional {
            return Ok(Handled { outcome, is_rolled_back: true, has_effect: false });
        }
        let has_changed = self.commit(live, &scope)?;
        let is_command = outcome.as_deref().is_ok_and(|reply| EMPTY_REPLIES.contains(&reply));
        Ok(Handled { outcome, is_rolled_back: false, has_effect: has_changed || (has_awaited && is_command) })
    }

    /// Repeats the letters that are due, runs one alarm that is due, and removes what has expired.
    async fn wake(&mut self, has_failed: bool) -> Result<(), Refusal> {
        let now_ms = self.now_ms();
        self.books.ledger.letters.retry_due(now_ms);

        let due = self.books.ledger.alarms.iter().filter(|(_, alarm)| alarm.at_ms <= now_ms);
        match due.min_by_key(|(_, alarm)| alarm.at_ms).map(|(name, alarm)| (name.clone(), alarm.identified(name))) {
            // Its last run could save nothing, as after a panic. It must not keep the entity's other alarms from firing.
            Some((name, alarm)) if has_failed => {
                // Code that cannot load the entity leaves the alarm as it is, for code that can.
                self.live = Some(self.take_live()?);
                self.books.change().set_alarm(name, repeated(alarm, now_ms));
            }
            Some((name, alarm)) => self.fire(name, alarm).await?,
            None => {}
        }

        if self.books.ledger.wake_ms.is_some_and(|wake_ms| wake_ms <= now_ms) {
            self.books.change();
        }
        Ok(())
    }

    async fn fire(&mut self, name: String, alarm: Alarm) -> Result<(), Refusal> {
        let what = format!("the alarm {name:?}");
        let may_have_run = alarm.at_ms <= self.books.storage().started_ms;
        if let Some((until_ms, _)) = self.screen(&what, hash_bytes(&what), may_have_run).await? {
            // It is woken meanwhile, so that reports keep naming it.
            let at_ms = until_ms.min(self.now_ms() + duration_ms(ALARM_RETRY.max));
            self.books.change().set_alarm(name, Alarm { at_ms, ..alarm });
            return Ok(());
        }
        self.books.flush().await?;

        let mut live = self.take_live()?;
        let site = self.books.shard.site.clone();
        let cause = Cause(Address(site.kind.name.clone(), self.books.key.to_string()), alarm.id);
        let scope = self.scope(Occasion { id: alarm.id, cause: Some(cause), window_ms: RECEIPT_KEPT_MS });
        let mut ctx = Context::new(scope.clone());
        ctx.cancel_alarm(&name);
        site.counters.count_alarm();

        let (fired, _) = self.run(&what, &scope, live.entity.alarm(&name, &mut ctx)).await?;
        let Err(error) = fired else { return self.commit(live, &scope).map(drop) };
        note_failure(&site, &self.books.key, format_args!("{name:?}: {error}"));

        let retry = repeated(alarm, self.now_ms());
        if self.books.storage().kind.is_transactional {
            self.books.change().set_alarm(name, retry);
            return Ok(());
        }
        self.keep_backing_off(&mut scope.effects.lock(), name, retry);
        self.commit(live, &scope).map(drop)
    }

    /// Undoes what a failed alarm has done that would end its repetition, or the backoff of any alarm.
    fn keep_backing_off(&self, effects: &mut Effects, name: String, retry: Alarm) {
        effects.is_deleted = false;
        let alarms = Arc::make_mut(&mut effects.alarms);
        for (name, failing) in self.books.ledger.alarms.iter().filter(|(_, alarm)| alarm.failures > 0) {
            if let Some(moved) = alarms.get_mut(name).filter(|moved| moved.at_ms < failing.at_ms) {
                *moved = *failing;
            }
        }
        alarms.insert(name, retry);
    }

    async fn note(&mut self, finding: &Finding) -> Result<(), Refusal> {
        let now_ms = self.now_ms();
        match finding {
            // Usually the next write or wake saves that. But an entity that is stopped before then must not repeat forever.
            Finding::Delivered(to, last) => {
                if self.books.ledger.letters.confirm(to, *last, now_ms) {
                    self.books.change();
                }
            }
            Finding::Audited(verdicts) => {
                // The receipts that are renewed can fill a part by themselves.
                self.books.flush().await?;
                self.books.change().receipts.apply_audit(verdicts, now_ms, now_ms + RECEIPT_KEPT_MS);
            }
        }
        Ok(())
    }

    /// Returns until when and why work must wait that may have ended a process. If it may run, its attempt is saved.
    async fn screen(&mut self, what: &str, work: u64, may_have_run: bool) -> Result<Option<(u64, Refusal)>, Refusal> {
        // A new version of the code gets new attempts.
        let work = combine(combine(work, hash_bytes(&*self.books.key)), self.books.storage().kind.version.into());
        let suspect = self.books.ledger.suspects.find(work);
        let mut solitude = None;

        if let Some(suspect) = suspect {
            let until_ms = suspect.not_before_ms(self.books.storage().started_ms, self.now_ms());
            let seconds = until_ms.saturating_sub(self.now_ms()).div_ceil(1_000);
            let attempts = suspect.attempts;
            if seconds > 0 && suspect.is_set_aside() {
                let reason = format!(
                    "has set {what} aside for {seconds} s, because {attempts} attempts were cut off, probably by ending their \
                     process; fix the handler or the state, or run `phalanx actors delete`"
                );
                self.books.report(Failure::SetAside, &reason);
                return Ok(Some((until_ms, Refusal::Unavailable(format!("it {reason}")))));
            }

            solitude = suspect.must_run_alone().then(|| self.books.storage().solitude.clone().try_acquire_owned().ok());
            if seconds > 0 || matches!(solitude, Some(None)) {
                let until_ms = if seconds > 0 { until_ms } else { suspect.soon_after(self.now_ms()) };
                return Ok(Some((until_ms, Refusal::Retry(format!("its last attempt to handle {what} was cut off")))));
            }

            let actor = &self.books.shard.site.kind.name;
            tracing::warn!(
                actor,
                key = &*self.books.key,
                attempts,
                "repeating {what}, which may have ended its process"
            );
        }

        if may_have_run || suspect.is_some() {
            self.books.note_suspect(work, solitude.flatten()).await?;
        }
        Ok(None)
    }

    fn take_live(&mut self) -> Result<Live, Refusal> {
        self.live.take().map_or_else(|| Live::create(&self.books), Ok)
    }

    fn scope(&self, occasion: Occasion) -> Arc<Scope> {
        let effects = Mutex::new(Effects { alarms: self.books.ledger.alarms.clone(), ..Effects::default() });
        Arc::new(Scope { site: self.books.shard.site.clone(), key: self.books.key.clone(), occasion, effects })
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
        self.books.flush().await?;

        let limit = self.books.storage().kind.options.handler_timeout;
        let overdue = |_| Refusal::Exited(Exit::Error(format!("its handler of {what} was canceled after {limit:?}")));
        let mut handler = pin!(timeout(limit, handler));
        if self.books.has_suspect() {
            // A handover may cut the handler off, but that is no death.
            tokio::select! {
                biased;
                result = &mut handler => return Ok((result.map_err(overdue)?, true)),
                () = self.books.shard.closed.cancelled() => self.books.clear_suspect(),
            }
            self.books.flush().await?;
        }
        Ok((handler.await.map_err(overdue)?, true))
    }

    /// Enters what a handler has done in the books. Returns whether that is anything.
    fn commit(&mut self, mut live: Live, scope: &Scope) -> Result<bool, Refusal> {
        let mut effects = std::mem::take(&mut *scope.effects.lock());
        let is_deleted = effects.is_deleted;
        let state = if is_deleted {
            effects.alarms = Arc::default();
            (!self.books.ledger.state.is_empty()).then(Bytes::new)
        } else {
            live.changed_state(&self.books, &effects).map_err(|error| Refusal::NotSaved(error.into()))?
        };

        let has_changed = state.is_some() || !effects.letters.is_empty() || !effects.events.is_empty();
        self.books.commit(state, effects).map_err(Refusal::NotSaved)?;
        self.live = (!is_deleted).then_some(live);
        Ok(has_changed)
    }
}

fn repeated_reply(receipt: Receipt, origin: &Origin) -> Outcome {
    if receipt.digest.zip(origin.digest).is_some_and(|(first, repeated)| first != repeated) {
        return Err(Refusal::Unreadable(if origin.is_derived {
            "an earlier run of the calling handler has sent other content; use `ctx.send`, or `repeatable`".into()
        } else {
            "its idempotency key was used for another request; use a new key for each request".into()
        }));
    }
    receipt.reply.ok_or_else(|| Refusal::BadReply("it was handled before, and its reply was too large to keep".into()))
}

/// Returns the next attempt of an alarm that has failed.
fn repeated(failed: Alarm, now_ms: u64) -> Alarm {
    let at_ms = now_ms + duration_ms(ALARM_RETRY.delay(failed.failures, 0.0));
    Alarm { at_ms, failures: failed.failures.saturating_add(1), ..failed }
}
