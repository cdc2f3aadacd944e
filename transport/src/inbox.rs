//! Inboxes for received tells. There is one queue per peer, lane and path, and one task drains each queue, so tells are
//! handled in the order in which they were sent.
//!
//! Messages are stored in contiguous batches, so queuing one costs a copy but no lock of its own. Queues are bounded. A
//! full queue blocks its lane for a while (backpressure) and then drops further messages, so that other paths can
//! continue.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::Notify};

/// The lane of a queue. There is no ordering between lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    Control,
    Tells,
}

/// The overhead per message, in bytes, that counts toward `total_bytes_max`.
const MESSAGE_BYTES: usize = 512;

/// An empty queue accepts one message of up to this many bytes even if the total is exceeded, so that stuck paths
/// cannot starve healthy ones.
const SMALL_MESSAGE_BYTES: usize = 16 << 10;

/// The size of a batch, in bytes. A larger message gets its own batch.
pub(crate) const BATCH_BYTES: usize = 16 << 10;

/// Capacity is freed in bulk: up to one in this many of an inbox's slots may still count messages that were already
/// handled.
const SETTLE_SHARE: usize = 8;

/// The destination of one sender's messages to one path.
pub(crate) trait Receiver: Send + Sync {
    fn path(&self) -> &Arc<str>;
    /// Returns this receiver's extra memory cost per message, in bytes.
    fn bytes(&self) -> usize;
    /// Returns whether the messages currently have a handler.
    fn is_served(&self) -> bool;
    /// Returns the handler for the next messages. Called once per batch, on the handlers' runtime.
    fn sink(self: Arc<Self>) -> Box<dyn Sink>;
    /// Reports how many messages and body bytes have left the inbox for their handler.
    fn took(&self, messages: usize, body_bytes: usize);
    /// Reports a message that was dropped because the inbox is full. `begins` is set for the first in a series.
    fn dropped(&self, body_bytes: usize, begins: bool);
}

/// Handles messages sequentially.
pub(crate) trait Sink: Send {
    /// Starts handling a message. Returns a future if there is more to await before the next one. Must not panic.
    fn take(&mut self, trace: Option<&str>, body: &[u8]) -> Option<BoxFuture<'static, ()>>;
}

/// Messages to one receiver, in order.
pub(crate) struct Batch {
    receiver: Arc<dyn Receiver>,
    /// For each message: the body length, the trace length, the trace and the body.
    bytes: Vec<u8>,
    /// Where the next message begins.
    at: usize,
    messages: usize,
    body_bytes: usize,
}

/// The header of each message in a batch: four bytes of body length and one of trace length.
const HEAD_BYTES: usize = 5;

impl Batch {
    pub(crate) fn new(receiver: Arc<dyn Receiver>) -> Self {
        Self { receiver, bytes: vec![], at: 0, messages: 0, body_bytes: 0 }
    }

    /// Whether another message may be added.
    pub(crate) fn has_room(&self, body_bytes: usize) -> bool {
        self.messages == 0 || self.bytes.len() + body_bytes <= BATCH_BYTES
    }

    /// Returns the overhead of the batch's messages.
    fn cost(&self) -> usize {
        self.messages * (MESSAGE_BYTES + self.receiver.bytes())
    }

    pub(crate) fn is_of(&self, receiver: &Arc<dyn Receiver>) -> bool {
        // Compare only the data pointers, because one type can have several vtables.
        std::ptr::addr_eq(Arc::as_ptr(&self.receiver), Arc::as_ptr(receiver))
    }

    /// Adds a message. A body fits in a frame, so its length fits in four bytes.
    pub(crate) fn push(&mut self, trace: Option<&str>, body: &[u8]) {
        let (Ok(body_len), trace) = (u32::try_from(body.len()), trace.unwrap_or_default()) else { return };
        // An overlong trace is omitted.
        let trace_len = u8::try_from(trace.len()).unwrap_or(0);
        let trace = &trace.as_bytes()[..usize::from(trace_len)];
        let needed = HEAD_BYTES + trace.len() + body.len();
        if self.bytes.capacity() - self.bytes.len() < needed {
            // Grow by doubling, but not much beyond the batch size.
            let more = (self.bytes.capacity() * 2).clamp(needed, BATCH_BYTES.max(needed));
            self.bytes.reserve(more);
        }
        self.bytes.extend_from_slice(&body_len.to_ne_bytes());
        self.bytes.push(trace_len);
        self.bytes.extend_from_slice(trace);
        self.bytes.extend_from_slice(body);
        self.messages += 1;
        self.body_bytes += body.len();
    }

    /// Returns the first message.
    fn first(&self) -> Option<(Option<&str>, &[u8])> {
        let (head, rest) = self.bytes.get(self.at..)?.split_first_chunk::<HEAD_BYTES>()?;
        let [a, b, c, d, trace_len] = *head;
        let (trace, rest) = rest.split_at_checked(usize::from(trace_len))?;
        let body = rest.get(..u32::from_ne_bytes([a, b, c, d]) as usize)?;
        let trace = std::str::from_utf8(trace).ok().filter(|trace| !trace.is_empty());
        Some((trace, body))
    }

    /// Skips past the first message.
    fn advance(&mut self) {
        if let Some((trace, body)) = self.first() {
            let (trace_bytes, body_bytes) = (trace.map_or(0, str::len), body.len());
            self.at += HEAD_BYTES + trace_bytes + body_bytes;
            self.messages -= 1;
            self.body_bytes -= body_bytes;
        }
    }
}

#[derive(Debug)]
pub(crate) struct Inboxes {
    queues: Mutex<Queues>,
    runtime: Handle,
    bounds: Bounds,
    wait: Duration,
}

/// The limits of one peer's inboxes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// Messages per queue.
    pub(crate) messages_max: usize,
    /// Bytes per queue.
    pub(crate) bytes_max: usize,
    /// Bytes in all queues together, including overhead.
    pub(crate) total_bytes_max: usize,
}

#[derive(Debug, Default)]
struct Queues {
    by_path: HashMap<(Lane, Arc<str>), Queue>,
    /// Bytes in all queues, including overhead.
    bytes: usize,
    /// Like `Queue::overrun`, for the total.
    overrun: bool,
    /// Notified when any queue frees capacity.
    room: Arc<Notify>,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<Batch>,
    /// The queued messages, including those of the current batch whose handlers have not started.
    messages: usize,
    bytes: usize,
    /// Their overhead, in bytes.
    cost: usize,
    /// The queue did not free capacity in time. Messages are dropped without waiting until one fits again.
    overrun: bool,
    room: Arc<Notify>,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Queue({})", self.messages)
    }
}

impl Queue {
    /// Moves the first message of a batch to the end of the queue.
    fn take_first(&mut self, batch: &mut Batch) {
        if let Some((trace, body)) = batch.first() {
            let fits = |last: &Batch| last.is_of(&batch.receiver) && last.has_room(body.len());
            match self.batches.back_mut() {
                Some(last) if fits(last) => last.push(trace, body),
                _ => {
                    let mut next = Batch::new(batch.receiver.clone());
                    next.push(trace, body);
                    self.batches.push_back(next);
                }
            }
            self.messages += 1;
            self.bytes += body.len();
            self.cost += MESSAGE_BYTES + batch.receiver.bytes();
        }
        batch.advance();
    }
}

enum Attempt {
    Queued,
    /// There is no capacity for the first remaining message of the batch.
    Full {
        overrun: bool,
        room: Arc<Notify>,
    },
}

impl Inboxes {
    pub(crate) fn new(runtime: Handle, bounds: Bounds, wait: Duration) -> Self {
        Self { queues: Mutex::default(), runtime, bounds, wait }
    }

    /// Queues messages. The tells lane waits for capacity; the control lane never does. Messages that do not fit are
    /// dropped and reported to their receiver.
    pub(crate) async fn deliver(self: &Arc<Self>, lane: Lane, mut batch: Batch) {
        while let Attempt::Full { mut overrun, mut room } = self.attempt(lane, &mut batch) {
            if lane == Lane::Tells && !overrun {
                let deadline = tokio::time::Instant::now() + self.wait;
                let queued = loop {
                    if tokio::time::timeout_at(deadline, room.notified()).await.is_err() {
                        break false;
                    }
                    match self.attempt(lane, &mut batch) {
                        Attempt::Queued => break true,
                        Attempt::Full { overrun: now, room: again } => (overrun, room) = (now, again),
                    }
                };
                if queued {
                    return;
                }
            }
            if !overrun {
                self.overrun(lane, &batch, &room);
            }
            if let Some((_, body)) = batch.first() {
                batch.receiver.dropped(body.len(), !overrun);
            }
            batch.advance();
        }
    }

    fn overrun(&self, lane: Lane, batch: &Batch, room: &Arc<Notify>) {
        let mut queues = self.queues.lock();
        if Arc::ptr_eq(&queues.room, room) {
            queues.overrun = true;
        } else if let Some(queue) = queues.by_path.get_mut(&(lane, batch.receiver.path().clone())) {
            queue.overrun = true;
        }
    }

    /// Queues a batch of one message if there is capacity, without waiting.
    pub(crate) fn try_deliver(self: &Arc<Self>, lane: Lane, mut batch: Batch) -> bool {
        matches!(self.attempt(lane, &mut batch), Attempt::Queued)
    }

    /// Queues as many messages as fit, and leaves the rest in the batch.
    fn attempt(self: &Arc<Self>, lane: Lane, batch: &mut Batch) -> Attempt {
        let key = (lane, batch.receiver.path().clone());
        let mut queues = self.queues.lock();
        let Queues { by_path, bytes: total, overrun, room } = &mut *queues;
        let is_new = !by_path.contains_key(&key);
        let queue = by_path.entry(key.clone()).or_default();
        let outcome = self.fill(queue, total, overrun, room, batch);
        if is_new {
            if queue.messages == 0 {
                by_path.remove(&key);
            } else {
                self.runtime.spawn(self.clone().drain(key));
            }
        }
        outcome
    }

    fn fill(
        &self,
        queue: &mut Queue,
        total: &mut usize,
        overrun: &mut bool,
        room: &Arc<Notify>,
        batch: &mut Batch,
    ) -> Attempt {
        let cost = batch.cost();
        if queue.messages + batch.messages <= self.bounds.messages_max
            && queue.bytes + batch.body_bytes <= self.bounds.bytes_max
            && *total + batch.body_bytes + cost <= self.bounds.total_bytes_max
            && batch.at == 0
        {
            // The common case: the whole batch fits.
            (queue.overrun, *overrun) = (false, false);
            *total += batch.body_bytes + cost;
            queue.messages += batch.messages;
            queue.bytes += batch.body_bytes;
            queue.cost += cost;
            let empty = Batch::new(batch.receiver.clone());
            queue.batches.push_back(std::mem::replace(batch, empty));
            return Attempt::Queued;
        }
        while let Some((_, body)) = batch.first() {
            let bytes = body.len();
            let full = queue.messages >= self.bounds.messages_max || queue.bytes + bytes > self.bounds.bytes_max;
            if full && queue.messages > 0 {
                return Attempt::Full { overrun: queue.overrun, room: queue.room.clone() };
            }
            let cost = bytes + MESSAGE_BYTES + batch.receiver.bytes();
            if *total + cost <= self.bounds.total_bytes_max {
                *overrun = false;
            } else if *total > 0 && (queue.messages > 0 || bytes > SMALL_MESSAGE_BYTES || !batch.receiver.is_served()) {
                return Attempt::Full { overrun: *overrun, room: room.clone() };
            }
            *total += cost;
            queue.overrun = false;
            queue.take_first(batch);
        }
        Attempt::Queued
    }

    /// Handles one queue until it is empty. A queue exists exactly as long as this task runs.
    async fn drain(self: Arc<Self>, key: (Lane, Arc<str>)) {
        let step = (self.bounds.messages_max / SETTLE_SHARE).max(1);
        let step_bytes = self.bounds.bytes_max / SETTLE_SHARE;
        let mut draining = Draining { inboxes: self, key: Some(key) };
        while let Some(mut batch) = draining.next() {
            let receiver = batch.receiver.clone();
            let mut sink = receiver.clone().sink();
            // Messages that have started but still count as queued.
            let (mut messages, mut bytes) = (0, 0);
            while let Some((trace, body)) = batch.first() {
                messages += 1;
                bytes += body.len();
                if messages >= step || bytes >= step_bytes || batch.messages == 1 {
                    draining.settle(&receiver, std::mem::take(&mut messages), std::mem::take(&mut bytes));
                }
                if let Some(mut rest) = sink.take(trace, body) {
                    // The handler usually completes immediately.
                    if (&mut rest).now_or_never().is_none() {
                        if messages > 0 {
                            draining.settle(&receiver, std::mem::take(&mut messages), std::mem::take(&mut bytes));
                        }
                        rest.await;
                    }
                }
                batch.advance();
                tokio::task::coop::consume_budget().await;
            }
        }
    }
}

/// Removes the queue if its drain task is dropped, as when its runtime shuts down. The queued messages would otherwise
/// form a reference cycle with the inboxes.
struct Draining {
    inboxes: Arc<Inboxes>,
    /// `None` after the empty queue has been removed.
    key: Option<(Lane, Arc<str>)>,
}

impl Draining {
    fn next(&mut self) -> Option<Batch> {
        let mut queues = self.inboxes.queues.lock();
        let queue = queues.by_path.get_mut(self.key.as_ref()?)?;
        if let Some(batch) = queue.batches.pop_front() {
            return Some(batch);
        }
        queues.by_path.remove(&self.key.take()?);
        None
    }

    /// Frees the capacity of messages that have left the inbox.
    fn settle(&self, receiver: &Arc<dyn Receiver>, messages: usize, bytes: usize) {
        let Some(key) = &self.key else { return };
        {
            let mut queues = self.inboxes.queues.lock();
            let Queues { by_path, bytes: total, room, .. } = &mut *queues;
            if let Some(queue) = by_path.get_mut(key) {
                let cost = messages * (MESSAGE_BYTES + receiver.bytes());
                queue.messages -= messages;
                queue.bytes -= bytes;
                queue.cost -= cost;
                *total -= bytes + cost;
                queue.room.notify_one();
                room.notify_one();
            }
        }
        receiver.took(messages, bytes);
    }
}

impl Drop for Draining {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            let queue = {
                let mut queues = self.inboxes.queues.lock();
                let queue = queues.by_path.remove(&key);
                if let Some(queue) = &queue {
                    queues.bytes -= queue.bytes + queue.cost;
                }
                queue
            };
            // Drop the batches outside the lock.
            drop(queue);
        }
    }
}

#[cfg(test)]
mod tests;
