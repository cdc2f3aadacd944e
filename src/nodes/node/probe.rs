//! Schedules startup, readiness and liveness probes, and interprets their results.
//!
//! Pure: it takes results and times, and returns verdicts and delays. `prober` executes the probes, and the Container
//! actor drives both.
//!
//! In addition to Kubernetes' schedule (`initialDelaySeconds` + k * `periodSeconds`), a startup or readiness probe that
//! has not succeeded yet is retried early, with a growing delay. A server that needs 30 ms to listen then becomes Ready
//! without waiting a whole period. Early retries can succeed, but never count as failures. Probes over the network
//! are cheap, so theirs go on until the first success: see `ProbeState::spaced_by_age`.
use std::time::Duration;

use k8s_openapi::api::core::v1::Probe;
use phalanx_actors::Backoff;
pub use phalanx_pods::probes::ProbeKind;

/// The backoff of early retries.
const EAGER: Backoff = Backoff::doubling(Duration::from_millis(10), Duration::from_secs(1));
/// The maximum number of early retries. After that, only the regular schedule applies.
const EAGER_TRIES_MAX: u32 = 7;
/// The container's age over the pause between two early probes. That makes about 50 of them in ten seconds.
const AGE_PER_PAUSE: u32 = 8;

/// The times and thresholds of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTimes {
    pub initial_delay: Duration,
    pub period: Duration,
    pub timeout: Duration,
    pub success_threshold: u32,
    pub failure_threshold: u32,
}

impl From<&Probe> for ProbeTimes {
    fn from(probe: &Probe) -> Self {
        let positive = |value: Option<i32>, default: u32| match value.and_then(|value| u32::try_from(value).ok()) {
            Some(value @ 1..) => value,
            _ => default,
        };
        Self {
            initial_delay: Duration::from_secs(positive(probe.initial_delay_seconds, 0).into()),
            period: Duration::from_secs(positive(probe.period_seconds, 10).into()),
            timeout: Duration::from_secs(positive(probe.timeout_seconds, 1).into()),
            success_threshold: positive(probe.success_threshold, 1),
            failure_threshold: positive(probe.failure_threshold, 3),
        }
    }
}

/// The effect of one probe result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The new verdict, if this result changed it.
    pub changed: Option<bool>,
    /// Whether to report a failure as an event.
    pub report: bool,
    /// When to probe next. `None` means never again in this run of the container.
    pub next: Option<Duration>,
}

/// One probe of one run of a container. Times are since the container started.
#[derive(Clone, Copy, Debug)]
pub struct ProbeState {
    kind: ProbeKind,
    times: ProbeTimes,
    verdict: Option<bool>,
    last: Option<bool>,
    run: u32,
    /// The next regular probe time.
    tick: Duration,
    /// The number of early retries so far.
    eager: u32,
    is_spaced_by_age: bool,
    /// Whether the pending probe is such an early one, which may end after a regular one became due.
    is_early: bool,
}

impl ProbeState {
    /// `verdict` is assumed until the first result, for example after an agent restart.
    pub fn new(kind: ProbeKind, times: ProbeTimes, verdict: Option<bool>) -> Self {
        let verdict = verdict.or(match kind {
            ProbeKind::Startup => None,
            ProbeKind::Readiness => Some(false),
            ProbeKind::Liveness => Some(true),
        });
        let eager = if kind == ProbeKind::Liveness || verdict == Some(true) { EAGER_TRIES_MAX } else { 0 };
        Self {
            kind,
            times,
            verdict,
            last: None,
            run: 0,
            tick: times.initial_delay,
            eager,
            is_spaced_by_age: false,
            is_early: false,
        }
    }

    /// Retries early for as long as the container starts, so that the wait adds only a fraction to its starting time.
    pub(crate) fn spaced_by_age(self) -> Self {
        Self { is_spaced_by_age: true, ..self }
    }

    /// How long until the first probe of a container that started `since` ago.
    pub fn first(&self, since: Duration) -> Duration {
        self.times.initial_delay.saturating_sub(since)
    }

    pub fn timeout(&self) -> Duration {
        self.times.timeout
    }

    /// Records a probe that could not be executed and ended `since` after the container's start. As in the kubelet, it
    /// does not count.
    pub fn unknown(&mut self, since: Duration) -> Outcome {
        let report = self.on_tick(since);
        Outcome { changed: None, report, next: Some(self.next_delay(since)) }
    }

    /// Returns whether a regular probe was due, and if so advances the schedule.
    fn on_tick(&mut self, since: Duration) -> bool {
        let on_tick = since >= self.tick && !self.is_early;
        if on_tick {
            // A probe that takes longer than a period skips ticks instead of catching up.
            let periods = (since - self.tick).as_millis() / self.times.period.as_millis().max(1) + 1;
            let ahead = self.times.period.saturating_mul(u32::try_from(periods).unwrap_or(u32::MAX));
            self.tick = self.tick.saturating_add(ahead);
        }
        on_tick
    }

    /// Records the result of a probe that ended `since` after the container's start.
    pub fn result(&mut self, success: bool, since: Duration) -> Outcome {
        let on_tick = self.on_tick(since);
        if success {
            self.eager = EAGER_TRIES_MAX;
        }
        let counts = success || on_tick;
        if counts {
            self.run = if self.last == Some(success) { self.run.saturating_add(1) } else { 1 };
            self.last = Some(success);
        }
        let threshold = if success { self.times.success_threshold } else { self.times.failure_threshold };
        let reached = counts && self.run >= threshold && (success || !self.is_too_young_to_end(since));
        let changed = (reached && self.verdict != Some(success)).then_some(success);
        if reached {
            self.verdict = Some(success);
        }
        let over = match self.kind {
            ProbeKind::Startup => reached,
            ProbeKind::Liveness => reached && !success,
            ProbeKind::Readiness => false,
        };
        Outcome { changed, report: !success && counts, next: (!over).then(|| self.next_delay(since)) }
    }

    /// A kubelet's first probe comes up to a period after the initial delay, and charts rely on that time. So no probe
    /// ends a container before the latest moment at which a kubelet's would.
    fn is_too_young_to_end(&self, since: Duration) -> bool {
        let periods = self.times.period.saturating_mul(self.times.failure_threshold);
        self.kind != ProbeKind::Readiness && since < self.times.initial_delay.saturating_add(periods)
    }

    fn next_delay(&mut self, since: Duration) -> Duration {
        let regular = self.tick.saturating_sub(since);
        if self.is_spaced_by_age {
            let pause = (since / AGE_PER_PAUSE).max(EAGER.delay(0, 0.0));
            self.is_early = self.eager < EAGER_TRIES_MAX && pause < regular;
            return if self.is_early { pause } else { regular };
        }

        let pause = EAGER.delay(self.eager, 0.0);
        if self.eager >= EAGER_TRIES_MAX || pause >= regular {
            return regular;
        }
        self.eager += 1;
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEC: Duration = Duration::from_secs(1);

    fn times(initial: u64, period: u64, success: u32, failure: u32) -> ProbeTimes {
        ProbeTimes {
            initial_delay: SEC * initial as u32,
            period: SEC * period as u32,
            timeout: SEC,
            success_threshold: success,
            failure_threshold: failure,
        }
    }

    /// Runs a probe whose target is up in the given spans; gives the times (ms) of verdict changes.
    fn changes(kind: ProbeKind, times: ProbeTimes, up: impl Fn(u64) -> bool, until_ms: u64) -> Vec<(u64, bool)> {
        changes_of(ProbeState::new(kind, times, None), up, until_ms)
    }

    fn changes_of(mut state: ProbeState, up: impl Fn(u64) -> bool, until_ms: u64) -> Vec<(u64, bool)> {
        let mut now = state.first(Duration::ZERO);
        let mut seen = Vec::new();
        while now.as_millis() as u64 <= until_ms {
            let outcome = state.result(up(now.as_millis() as u64), now);
            seen.extend(outcome.changed.map(|verdict| (now.as_millis() as u64, verdict)));
            match outcome.next {
                Some(delay) => now += delay.max(Duration::from_millis(1)),
                None => break,
            }
        }
        seen
    }

    #[test]
    fn fast_starting_server_becomes_ready_quickly() {
        let ready = changes(ProbeKind::Readiness, times(0, 10, 1, 3), |ms| ms >= 40, 30_000);
        assert_eq!(ready.len(), 1);
        assert!((40..=80).contains(&ready[0].0), "{ready:?}");
        assert_eq!(changes(ProbeKind::Readiness, times(0, 10, 1, 3), |_| true, 30_000), [(0, true)]);
        let slow = changes(ProbeKind::Readiness, times(5, 10, 1, 3), |_| true, 30_000);
        assert_eq!(slow, [(5_000, true)], "never before the initial delay");
    }

    #[test]
    fn a_network_probe_adds_at_most_an_eighth_to_the_starting_time() {
        for kind in [ProbeKind::Startup, ProbeKind::Readiness] {
            let delayed_by = |seconds| ProbeState::new(kind, times(seconds, 10, 1, 30), None).spaced_by_age();

            for listens_ms in [100, 1_500, 4_000, 10_001, 45_000] {
                let seen = changes_of(delayed_by(0), |ms| ms >= listens_ms, 100_000);
                assert!(matches!(seen[..], [(at, true)] if at <= listens_ms * 9 / 8), "{listens_ms}: {seen:?}");
            }
            assert_eq!(changes_of(delayed_by(5), |_| true, 100_000), [(5_000, true)]);
        }
    }

    #[test]
    fn early_network_probes_never_count_as_failures() {
        let state = |kind| ProbeState::new(kind, times(0, 10, 1, 2), None).spaced_by_age();
        for kind in [ProbeKind::Startup, ProbeKind::Liveness] {
            assert_eq!(changes_of(state(kind), |_| false, 100_000), [(20_000, false)]);
        }

        let mut slow = state(ProbeKind::Startup);
        slow.result(false, Duration::ZERO);
        assert_eq!(slow.result(false, SEC * 11), Outcome { changed: None, report: false, next: Some(Duration::ZERO) });

        let mut ready = state(ProbeKind::Readiness);
        assert_eq!(ready.result(true, SEC).next, Some(SEC * 9));
        assert_eq!(ready.result(false, SEC * 10).next, Some(SEC * 10));
    }

    #[test]
    fn readiness_is_lost_after_the_failure_threshold_and_comes_back() {
        let up = |ms: u64| !(20_500..50_500).contains(&ms);
        let seen = changes(ProbeKind::Readiness, times(0, 5, 1, 3), up, 100_000);
        assert_eq!(seen, [(0, true), (35_000, false), (55_000, true)]);
    }

    #[test]
    fn liveness_fails_at_threshold_and_stops_probing() {
        let seen = changes(ProbeKind::Liveness, times(2, 3, 1, 3), |ms| ms < 9_000, 1_000_000);
        assert_eq!(seen, [(17_000, false)]);
        assert_eq!(changes(ProbeKind::Liveness, times(0, 1, 1, 1), |_| true, 20_000), []);
    }

    #[test]
    fn slow_starter_gets_the_time_that_a_kubelet_can_give_it() {
        assert_eq!(changes(ProbeKind::Liveness, times(0, 10, 1, 1), |ms| ms > 2_000, 100_000), []);
        assert_eq!(changes(ProbeKind::Liveness, times(15, 10, 1, 3), |ms| ms > 40_000, 100_000), []);
        assert_eq!(changes(ProbeKind::Liveness, times(15, 10, 1, 3), |_| false, 100_000), [(45_000, false)]);
    }

    #[test]
    fn startup_probe_allows_threshold_times_period_ignoring_extra_tries() {
        let dead = changes(ProbeKind::Startup, times(0, 10, 1, 3), |_| false, 1_000_000);
        assert_eq!(dead, [(30_000, false)]);
        let alive = changes(ProbeKind::Startup, times(0, 10, 1, 3), |ms| ms > 15_000, 1_000_000);
        assert_eq!(alive, [(20_000, true)]);
    }

    #[test]
    fn probe_that_cannot_run_is_not_counted() {
        let mut state = ProbeState::new(ProbeKind::Liveness, times(0, 10, 1, 2), None);
        assert_eq!(state.result(false, Duration::ZERO).changed, None);
        for tick in 1..9 {
            let outcome = Outcome { changed: None, report: true, next: Some(SEC * 10) };
            assert_eq!(state.unknown(SEC * 10 * tick), outcome);
        }
        assert_eq!(state.result(false, SEC * 90).changed, Some(false), "the second failure in a row");
        let mut state = ProbeState::new(ProbeKind::Startup, times(0, 10, 1, 1), None);
        assert!(state.unknown(Duration::ZERO).next.unwrap() < SEC, "a slow starter is asked again soon");
    }

    #[test]
    fn maximum_probe_settings_do_not_overflow() {
        let largest = Some(i32::MAX);
        let probe = Probe {
            initial_delay_seconds: largest,
            period_seconds: largest,
            timeout_seconds: largest,
            success_threshold: largest,
            failure_threshold: largest,
            ..Probe::default()
        };
        let mut state = ProbeState::new(ProbeKind::Readiness, ProbeTimes::from(&probe), None);
        let first = state.first(Duration::ZERO);
        for since in [first, first * 2, Duration::MAX] {
            assert_eq!(state.result(true, since).changed, None);
        }
    }

    #[test]
    fn success_threshold_requires_consecutive_successes() {
        let seen = changes(ProbeKind::Readiness, times(0, 1, 3, 1), |ms| ms != 1_000, 10_000);
        assert_eq!(seen, [(4_000, true)]);
    }

    #[test]
    fn an_adopted_container_keeps_its_verdict_until_probed() {
        let mut state = ProbeState::new(ProbeKind::Readiness, times(0, 10, 1, 3), Some(true));
        assert_eq!(state.result(true, SEC * 100).changed, None);
        let outcome = state.result(false, SEC * 110);
        assert_eq!((outcome.changed, outcome.report), (None, true));
    }

    #[test]
    fn kubernetes_defaults_apply() {
        let got = ProbeTimes::from(&Probe { period_seconds: Some(0), ..Probe::default() });
        assert_eq!(got, times(0, 10, 1, 3));
    }
}
