//! What survives every leader and every restore of the cluster, and the judge of the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use phalanx_api::volume_data::Place;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::destination::Repository;

pub const CLAIMS: [&str; 3] = ["db", "wal", "files"];
/// The claims of each pod. Its StatefulSet is named after the first.
pub const WORKLOADS: [&[&str]; 2] = [&["db", "wal"], &["files"]];
pub const NODES: [&str; 2] = ["a", "b"];
pub const NO_SPACE: &str = "no space left on device";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// Phalanx never deletes the last restorable copy of a claim's data, unless a user asks for that.
    KeepsLastCopy,
    /// No pod starts on empty or older data, unless a user has chosen it.
    NoOlderData,
    /// Every pod that Phalanx has stopped runs again, or `phalanx status` names it.
    PodsReturn,
    /// A pod starts only on a state that its claims once had together.
    NoMix,
    /// A snapshot that is reported as saved belongs to a backup of such a state.
    SavedIsWhole,
    /// Retention leaves a restorable backup of such a state.
    KeepsWholeSet,
    /// A restore without a snapshot ID never chooses between lineages.
    AsksForLineage,
    /// An undo that a restore has promised works on a full disk.
    UndoWorks,
}

/// What runs must get into, or an invariant would hold only because nothing tests it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    SetRestored,
    SetExpired,
    SeveralLineages,
    /// A user asks for a backup for only one of the new claims of a restored cluster.
    OneOfNewClaims,
    CopyWithoutSpace,
    UndoOnFullDisk,
}

/// A rule of an earlier version, with which a simulated part overrides the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A bound volume without a directory gets an empty one, also in a restored cluster.
    TrustsItsRecord,
    /// Each backup is followed by `restic forget --keep-last --prune`, and fails if that does.
    ForgetsUnverified,
    /// A backup stops a pod by evicting it, and keeps no record of that.
    EvictsForBackups,
    /// Each claim of a pod has a stop of its own.
    SavesSeparately,
    /// The latest backup is restored, whatever its lineage is.
    IgnoresLineages,
    /// An undo needs the space for another copy.
    CopiesForUndo,
    /// The claims of a running pod are read one after the other, without a pause.
    SkipsPause,
}

impl Defect {
    pub fn violates(self) -> Invariant {
        match self {
            Self::TrustsItsRecord => Invariant::NoOlderData,
            Self::ForgetsUnverified => Invariant::KeepsLastCopy,
            Self::EvictsForBackups => Invariant::PodsReturn,
            Self::SavesSeparately | Self::SkipsPause => Invariant::SavedIsWhole,
            Self::IgnoresLineages => Invariant::AsksForLineage,
            Self::CopiesForUndo => Invariant::UndoWorks,
        }
    }
}

/// The content of a directory: the numbers of all writes that have led to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Data(pub Vec<u64>);

impl Data {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this is `other`, or a later state of it.
    pub fn includes(&self, other: &Data) -> bool {
        self.0.starts_with(&other.0)
    }

    /// Whether both have grown from the same empty directory.
    pub fn is_related(&self, other: &Data) -> bool {
        self.0.first().is_some_and(|first| other.0.first() == Some(first))
    }

    /// The writes that are still in files. Later ones have overwritten the others.
    pub fn files(&self) -> impl Iterator<Item = u64> {
        self.0.first().into_iter().chain(self.0.last()).copied()
    }
}

#[derive(Debug)]
pub struct Directory {
    pub identity: u64,
    pub data: Data,
    /// Whether a pod has written to it, and no user has given it up. Otherwise it may be removed.
    pub is_valued: bool,
}

pub struct Container {
    pub claims: &'static [&'static str],
    /// The directory of each claim.
    pub places: Vec<Place>,
    pub is_running: bool,
    pub starts: i32,
}

impl Container {
    pub fn uses(&self, claim: &str) -> bool {
        self.is_running && self.claims.contains(&claim)
    }
}

/// Data that a user has chosen for a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    Exactly(Data),
    /// This data, whatever the other claims of its pod have.
    Alone(Data),
    /// The backup with this number, or a later one.
    BackupSince(usize),
}

#[derive(Default)]
pub struct Claim {
    /// What its pod has last written.
    pub current: Data,
    pub choices: Vec<Choice>,
    /// The data that a [`Choice::Alone`] has separated from the other claims. Going back to it gives a mix again.
    pub separated: BTreeSet<Data>,
    /// Whether the cluster was restored since its pod last started, and may know nothing of its data.
    pub is_forgotten: bool,
    /// Whether that has lasted for more than 30 days.
    pub is_abandoned: bool,
    /// Whether its pod cannot start, as for lack of a Secret.
    pub is_blocked: bool,
    /// The number of jobs that keep its containers stopped.
    pub pauses: usize,
    /// Since when Phalanx has kept its pod from running.
    pub stopped: Option<Instant>,
    pub repository: Repository,
}

pub struct World {
    pub random: StdRng,
    pub defect: Option<Defect>,
    /// By node and path.
    pub directories: BTreeMap<(String, String), Directory>,
    /// By the UID of the pod.
    pub containers: BTreeMap<String, Container>,
    pub claims: BTreeMap<&'static str, Claim>,
    pub unreachable: BTreeSet<String>,
    /// Whether a node was unreachable since the last restore of the cluster, so that its directories may be unknown.
    pub has_had_cut: bool,
    pub has_outage: bool,
    /// The UIDs of the claims that users have deleted.
    pub deleted: Vec<String>,
    /// What is offered for a copy, by ticket.
    pub offers: BTreeMap<String, Place>,
    /// The number of directories that fit on each node with a small disk.
    pub capacities: BTreeMap<String, usize>,
    /// What the claims of a pod have had together, in the order of [`WORKLOADS`].
    pub states: BTreeSet<Vec<Data>>,
    /// The IDs of the snapshots that users have asked for.
    pub named: BTreeSet<String>,
    /// The IDs of the snapshots that claims have reported as saved.
    pub reported: BTreeSet<String>,
    /// The last results on each claim, for the history.
    pub results: BTreeMap<String, String>,
    pub reached: BTreeSet<Situation>,
    pub violation: Option<Invariant>,
    numbers: u64,
    began: Instant,
    pub began_s: i64,
}

#[derive(Clone)]
pub struct Shared(Arc<Mutex<World>>);

impl Shared {
    pub fn new(random: StdRng, defect: Option<Defect>) -> Self {
        Self(Arc::new(Mutex::new(World {
            random,
            defect,
            directories: BTreeMap::new(),
            containers: BTreeMap::new(),
            claims: CLAIMS.into_iter().map(|name| (name, Claim::default())).collect(),
            unreachable: BTreeSet::new(),
            has_had_cut: false,
            has_outage: false,
            deleted: Vec::new(),
            offers: BTreeMap::new(),
            capacities: BTreeMap::new(),
            states: WORKLOADS.iter().map(|claims| vec![Data::default(); claims.len()]).collect(),
            named: BTreeSet::new(),
            reported: BTreeSet::new(),
            results: BTreeMap::new(),
            reached: BTreeSet::new(),
            violation: None,
            numbers: 0,
            began: Instant::now(),
            began_s: jiff::Timestamp::now().as_second(),
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock()
    }

    /// Takes the time of a job that reads or writes data, so that other steps can interrupt it.
    pub async fn work(&self) {
        let seconds = self.lock().random.random_range(1..15);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

pub fn key(place: &Place) -> (String, String) {
    (place.node.clone(), place.path.clone())
}

/// The claim that a directory is named after.
pub fn owner(path: &str) -> Option<&'static str> {
    CLAIMS.into_iter().find(|claim| path.contains(&format!("_default_{claim}")))
}

/// All claims of the pod that uses this one.
pub fn claims_with(name: &str) -> &'static [&'static str] {
    WORKLOADS.into_iter().find(|claims| claims.contains(&name)).unwrap()
}

impl World {
    pub fn now_s(&self) -> i64 {
        self.began_s.saturating_add_unsigned(self.began.elapsed().as_secs())
    }

    pub fn next_number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub fn claim(&mut self, name: &str) -> &mut Claim {
        self.claims.get_mut(name).unwrap()
    }

    /// Prints a line of the history, which the test runner shows after a failure.
    pub fn note(&self, event: String) {
        println!("{:6} {event}", self.began.elapsed().as_secs());
    }

    pub fn violate(&mut self, invariant: Invariant, what: String) {
        let name = format!("{invariant:?}");
        self.note(format!("violates {name}: {what}"));

        let only = self.defect.map(|defect| format!("{:?}", defect.violates()));
        if only.or_else(|| std::env::var("PHALANX_MODEL_INVARIANT").ok()).is_none_or(|only| only == name) {
            self.violation.get_or_insert(invariant);
        }
    }

    /// Leaves a node space for only `spare` more copies.
    pub fn fill_disk(&mut self, node: &str, spare: usize) {
        self.capacities.insert(node.to_owned(), self.count_directories(node) + spare);
    }

    pub fn is_full(&self, node: &str) -> bool {
        self.capacities.get(node).is_some_and(|capacity| self.count_directories(node) >= *capacity)
    }

    fn count_directories(&self, node: &str) -> usize {
        self.directories.keys().filter(|(on, _)| on == node).count()
    }

    /// Creates a directory with data, which needs space.
    pub fn copy(&mut self, place: &Place, data: Data) -> Result<(), &'static str> {
        if self.is_full(&place.node) {
            self.reached.insert(Situation::CopyWithoutSpace);
            return Err(NO_SPACE);
        }

        self.create(place, data);
        Ok(())
    }

    /// The content of these directories, if all exist.
    pub fn read(&self, places: &[Place]) -> Option<Vec<Data>> {
        places.iter().map(|place| Some(self.directories.get(&key(place))?.data.clone())).collect()
    }

    pub fn create(&mut self, place: &Place, data: Data) {
        self.note(format!("creates {place:?} with {data:?}"));
        let identity = self.next_number();
        self.directories.insert(key(place), Directory { identity, data, is_valued: false });
    }

    /// Lets each running container write once.
    pub fn write(&mut self) {
        WORKLOADS.into_iter().for_each(|claims| self.commit(claims));
    }

    /// Lets a pod write to all its claims at once.
    pub fn commit(&mut self, claims: &[&'static str]) {
        let writers = self.containers.values().filter(|container| container.uses(claims[0]));
        let mounts: Vec<Vec<Place>> = writers.map(|container| container.places.clone()).collect();
        for places in mounts {
            for (claim, place) in claims.iter().zip(&places) {
                let number = self.next_number();
                let Some(directory) = self.directories.get_mut(&key(place)) else { continue };
                directory.data.0.push(number);
                directory.is_valued = true;
                self.claim(claim).current = self.directories[&key(place)].data.clone();
            }

            let state = self.read(&places);
            self.states.extend(state);
        }
    }

    /// Removes a directory for Phalanx, and checks [`Invariant::KeepsLastCopy`].
    pub fn remove(&mut self, place: &Place) {
        let Some(removed) = self.directories.remove(&key(place)) else { return };
        self.note(format!("removes {place:?}"));

        let has_copy = self.directories.values().any(|other| other.data.includes(&removed.data));
        let is_deleted = self.deleted.iter().any(|uid| place.path.contains(uid));
        if removed.is_valued && !has_copy && !is_deleted {
            self.violate(Invariant::KeepsLastCopy, format!("it was the last copy of {:?}", removed.data));
        }
        for copy in self.directories.values_mut().filter(|other| other.data == removed.data) {
            copy.is_valued |= removed.is_valued;
        }
    }

    /// Checks [`Invariant::NoOlderData`] for a container that starts with `data`.
    pub fn start(&mut self, name: &str, data: Data) {
        self.note(format!("{name} starts with {data:?}"));

        let claim = &self.claims[name];
        let is_chosen = claim.choices.iter().any(|choice| match choice {
            Choice::Exactly(chosen) | Choice::Alone(chosen) => *chosen == data,
            Choice::BackupSince(first) => claim.repository.history[*first..].iter().any(|stored| stored.data == data),
        });
        let is_best = data.includes(&claim.current) || (claim.is_forgotten && !self.has_better(name, &data));
        if !is_best && !is_chosen {
            self.violate(Invariant::NoOlderData, format!("it had {:?}", claim.current));
        }

        let claim = self.claim(name);
        claim.current = data;
        claim.is_forgotten = false;
        claim.stopped = None;
    }

    /// Whether Phalanx can reach a state of the claim that is later than `data`.
    fn has_better(&self, name: &str, data: &Data) -> bool {
        let claim = &self.claims[name];
        let is_better = |other: &Data| claim.current.includes(other) && !data.includes(other);
        let mut directories = self.directories.values().filter(|_| !self.has_had_cut);

        let has_backup = claim.repository.snapshots.iter().any(|stored| is_better(&stored.data));
        !claim.is_abandoned && (has_backup || directories.any(|directory| is_better(&directory.data)))
    }
}
