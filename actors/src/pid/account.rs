//! Mailbox accounting: capacity, queue length, and the counts of handled and dropped messages. This enforces the
//! mailbox bound, because actix's own bound grows with the number of senders.
//!
//! There are two counters, each written by one side only. Senders count admitted messages ([`Places`]), and the actor's
//! thread counts dequeued messages ([`Taken`]). Dequeuing is therefore a plain store rather than an atomic
//! read-modify-write, and the two sides never write to the same cache line. Senders also cache the remaining capacity,
//! and read the actor's counter only when that runs out.

use super::{Cell, DEAD, ENDING, Pid, ROOM};
use crate::error::SendError;
use crate::mailbox::Backlog;
use crate::spec::{Mailbox, Overflow};
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU32, AtomicU64};

/// Larger than the capacity of any mailbox.
const CLOSED: u32 = 1 << 31;

/// The senders' side. The low half is the wrapping count of admitted messages. The high half is a lower bound on the
/// free capacity, or [`CLOSED`].
pub(super) struct Places(AtomicU64);

/// The two halves of [`Places`].
#[derive(Clone, Copy)]
struct Split {
    given: u32,
    room: u32,
}

impl Split {
    #[inline]
    fn of(word: u64) -> Self {
        #[expect(clippy::cast_possible_truncation, reason = "it is the lower half")]
        let given = word as u32;
        Split { given, room: (word >> 32) as u32 }
    }

    #[inline]
    fn word(self) -> u64 {
        u64::from(self.room) << 32 | u64::from(self.given)
    }
}

impl Places {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Places(AtomicU64::new(Split { given: 0, room: mailbox.messages }.word()))
    }
}

/// The actor's side. Written only by the actor's thread.
#[derive(Default)]
pub(super) struct Taken {
    /// The wrapping count of dequeued messages.
    taken: AtomicU32,
    handled: AtomicU64,
}

/// The number of senders waiting for capacity.
#[derive(Default)]
pub(super) struct Waiters(AtomicU32);

impl Cell {
    /// Returns the queue length. The two counters are not read atomically, so the result is 0 if the dequeued count is
    /// ahead.
    fn queued(&self, places: Split) -> u32 {
        match places.given.wrapping_sub(self.taken.taken.load(Acquire)) {
            queued if queued < CLOSED => queued,
            _ => 0,
        }
    }
}

impl Pid {
    pub(crate) fn mailbox(&self) -> Mailbox {
        self.0.mailbox
    }

    /// Reserves capacity for one message.
    #[inline]
    pub(crate) fn reserve(&self) -> Result<(), SendError> {
        let places = &self.0.places.0;
        let mut word = places.load(Relaxed);
        loop {
            let Split { given, room } = Split::of(word);
            // One comparison detects both "no capacity" and "closed".
            if room.wrapping_sub(1) >= CLOSED - 1 {
                return self.reserve_slow();
            }
            let next = Split { given: given.wrapping_add(1), room: room - 1 };
            match places.compare_exchange_weak(word, next.word(), SeqCst, Relaxed) {
                Ok(_) => return Ok(()),
                Err(now) => word = now,
            }
        }
    }

    /// The slow path of [`Pid::reserve`], for when the cached capacity is used up.
    #[cold]
    #[inline(never)]
    fn reserve_slow(&self) -> Result<(), SendError> {
        let max = self.0.mailbox.messages;
        let places = &self.0.places.0;
        let mut word = places.load(SeqCst);
        loop {
            let split = Split::of(word);
            let room = match split.room {
                CLOSED => return Err(SendError::Closed),
                // Concurrent dequeues can only increase the capacity.
                0 => max.saturating_sub(self.0.queued(split)),
                room => room,
            };
            if room == 0 {
                return Err(SendError::Full);
            }
            // No ABA problem: any other successful sender changed the word, and the admitted count does not repeat.
            let next = Split { given: split.given.wrapping_add(1), room: room - 1 };
            match places.compare_exchange(word, next.word(), SeqCst, SeqCst) {
                Ok(_) => return Ok(()),
                Err(now) => word = now,
            }
        }
    }

    /// Reserves capacity, waiting for it if the overflow policy is `Wait`. In that case it fails only if the actor
    /// exits.
    ///
    /// The actor dequeues with plain stores, so it can miss a new waiter while that waiter misses the freed capacity.
    /// To close this race, a waiter raises [`ROOM`], and the actor then rechecks for both sides: it knows its own
    /// count, and the flag makes all earlier waiters visible to it. A waiter that raises the flag later triggers
    /// another check.
    pub(crate) async fn reserve_when_free(&self) -> Result<(), SendError> {
        match self.reserve() {
            Err(SendError::Full) if self.0.mailbox.overflow == Overflow::Wait => {}
            done => return done,
        }
        // Allocate before counting the waiter, so that a thread that sees the count also finds the `Notify`.
        let room = self.0.room.get_or_init(Box::default);
        let _waiting = Waiting::new(&self.0.waiters.0);
        loop {
            let mut room = std::pin::pin!(room.notified());
            // Enable before the next check, so that capacity freed in between is not missed.
            room.as_mut().enable();
            match self.reserve() {
                Err(SendError::Full) => {
                    self.raise(ROOM);
                    room.await;
                }
                done => return done,
            }
        }
    }

    /// Records that a message left the mailbox. Called only by the actor's thread.
    #[inline]
    pub(crate) fn release(&self) {
        let taken = &self.0.taken.taken;
        taken.store(taken.load(Relaxed).wrapping_add(1), Release);
        if self.0.waiters.0.load(Relaxed) > 0 {
            self.offer_room(1);
        }
    }

    /// Wakes waiting senders if there is capacity. Called only by the actor's thread.
    #[cold]
    pub(crate) fn offer_all_room(&self) {
        let waiting = self.0.waiters.0.load(Relaxed);
        let split = Split::of(self.0.places.0.load(Acquire));
        if split.room != CLOSED {
            self.offer_room(self.0.mailbox.messages.saturating_sub(self.0.queued(split)).min(waiting));
        }
    }

    #[cold]
    #[inline(never)]
    fn offer_room(&self, messages: u32) {
        let Some(room) = self.0.room.get() else { return };
        for _ in 0..messages {
            room.notify_one();
        }
    }

    /// Closes the mailbox. This incarnation will not handle the queued messages.
    pub(crate) fn set_ending(&self) {
        self.0.flags.fetch_or(ENDING, AcqRel);
        let close = |word| Some(Split { room: CLOSED, ..Split::of(word) }.word());
        let Ok(word) = self.0.places.0.try_update(SeqCst, SeqCst, close) else { return };
        let split = Split::of(word);
        // Messages in a ring are counted only if and when they are dropped.
        if split.room != CLOSED && !self.0.mailbox.has_ring() {
            self.count_dropped(self.0.queued(split).into());
        }
        if self.0.waiters.0.load(SeqCst) > 0
            && let Some(room) = self.0.room.get()
        {
            room.notify_waiters();
        }
    }

    pub(crate) fn ending(&self) -> bool {
        self.0.flags.load(Acquire) & (ENDING | DEAD) != 0
    }

    /// Counts a message that a ring accepted without a reservation.
    pub(crate) fn count_queued(&self) {
        let count = |word| {
            let split = Split::of(word);
            Some(Split { given: split.given.wrapping_add(1), ..split }.word())
        };
        // Cannot fail: the closure always returns a new value.
        let _ = self.0.places.0.try_update(SeqCst, SeqCst, count);
    }

    /// Counts the messages inherited from the previous incarnation.
    pub(crate) fn start_with(&self, messages: usize) {
        let given = u32::try_from(messages).unwrap_or(CLOSED - 1);
        let split = Split { given, room: self.0.mailbox.messages.saturating_sub(given) };
        self.0.places.0.store(split.word(), SeqCst);
    }

    /// Called only by the actor's thread.
    #[inline]
    pub(crate) fn count_handled(&self) {
        let handled = &self.0.taken.handled;
        handled.store(handled.load(Relaxed) + 1, Relaxed);
    }

    pub(crate) fn count_dropped(&self, messages: u64) {
        self.0.dropped.fetch_add(messages, Relaxed);
    }

    pub(crate) fn queue_len(&self) -> usize {
        match Split::of(self.0.places.0.load(Relaxed)) {
            Split { room: CLOSED, .. } => 0,
            split => self.0.queued(split) as usize,
        }
    }

    pub(crate) fn queue_max(&self) -> usize {
        self.0.mailbox.messages as usize
    }

    pub(crate) fn messages(&self) -> u64 {
        self.0.taken.handled.load(Relaxed)
    }

    /// Returns the number of messages that this incarnation accepted but did not handle.
    pub(crate) fn dropped(&self) -> u64 {
        self.0.dropped.load(Relaxed)
    }

    // ---- the ring, where it has one -----------------------------------------------------------------------------------------

    pub(crate) fn backlog(&self) -> Option<Arc<dyn Backlog>> {
        self.0.control.lock().ties.as_ref()?.backlog.clone()
    }

    pub(crate) fn set_backlog(&self, backlog: Arc<dyn Backlog>) {
        self.0.control.lock().ties().backlog = Some(backlog);
    }

    /// Takes the ring that an exited incarnation leaves to the next one.
    pub(crate) fn take_backlog(&self) -> Option<Arc<dyn Backlog>> {
        if !self.mailbox().has_ring() {
            return None;
        }
        self.0.control.lock().ties.as_mut()?.backlog.take()
    }

    /// Closes the ring at exit, which makes the counts final. A ring that is not kept is emptied.
    pub(crate) fn close_backlog(&self) {
        let mailbox = self.mailbox();
        if mailbox.keep {
            if let Some(backlog) = self.backlog() {
                backlog.close(self.0.id);
            }
        } else if let Some(backlog) = self.take_backlog() {
            self.count_dropped(backlog.abandon(None) as u64);
        }
    }
}

struct Waiting<'a>(&'a AtomicU32);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicU32) -> Self {
        count.fetch_add(1, SeqCst);
        Waiting(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicBool;

    fn pid(messages: usize) -> Pid {
        Pid::new(1, "a".into(), Mailbox::new(messages))
    }

    #[test]
    fn dequeuing_frees_capacity_even_when_counters_wrap() {
        for before in [0, u32::MAX - 1] {
            let pid = pid(2);
            let split = Split { given: before, room: 2 };
            pid.0.places.0.store(split.word(), SeqCst);
            pid.0.taken.taken.store(before, SeqCst);
            for _ in 0..5 {
                assert_eq!((pid.reserve(), pid.reserve()), (Ok(()), Ok(())));
                assert_eq!((pid.reserve(), pid.queue_len()), (Err(SendError::Full), 2));
                pid.release();
                assert_eq!((pid.reserve(), pid.reserve()), (Ok(()), Err(SendError::Full)));
                pid.release();
                pid.release();
                assert_eq!(pid.queue_len(), 0);
            }
            assert_eq!(pid.reserve(), Ok(()));
            pid.set_ending();
            assert_eq!((pid.reserve(), pid.queue_len(), pid.dropped()), (Err(SendError::Closed), 0, 1));
            pid.release();
            assert_eq!(pid.reserve(), Err(SendError::Closed), "what is taken out afterwards opens nothing");
        }
    }

    #[test]
    fn concurrent_senders_never_exceed_capacity() {
        const MAX: usize = 3;
        let (pid, waiting, done) = (pid(MAX), AtomicU32::new(0), AtomicBool::new(false));
        std::thread::scope(|scope| {
            let senders: Vec<_> = (0..3)
                .map(|_| {
                    scope.spawn(|| {
                        for _ in 0..20_000 {
                            while pid.reserve().is_err() {
                                std::thread::yield_now();
                            }
                            assert!(waiting.fetch_add(1, SeqCst) < MAX as u32);
                        }
                    })
                })
                .collect();
            scope.spawn(|| {
                while !done.load(SeqCst) {
                    if waiting.load(SeqCst) > 0 {
                        // Decrement before freeing capacity, or the count could exceed the limit.
                        waiting.fetch_sub(1, SeqCst);
                        pid.release();
                    }
                }
            });
            senders.into_iter().for_each(|sender| sender.join().expect("sent"));
            while waiting.load(SeqCst) > 0 {
                std::thread::yield_now();
            }
            done.store(true, SeqCst);
        });
        assert_eq!(pid.queue_len(), 0);
    }
}
