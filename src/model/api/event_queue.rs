//! The queue in which events wait to be sent or written. It merges repeats, and hands out first occurrences before them.
//!
//! ```text
//!   push ─┬─ equal to a waiting event ──▶ added to its count
//!         ├─ a first occurrence ────────▶ firsts, by namespace ──┬──▶ take
//!         └─ a repeat ──────────────────▶ repeats, by due time ──┘
//! ```
//! Events are *similar* if they have the same object, source, type and reason, and their messages agree up to the first
//! colon or digit. The first `PROMPT_MAX` are due at once. Later ones are due after a pause that grows with the time
//! for which they have recurred, so an endless failure costs few writes. As in client-go, similar events with ever new
//! messages are combined into one, which has the newest message.
//!
//! Pure: times are durations since any fixed instant. Both the nodes and the leader use it.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{BuildHasher, Hash, RandomState};
use std::time::Duration;

use crate::cause::Cause;

/// Ends the message of a combined event. Readers recognize a message by its start, so that stays as it is.
pub const COMBINED: &str = " (combined from similar events)";
/// The maximum message length in characters, as in Kubernetes.
const MESSAGE_CHARS_MAX: usize = 1_024;
/// The number of similar events that are due at once.
const PROMPT_MAX: u32 = 10;
/// The number of different messages after which similar events are combined.
const MESSAGES_MAX: usize = 10;
/// An event that comes this long after the previous similar one is never combined.
const RARE: Duration = Duration::from_secs(30);
/// Pauses grow for this long, and similar events are forgotten after they have stopped for this long.
const MEMORY: Duration = Duration::from_secs(600);
/// The number of waiting repeats at which further ones are dropped. Those above half of it are due early.
const REPEATS_MAX: usize = 8_192;
/// The size of a generation of [`Topics`]. A topic that is forgotten early starts again without pauses.
const TOPICS_MAX: usize = 8_192;

/// An event that can wait in an [`EventQueue`].
pub trait Queued {
    /// The namespace of its object.
    fn namespace(&self) -> &str;

    /// Its object, source, type and reason.
    fn subject(&self) -> impl Hash;

    fn message_mut(&mut self) -> &mut String;

    /// Adds the count of a later event, and takes its time and its message.
    fn merge(&mut self, later: Self);
}

/// Who holds repeats back. The leader's pauses are shorter, so that counts wait on the nodes and survive its death.
#[derive(Clone, Copy, Debug)]
pub enum Holder {
    Node,
    Leader,
}

impl Holder {
    /// The pause between two repeats of an event that has recurred for this long.
    fn pause(self, age: Duration) -> Duration {
        match self {
            Holder::Node => age.min(MEMORY) / 10,
            Holder::Leader => age.min(MEMORY) / 20,
        }
    }
}

/// The part of a message that distinguishes an event from others with the same subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Wording<'a> {
    Exact(&'a str),
    /// The start that the combined messages share.
    Combined(&'a str),
}

impl<'a> Wording<'a> {
    pub fn of(message: &'a str) -> Self {
        message.strip_suffix(COMBINED).map_or(Wording::Exact(message), |own| Wording::Combined(opening(own)))
    }
}

/// A hash of an event's subject and wording. Few are kept, so collisions are negligible.
type Series = u64;

/// A bounded queue of events.
pub struct EventQueue<E> {
    holder: Holder,
    firsts_max: usize,
    /// A random hash key, so that messages cannot be crafted to collide.
    secret: RandomState,
    waiting: HashMap<Series, E>,
    /// The first occurrences of each namespace, oldest first. No list is empty.
    firsts: BTreeMap<String, VecDeque<Series>>,
    repeats: BTreeSet<(Duration, Series)>,
    topics: Topics,
    /// The number of events that were queued by [`EventQueue::push_unique`].
    unique: u64,
}

impl<E: Queued> EventQueue<E> {
    /// When more than `firsts_max` first occurrences wait, the namespace that has the most loses its oldest.
    pub fn new(holder: Holder, firsts_max: usize) -> Self {
        Self {
            holder,
            firsts_max,
            secret: RandomState::new(),
            waiting: HashMap::new(),
            firsts: BTreeMap::new(),
            repeats: BTreeSet::new(),
            topics: Topics::default(),
            unique: 0,
        }
    }

    /// Queues an event. Returns the one that was dropped, if the queue is full.
    pub fn push(&mut self, mut event: E, now: Duration) -> Option<E> {
        let mut message = std::mem::take(event.message_mut());
        let was_combined = message.ends_with(COMBINED);
        if was_combined {
            message.truncate(message.len() - COMBINED.len());
        }
        shorten(&mut message, MESSAGE_CHARS_MAX);

        let subject = self.secret.hash_one(event.subject());
        let topic = self.topics.recall(self.secret.hash_one((subject, opening(&message))), now);
        let novelty = if was_combined { Novelty::Combined } else { topic.novelty(self.secret.hash_one(&message), now) };
        topic.occurrences = topic.occurrences.saturating_add(1);
        topic.last_at = now;
        if novelty == Novelty::Combined {
            shorten(&mut message, MESSAGE_CHARS_MAX - COMBINED.len());
            message.push_str(COMBINED);
        }

        let series = self.secret.hash_one((subject, Wording::of(&message)));
        *event.message_mut() = message;
        if let Some(waiting) = self.waiting.get_mut(&series) {
            waiting.merge(event);
            return None;
        }
        if novelty == Novelty::First {
            return self.push_first(series, event);
        }
        if self.repeats.len() >= REPEATS_MAX {
            return Some(event);
        }

        self.repeats.insert((topic.schedule(self.holder, now), series));
        self.waiting.insert(series, event);
        None
    }

    /// Like [`EventQueue::push`], for an event that must be neither merged nor held back.
    pub fn push_unique(&mut self, mut event: E) -> Option<E> {
        shorten(event.message_mut(), MESSAGE_CHARS_MAX);
        self.unique += 1;
        self.push_first(self.secret.hash_one(self.unique), event)
    }

    /// Removes up to `max` events that are due: first occurrences, for which the namespaces take turns, and then
    /// repeats. Those fill at most a quarter of a batch, so that it does not delay the next one for long.
    pub fn take(&mut self, max: usize, now: Duration) -> Vec<E> {
        let mut repeats = Vec::new();
        while repeats.len() < max / 4 && self.next_repeat().is_some_and(|due| due <= now) {
            repeats.extend(self.repeats.pop_first().map(|(_, series)| series));
        }

        let room = max - repeats.len();
        let mut batch = Vec::new();
        while batch.len() < room && !self.firsts.is_empty() {
            let turns = self.firsts.values_mut().take(room - batch.len());
            batch.extend(turns.filter_map(VecDeque::pop_front));
            self.firsts.retain(|_, firsts| !firsts.is_empty());
        }

        batch.iter().chain(&repeats).filter_map(|series| self.waiting.remove(series)).collect()
    }

    /// When the next repeat is due.
    pub fn next_repeat(&self) -> Option<Duration> {
        let is_crowded = self.repeats.len() > REPEATS_MAX / 2;
        self.repeats.first().map(|(due, _)| if is_crowded { Duration::ZERO } else { *due })
    }

    fn push_first(&mut self, series: Series, event: E) -> Option<E> {
        self.firsts.entry(event.namespace().to_owned()).or_default().push_back(series);
        self.waiting.insert(series, event);
        if self.waiting.len() - self.repeats.len() <= self.firsts_max {
            return None;
        }

        let dropped = self.firsts.values_mut().max_by_key(|firsts| firsts.len())?.pop_front()?;
        self.firsts.retain(|_, firsts| !firsts.is_empty());
        self.waiting.remove(&dropped)
    }
}

/// How a message relates to those of earlier similar events.
#[derive(Clone, Copy, PartialEq)]
enum Novelty {
    First,
    Repeat,
    Combined,
}

/// What is known about a set of similar events.
#[derive(Default)]
struct Topic {
    first_at: Duration,
    last_at: Duration,
    /// When its newest repeat is or was due.
    due_at: Duration,
    occurrences: u32,
    /// The hashes of the messages that have an event of their own, oldest first.
    messages: Vec<u64>,
}

impl Topic {
    /// Classifies a message, and remembers it if it gets an event of its own.
    fn novelty(&mut self, message: u64, now: Duration) -> Novelty {
        if self.messages.contains(&message) {
            return Novelty::Repeat;
        }
        if self.messages.len() >= MESSAGES_MAX {
            if now.saturating_sub(self.last_at) < RARE {
                return Novelty::Combined;
            }
            self.messages.remove(0);
        }

        self.messages.push(message);
        Novelty::First
    }

    /// Returns when a new repeat is due.
    fn schedule(&mut self, holder: Holder, now: Duration) -> Duration {
        if self.occurrences <= PROMPT_MAX {
            self.due_at = now;
        } else if self.due_at <= now {
            let earliest = now.max(self.due_at + holder.pause(now.saturating_sub(self.first_at)));
            // Whole seconds, so that the repeats of all objects share few batches.
            self.due_at = Duration::from_secs(earliest.as_secs() + 1);
        }
        self.due_at
    }
}

/// The recent topics, in two generations. When a new generation begins, those that the last one did not use are freed.
#[derive(Default)]
struct Topics {
    current: HashMap<u64, Topic>,
    previous: HashMap<u64, Topic>,
    began_at: Duration,
}

impl Topics {
    fn recall(&mut self, key: u64, now: Duration) -> &mut Topic {
        if self.current.len() >= TOPICS_MAX || now.saturating_sub(self.began_at) >= MEMORY {
            self.previous = std::mem::take(&mut self.current);
            self.began_at = now;
        }

        let known = self.current.remove(&key).or_else(|| self.previous.remove(&key));
        let known = known.filter(|topic| now.saturating_sub(topic.last_at) < MEMORY);
        self.current.entry(key).or_insert(known.unwrap_or_else(|| Topic { first_at: now, ..Topic::default() }))
    }
}

/// The start of a message, before the details that may vary: `Readiness probe failed`.
fn opening(message: &str) -> &str {
    message.split(|character: char| character == ':' || character.is_ascii_digit()).next().unwrap_or_default()
}

fn shorten(message: &mut String, chars_max: usize) {
    if message.chars().nth(chars_max).is_some() {
        *message = Cause::shorten(message, chars_max);
    }
}

#[cfg(test)]
mod tests;
