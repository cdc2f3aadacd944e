//! Progress lines and the summary for a batch of runs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::{TimeVal, TimeValLike};

use crate::Tally;
use crate::report::listed;

/// The interval between progress lines.
const PAUSE: Duration = Duration::from_secs(10);

/// Reports the progress of a batch of runs.
pub struct Progress {
    wanted: Duration,
    begun: Instant,
    printed: Instant,
}

impl Progress {
    /// Starts tracking a batch that covers `wanted` virtual time.
    pub fn begin(wanted: Duration) -> Progress {
        let begun = Instant::now();
        Progress { wanted, begun, printed: begun }
    }

    /// Returns a progress line if one is due.
    pub fn line(&mut self, tally: &Tally) -> Option<String> {
        if self.printed.elapsed() < PAUSE {
            return None;
        }
        self.printed = Instant::now();
        Some(line(tally, self.wanted, self.begun.elapsed()))
    }

    /// Returns the summary of all runs.
    pub fn summary(&self, tally: &Tally) -> String {
        summary(tally, self.begun.elapsed(), cpu_time())
    }
}

fn line(tally: &Tally, wanted: Duration, taken: Duration) -> String {
    let (done, all) = (hours(tally.elapsed), hours(wanted));
    let left = wanted.saturating_sub(tally.elapsed).as_secs_f64() / tally.elapsed.as_secs_f64().max(1.0);
    let left = Duration::try_from_secs_f64(left * taken.as_secs_f64()).unwrap_or(Duration::MAX);
    let faults: u64 = tally.faults.values().sum();
    let broken = Broken(&tally.broken);
    format!(
        "{done:.1} of {all:.1} simulated hours after {}, {} to go: {faults} faults, {broken}; \
         continue with --seed {}",
        Span(taken),
        Span(left),
        tally.next
    )
}

fn summary(tally: &Tally, taken: Duration, cpu: Duration) -> String {
    let Tally { runs, elapsed, far, faults, counts, messages, undecided, broken, next, .. } = tally;
    let per_second = cpu.as_secs_f64() * 1_000.0 / elapsed.as_secs_f64().max(1.0);
    let undecided = match undecided {
        0 => String::new(),
        some => format!("\n  undecided: the histories of {some} keys exceeded the search budget"),
    };
    format!(
        "{runs} runs, one seed each, {:.2} simulated hours, {:.2} of them with distant servers: {}\n  {}\n  \
         {} faults: {}\n  clients: {}\n  {messages} messages between servers\n  \
         {} of CPU time in {}: {per_second:.2} ms per simulated second{undecided}\n  continue with --seed {next}",
        hours(*elapsed),
        hours(*far),
        Broken(broken),
        hour(tally),
        faults.values().sum::<u64>(),
        most_first(faults),
        listed(counts),
        Span(cpu),
        Span(taken),
    )
}

/// Describes an average hour.
fn hour(tally: &Tally) -> String {
    let (all, storms) = (tally.elapsed.as_secs_f64().max(1.0), tally.storms);
    let each = |count: u64| count as f64 * 3_600.0 / all;
    let long = storms.time.as_secs_f64() / storms.count.max(1) as f64;
    let calm = 1.0 - (storms.time.as_secs_f64() / all).min(1.0);
    format!(
        "average per hour: {:.1} storms of {long:.1} s with {:.1} faults in total, {:.1} min without faults",
        each(storms.count),
        each(tally.faults.values().sum()),
        60.0 * calm
    )
}

fn most_first(faults: &BTreeMap<&'static str, u64>) -> String {
    let mut faults: Vec<_> = faults.iter().collect();
    faults.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    faults.iter().map(|(kind, count)| format!("{count} {kind}")).collect::<Vec<_>>().join(", ")
}

fn hours(of: Duration) -> f64 {
    of.as_secs_f64() / 3_600.0
}

/// Returns the CPU time of all threads of this process.
fn cpu_time() -> Duration {
    let micros = |of: TimeVal| u64::try_from(of.num_microseconds()).unwrap_or(0);
    // `getrusage` cannot fail for the calling process.
    let used = getrusage(UsageWho::RUSAGE_SELF).map_or(0, |used| micros(used.user_time()) + micros(used.system_time()));
    Duration::from_micros(used)
}

/// The seeds of the failed runs.
struct Broken<'a>(&'a [u64]);

impl fmt::Display for Broken<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [] => f.write_str("no violations"),
            seeds => write!(f, "violations with seeds {seeds:?}"),
        }
    }
}

/// Displays a duration in its two largest units.
struct Span(Duration);

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.0.as_secs();
        match (seconds / 3_600, seconds / 60 % 60, seconds % 60) {
            (0, 0, seconds) => write!(f, "{seconds} s"),
            (0, minutes, seconds) => write!(f, "{minutes} min {seconds} s"),
            (hours, minutes, _) => write!(f, "{hours} h {minutes} min"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Storms;

    #[test]
    fn progress_and_result_are_printed() {
        let mut tally = Tally {
            runs: 2,
            elapsed: Duration::from_secs(7_200),
            far: Duration::from_secs(3_600),
            storms: Storms { count: 2, time: Duration::from_secs(720) },
            next: 9,
            faults: BTreeMap::from([("crashes", 3), ("cuts", 5)]),
            counts: BTreeMap::from([("writes", 900)]),
            messages: 1_000,
            ..Tally::default()
        };
        let text = line(&tally, Duration::from_secs(36_000), Duration::from_secs(90));
        let wanted = "2.0 of 10.0 simulated hours after 1 min 30 s, 6 min 0 s to go: 8 faults, no violations; \
                      continue with --seed 9";
        assert_eq!(text, wanted);
        // Before the first run has ended.
        assert!(line(&Tally::default(), Duration::MAX, Duration::MAX).contains("0 faults"));

        tally.broken = vec![7];
        tally.undecided = 1;
        let text = summary(&tally, Duration::from_secs(4_000), Duration::from_secs(72));
        let wanted = "2 runs, one seed each, 2.00 simulated hours, 1.00 of them with distant servers: \
                      violations with seeds [7]\n  \
                      average per hour: 1.0 storms of 360.0 s with 4.0 faults in total, 54.0 min without faults\n  \
                      8 faults: 5 cuts, 3 crashes\n  clients: 900 writes\n  1000 messages between servers\n  \
                      1 min 12 s of CPU time in 1 h 6 min: 10.00 ms per simulated second\n  \
                      undecided: the histories of 1 keys exceeded the search budget\n  continue with --seed 9";
        assert_eq!(text, wanted);
    }
}
