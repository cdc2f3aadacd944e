//! The backoff for replacing pods that finish although they should run. Without it, a node that rejects a pod would get
//! a new one at once, forever.
//!
//! Pure. Finished pods are deleted, so the store has no count of them, and a new leader starts with short delays, as in
//! Kubernetes. Used by the controllers whose pods each belong to one node or one ordinal.

use std::collections::HashMap;
use std::time::Duration;

use super::pods::clock::is_ahead;
use jiff::{SignedDuration, Timestamp};
use phalanx_actors::Backoff;

use super::reconcile::Key;

const PAUSES: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// A place's backoff resets after this long without a finished pod.
const FORGOTTEN_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// By workload and place: how many were replaced, and when the last one was.
#[derive(Debug, Default)]
pub struct Pauses {
    replaced: HashMap<(Key, String), (u32, Timestamp)>,
}

impl Pauses {
    /// When the finished pod in a place may be replaced. `None` means now, and counts as a replacement.
    pub fn replace(&mut self, set: &Key, place: &str, now: Timestamp) -> Option<Timestamp> {
        let (times, last) = self.replaced.entry((Key::clone(set), place.to_owned())).or_insert((0, now));
        if now.duration_since(*last) > FORGOTTEN_AFTER || is_ahead(*last, now) {
            *times = 0;
        }
        if let Some(before) = times.checked_sub(1) {
            let pause = SignedDuration::try_from(PAUSES.delay(before, 0.0)).unwrap_or(FORGOTTEN_AFTER);
            let due = last.checked_add(pause).unwrap_or(Timestamp::MAX);
            if due > now {
                return Some(due);
            }
        }
        (*times, *last) = (times.saturating_add(1), now);
        None
    }

    /// Forgets a deleted workload.
    pub fn forget(&mut self, set: &Key) {
        self.replaced.retain(|(of, _), _| of != set);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_replacement_is_immediate_and_later_ones_back_off() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let (set, mut pauses) = (Key::from("default/d"), Pauses::default());
        let mut replace = |second| pauses.replace(&set, "n", at(second));
        assert_eq!((replace(0), replace(0), replace(1)), (None, Some(at(1)), None));
        assert_eq!((replace(2), replace(3), replace(6)), (Some(at(3)), None, Some(at(7))));
        assert_eq!((replace(4000), replace(4000)), (None, Some(at(4001))));
        assert_eq!((replace(9), replace(9)), (None, Some(at(10))), "the clock was set back");
        assert_eq!(pauses.replace(&set, "m", at(0)), None, "each place for itself");
        pauses.forget(&set);
        assert_eq!(pauses.replace(&set, "n", at(4000)), None);
    }
}
