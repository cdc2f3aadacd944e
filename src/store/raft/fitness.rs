//! Who is fit to lead: a leader whose disk is short of room, hangs or is slow asks the others how fit they are, and has one lead that is fitter.
//!
//! ```text
//!   short of room ─► how fit are you? ─┬─ fitter than this one ─► lead from now on
//!         ▲                            └─ nobody is ─┐
//!         └───────────── a moment later ─────────────┘
//! ```
//! So writes go on by themselves once any server has room, whoever leads by then. Must never send the lead round where no server is fitter than the
//! others. Called by `upkeep`, and by `rewrite` for a leader without the key for what is encrypted.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::upkeep::DISK_CHECK_INTERVAL;
use super::{HANDOVER_DEADLINE, Inner};
use crate::ServerId;
use crate::disk::{self, Room};
use crate::network::{self, Answer, Fitness, Request};

/// A server gives the lead away once in this time, unless its log takes nothing: the lead must not change with each file that comes and goes.
const SHORTAGE_PAUSE: Duration = Duration::from_secs(60);
/// How long the disk may take to say what room it has when another server asks. After that its last word counts.
const DISK_PATIENCE: Duration = Duration::from_millis(100);

/// Nobody is fitter than that. One of an earlier version does not say how fit it is, and is taken for such.
const FITTEST: Fitness = Fitness { writes: true, has_key: true, room: Room::Enough, is_quick: true };

/// What a server remembers of its searches for one that is fitter.
#[derive(Default)]
pub struct Search {
    /// Says whether another server was asked to lead.
    under_way: Option<JoinHandle<bool>>,
    ended: Option<Instant>,
    /// When another server was last asked to lead, in this shortage or shortly before it.
    given_away: Option<Instant>,
}

impl Search {
    /// Begins to search where it is time for that. Called all the time.
    pub async fn look(&mut self, inner: &Arc<Inner>) {
        if let Some(search) = self.under_way.take_if(|search| search.is_finished()) {
            self.ended = Some(Instant::now());
            if search.await.unwrap_or(false) {
                self.given_away = self.ended;
            }
        }
        let is_stuck = inner.log.failure().is_some();
        let is_short = is_stuck || *inner.room.lock() != Room::Enough;
        if !is_short && !inner.log.hangs() && !inner.log.is_slow() {
            self.ended = None;
            self.given_away = self.given_away.filter(|at| at.elapsed() < SHORTAGE_PAUSE);
            return;
        }
        let rests = |since: Option<Instant>, pause| since.is_some_and(|at| at.elapsed() < pause);
        let pause = if is_stuck { HANDOVER_DEADLINE } else { SHORTAGE_PAUSE };
        if self.under_way.is_some() || rests(self.ended, DISK_CHECK_INTERVAL) || rests(self.given_away, pause) {
            return;
        }
        let leads = inner.raft.metrics().borrow_watched().state == ServerState::Leader;
        // Given to a dead one beside a witness, the lead would be nobody's until this one stands for election again.
        let heir = if leads { inner.living_heir(&[]) } else { None };
        if heir.is_none_or(|heir| !is_short && !inner.has_more(heir)) {
            return;
        }
        // Once in each shortage, unless nobody can be worse.
        let (inner, guesses) = (inner.clone(), is_stuck || self.given_away.is_none());
        // From now on, and not from when the task first runs: writes that there is no room for wait for the heir.
        inner.seeks_heir.store(true, Ordering::SeqCst);
        self.under_way = Some(tokio::spawn(async move {
            let heir = inner.fitter(is_short, guesses).await;
            if let Some(heir) = heir {
                // Should it fail, one is elected a little later: from now on the others hear nothing of this one.
                let _ = timeout(HANDOVER_DEADLINE, inner.transfer(heir)).await;
            }
            inner.seeks_heir.store(false, Ordering::SeqCst);
            heir.is_some()
        }));
    }
}

impl Inner {
    /// The fittest heir, if it is fitter than this leader, which is short of room, or else hangs or is slow. `guesses`: also one that may not be
    /// fitter.
    async fn fitter(&self, is_short: bool, guesses: bool) -> Option<ServerId> {
        let (own, mut asked) = (self.fitness(), Vec::new());
        let mut best: Option<(Fitness, ServerId)> = None;
        while let Some(id) = self.living_heir(&asked) {
            asked.push(id);
            // Servers may share the disk that hangs: then nobody can be elected, and all is well once it goes on.
            let may_lead = self.has_caught_up(id) && (is_short || self.has_more(id));
            let its = if may_lead { self.fitness_of(id, guesses).await } else { None };
            let Some(its) = its else { continue };
            // Of two that are slow who has more is faster, if not by chance.
            let is_fitter = its.writes && (its > own || (its == own && guesses && !is_short));
            if is_fitter && best.is_none_or(|(fittest, _)| its > fittest) {
                best = Some((its, id));
            }
            if its == FITTEST {
                break;
            }
        }
        best.map(|(_, id)| id)
    }

    /// How fit another server is; `None` where it does not answer. With `guesses`, one that does not know the question is the fittest.
    async fn fitness_of(&self, id: ServerId, guesses: bool) -> Option<Fitness> {
        let peer = self.peer(id)?;
        match network::ask(&*self.transport, &peer, &Request::Fitness, HANDOVER_DEADLINE).await {
            Ok(Answer::Fitness(its)) => Some(its),
            Err(error) if guesses && network::is_unknown(&error) => Some(FITTEST),
            _ => None,
        }
    }

    /// The next heir beside these whose log takes what comes.
    pub(super) async fn writing_heir(&self, mut others: Vec<ServerId>) -> Option<ServerId> {
        loop {
            let id = self.living_heir(&others)?;
            if self.fitness_of(id, true).await.is_some_and(|its| its.writes) {
                return Some(id);
            }
            others.push(id);
        }
    }

    /// Whether a server has written down what this one's own disk has not taken yet.
    fn has_more(&self, id: ServerId) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.replication.as_ref().and_then(|all| all.get(&id).copied().flatten());
        last.is_some_and(|last| last.index > self.log.flushed())
    }

    fn fitness(&self) -> Fitness {
        let room = *self.room.lock();
        Fitness {
            writes: self.refusal().is_none() && !self.log.hangs(),
            has_key: self.replica.keys().lacking().is_none(),
            room,
            is_quick: !self.log.is_slow(),
        }
    }

    /// How fit this server is, for another one. The disk is asked anew: servers that share it are all short of room at the same moment.
    pub async fn fitness_now(&self) -> Fitness {
        self.look_at_disk(DISK_PATIENCE).await;
        self.fitness()
    }

    /// Looks how much room there is. False where the disk does not say so within `patience`.
    pub(super) async fn look_at_disk(&self, patience: Duration) -> bool {
        let (dir, faults) = (self.dir.clone(), &self.snapshots.faults);
        let look = async {
            let mut looking = self.looking.lock().await;
            // One that hangs may not even say this. Then whoever asks next waits for the same answer.
            let free = looking.get_or_insert_with(|| faults.blocking(move || disk::free_bytes(&dir))).await;
            *looking = None;
            free
        };
        let Ok(free) = timeout(patience, look).await else { return false };
        // What cannot be asked is taken for room: the write itself will tell.
        let free = free.ok().flatten();
        self.free_bytes.store(free.unwrap_or(u64::MAX), Ordering::Relaxed);
        let room = free.map_or(Room::Enough, Room::of);
        *self.room.lock() = if faults.disk_low() { Room::Little } else { room };
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::tests::simulation::on_disks;
    use crate::{MemoryNetwork, ReplicatedStore, Store, StoreError, StoreFaults, Txn};

    const SOON: Duration = Duration::from_secs(5);

    async fn eventually(what: &str, is_so: impl Fn() -> bool) {
        let begun = Instant::now();
        while !is_so() {
            assert!(begun.elapsed() < SOON, "{what}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Tries to write something new until there is room for it.
    async fn write(store: &ReplicatedStore, key: &str) {
        let begun = Instant::now();
        while let Err(why) = store.txn(Txn::create(key, "1")).await {
            assert!(matches!(why, StoreError::DiskFull { .. }) && begun.elapsed() < SOON, "{why}");
            sleep(Duration::from_millis(10)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_go_on_once_any_server_has_room_and_the_lead_does_not_go_round_before() {
        let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
        let disks: [StoreFaults; 3] = Default::default();
        let stores = on_disks(&disks, &network, dir.path()).await;
        let term = stores[0].status().term;
        disks.iter().for_each(|disk| disk.low_disk(true));
        sleep(2 * SHORTAGE_PAUSE).await;
        assert_eq!(stores[0].status().term, term, "another one leads, and is as short of room");
        for next in [1, 2, 0] {
            disks[next].low_disk(false);
            write(&stores[0], &format!("new/{next}")).await;
            assert!(stores[next].is_heard(), "it has room");
            disks[next].low_disk(true);
            eventually("it has noticed", || stores[next].status().read_only.is_some()).await;
        }
        for store in stores {
            store.abort().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_server_that_has_been_short_of_room_for_long_does_not_keep_a_lead_that_comes_back() {
        let (dir, network) = (tempfile::tempdir().unwrap(), MemoryNetwork::new());
        let disks: [StoreFaults; 3] = Default::default();
        let stores = on_disks(&disks, &network, dir.path()).await;
        disks[0].low_disk(true);
        eventually("another one leads", || stores[1..].iter().any(ReplicatedStore::is_heard)).await;
        sleep(SHORTAGE_PAUSE).await;
        // As when the others are started again, one after the other.
        stores[1].transfer_leadership(1).await.unwrap();
        write(&stores[1], "new").await;
        for store in stores {
            store.abort().await;
        }
    }
}
