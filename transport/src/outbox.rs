//! The bounded queue of frames to write on one lane. Senders append to a buffer without blocking. The lane's writer
//! takes everything at once, so a burst becomes one write without a timer.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    flow::{Flows, Letter, Numbered, Signal},
    frame::{EncodeError, put_route, put_routed, put_tell},
};

/// Frames whose count is bounded elsewhere may use this multiple of the byte limit. That is enough for the `Down`s of a
/// hundred thousand monitors, but still bounds a peer that never reads.
pub(crate) const URGENT_FACTOR: usize = 4;

/// The size of one buffer. A full buffer is followed by a new one instead of growing, to avoid copying.
const BUFFER_BYTES: usize = 32 << 10;

#[derive(Debug)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    filled: Notify,
    /// Notified when capacity is freed.
    emptied: Notify,
    messages_max: usize,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct State {
    /// The full buffers, in order, that precede the current one.
    full: Vec<Bytes>,
    full_bytes: usize,
    buffer: Vec<u8>,
    messages: usize,
    /// Whether the writer has been notified, or will check before it waits.
    noticed: bool,
    /// Taken by the writer but not yet written. These still count toward the limit.
    writing_messages: usize,
    writing_bytes: usize,
    /// Frames that wait for credit. They have the same limits as the buffer, but are counted separately.
    flows: Flows,
    closed: bool,
}

impl State {
    fn bytes(&self) -> usize {
        self.full_bytes + self.buffer.len()
    }

    /// Returns the buffer for the next frame, which has about this size.
    fn buffer_for(&mut self, bytes: usize) -> &mut Vec<u8> {
        if self.buffer.len() + bytes > BUFFER_BYTES && !self.buffer.is_empty() {
            let full = std::mem::replace(&mut self.buffer, Vec::with_capacity(BUFFER_BYTES.max(bytes)));
            self.full_bytes += full.len();
            self.full.push(full.into());
        }
        &mut self.buffer
    }

    fn append(&mut self, frame: &[u8]) {
        self.buffer_for(frame.len()).extend_from_slice(frame);
        self.messages += 1;
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PushError {
    Closed,
    Full,
}

/// Why a message was not accepted.
#[derive(Debug)]
pub(crate) enum TellError {
    Encode(EncodeError),
    Push(PushError),
}

impl Outbox {
    pub(crate) fn new(messages_max: usize, bytes_max: usize) -> Self {
        Self { state: Mutex::default(), filled: Notify::new(), emptied: Notify::new(), messages_max, bytes_max }
    }

    /// Appends a frame, or rejects it at the limit. An empty outbox accepts a frame of any size.
    pub(crate) fn push(&self, frame: &[u8]) -> Result<(), PushError> {
        self.put(frame, true)
    }

    /// Appends a frame whose count is bounded elsewhere, such as a monitor or its `Down`. Rejects it at `URGENT_FACTOR`
    /// times the byte limit.
    pub(crate) fn push_unbounded(&self, frame: &[u8]) -> Result<(), PushError> {
        self.put(frame, false)
    }

    fn put(&self, frame: &[u8], bounded: bool) -> Result<(), PushError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(PushError::Closed);
        }
        if !self.has_room(&state, frame.len(), bounded) {
            return Err(PushError::Full);
        }
        state.append(frame);
        self.notice(state);
        Ok(())
    }

    /// Appends a message, or rejects it at the limit. The message is held while its path has no credit.
    pub(crate) fn tell(&self, letter: &Letter<'_>, frame_bytes: usize) -> Result<(), TellError> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(TellError::Push(PushError::Closed));
        }
        let body_bytes = letter.body.len();
        let (admitted, numbered) = state.flows.admit(letter, frame_bytes);
        if let Numbered::New(number) = numbered {
            // Announce the route even if the message is rejected, because the number is already assigned. Routes are
            // bounded.
            put_route(state.buffer_for(letter.path.len()), number, letter);
        }
        if !admitted {
            let held = self.hold(&mut state, letter, numbered, frame_bytes);
            self.notice(state);
            return held;
        }
        let taken = if self.has_room(&state, body_bytes, true) {
            let buffer = state.buffer_for(body_bytes);
            put_letter(buffer, letter, numbered, frame_bytes).map_err(TellError::Encode)
        } else {
            Err(TellError::Push(PushError::Full))
        };
        match taken {
            Ok(()) => state.messages += 1,
            Err(_) => state.flows.give_back(letter.path, body_bytes),
        }
        self.notice(state);
        taken
    }

    fn hold(
        &self,
        state: &mut State,
        letter: &Letter<'_>,
        numbered: Numbered,
        frame_bytes: usize,
    ) -> Result<(), TellError> {
        let (messages, bytes) = self.held(state);
        // A path may hold no more than remains free, so some capacity is always left, however many paths are slow.
        let (own_messages, own_bytes) = state.flows.held_for(letter.path);
        let many = own_messages >= self.messages_max.saturating_sub(messages);
        let own_large = own_messages > 0 && own_bytes + letter.body.len() > self.bytes_max.saturating_sub(bytes);
        if many || own_large || (bytes > 0 && bytes + letter.body.len() > self.bytes_max) {
            return Err(TellError::Push(PushError::Full));
        }
        let mut frame = vec![];
        put_letter(&mut frame, letter, numbered, frame_bytes).map_err(TellError::Encode)?;
        state.flows.hold(letter.path, &frame, letter.body.len());
        Ok(())
    }

    /// Returns the messages and bytes that wait for credit, plus those that credit has moved into the buffer beyond its
    /// limit. A peer therefore gains nothing by granting credit without reading.
    fn held(&self, state: &State) -> (usize, usize) {
        let (messages, bytes) = state.flows.held();
        let messages_over = (state.messages + state.writing_messages).saturating_sub(self.messages_max);
        let bytes_over = (state.bytes() + state.writing_bytes).saturating_sub(self.bytes_max);
        (messages + messages_over, bytes + bytes_over)
    }

    /// Applies a flow control signal from the receiver.
    pub(crate) fn hear(&self, signal: Signal) {
        let mut state = self.state.lock();
        let mut flows = std::mem::take(&mut state.flows);
        flows.hear(signal, |frame| state.append(frame));
        state.flows = flows;
        self.notice(state);
        self.emptied.notify_waiters();
    }

    fn has_room(&self, state: &State, frame_bytes: usize, bounded: bool) -> bool {
        let messages = state.messages + state.writing_messages;
        let bytes = state.bytes() + state.writing_bytes;
        let over = messages >= self.messages_max || bytes + frame_bytes > self.bytes_max;
        let over_all = bytes.saturating_add(frame_bytes) > self.bytes_max.saturating_mul(URGENT_FACTOR);
        messages == 0 || !(bounded && over || over_all)
    }

    /// Wakes the writer if there is new data.
    fn notice(&self, mut state: parking_lot::MutexGuard<'_, State>) {
        if state.bytes() > 0 && !std::mem::replace(&mut state.noticed, true) {
            drop(state);
            self.filled.notify_one();
        }
    }

    /// Like `tell`, but waits for capacity. Waiting is not fair. Fails with `Closed` only if the outbox is closed.
    pub(crate) async fn tell_when_free(&self, letter: &Letter<'_>, frame_bytes: usize) -> Result<(), TellError> {
        loop {
            let mut emptied = std::pin::pin!(self.emptied.notified());
            // Enable before the attempt, so that capacity freed in between is not missed.
            emptied.as_mut().enable();
            match self.tell(letter, frame_bytes) {
                Err(TellError::Push(PushError::Full)) => emptied.await,
                done => return done,
            }
        }
    }

    /// Waits for data and takes all of it. Returns `None` when the outbox is closed and empty. There must be only one
    /// caller, and each call marks the previous batch as written.
    pub(crate) async fn take(&self) -> Option<Vec<Bytes>> {
        loop {
            {
                let mut state = self.state.lock();
                state.writing_messages = 0;
                state.writing_bytes = 0;
                self.emptied.notify_waiters();
                if state.bytes() > 0 {
                    state.writing_messages = std::mem::take(&mut state.messages);
                    state.writing_bytes = state.bytes();
                    state.full_bytes = 0;
                    let mut batch = std::mem::take(&mut state.full);
                    batch.push(std::mem::take(&mut state.buffer).into());
                    return Some(batch);
                }
                if state.closed && state.flows.held().0 == 0 {
                    return None;
                }
                state.noticed = false;
            }
            self.filled.notified().await;
        }
    }

    /// Rejects further frames. Queued frames are still written.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_one();
        self.emptied.notify_waiters();
    }
}

/// Appends a message's frame.
fn put_letter(
    buffer: &mut Vec<u8>,
    letter: &Letter<'_>,
    numbered: Numbered,
    frame_bytes: usize,
) -> Result<(), EncodeError> {
    match numbered {
        Numbered::Not => put_tell(buffer, letter, frame_bytes),
        Numbered::New(number) | Numbered::Known(number) => put_routed(buffer, number, letter, frame_bytes),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{flow::Window, remote::Envelope};

    const FRAME_BYTES: usize = 1_000;
    const MESSAGE: Envelope<'static> = Envelope { name: "m", version: 1, version_min: 1 };

    fn letter<'a>(path: &'a str, body: &'a [u8]) -> Letter<'a> {
        Letter { path, message: MESSAGE, pid: None, trace: None, body }
    }

    async fn taken(outbox: &Outbox) -> String {
        let batch = outbox.take().await.expect("open");
        String::from_utf8(batch.concat()).expect("text")
    }

    #[tokio::test]
    async fn a_burst_is_taken_as_one_batch_in_order() {
        let outbox = Outbox::new(10, 1_000);
        for frame in [&b"ab"[..], b"cd", b"ef"] {
            outbox.push(frame).expect("room");
        }
        assert_eq!(taken(&outbox).await, "abcdef");
    }

    #[tokio::test]
    async fn it_is_full_until_the_batch_is_written_not_only_taken() {
        let outbox = Outbox::new(2, 1_000);
        outbox.push(b"a").expect("room");
        outbox.push(b"b").expect("room");
        assert_eq!(outbox.push(b"c"), Err(PushError::Full));
        outbox.take().await.expect("open");
        assert_eq!(outbox.push(b"c"), Err(PushError::Full));
        outbox.push_unbounded(b"d").expect("not bounded");
        assert_eq!(taken(&outbox).await, "d");
        outbox.push(b"c").expect("room");
    }

    #[test]
    fn it_is_bounded_in_bytes_but_takes_one_frame_of_any_size() {
        let outbox = Outbox::new(10, 4);
        outbox.push(b"abcdefgh").expect("the first");
        assert_eq!(outbox.push(b"i"), Err(PushError::Full));
    }

    #[test]
    fn unbounded_push_still_has_a_hard_limit() {
        let outbox = Outbox::new(10, 4);
        for _ in 0..4 {
            outbox.push_unbounded(b"abcd").expect("urgent");
        }
        assert_eq!(outbox.push_unbounded(b"e"), Err(PushError::Full));
    }

    #[tokio::test]
    async fn credit_without_reading_does_not_grow_outbox_unboundedly() {
        let outbox = Outbox::new(10, 1_000);
        let tell = |bytes: usize| outbox.tell(&letter("p", &vec![7; bytes]), FRAME_BYTES).map_or(0, |()| bytes);
        let credit = || outbox.hear(Signal::Credit { path: "p".into(), messages: u32::MAX, bytes: u64::MAX });
        outbox.hear(Signal::Window(Window { messages: 1, bytes: 1 }));
        let flood = |bytes: usize| {
            let told = (0..100).flat_map(|_| {
                [tell(bytes), tell(bytes), {
                    credit();
                    0
                }]
            });
            told.filter(|told| *told > 0).fold((0, 0), |(messages, all), bytes| (messages + 1, all + bytes))
        };
        // One limit's worth to be written, and one more waiting for credit.
        assert_eq!(flood(10), (20, 200));
        // Taken frames count until they are written.
        let mut written = outbox.take().await.expect("open").concat().len();
        assert_eq!(flood(10), (0, 0));
        while written < 200 {
            credit();
            written += outbox.take().await.expect("open").concat().len();
        }
        // The next `take` marks them as written.
        assert_eq!(outbox.take().now_or_never(), None);
        assert_eq!(flood(300), (6, 1_800));
    }

    #[tokio::test]
    async fn waiter_is_woken_by_capacity_and_by_close() {
        let outbox = std::sync::Arc::new(Outbox::new(1, 1_000));
        outbox.push(b"a").expect("room");
        let waiting = |frame: &'static [u8]| {
            let outbox = outbox.clone();
            tokio::spawn(async move { outbox.tell_when_free(&letter("p", frame), FRAME_BYTES).await })
        };
        let first = waiting(b"b");
        assert_eq!(taken(&outbox).await, "a");
        // The next `take` marks them as written.
        assert!(outbox.take().await.expect("open").concat().ends_with(b"b"));
        assert!(matches!(first.await.expect("no panic"), Ok(())));
        let second = waiting(b"c");
        tokio::task::yield_now().await;
        outbox.close();
        assert!(matches!(second.await.expect("no panic"), Err(TellError::Push(PushError::Closed))));
    }

    #[tokio::test]
    async fn what_was_pushed_before_closing_is_still_taken() {
        let outbox = Outbox::new(10, 1_000);
        outbox.push(b"a").expect("room");
        outbox.close();
        assert_eq!(outbox.push(b"b"), Err(PushError::Closed));
        assert_eq!(taken(&outbox).await, "a");
        assert!(outbox.take().await.is_none());
    }
}
