//! The workloads: write throughput, event latency for many watchers, and the write pause after a leader change.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::client::Client;
use crate::cluster::{Cluster, SERVERS};

/// The key that is watched.
pub const WATCHED: &str = "/registry/watched";
/// The value of each key, about the size of a small configuration.
const VALUE: [u8; 256] = [b'x'; 256];
/// The timeout for results that must arrive.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval of the probe writes that detect pauses. They start regardless of earlier ones.
const PROBE_EVERY: Duration = Duration::from_millis(2);
const PROBED: &str = "/registry/probed";
/// A probe that takes longer counts as lost to a dead leader.
const PROBE_MAX: Duration = Duration::from_secs(2);
/// The capacity of the queue of acknowledged probes.
const PROBES_MAX: usize = 16_384;
/// How long probes run before a leader change, and after writes resume.
const AROUND: Duration = Duration::from_millis(500);

fn value() -> Bytes {
    Bytes::from_static(&VALUE)
}

fn key(number: u64) -> String {
    format!("/registry/configmaps/bench/object-{number:07}")
}

/// When writers stop.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    Time(Instant),
    /// After this many writes since the cluster started.
    Written(u64),
}

/// Writes that were acknowledged.
#[derive(Debug, Default)]
pub struct Writes {
    took: Duration,
    pub each: Vec<Duration>,
}

impl Writes {
    pub fn add(&mut self, more: Writes) {
        self.took += more.took;
        self.each.extend(more.each);
    }

    pub fn per_second(&self) -> f64 {
        self.each.len() as f64 / self.took.as_secs_f64().max(1e-9)
    }
}

/// Sorts `times` and returns the given percentile.
pub fn percentile(times: &mut [Duration], percent: usize) -> Duration {
    times.sort_unstable();
    let place = (times.len() * percent).div_ceil(100).saturating_sub(1);
    times.get(place).copied().unwrap_or_default()
}

/// Runs `clients` concurrent writers that cycle through `keys` keys.
pub async fn write(
    client: &Arc<dyn Client>,
    server: usize,
    clients: usize,
    keys: u64,
    written: &Arc<AtomicU64>,
    until: Until,
) -> Result<Writes, String> {
    let begun = Instant::now();
    let mut writing = JoinSet::new();
    for _ in 0..clients {
        let (client, written) = (client.clone(), written.clone());
        writing.spawn(async move {
            let mut each = Vec::new();
            loop {
                let number = written.fetch_add(1, Ordering::Relaxed);
                let is_over = match until {
                    Until::Time(end) => Instant::now() >= end,
                    Until::Written(count) => number >= count,
                };
                if is_over {
                    return Ok::<_, String>(each);
                }
                let begun = Instant::now();
                client.put(server, key(number % keys), value()).await?;
                each.push(begun.elapsed());
            }
        });
    }
    let mut each = Vec::new();
    while let Some(done) = writing.join_next().await {
        each.extend(done.map_err(|error| error.to_string())??);
    }
    Ok(Writes { took: begun.elapsed(), each })
}

/// Changes the watched key, and returns each watcher's latency from the start of the write.
pub async fn event(
    client: &Arc<dyn Client>,
    server: usize,
    events: &mut mpsc::Receiver<Instant>,
    watchers: u32,
) -> Result<Vec<Duration>, String> {
    let begun = Instant::now();
    client.put(server, WATCHED.to_owned(), value()).await?;
    let mut taken = Vec::new();
    for _ in 0..watchers {
        let at = timeout(TIMEOUT, events.recv()).await.ok().flatten().ok_or("a watcher did not receive an event")?;
        taken.push(at.saturating_duration_since(begun));
    }
    Ok(taken)
}

/// The cause of a leader change.
#[derive(Clone, Copy, Debug)]
pub enum Strike {
    Kill,
    HandOver,
}

/// Forces a leader change and returns the resulting write pause.
pub async fn strike(cluster: &mut Cluster, strike: Strike) -> Result<Duration, String> {
    let leader = cluster.whole().await?;
    let client = cluster.client.clone();
    match strike {
        Strike::Kill => {
            let others = (0..SERVERS).filter(|server| *server != leader).collect();
            let paused = pause(&client, others, async { cluster.kill(leader) }).await?;
            cluster.start(leader)?;
            Ok(paused)
        }
        Strike::HandOver => {
            let heir = client.state((leader + 1) % SERVERS).await?.id;
            pause(&client, (0..SERVERS).collect(), client.hand_over(leader, heir)).await
        }
    }
}

/// A write that was acknowledged.
struct Acknowledged {
    begun: Instant,
    done: Instant,
}

/// The longest time around `strike` in which no write was acknowledged, whichever of `servers` was asked.
async fn pause(
    client: &Arc<dyn Client>,
    servers: Vec<usize>,
    strike: impl Future<Output = Result<(), String>>,
) -> Result<Duration, String> {
    let (says, mut writes) = mpsc::channel(PROBES_MAX);
    // Dropping the set cancels all probes.
    let mut probing = JoinSet::new();
    probing.spawn(probe(client.clone(), servers, says));
    let mut done = Vec::new();
    let before = Instant::now() + AROUND;
    follow(&mut writes, &mut done, |write| write.done >= before).await?;
    let struck = Instant::now();
    strike.await?;
    let gone = Instant::now();
    follow(&mut writes, &mut done, |write| write.begun >= gone).await?;
    let after = Instant::now() + AROUND;
    follow(&mut writes, &mut done, |write| write.done >= after).await?;
    Ok(longest_pause(done, struck))
}

async fn probe(client: Arc<dyn Client>, servers: Vec<usize>, says: mpsc::Sender<Acknowledged>) {
    let mut ticks = interval(PROBE_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut writes = JoinSet::new();
    for server in servers.into_iter().cycle() {
        ticks.tick().await;
        // Reap finished probes.
        while writes.try_join_next().is_some() {}
        let (client, says) = (client.clone(), says.clone());
        writes.spawn(async move {
            let begun = Instant::now();
            if let Ok(Ok(())) = timeout(PROBE_MAX, client.put(server, PROBED.to_owned(), value())).await {
                // The receiver is dropped after the measurement.
                let _ = says.send(Acknowledged { begun, done: Instant::now() }).await;
            }
        });
    }
}

/// Records acknowledgment times until a write satisfies `last`.
async fn follow(
    writes: &mut mpsc::Receiver<Acknowledged>,
    done: &mut Vec<Instant>,
    last: impl Fn(&Acknowledged) -> bool,
) -> Result<(), String> {
    loop {
        let write = timeout(TIMEOUT, writes.recv()).await.ok().flatten();
        let write = write.ok_or_else(|| format!("no write was acknowledged for {} s", TIMEOUT.as_secs()))?;
        done.push(write.done);
        if last(&write) {
            return Ok(());
        }
    }
}

/// The longest time between two acknowledged writes of which the second came after `struck`.
fn longest_pause(mut done: Vec<Instant>, struck: Instant) -> Duration {
    done.sort_unstable();
    let pauses = done.windows(2).filter(|pair| pair[1] > struck).map(|pair| pair[1] - pair[0]);
    pauses.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_the_longest_gap_between_acknowledged_writes_after_leader_loss() {
        let begun = Instant::now();
        let at = |ms: u64| begun + Duration::from_millis(ms);
        // Earlier pauses and the order of the acknowledgments do not matter.
        let done = vec![at(0), at(900), at(905), at(1_205), at(1_200), at(1_210)];
        assert_eq!(longest_pause(done, at(902)), Duration::from_millis(295));
        assert_eq!(longest_pause(vec![at(0)], at(1)), Duration::ZERO);
    }

    #[test]
    fn percentiles_are_actual_samples() {
        let mut times: Vec<Duration> = (1..=200).rev().map(Duration::from_millis).collect();
        let mut of = |percent| percentile(&mut times, percent).as_millis();
        assert_eq!([of(50), of(99), of(100)], [100, 198, 200]);
        assert_eq!(percentile(&mut [Duration::from_secs(1)], 50), Duration::from_secs(1));
        assert_eq!(percentile(&mut [], 99), Duration::ZERO);
    }
}
