//! The messages that an entity has sent, called *letters*, until their receivers have saved them. Pure.
//!
//! ```text
//!  SENDER                                     RECEIVER
//!  saves the letter with its state
//!  delivers it, with backoff ───────────────▶ handles it unless it has its receipt, and saves both
//!  removes it with its next save
//!  has it no longer ◀──────── audit ───────── a minute after the last delivery, and then drops the receipt
//! ```
//! So a receipt outlasts any outage of the sender, and still none stays forever.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use phalanx_actors::Backoff;
use phalanx_transport::Packed;
use serde::{Deserialize, Serialize};

use crate::clock::duration_ms;

/// How many bytes of [sent](super::Context::send) messages an entity may have that are not delivered yet, before its
/// calls and alarms cannot send more.
pub const UNDELIVERED_BYTES_MAX: usize = 512 << 10;
/// The name of a [`Parcel`] as a message. No type has this name, so earlier versions refuse it.
pub(super) const PARCEL: &str = "phalanx/send";
/// For how long after a delivery its receipt is kept at least. No earlier attempt is under way for that long.
pub(super) const RECEIPT_KEPT_MS: u64 = 60_000;

const RETRY: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
const PARCEL_LETTERS_MAX: usize = 128;
/// What a letter, and again a lane, is charged besides its texts. It exceeds the encoded size.
const OVERHEAD_BYTES: usize = 56;

/// The name and the key of an entity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Address(pub String, pub String);

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the entity {} {:?}", self.0, self.1)
    }
}

/// An entity, and the id of its letter or alarm. While that is pending, its effects can be requested again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cause(pub Address, pub u64);

/// A message with its id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Letter(pub u64, pub Packed);

impl Letter {
    pub fn bytes(&self) -> usize {
        self.1.name().len() + self.1.body().len() + OVERHEAD_BYTES
    }
}

/// The oldest letters from one entity to another.
#[derive(Serialize, Deserialize)]
pub(super) struct Parcel {
    pub from: Address,
    pub letters: Vec<Letter>,
    /// How many earlier deliveries have had no success.
    pub failures: u32,
}

/// The reply to a [`Parcel`].
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Accepted {
    /// How many of its letters have taken effect.
    pub count: usize,
    /// Why the next has not. `None` if the receiver only lets other calls go first.
    pub problem: Option<String>,
}

/// The letters of one sender, by their receivers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Letters {
    lanes: BTreeMap<Address, Lane>,
    /// Their size, if it has been counted since the last removal.
    #[serde(skip)]
    bytes: Option<usize>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lane {
    letters: VecDeque<Letter>,
    /// When the delivery is repeated, unless it has succeeded by then.
    at_ms: u64,
    failures: u32,
    /// Whether a delivery should begin.
    #[serde(skip)]
    is_ready: bool,
    /// Whether the oldest letter has only waited for its turn so far, however often it was due.
    #[serde(skip)]
    is_untried: bool,
}

impl Lane {
    /// After a failure the oldest goes alone, so that the next failure is known to be its own.
    fn next_letters(&self) -> impl Iterator<Item = &Letter> {
        self.letters.iter().take(if self.failures > 0 && !self.is_untried { 1 } else { PARCEL_LETTERS_MAX })
    }

    pub fn parcel_bytes(&self) -> usize {
        self.next_letters().map(Letter::bytes).sum()
    }

    pub fn begin_delivery(&mut self, from: Address) -> Parcel {
        self.is_ready = false;
        let letters = self.next_letters().cloned().collect();
        let failures = if std::mem::take(&mut self.is_untried) { 0 } else { self.failures };
        Parcel { from, letters, failures }
    }
}

fn retry_ms(failures: u32, now_ms: u64) -> u64 {
    now_ms + duration_ms(RETRY.delay(failures, 0.0))
}

/// Returns what a lane to this receiver is charged.
pub(super) fn lane_bytes(Address(name, key): &Address) -> usize {
    name.len() + key.len() + OVERHEAD_BYTES
}

impl Letters {
    pub(super) fn add(&mut self, to: Address, letter: Letter, now_ms: u64) {
        if let Some(bytes) = &mut self.bytes {
            *bytes += letter.bytes() + if self.lanes.contains_key(&to) { 0 } else { lane_bytes(&to) };
        }

        let new = || Lane {
            letters: VecDeque::new(),
            at_ms: retry_ms(0, now_ms),
            failures: 0,
            is_ready: true,
            is_untried: true,
        };
        self.lanes.entry(to).or_insert_with(new).letters.push_back(letter);
    }

    /// Returns the time of each lane's next attempt.
    pub(super) fn retries_ms(&mut self) -> impl Iterator<Item = &mut u64> {
        self.lanes.values_mut().map(|lane| &mut lane.at_ms)
    }

    /// Makes the lanes ready whose time has come.
    pub(super) fn retry_due(&mut self, now_ms: u64) {
        for lane in self.lanes.values_mut().filter(|lane| lane.at_ms <= now_ms) {
            lane.failures = lane.failures.saturating_add(1);
            lane.at_ms = retry_ms(lane.failures, now_ms);
            lane.is_ready = true;
        }
    }

    pub(super) fn ready(&mut self) -> impl Iterator<Item = (&Address, &mut Lane)> {
        self.lanes.iter_mut().filter(|(_, lane)| lane.is_ready)
    }

    /// Removes the letters to a receiver up to the id `last`. Returns whether they had needed several attempts.
    pub(super) fn confirm(&mut self, to: &Address, last: u64, now_ms: u64) -> bool {
        let Some(lane) = self.lanes.get_mut(to) else { return false };
        let Some(position) = lane.letters.iter().position(|letter| letter.0 == last) else { return false };

        self.bytes = None;
        lane.letters.drain(..=position);
        lane.at_ms = retry_ms(0, now_ms);
        lane.is_ready = true;
        let had_failed = std::mem::take(&mut lane.failures) > 0;

        if lane.letters.is_empty() {
            self.lanes.remove(to);
        }
        had_failed
    }

    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = u64> {
        self.lanes.values().flat_map(|lane| &lane.letters).map(|letter| letter.0)
    }

    pub(super) fn next_retry_ms(&self) -> Option<u64> {
        self.lanes.values().map(|lane| lane.at_ms).min()
    }

    pub(super) fn bytes(&mut self) -> usize {
        let lanes = self.lanes.iter();
        let sizes = lanes.map(|(to, lane)| lane_bytes(to) + lane.letters.iter().map(Letter::bytes).sum::<usize>());
        *self.bytes.get_or_insert_with(|| sizes.sum())
    }
}
