//! The schedule of certificate renewal. A certificate is renewed after a fraction of its lifetime (two thirds by
//! default, with jitter), with retries until that succeeds. A certificate that is not valid yet was signed by a clock
//! that was ahead, and is renewed immediately.
//!
//! Pure: the loop in `credentials` supplies the time and the random numbers.
//!
//! ```text
//!  issued ─────────────── 60 % ──due── 73 % ── retries, 1 s doubling, at most 10 min ──► expires ── retries go on
//! ```

use std::time::Duration;

use phalanx_actors::Backoff;

/// The default fraction of its lifetime after which a certificate is renewed. Kubelets renew at 70 to 90%, and SPIRE
/// agents at 50%.
pub(crate) const RENEW_AFTER: f64 = 2.0 / 3.0;

/// The jitter in each direction, as a fraction of the lifetime, so that nodes started together do not renew together.
const JITTER: f64 = 1.0 / 15.0;

/// The delay after the first failed attempt. It doubles with each failure.
pub(crate) const RETRY_INITIAL_SECS: u64 = 1;

/// The maximum delay between attempts.
pub(crate) const RETRY_MAX_SECS: u64 = 600;

/// Before expiry, a delay is at most the remaining time divided by this, so that the last attempts come close to
/// expiry.
const RETRY_PART_OF_REST: u64 = 8;

/// A certificate's validity period, inclusive, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Window {
    pub(crate) not_before_secs: u64,
    pub(crate) not_after_secs: u64,
}

/// The action that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Request a new identity. `first` is set on the first attempt.
    Renew { first: bool },
    /// The certificate has expired. Reported once.
    Expired,
}

/// The renewal of one certificate.
#[derive(Clone, Debug)]
pub(crate) struct Renewal {
    window: Window,
    /// The fraction of the lifetime after which renewal is due.
    after: f64,
    due_secs: u64,
    /// The earliest time for the next attempt.
    rests_until_secs: u64,
    failures: u32,
    /// Whether an attempt is in progress.
    asking: bool,
    expired: bool,
}

impl Renewal {
    /// `after` and `chance` are from 0 to 1.
    pub(crate) fn new(window: Window, after: f64, now_secs: u64, chance: f64) -> Self {
        let life = window.not_after_secs.saturating_sub(window.not_before_secs);
        let part = after + JITTER * (2.0 * chance - 1.0);
        // The rounding error is below one second for any certificate.
        let due_secs = window.not_before_secs.saturating_add((life as f64 * part) as u64);
        Self {
            window,
            after,
            due_secs,
            // Avoid a busy loop if a certificate is already due when it is issued.
            rests_until_secs: now_secs.saturating_add(RETRY_INITIAL_SECS),
            failures: 0,
            asking: false,
            expired: false,
        }
    }

    pub(crate) fn window(&self) -> Window {
        self.window
    }

    /// Returns the schedule for a new certificate, with the same settings.
    pub(crate) fn of(&self, window: Window, now_secs: u64, chance: f64) -> Self {
        Self::new(window, self.after, now_secs, chance)
    }

    /// Returns the action that is due. End an attempt with [`failed`](Self::failed) or by replacing this `Renewal`.
    pub(crate) fn poll(&mut self, now_secs: u64) -> Option<Step> {
        if now_secs > self.window.not_after_secs && !self.expired {
            self.expired = true;
            return Some(Step::Expired);
        }
        let is_due = now_secs >= self.due_secs || now_secs < self.window.not_before_secs;
        // A delay above the maximum means that the clock was set back, so ignore it.
        let rests = (1..=RETRY_MAX_SECS).contains(&self.rests_until_secs.saturating_sub(now_secs));
        if self.asking || rests || !is_due {
            return None;
        }
        self.asking = true;
        Some(Step::Renew { first: self.failures == 0 })
    }

    /// Records a failed attempt and returns the delay until the next one, in seconds.
    pub(crate) fn failed(&mut self, now_secs: u64, chance: f64) -> u64 {
        let rest = self.window.not_after_secs.saturating_sub(now_secs) / RETRY_PART_OF_REST;
        let most = if rest == 0 { RETRY_MAX_SECS } else { RETRY_MAX_SECS.min(rest) };
        let pauses = Backoff::doubling(Duration::from_secs(RETRY_INITIAL_SECS), Duration::from_secs(most));
        let pause = Backoff { jitter: 0.5, ..pauses }.delay(self.failures, chance);
        let pause = pause.as_secs_f64().ceil() as u64;
        self.failures = self.failures.saturating_add(1);
        self.asking = false;
        self.rests_until_secs = now_secs.saturating_add(pause);
        pause
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: u64 = 24 * 3_600;

    fn window(life_secs: u64) -> Window {
        Window { not_before_secs: 1_000, not_after_secs: 1_000 + life_secs }
    }

    /// Runs until `end_secs`, with an issuer that works from `issuer_from_secs` on. Returns the times of all attempts.
    fn run(life_secs: u64, issuer_from_secs: u64, end_secs: u64, chance: f64) -> (Vec<u64>, bool, Option<u64>) {
        let mut renewal = Renewal::new(window(life_secs), RENEW_AFTER, 1_000, chance);
        let (mut attempts, mut expired) = (vec![], None);
        let mut now = 1_000;
        while now < end_secs {
            match renewal.poll(now) {
                Some(Step::Renew { .. }) => {
                    attempts.push(now);
                    if now >= issuer_from_secs {
                        return (attempts, true, expired);
                    }
                    renewal.failed(now, chance);
                }
                Some(Step::Expired) => {
                    assert_eq!(expired.replace(now), None, "said twice");
                    continue;
                }
                None => {}
            }
            now += 1;
        }
        (attempts, false, expired)
    }

    #[test]
    fn renewal_is_due_at_about_two_thirds_of_lifetime() {
        for (chance, part) in [(0.0, 0.6), (0.5, 2.0 / 3.0), (1.0, 11.0 / 15.0)] {
            let (attempts, renewed, expired) = run(DAY, 0, 2 * DAY, chance);
            let wanted = 1_000 + (DAY as f64 * part) as u64;
            assert_eq!((renewed, expired), (true, None));
            assert!(attempts.len() == 1 && attempts[0].abs_diff(wanted) <= 1, "{attempts:?}, not {wanted}");
        }
    }

    #[test]
    fn unavailable_issuer_is_retried_with_backoff_even_past_expiry() {
        let end = 1_000 + DAY;
        let (attempts, renewed, expired) = run(DAY, u64::MAX, end + DAY, 0.5);
        assert_eq!((renewed, expired), (false, Some(end + 1)));
        let pauses: Vec<u64> = attempts.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(pauses[..4], [1, 2, 3, 6]);
        assert!(pauses.iter().all(|pause| *pause <= RETRY_MAX_SECS));
        // About 65 attempts in the last third, which does not overload an issuer.
        let before = attempts.iter().filter(|at| **at <= end).count();
        assert!((40..150).contains(&before), "{before}");
        assert!(attempts.iter().any(|at| (end - 10..=end).contains(at)), "no attempt just before the end");
        assert!(attempts.iter().any(|at| *at > end + DAY - 2 * RETRY_MAX_SECS), "gave up after the end");
    }

    #[test]
    fn certificate_due_at_issuance_does_not_cause_busy_loop() {
        let old = Window { not_before_secs: 0, not_after_secs: 100 };
        let mut renewal = Renewal::new(old, RENEW_AFTER, 90, 0.5);
        assert_eq!(renewal.poll(90), None);
        assert_eq!(renewal.poll(91), Some(Step::Renew { first: true }));
        // One attempt at a time.
        assert_eq!(renewal.poll(95), None);
    }

    #[test]
    fn clock_that_was_ahead_delays_no_attempt() {
        let ahead = 1_000 * DAY;
        let signed = Window { not_before_secs: ahead, not_after_secs: ahead + DAY };
        let mut renewal = Renewal::new(signed, RENEW_AFTER, ahead, 0.5);
        assert_eq!(renewal.poll(DAY), Some(Step::Renew { first: true }), "nobody takes it yet");
        let pause = renewal.failed(DAY, 0.5);
        assert_eq!((renewal.poll(DAY), renewal.poll(DAY + pause)), (None, Some(Step::Renew { first: false })));

        let mut renewal = Renewal::new(window(DAY), RENEW_AFTER, 1_000, 0.5);
        assert_eq!(renewal.poll(ahead), Some(Step::Expired));
        assert_eq!(renewal.poll(ahead), Some(Step::Renew { first: true }));
        renewal.failed(ahead, 0.5);
        assert_eq!(renewal.poll(DAY), Some(Step::Renew { first: false }), "it is due, and its pause was of that clock");
    }

    proptest! {
        #[test]
        fn renewal_succeeds_if_issuer_returns_before_expiry(
            life in 60u64..100_000, back in 0.0f64..0.85, chance in 0.0f64..1.0,
        ) {
            let back_at = 1_000 + (life as f64 * back) as u64;
            let (_, renewed, expired) = run(life, back_at, 1_000 + 2 * life, chance);
            prop_assert!(renewed && expired.is_none());
        }

        #[test]
        fn renewal_tolerates_any_validity_window_or_clock(from in any::<u64>(), to in any::<u64>(), now in any::<u64>(), chance in 0.0f64..1.0) {
            let window = Window { not_before_secs: from, not_after_secs: to };
            let mut renewal = Renewal::new(window, RENEW_AFTER, now, chance);
            for _ in 0..70 {
                let _ = renewal.poll(now);
                prop_assert!(renewal.failed(now, chance) >= RETRY_INITIAL_SECS);
            }
        }
    }
}
