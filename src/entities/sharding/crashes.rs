//! Decides whether a singleton, a replica or an actor of a tree keeps failing. [`Streak`] is pure.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::{Exit, ExitWatch, Pid};
use tokio::time::Instant;

use crate::clock::duration_ms;
use crate::report::FailingActor;

/// An actor keeps failing from this many failures in a row. Supervision exists for the occasional one.
const FAILURES_MIN: u32 = 3;
/// A run of this length ends a streak, as it resets the default backoff.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// An actor counts as recovered after twice its previous run, so that a slow crash loop shows without gaps, and no sooner
/// than this.
const RECOVERY_MIN: Duration = Duration::from_secs(10);

/// The consecutive failures of one actor.
#[derive(Default)]
pub(crate) struct Streak {
    /// `None` while it is not running.
    up_since: Option<Instant>,
    failures: Option<Failures>,
}

struct Failures {
    count: u32,
    last: Exit,
    last_at: Instant,
    /// For how long the last incarnation has run.
    ran: Duration,
}

impl Streak {
    pub fn started(&mut self, now: Instant) {
        self.up_since.get_or_insert(now);
    }

    pub fn exited(&mut self, exit: &Exit, now: Instant) {
        let ran = self.up_since.take().map_or(Duration::ZERO, |since| now - since);
        let earlier = self.failures.take().filter(|_| ran < STABLE_AFTER).map_or(0, |failures| failures.count);

        if is_failure(exit) {
            self.failures = Some(Failures { count: earlier.saturating_add(1), last: exit.clone(), last_at: now, ran });
        }
    }

    /// Returns a report if the actor keeps failing. It is `actor`, or a part of that which `part` describes.
    pub fn report(&self, name: &str, actor: &str, part: &str, now: Instant) -> Option<FailingActor> {
        let failures = self.failures.as_ref().filter(|failures| failures.count >= FAILURES_MIN)?;
        let recovery = (failures.ran * 2).clamp(RECOVERY_MIN, STABLE_AFTER);
        if self.up_since.is_some_and(|since| now >= since + recovery) {
            return None;
        }

        Some(FailingActor {
            name: name.to_owned(),
            actor: actor.to_owned(),
            ago_ms: duration_ms(now - failures.last_at),
            description: format!("{part} has failed {} times in a row, last with: {}", failures.count, failures.last),
        })
    }
}

/// A kill is no failure of the actor: it comes from a supervisor that stops, or from a lease that ends.
pub(crate) fn is_failure(exit: &Exit) -> bool {
    exit.is_abnormal() && *exit != Exit::Killed
}

/// The streak of a shard's one actor. It ends with the shard, so a singleton that moves leaves none behind.
#[derive(Default)]
pub(crate) struct Crashes {
    streak: Arc<Mutex<Streak>>,
    watch: Mutex<Option<ExitWatch>>,
}

impl Crashes {
    /// Watches the incarnation that is being created on this thread.
    pub fn watch_current(&self) {
        self.streak.lock().started(Instant::now());

        let streak = self.streak.clone();
        let watch = Pid::current().and_then(|pid| pid.on_exit(move |exit| streak.lock().exited(exit, Instant::now())));
        *self.watch.lock() = watch;
    }

    pub fn report(&self, name: &str, actor: &str) -> Option<FailingActor> {
        self.streak.lock().report(name, actor, actor, Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the streak after runs of these lengths that have all failed, and the time of the last failure.
    fn after(runs_s: &[u32]) -> (Streak, Instant) {
        let mut streak = Streak::default();
        let mut now = Instant::now();
        for run_s in runs_s {
            streak.started(now);
            now += SECOND * *run_s;
            streak.exited(&Exit::Error("boom".into()), now);
        }
        (streak, now)
    }

    fn is_failing(streak: &Streak, now: Instant) -> bool {
        streak.report("a", "a", "a", now).is_some()
    }

    #[test]
    fn three_failures_count_unless_a_stable_run_is_between_them() {
        for (runs_s, expected) in
            [(&[0, 0][..], false), (&[0, 0, 0], true), (&[900, 59, 59], true), (&[0, 0, 60], false)]
        {
            let (streak, now) = after(runs_s);
            assert_eq!(is_failing(&streak, now + STABLE_AFTER), expected, "{runs_s:?}");
        }
    }

    #[test]
    fn an_actor_recovers_once_it_has_clearly_outlasted_its_last_run() {
        for (run_s, recovery_s) in [(0, 10), (15, 30), (59, 60)] {
            let (mut streak, now) = after(&[run_s; 3]);
            streak.started(now);

            let recovered = now + SECOND * recovery_s;
            assert!(is_failing(&streak, recovered - SECOND) && !is_failing(&streak, recovered), "{run_s}");
        }
    }

    #[test]
    fn an_actor_that_is_stopped_is_not_failing() {
        for exit in [Exit::Normal, Exit::Ignore, Exit::Killed] {
            let (mut streak, now) = after(&[0; 3]);
            streak.exited(&exit, now);
            assert!(!is_failing(&streak, now), "{exit}");
        }
    }
}
