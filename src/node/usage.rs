//! What this machine and the containers on it use now: CPU as a rate between two looks at the kernel's counters, and memory.
//!
//! Must never look at containers without being asked: a node that nobody measures spends nothing on it. The machine's last hour is kept, at the cost
//! of two files of `/proc` each half minute. Called by `cluster`, for servers that answer `kubectl top`.
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use jiff::Timestamp;
use parking_lot::Mutex;
use procfs::{CurrentSI, KernelStats};
use tokio::time::Instant;

use super::manifests::Mirrors;
use super::node_info::meminfo_bytes;
use super::streams::Doors;
pub use phalanx_agent_api::usage::{ContainerUsage, NodeUsage, PastUsage, Usage};
use phalanx_runtime::process::procfs::NS_PER_TICK;
use phalanx_runtime::{Container, Stats};

/// Who asks again within this time gets the same answer: a rate over less says little.
const FRESH: Duration = Duration::from_secs(1);
/// An older look says nothing of what is used now.
const OLD: Duration = Duration::from_secs(60);
/// Between two looks where there is no earlier one.
const WINDOW: Duration = Duration::from_millis(500);
/// Containers whose runtime does not answer within this time are left out.
const LOOK_MAX: Duration = Duration::from_secs(1);
/// Containers that are looked at together.
const LOOKS_AT_ONCE: usize = 8;

/// Seconds between two moments of the machine's past.
const PAST_PERIOD_S: i64 = 30;
/// Moments that are kept: an hour of them.
const PAST_KEPT: usize = 120;

/// The uid of a pod, and the name of a container in it.
type ContainerOf = (String, String);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counters {
    pub cpu_ns: u64,
    pub memory_bytes: u64,
}

/// One run of a container, as it was seen.
#[derive(Clone, Debug, Default)]
pub(super) struct Run {
    /// Of this run alone.
    id: String,
    pub pid: Option<u32>,
    pub started_at: Timestamp,
    counters: Counters,
    pub stats: Stats,
}

/// One look at all counters.
#[derive(Clone, Debug)]
pub(super) struct Look {
    pub at: Timestamp,
    pub machine: Counters,
    pub containers: BTreeMap<ContainerOf, Run>,
}

/// What the machine used within the last hour.
#[derive(Clone, Default)]
pub(crate) struct Past(Arc<Mutex<Moments>>);

#[derive(Default)]
struct Moments {
    last: Option<(Timestamp, Counters)>,
    kept: VecDeque<PastUsage>,
}

impl Past {
    /// Looks at the machine, if that is due.
    pub(crate) fn keep(&self) {
        let now = Timestamp::now();
        let mut moments = self.0.lock();
        if moments.is_due(now) {
            moments.keep(now, machine());
        }
    }

    pub(super) fn all(&self) -> Vec<PastUsage> {
        self.0.lock().kept.iter().copied().collect()
    }
}

impl Moments {
    /// Also when the clock was set back.
    fn is_due(&self, now: Timestamp) -> bool {
        self.last.is_none_or(|(at, _)| !(0..PAST_PERIOD_S).contains(&(now.as_second() - at.as_second())))
    }

    fn keep(&mut self, now: Timestamp, counters: Counters) {
        let Some((at, before)) = self.last.replace((now, counters)) else { return };
        let Some(cpu_nanocores) = rate(counters.cpu_ns.saturating_sub(before.cpu_ns), at, now) else { return };
        if self.kept.len() == PAST_KEPT {
            self.kept.pop_front();
        }
        let usage = Usage { cpu_nanocores, memory_bytes: counters.memory_bytes };
        self.kept.push_back(PastUsage { at: now, usage });
    }
}

/// Measures this machine and its containers.
pub(super) struct Meter {
    pub past: Past,
    doors: Arc<Doors>,
    mirrors: Arc<Mirrors>,
    /// The last look, and what was answered then.
    last: tokio::sync::Mutex<Option<(Instant, Look, NodeUsage)>>,
}

/// In billionths of a CPU; `None` where no time has passed, by a clock that may have been set.
fn rate(cpu_ns: u64, from: Timestamp, to: Timestamp) -> Option<u64> {
    let passed_ns = u128::try_from(to.as_nanosecond() - from.as_nanosecond()).ok().filter(|passed| *passed > 0)?;
    u64::try_from(u128::from(cpu_ns) * 1_000_000_000 / passed_ns).ok()
}

/// What was used between two looks. A run that the first one does not know, or whose counter went back, is measured from its start.
fn between(before: &Look, now: &Look) -> NodeUsage {
    let containers = now.containers.iter().filter_map(|(of, run)| {
        let at = run.stats.at;
        let same =
            |known: &&Run| known.id == run.id && known.counters.cpu_ns <= run.counters.cpu_ns && known.stats.at < at;
        let (from, cpu_ns) = match before.containers.get(of).filter(same) {
            Some(known) => (known.stats.at, run.counters.cpu_ns - known.counters.cpu_ns),
            None => (run.started_at, run.counters.cpu_ns),
        };
        let usage = Usage { cpu_nanocores: rate(cpu_ns, from, at)?, memory_bytes: run.counters.memory_bytes };
        Some(ContainerUsage { pod_uid: of.0.clone(), container: of.1.clone(), usage })
    });
    let cpu_ns = now.machine.cpu_ns.saturating_sub(before.machine.cpu_ns);
    NodeUsage {
        at: now.at,
        window_ms: u64::try_from(now.at.as_millisecond() - before.at.as_millisecond()).unwrap_or(0),
        machine: Usage {
            cpu_nanocores: rate(cpu_ns, before.at, now.at).unwrap_or(0),
            memory_bytes: now.machine.memory_bytes,
        },
        containers: containers.collect(),
    }
}

/// The time that all CPUs together worked.
fn busy_ns(stat: &KernelStats) -> Option<u64> {
    let of = &stat.total;
    Some((of.user + of.nice + of.system + of.irq? + of.softirq?) * NS_PER_TICK)
}

fn machine() -> Counters {
    let free = meminfo_bytes("MemAvailable").unwrap_or(0);
    Counters {
        cpu_ns: KernelStats::current().ok().as_ref().and_then(busy_ns).unwrap_or(0),
        memory_bytes: meminfo_bytes("MemTotal").unwrap_or(0).saturating_sub(free),
    }
}

fn counters(stats: &Stats) -> Option<Counters> {
    Some(Counters { cpu_ns: stats.cpu_ns?, memory_bytes: stats.memory_working_set_bytes? })
}

/// What each container that runs uses now; `None` where its runtime does not say.
pub(super) async fn stats(doors: &Doors) -> HashMap<ContainerOf, Option<Stats>> {
    let look = |(of, container): (ContainerOf, Arc<dyn Container>)| async move {
        let stats = tokio::time::timeout(LOOK_MAX, container.stats()).await;
        (of, stats.ok().and_then(Result::ok))
    };
    futures::stream::iter(doors.running().into_iter().map(look)).buffer_unordered(LOOKS_AT_ONCE).collect().await
}

impl Meter {
    pub(super) fn new(doors: Arc<Doors>, mirrors: Arc<Mirrors>) -> Self {
        Self { past: Past::default(), doors, mirrors, last: tokio::sync::Mutex::default() }
    }

    /// What the node uses now. Takes half a second where nobody has asked within the last minute.
    pub async fn usage(&self) -> NodeUsage {
        self.seen().await.1
    }

    /// The same, and the counters that it is computed from.
    pub(super) async fn seen(&self) -> (Look, NodeUsage) {
        let mut last = self.last.lock().await;
        let before = match last.take() {
            Some((at, look, answer)) if at.elapsed() < FRESH => {
                *last = Some((at, look.clone(), answer.clone()));
                return (look, answer);
            }
            Some((at, look, _)) if at.elapsed() <= OLD => look,
            _ => {
                let look = self.look().await;
                tokio::time::sleep(WINDOW).await;
                look
            }
        };
        let now = self.look().await;
        let answer = between(&before, &now);
        *last = Some((Instant::now(), now.clone(), answer.clone()));
        (now, answer)
    }

    async fn look(&self) -> Look {
        let (at, machine) = (Timestamp::now(), machine());
        let seen = futures::stream::iter(self.runs()).buffer_unordered(LOOKS_AT_ONCE);
        let containers = seen.take_until(tokio::time::sleep(LOOK_MAX)).filter_map(std::future::ready).collect().await;
        Look { at, machine, containers }
    }

    /// Each container that runs, about to be looked at.
    fn runs(&self) -> Vec<BoxFuture<'static, Option<(ContainerOf, Run)>>> {
        let look = |((uid, name), container): (ContainerOf, Arc<dyn Container>)| {
            let of = (self.mirrors.api_uid(&uid).unwrap_or(uid), name);
            let seen = async move {
                let stats = container.stats().await.ok()?;
                let (id, pid, started_at) = (container.id().to_owned(), container.pid(), container.started_at());
                Some((of, Run { id, pid, started_at, counters: counters(&stats)?, stats }))
            };
            seen.boxed()
        };
        self.doors.running().into_iter().map(look).collect()
    }
}

#[cfg(test)]
mod tests {
    use procfs::{FromReadSI, LocalSystemInfo};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn second(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// A look at second `at` with one container that runs since `started`.
    fn look(at: i64, id: &str, started: i64, cpu_ms: u64) -> Look {
        let counters = Counters { cpu_ns: cpu_ms * 1_000_000, memory_bytes: MIB };
        let stats = Stats { at: second(at), ..Stats::default() };
        let run = Run { id: id.to_owned(), started_at: second(started), counters, stats, pid: None };
        let containers = BTreeMap::from([(("uid".to_owned(), "c".to_owned()), run)]);
        Look { at: second(at), machine: counters, containers }
    }

    fn millicores(before: &Look, now: &Look) -> Option<u64> {
        between(before, now).containers.first().map(|of| of.usage.cpu_nanocores / 1_000_000)
    }

    #[test]
    fn what_was_used_between_two_looks_is_a_rate() {
        let answer = between(&look(100, "a", 0, 5_000), &look(110, "a", 0, 10_000));
        assert_eq!(answer.window_ms, 10_000);
        assert_eq!(answer.machine, Usage { cpu_nanocores: 500_000_000, memory_bytes: MIB });
        assert_eq!(answer.containers[0].usage, answer.machine);
    }

    #[test]
    fn a_container_that_restarted_is_measured_from_its_start() {
        // Whether or not the new run has used more than the old one.
        assert_eq!(millicores(&look(100, "a", 0, 5_000), &look(110, "b", 106, 1_000)), Some(250));
        assert_eq!(millicores(&look(100, "a", 0, 100), &look(110, "b", 106, 1_000)), Some(250));
    }

    #[test]
    fn a_counter_that_went_back_and_a_clock_that_was_set_give_no_nonsense() {
        assert_eq!(millicores(&look(100, "a", 0, 5_000), &look(200, "a", 0, 4_000)), Some(20));
        assert_eq!(millicores(&look(100, "a", 0, 1_000), &look(50, "a", 0, 5_000)), Some(100));
        assert_eq!(millicores(&look(100, "a", 60, 1_000), &look(50, "a", 60, 5_000)), None, "it starts tomorrow");
        assert_eq!(between(&look(100, "a", 0, 9), &look(50, "a", 0, 5)).machine.cpu_nanocores, 0);
    }

    #[test]
    fn the_last_hour_of_the_machine_is_kept() {
        let mut moments = Moments::default();
        let counters = |cpu_s: u64| Counters { cpu_ns: cpu_s * 1_000_000_000, memory_bytes: MIB };
        // Half a CPU, looked at each ten seconds for two hours.
        for at in (0..7_200).step_by(10) {
            if moments.is_due(second(at)) {
                moments.keep(second(at), counters(at.unsigned_abs() / 2));
            }
        }
        assert_eq!(moments.kept.len(), PAST_KEPT);
        assert!(moments.kept.iter().all(|moment| moment.usage.cpu_nanocores == 500_000_000), "{:?}", moments.kept);
        assert_eq!(moments.kept.back().map(|moment| moment.at), Some(second(7_170)));
        // The clock is set back.
        assert!(moments.is_due(second(100)));
        moments.keep(second(100), counters(9_000));
        assert_eq!(moments.kept.back().map(|moment| moment.at), Some(second(7_170)), "nothing is known of that time");
    }

    #[test]
    fn waiting_is_no_work() {
        let stat = "cpu  100 10 20 5000 300 3 4 50 0 0\ncpu0 1 2 3 4\nctxt 1\nbtime 2\nprocesses 3\n";
        let stat = KernelStats::from_read(stat.as_bytes(), &LocalSystemInfo).unwrap();
        assert_eq!(busy_ns(&stat), Some(137 * NS_PER_TICK));
    }
}
