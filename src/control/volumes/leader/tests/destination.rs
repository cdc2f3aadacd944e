//! The repositories, as restic keeps them: a snapshot shares its files with others, and a backup trusts the index.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_trait::async_trait;
use phalanx_api::volume_data::Snapshot;
use rand::RngExt;
use tokio::time::{Instant, sleep};

use super::world::{Data, Defect, Invariant, Shared, World, claims_with};
use crate::leader::edge::{Granted, Repositories, Use};
use crate::vault::{self, Access, Inspection, Settings, VaultError, Verdict};

pub const EVERY_S: i64 = 80;
const KEEP: usize = 2;
/// The longest time between the readings of the two repositories of a set.
const READING_MAX: Duration = Duration::from_secs(16);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Whole,
    /// Only reading it shows the damage.
    Rotten,
    Lost,
}

#[derive(Clone)]
pub struct Stored {
    pub snapshot: Snapshot,
    pub data: Data,
    /// Its position in the history.
    pub number: usize,
    /// When the repository was last read back, if that has found it whole.
    read_at: Option<Instant>,
    /// Whether Phalanx has removed it. Only the history has such snapshots.
    pub is_expired: bool,
}

#[derive(Default)]
pub struct Repository {
    /// Oldest first.
    pub snapshots: Vec<Stored>,
    /// The files that the index names, by write.
    pub index: BTreeMap<u64, Health>,
    /// Every snapshot that there has ever been.
    pub history: Vec<Stored>,
    /// Whether it is too large to be read back after each backup.
    pub is_large: bool,
    /// What nodes have uploaded, by grant.
    pub uploads: BTreeMap<String, (Snapshot, Data)>,
}

impl Repository {
    pub fn is_restorable(&self, stored: &Stored) -> bool {
        stored.data.files().all(|file| self.index.get(&file) == Some(&Health::Whole))
    }

    /// Whether retention may rely on a snapshot. It cannot know of damage that comes while it reads the rest of the set.
    pub fn is_reliable(&self, stored: &Stored) -> bool {
        let was_just_read = stored.read_at.is_some_and(|at| at.elapsed() < READING_MAX);
        self.is_restorable(stored) || (was_just_read && claims_with(&stored.snapshot.claim).len() > 1)
    }

    /// Whether it has data that has grown from different empty directories.
    pub fn has_lineages(&self) -> bool {
        let origins: BTreeSet<&u64> = self.snapshots.iter().filter_map(|stored| stored.data.0.first()).collect();
        origins.len() > 1
    }

    fn read_back(&mut self) {
        for index in 0..self.snapshots.len() {
            self.snapshots[index].read_at = self.is_restorable(&self.snapshots[index]).then(Instant::now);
        }
    }

    fn listed(&self) -> Vec<Snapshot> {
        self.snapshots.iter().map(|stored| stored.snapshot.clone()).collect()
    }

    fn has(&self, health: Health) -> bool {
        self.index.values().any(|known| *known == health)
    }
}

impl World {
    pub fn reach_destination(&self) -> Result<(), VaultError> {
        match self.has_outage {
            true => Err(VaultError::NoDirectory { path: "/backups".to_owned() }),
            false => Ok(()),
        }
    }

    /// Removes snapshots for Phalanx, and checks what is left.
    fn expire(&mut self, claim: &str, ids: &[String]) {
        self.note(format!("expires {ids:?} of {claim}"));
        let before = self.restorable_states(claim);
        let repository = &mut self.claim(claim).repository;
        let all = std::mem::take(&mut repository.snapshots);
        let (expired, kept): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| ids.contains(&one.snapshot.id));

        let is_replaced = |old: &Stored| {
            let is_later = |new: &&Stored| new.number > old.number && new.data.is_related(&old.data);
            kept.iter().filter(is_later).any(|new| repository.is_reliable(new))
        };
        let last =
            expired.iter().find(|old| !old.data.0.is_empty() && repository.is_restorable(old) && !is_replaced(old));

        repository.index.retain(|file, _| kept.iter().any(|stored| stored.data.files().any(|used| used == *file)));
        repository.snapshots = kept;
        expired.iter().for_each(|old| repository.history[old.number].is_expired = true);

        if let Some(last) = last {
            self.violate(Invariant::KeepsLastCopy, format!("{} was the last restorable backup", last.snapshot.id));
        }
        self.check_retention(claim, &before);
    }
}

#[async_trait]
impl Repositories for Shared {
    async fn settings(&self) -> Result<Option<Settings>, VaultError> {
        Ok(Some(Settings {
            every_s: EVERY_S,
            keep: KEEP,
            calendar: Default::default(),
            by: None,
            is_directory: false,
            changed_s: 0,
        }))
    }

    async fn snapshots(&self, repository: &vault::Repository) -> Result<Vec<Snapshot>, VaultError> {
        let mut world = self.lock();
        world.reach_destination()?;

        let mut listed = world.claim(&repository.claim).repository.listed();
        if world.defect == Some(Defect::IgnoresLineages) {
            let latest = listed.last().map(|latest| latest.lineage.clone()).unwrap_or_default();
            for snapshot in &mut listed {
                snapshot.lineage.clone_from(&latest);
            }
        }
        Ok(listed)
    }

    async fn all_snapshots(&self, repository: &vault::Repository) -> Result<Vec<Snapshot>, VaultError> {
        self.snapshots(repository).await
    }

    async fn grant(&self, of: &vault::Repository, _: &str, usage: Use<'_>) -> Result<Box<dyn Granted>, VaultError> {
        let mut world = self.lock();
        world.reach_destination()?;

        let id = world.next_number().to_string();
        Ok(Box::new(Grant { world: self.clone(), claim: of.claim.clone(), id, repairs: usage == Use::Repair }))
    }

    async fn inspect(&self, of: &vault::Repository, inspection: Inspection) -> Result<Verdict, VaultError> {
        self.work().await;
        let mut world = self.lock();
        world.reach_destination()?;

        let is_blind = world.defect == Some(Defect::ForgetsUnverified);
        let repository = &mut world.claim(&of.claim).repository;
        let mut verdict = Verdict { snapshots: repository.listed(), ..Verdict::default() };
        if is_blind {
            return Ok(verdict);
        }

        let is_broken = |stored: &&Stored| stored.data.files().any(|file| !repository.index.contains_key(&file));
        verdict.broken = repository.snapshots.iter().filter(is_broken).map(|one| one.snapshot.id.clone()).collect();

        let has_new_damage = verdict.broken.iter().any(|id| !inspection.broken.contains(id));
        let fails = has_new_damage || repository.has(Health::Lost);
        verdict.is_read = fails || !repository.is_large || inspection.read_bytes_max == u64::MAX;
        if verdict.is_read {
            repository.read_back();
        }
        if repository.has(Health::Lost) || (verdict.is_read && repository.has(Health::Rotten)) {
            verdict.needs_repair = Some("a pack is damaged".to_owned());
            verdict.broken.clear();
        }
        Ok(verdict)
    }

    async fn expire(&self, repository: &vault::Repository, snapshots: Vec<String>) -> Result<(), VaultError> {
        let mut world = self.lock();
        world.reach_destination()?;
        world.expire(&repository.claim, &snapshots);
        Ok(())
    }
}

struct Grant {
    world: Shared,
    claim: String,
    id: String,
    repairs: bool,
}

#[async_trait]
impl Granted for Grant {
    /// The server's name is that of the claim.
    fn access(&self) -> Access {
        Access {
            server: self.claim.clone(),
            grant: self.id.clone(),
            secret: String::new(),
            password: String::new(),
            time: String::new(),
            snapshots: Vec::new(),
        }
    }

    async fn commit(&mut self) -> Result<(), VaultError> {
        // A fault can come between the commits of one set.
        let delay_s = self.world.lock().random.random_range(0..3);
        sleep(Duration::from_secs(delay_s)).await;

        let mut world = self.world.lock();
        world.reach_destination()?;

        let repository = &mut world.claim(&self.claim).repository;
        let (snapshot, data) = repository.uploads.remove(&self.id).ok_or(VaultError::NothingSaved)?;
        repository.index.retain(|_, health| *health == Health::Whole || !self.repairs);
        for file in data.files() {
            repository.index.entry(file).or_insert(Health::Whole);
        }

        let event = format!("saves {} of {} with {data:?} in {:?}", snapshot.id, self.claim, snapshot.set);
        let stored = Stored { snapshot, data, number: repository.history.len(), read_at: None, is_expired: false };
        repository.snapshots.push(stored.clone());
        repository.history.push(stored);
        let surplus: Vec<String> = repository.listed().into_iter().rev().skip(KEEP).map(|old| old.id).collect();
        world.note(event);

        if world.defect == Some(Defect::ForgetsUnverified) {
            world.expire(&self.claim, &surplus);
            if world.claim(&self.claim).repository.has(Health::Lost) {
                return Err(VaultError::Restic("cannot remove old backups".to_owned()));
            }
        }
        Ok(())
    }
}
