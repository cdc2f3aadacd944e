//! What a server looks after by itself for as long as it runs: who leads, how much room its disk has, whether the log wants a snapshot.
//!
//! Must never wait for anything longer than a moment: who leads is told from here. Started by [`super::ReplicatedStore::start`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::Instant;

use super::fitness::Search;
use super::succession::Succession;
use super::{Inner, witness};
use crate::disk::Room;
use crate::interval::{self, LOG_BYTES_MIN};
use crate::reclaim::Thrift;
use crate::types::log_index;
use crate::{ElectionTimings, Leadership};

/// How often the disk is looked at, and by a leader that is short of room whether another server has some.
pub const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// So many snapshots before the newest the log reaches back, should that one be damaged.
const SNAPSHOTS_BACK: usize = 1;
/// And so many at most while another server takes it from here. One that is slower than the log grows would else fill this disk.
pub const SNAPSHOTS_BACK_MAX: usize = 4;

/// In so many steps.
const ELECTION_STEPS: u64 = 4;

/// Follows Raft until the server stops.
pub async fn supervise(inner: Arc<Inner>, leadership: watch::Sender<Leadership>, timings: ElectionTimings) {
    let tick = Duration::from_millis((timings.heartbeat_ms / 2).max(1));
    let mut metrics = inner.raft.metrics();
    let mut disk_checked: Option<Instant> = None;
    let mut search = Search::default();
    let mut snapshot_at_bytes = 0;
    // The last entry of each of the newest snapshots, the newest first, and of what was purged from here.
    let (mut made, mut purged) = (VecDeque::from_iter(log_index(metrics.borrow_watched().snapshot)), None);
    let mut thrift = Thrift::default();
    // Servers that start together do not want to be elected together.
    let elected_from = inner.silent_until + tick * u32::try_from(inner.me.id % ELECTION_STEPS).unwrap_or(0);
    // A witness leads only when it is called, see there.
    let mut stands = inner.is_witness();
    let mut succession = Succession::new(timings);
    loop {
        if !stands && Instant::now() >= elected_from {
            inner.raft.runtime_config().elect(true);
            stands = true;
        }
        // Before who leads is looked at, and told for the last time.
        let is_over = inner.end_of_raft().is_some() || inner.stopped.load(Ordering::SeqCst);
        let now = inner.leadership_now();
        leadership.send_if_modified(|last| {
            let changed = *last != now;
            *last = now;
            changed
        });
        if is_over {
            // Nothing will be applied any more: whoever watches here must go elsewhere.
            inner.replica.close();
            return;
        }
        // One that is short of room is looked at all the time: writes wait for it.
        let is_short = inner.snapshots.faults.disk_low() || *inner.room.lock() != Room::Enough;
        let is_due = is_short || disk_checked.is_none_or(|at| at.elapsed() >= DISK_CHECK_INTERVAL);
        if is_due && inner.look_at_disk(tick).await {
            disk_checked = Some(Instant::now());
        }
        match inner.is_witness() {
            true => witness::look(&inner).await,
            false => search.look(&inner).await,
        }
        inner.log.settle(settled(&inner));
        let freed = thrift.look(&inner.replica, Instant::now().into_std());
        if freed {
            inner.log.rest();
            tokio::task::spawn_blocking(phalanx_sys::give_back);
        }
        let grown = inner.log.grown_bytes();
        let newest = log_index(metrics.borrow_watched().snapshot);
        if let Some(newest) = newest.filter(|newest| made.front() != Some(newest)) {
            made.push_front(newest);
            made.truncate(SNAPSHOTS_BACK_MAX + 1);
            if inner.is_witness() {
                // Also where Raft has asked for it, by the number of entries. The log goes up to the one before: with two close together next to
                // nothing would be left, and a server that was off for a moment could not lead.
                snapshot_at_bytes = grown;
            }
        }
        let since = grown - snapshot_at_bytes;
        let is_due = match inner.is_witness() {
            true => since >= witness::SNAPSHOT_LOG_BYTES,
            // The state is asked only then: whoever holds it would hold up this loop.
            false => (freed || since >= LOG_BYTES_MIN) && is_snapshot_due(&inner, since, freed),
        };
        if inner.snapshots.was_damaged() || is_due {
            snapshot_at_bytes = grown;
            inner.snapshots.need();
            // It fails only when Raft has ended, which the next round sees.
            let _ = inner.raft.trigger().snapshot().await;
            if inner.is_witness() {
                inner.log.rest();
            }
        }
        let back = if sends_snapshot(&inner) { SNAPSHOTS_BACK_MAX } else { SNAPSHOTS_BACK };
        // On a disk that is short of room, too.
        if let Some(upto) = made.get(back).copied().filter(|upto| Some(*upto) > purged) {
            purged = Some(upto);
            // As above.
            let _ = inner.raft.trigger().purge_log(upto).await;
        }
        // Raft waits with that for whoever takes these entries.
        if let Some(upto) = made.get(SNAPSHOTS_BACK_MAX) {
            inner.log.withhold(*upto);
        }
        let rest = if stands && !inner.is_witness() { succession.look(&inner).await } else { tick };
        // Who hears a leader is woken by its next word, and looks for it once that is late.
        let is_led = inner.silence().is_some_and(|silence| silence < 3 * tick);
        if let Ok(Err(_)) = tokio::time::timeout(if is_led { rest } else { rest.min(tick) }, metrics.changed()).await {
            inner.note_end();
        }
    }
}

/// The last entry that is applied here and that all others have, where this server leads.
fn settled(inner: &Inner) -> u64 {
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let others = metrics.replication.iter().flat_map(|all| all.values().copied());
    others.chain([metrics.last_applied]).map(log_index).min().flatten().unwrap_or(0)
}

/// Whether another server is being sent a snapshot from here. It goes on with the log behind that: were it purged by then, it would need the next
/// snapshot, and so on.
fn sends_snapshot(inner: &Inner) -> bool {
    inner.snapshots.is_sent(|to, last| {
        let metrics = inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        // It is not there if that server has gone, or this one does not lead any more.
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&to));
        matched.is_none_or(|matched| log_index(*matched) >= Some(last))
    })
}

/// Whether the log has grown by enough for a snapshot, however few the entries. After much was deleted, too: the log still holds it. A large state is
/// not written for that alone.
fn is_snapshot_due(inner: &Inner, grown: u64, freed: bool) -> bool {
    let enough = interval::log_bytes(inner.replica.state().bytes(), inner.free_bytes.load(Ordering::Relaxed));
    grown >= enough || (freed && enough == LOG_BYTES_MIN)
}

/// While it lives this server does nothing that only the leader may do: its heir may lead before this one hears of it.
pub struct HandingOver<'a>(&'a AtomicBool);

impl HandingOver<'_> {
    pub fn begin(flag: &AtomicBool) -> HandingOver<'_> {
        flag.store(true, Ordering::SeqCst);
        HandingOver(flag)
    }
}

impl Drop for HandingOver<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}
