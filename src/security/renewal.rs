//! When what the cluster's authority has signed is made anew, and which of the authority's roots signs, is added and let go.
//!
//! ```text
//!   a certificate   ├──────── 40 % ─ due, give or take ─┼──────────── time to be off ────────────┤ ended
//!   the old root    ├────────────── 2/3 ──┼─ signs ─┼─ trusted ─┤ let go          (OVERLAP_DAYS each)
//!   the new root                          ├─ trusted ┼─ signs ──────────────────────────────────
//! ```
//! Whoever is given a certificate is told all roots of that moment. So a new root signs only when every certificate that was given
//! before it existed has ended: whoever still has one that counts trusts it, also who was off all the while, and nobody has to be
//! asked. For the same reason the old root is needed by nobody when the last certificate that it signed has ended.
//!
//! Pure: time is given. Must never let a root go that signed a certificate which still counts. Called by `authority`, `roots` and
//! `cluster`.

use std::sync::Arc;

use rustls::time_provider::{DefaultTimeProvider, TimeProvider};

use super::authority::NODE_CERT_DAYS;

/// Tells the wall clock's time. Tests bring their own.
pub type Clock = Arc<dyn TimeProvider>;

/// That of this machine.
pub fn system_clock() -> Clock {
    Arc::new(DefaultTimeProvider)
}

/// Seconds since the epoch; 0 when the clock cannot be read.
pub fn now_s(clock: &Clock) -> i64 {
    clock.current_time().and_then(|now| i64::try_from(now.as_secs()).ok()).unwrap_or_default()
}

const DAY_S: i64 = 86_400;
/// Part of its life after which a certificate is renewed, give or take a fifteenth. What is left then is how long a machine may be
/// off and still come back by itself: more than half a year of [`NODE_CERT_DAYS`], whenever it was switched off.
pub const RENEW_AFTER: f64 = 0.4;
/// This part of a life earlier to as much later, so that not all come at once. The transport keeps the same.
const RENEW_SPREAD: f64 = 1.0 / 15.0;
/// People are told when a certificate could not be renewed and less than this part of its life is left.
const SHORT_PART: i64 = 4;
/// Part of its life after which a root is followed by another: 2/3.
const ROOT_PARTS: (i64, i64) = (2, 3);
/// For how long a new root is known before it signs, and for how long the old one is trusted after that: a certificate's life, and a month
/// for clocks that differ and servers that are late.
const OVERLAP_DAYS: i64 = NODE_CERT_DAYS + 30;

/// From when until when a certificate counts, both included, in seconds since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
    /// Its first second.
    pub begins_s: i64,
    /// Its last second.
    pub ends_s: i64,
}

impl Life {
    fn length_s(self) -> i64 {
        self.ends_s.saturating_sub(self.begins_s)
    }

    /// Whether it does not count any more.
    pub fn has_ended(self, now_s: i64) -> bool {
        now_s > self.ends_s
    }

    /// Whether it is time to renew it. `dice` is from 0 to 1 and stays the same for one certificate.
    pub fn is_due(self, now_s: i64, dice: f64) -> bool {
        let part = RENEW_AFTER + RENEW_SPREAD * (2.0 * dice - 1.0);
        // Whole seconds: the loss of precision is below one for every certificate.
        now_s >= self.begins_s.saturating_add((self.length_s() as f64 * part) as i64)
    }

    /// Whether a clock that was ahead has signed it: it does not count yet, and its root does. Where that does not either, it is this clock that
    /// is behind.
    pub fn is_ahead(self, root: Life, now_s: i64) -> bool {
        (root.begins_s..self.begins_s).contains(&now_s)
    }

    /// Whether people must be told that it was not renewed.
    pub fn runs_short(self, now_s: i64) -> bool {
        self.ends_s.saturating_sub(now_s) < self.length_s() / SHORT_PART
    }
}

/// One root of the authority in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stage {
    /// Its certificate's.
    pub life: Life,
    /// Since when those who are given a certificate are told of it.
    pub since_s: i64,
}

/// What is to be done with the roots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RootStep {
    /// The newest has ended, since the whole cluster was off for years: it is signed anew, with its own key and name, so that those who trust
    /// it go on.
    Prolong,
    /// The newest has lived for most of its time: another one is made, and trusted beside it.
    Add,
    /// Nobody needs the oldest any more.
    Drop,
}

/// From when on `new` signs instead of `old`.
fn takes_over_s(old: &Stage, new: &Stage) -> i64 {
    // One that came late does so when half of the old one's time is over: certificates do not outlive their root, so that by then all that
    // are renewed in time have been given anew.
    let rest_s = old.life.ends_s.saturating_sub(new.since_s).max(0);
    new.since_s.saturating_add((OVERLAP_DAYS * DAY_S).min(rest_s / 2))
}

/// Which of the roots, oldest first, signs now.
pub fn signing(roots: &[Stage], now_s: i64) -> usize {
    let takes_over = |pair: &[Stage]| takes_over_s(&pair[0], &pair[1]) <= now_s;
    roots.windows(2).rposition(takes_over).map_or(0, |older| older + 1)
}

/// Since when a root counts as known that is to sign from now on, whatever the one before it is: because all have been asked. A day more than it
/// takes, for servers whose clocks are behind.
pub fn known_for_long_s(now_s: i64) -> i64 {
    now_s.saturating_sub((OVERLAP_DAYS + 1) * DAY_S)
}

/// What is to be done with the roots, oldest first, now.
pub fn root_step(roots: &[Stage], now_s: i64) -> Option<RootStep> {
    let newest = roots.last()?;
    if newest.life.has_ended(now_s) {
        return Some(RootStep::Prolong);
    }
    let (parts, of) = ROOT_PARTS;
    if now_s >= newest.life.begins_s.saturating_add(newest.life.length_s() / of * parts) {
        return Some(RootStep::Add);
    }
    let [old, new, ..] = roots else { return None };
    let unneeded_s = takes_over_s(old, new).saturating_add(OVERLAP_DAYS * DAY_S);
    (now_s >= unneeded_s || old.life.has_ended(now_s)).then_some(RootStep::Drop)
}

#[cfg(test)]
mod tests;
