//! Saves the claims of a set as they were at one moment, without stopping a container. [`Moment`] has the steps.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use phalanx_api::volume_data::{BACKUP_COMMAND, BACKUP_PAUSE, BACKUP_STOP, Snapshot};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::aside::Aside;
use super::{JobError, Machine, Worker, blocking, existing};
use crate::jobs::{Backup, Inbox, Moment, Outbox, Report};
use crate::restic::{self, Flaw, ResticError, Saved};
use crate::tree::{Baseline, Capture, Placeholders, Shadow, Survey, TreeError};
use crate::vault::Access;

/// How often the files are copied before a pause, at most. The first time is slow, and the others resemble the pause.
const PREPARATIONS_MAX: usize = 3;
/// How many pauses may be spoiled, as by a container that starts meanwhile.
const PAUSES_MAX: usize = 3;
const PAUSE_RETRY: Duration = Duration::from_secs(2);
/// No pod comes and goes within this time.
const USE_POLL: Duration = Duration::from_millis(100);

/// Why no copy of one moment could be made.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the changing files need a pause of about {needed_s:.1} s, and {limit_s} s are allowed")]
    TooMuch { needed_s: f64, limit_s: u64 },
    #[error("the changing files could not be set aside within a pause of {0} s")]
    TooSlow(u64),
    #[error("something has written to the volume while its containers were paused")]
    Disturbed,
    #[error("{0}")]
    NotPaused(io::Error),
    #[error("the disk has no room to set the changing files aside: {0}")]
    NoSpace(String),
    #[error("{0}")]
    Tree(TreeError),
}

impl Obstacle {
    pub fn remedy(&self) -> String {
        let first = match self {
            Self::TooMuch { .. } | Self::TooSlow(_) => {
                format!("Allow a longer pause with {BACKUP_PAUSE}, keep the volume on XFS or Btrfs, or annotate")
            }
            Self::NoSpace(_) => "Free some space, or annotate".to_owned(),
            _ => "If this persists, annotate".to_owned(),
        };
        format!("{first} the claim with {BACKUP_COMMAND} or {BACKUP_STOP}")
    }
}

impl From<TreeError> for Obstacle {
    fn from(error: TreeError) -> Self {
        match error {
            TreeError::NoSpace { reason, .. } => Self::NoSpace(reason),
            error => Self::Tree(error),
        }
    }
}

/// What restic has read of a claim while its pods ran.
struct Live {
    baseline: Baseline,
    saved: Saved,
}

/// One moment of a claim, on the disk.
struct Still {
    tree: PathBuf,
    placeholders: Placeholders,
    reserve_bytes: u64,
    _aside: Aside,
}

/// A snapshot that has yet to be compared with its parent.
struct Unchecked {
    parent: String,
    snapshot: String,
    placeholders: Placeholders,
}

impl Worker {
    pub(super) async fn back_up_moment(
        &self,
        set: Moment,
        inbox: &mut Inbox,
        outbox: &mut Outbox,
    ) -> Result<Report, JobError> {
        let (live, is_current) = while_open(inbox, self.read_live(&set, outbox)).await?;
        if is_current {
            return Ok(Report::Answer(true));
        }
        outbox.send(&Report::Answer(false)).await?;

        let accesses = receive_accesses(inbox, &set).await?;
        let unchecked = while_open(inbox, self.save_stills(&set, live, &accesses, outbox)).await?;
        if unchecked.iter().all(|one| one.placeholders.is_empty()) {
            return Ok(Report::Answer(true));
        }
        outbox.send(&Report::Answer(false)).await?;

        let accesses = receive_accesses(inbox, &set).await?;
        for ((job, access), unchecked) in set.backups.iter().zip(&accesses).zip(&unchecked) {
            while_open(inbox, self.check(job, access, unchecked)).await?;
        }
        Ok(Report::Answer(true))
    }

    /// Also returns whether nothing has changed meanwhile, so that these snapshots are of one moment.
    async fn read_live(&self, set: &Moment, outbox: &mut Outbox) -> Result<(Vec<Live>, bool), JobError> {
        let has_writers = AtomicBool::new(self.is_used(set).await?);
        let watch = async {
            while !has_writers.load(Ordering::Relaxed) {
                sleep(USE_POLL).await;
                has_writers.store(self.is_used(set).await.unwrap_or(true), Ordering::Relaxed);
            }
            std::future::pending().await
        };
        let passes = tokio::select! {
            passes = self.pass_over(set, outbox) => passes?,
            never = watch => never,
        };

        let has_writers = has_writers.load(Ordering::Relaxed) || self.is_used(set).await?;
        let paths: Vec<PathBuf> = set.backups.iter().map(|job| job.path.clone()).collect();
        blocking(move || {
            let is_current = |(live, path): (&Live, &PathBuf)| live.baseline.is_current(path, has_writers);
            let are_current = passes.iter().zip(&paths).all(|pair| is_current(pair).unwrap_or(false));
            Ok((passes, are_current))
        })
        .await
    }

    async fn pass_over(&self, set: &Moment, outbox: &mut Outbox) -> Result<Vec<Live>, JobError> {
        // All baselines come first, so that the times in which the claims have not changed overlap.
        let mut baselines = Vec::new();
        for job in &set.backups {
            let path = existing(job.path.clone()).await?;
            baselines.push(blocking(move || Ok(Baseline::of(&path).map_err(Obstacle::from)?)).await?);
        }

        let mut passes = Vec::new();
        for (job, baseline) in set.backups.iter().zip(baselines) {
            let saved = self.save_live(job).await?;
            outbox.send(&Report::Saved(saved.clone())).await?;
            passes.push(Live { baseline, saved });
        }
        Ok(passes)
    }

    async fn is_used(&self, set: &Moment) -> Result<bool, JobError> {
        let machine = self.machine.clone();
        let namespace = set.namespace.clone();
        let claims = claims_of(set);
        blocking(move || Ok(claims.iter().any(|claim| machine.is_used(&namespace, claim)))).await
    }

    async fn save_stills(
        &self,
        set: &Moment,
        live: Vec<Live>,
        accesses: &[Access],
        outbox: &mut Outbox,
    ) -> Result<Vec<Unchecked>, JobError> {
        let mut parents = Vec::new();
        let mut volumes = Vec::new();
        for ((job, access), Live { baseline, saved }) in set.backups.iter().zip(accesses).zip(live) {
            // After a rename, restic may have missed files that seem unchanged.
            let is_usable = access.snapshots.contains(&saved.snapshot) && !matches!(saved.flaw, Some(Flaw::Renamed(_)));
            volumes.push((job.path.clone(), is_usable.then_some(baseline)));
            parents.push(saved.snapshot);
        }

        let canceled = CancellationToken::new();
        let _cancel_on_return = canceled.clone().drop_guard();
        let taker = Taker {
            machine: self.machine.clone(),
            turn: self.pause_turn.clone(),
            namespace: set.namespace.clone(),
            claims: claims_of(set),
            limit: Duration::from_secs(set.pause_s),
            canceled,
        };
        let stills = blocking(move || taker.take(volumes)).await?;
        outbox.send(&Report::Done).await?;

        let mut unchecked = Vec::new();
        for (((job, access), parent), still) in set.backups.iter().zip(accesses).zip(parents).zip(stills) {
            let saved = self.save_still(job, access, &still, &parent).await?;
            unchecked.push(Unchecked { parent, snapshot: saved.snapshot.clone(), placeholders: still.placeholders });
            outbox.send(&Report::Saved(saved)).await?;
        }
        Ok(unchecked)
    }

    async fn save_still(&self, job: &Backup, access: &Access, still: &Still, parent: &str) -> Result<Saved, JobError> {
        let version = restic::version::Version::installed(self.transport.node(), &self.agent).await?;
        let tree = still.tree.clone();
        let survey = blocking(move || Ok(Survey::of(&tree).map_err(Obstacle::from)?)).await?;

        let labels = Snapshot { bytes: Some(survey.bytes), ..job.labels.clone() };
        let parent = (!still.placeholders.is_empty()).then_some(parent);
        let saved = tokio::select! {
            saved = restic::backup_shadow(&self.transport, &self.agent, access, &still.tree, &labels, parent) => saved?,
            // A reflink takes more space with each write of the pod.
            full = self.until_no_room(still) => {
                return Err(Obstacle::NoSpace(full.to_string()).into());
            }
        };

        // This snapshot has the inodes of the copies, so the earlier basis remains the better one.
        let link = survey.binary_link.filter(|_| !version.keeps_link_targets());
        Ok(Saved { basis: job.basis.clone(), flaw: link.map(Flaw::Link), ..saved })
    }

    /// Resolves when the disk is down to its reserve, and has no more data of deleted claims.
    async fn until_no_room(&self, still: &Still) -> ResticError {
        let mut room = Room::new(self.machine.clone(), &still.tree);
        loop {
            let full = restic::until_full(&still.tree, still.reserve_bytes).await;
            match blocking(move || Ok(room.grow().then_some(room))).await {
                Ok(Some(grown)) => room = grown,
                _ => return full,
            }
        }
    }

    /// Fails if a snapshot may have the zeros of a placeholder.
    async fn check(&self, job: &Backup, access: &Access, unchecked: &Unchecked) -> Result<(), JobError> {
        let Unchecked { parent, snapshot, placeholders } = unchecked;
        if placeholders.is_empty() {
            return Ok(());
        }

        let changed = restic::changes(&self.transport, &self.agent, access, parent, snapshot).await?;
        match changed.into_iter().find(|path| placeholders.contains(path)) {
            Some(path) => Err(JobError::NotInParent { claim: job.labels.claim.clone(), path }),
            None => Ok(()),
        }
    }
}

/// Takes the space of deleted claims on one disk.
struct Room {
    machine: Arc<dyn Machine>,
    directory: PathBuf,
    /// How many go next. It doubles, so that many small claims need few attempts.
    count: usize,
}

impl Room {
    fn new(machine: Arc<dyn Machine>, directory: &Path) -> Self {
        Self { machine, directory: directory.to_owned(), count: 1 }
    }

    /// Erases the oldest, and returns whether there were any. Blocks.
    fn grow(&mut self) -> bool {
        let erased = self.machine.deleted().erase_oldest(&self.directory, self.count);
        self.count = self.count.saturating_mul(2);
        erased.unwrap_or(false)
    }
}

/// Sets one moment of a set aside. All methods block.
struct Taker {
    machine: Arc<dyn Machine>,
    turn: Arc<parking_lot::Mutex<()>>,
    namespace: String,
    claims: Vec<String>,
    limit: Duration,
    canceled: CancellationToken,
}

impl Taker {
    fn take(&self, volumes: Vec<(PathBuf, Option<Baseline>)>) -> Result<Vec<Still>, JobError> {
        let mut places = Vec::new();
        let mut shadows = Vec::new();
        let mut rooms = Vec::new();
        for (path, baseline) in volumes {
            let aside = Aside::create(&path, self.machine.clone())?;
            let reserve_bytes = self.machine.reserve(&aside.path).map_err(JobError::at(&aside.path))?.total_bytes();

            shadows.push(Shadow::new(&path, &aside.path, baseline, reserve_bytes)?);
            rooms.push(Room::new(self.machine.clone(), &aside.path));
            places.push((aside, reserve_bytes));
        }

        let captures = self.capture(&mut shadows, &mut rooms)?;

        let mut stills = Vec::new();
        for ((shadow, capture), (aside, reserve_bytes)) in shadows.into_iter().zip(captures).zip(places) {
            let (tree, placeholders) = shadow.build(capture, &mut || self.tick()).map_err(Obstacle::from)?;
            stills.push(Still { tree, placeholders, reserve_bytes, _aside: aside });
        }
        Ok(stills)
    }

    fn capture(&self, shadows: &mut [Shadow], rooms: &mut [Room]) -> Result<Vec<Capture>, Obstacle> {
        let mut pauses = 0;
        loop {
            self.prepare(shadows, rooms)?;
            pauses += 1;
            match self.pause(shadows) {
                Err(Obstacle::Disturbed | Obstacle::NotPaused(_)) if pauses < PAUSES_MAX => {
                    std::thread::sleep(PAUSE_RETRY);
                }
                Err(Obstacle::NoSpace(reason)) if pauses < PAUSES_MAX => {
                    if !rooms.iter_mut().any(Room::grow) {
                        return Err(Obstacle::NoSpace(reason));
                    }
                }
                result => return result,
            }
        }
    }

    /// Copies while the pods run. Fails if a pause would clearly be in vain.
    fn prepare(&self, shadows: &mut [Shadow], rooms: &mut [Room]) -> Result<(), Obstacle> {
        let mut work = Duration::ZERO;
        for _ in 0..PREPARATIONS_MAX {
            let times = shadows.iter_mut().zip(rooms.iter_mut()).map(|(shadow, room)| self.prepare_one(shadow, room));
            work = times.sum::<Result<Duration, TreeError>>()?;
            if work < self.limit / 8 {
                break;
            }
        }

        // The same work is faster in a pause, where the pods do not compete for the CPU and the disk.
        match work < self.limit * 2 {
            true => Ok(()),
            false => Err(Obstacle::TooMuch { needed_s: work.as_secs_f64(), limit_s: self.limit.as_secs() }),
        }
    }

    fn prepare_one(&self, shadow: &mut Shadow, room: &mut Room) -> Result<Duration, TreeError> {
        loop {
            let result = shadow.prepare(&mut || self.tick());
            if !matches!(result, Err(TreeError::NoSpace { .. })) || !room.grow() {
                return result;
            }
        }
    }

    fn pause(&self, shadows: &mut [Shadow]) -> Result<Vec<Capture>, Obstacle> {
        let _turn = self.turn.lock();
        self.tick()?;

        // The rest of the limit is for thawing.
        let deadline = Instant::now() + self.limit.mul_f64(0.95);
        let too_slow = || Obstacle::TooSlow(self.limit.as_secs());
        let frozen = self.machine.freeze(&self.namespace, &self.claims, self.limit);
        let frozen = frozen.map_err(|error| match Instant::now() < deadline {
            true => Obstacle::NotPaused(error),
            false => too_slow(),
        })?;

        let mut tick = || if Instant::now() < deadline { self.tick() } else { Err(TreeError::Cancelled) };
        let captures = capture_all(shadows, &mut tick);
        let is_intact = frozen.is_intact();
        drop(frozen);

        match captures {
            Ok(Some(captures)) if is_intact => Ok(captures),
            _ if Instant::now() >= deadline => Err(too_slow()),
            Ok(_) => Err(Obstacle::Disturbed),
            Err(error) => Err(error.into()),
        }
    }

    fn tick(&self) -> Result<(), TreeError> {
        if self.canceled.is_cancelled() { Err(TreeError::Cancelled) } else { Ok(()) }
    }
}

/// Returns `None` if something has written to any of the trees meanwhile.
fn capture_all(
    shadows: &mut [Shadow],
    tick: &mut dyn FnMut() -> Result<(), TreeError>,
) -> Result<Option<Vec<Capture>>, TreeError> {
    let mut captures = Vec::new();
    for shadow in shadows.iter_mut() {
        let Some(capture) = shadow.capture(tick)? else { return Ok(None) };
        captures.push(capture);
    }

    for (shadow, capture) in shadows.iter().zip(&captures) {
        if !shadow.is_still(capture, tick)? {
            return Ok(None);
        }
    }
    Ok(Some(captures))
}

fn claims_of(set: &Moment) -> Vec<String> {
    set.backups.iter().map(|job| job.labels.claim.clone()).collect()
}

async fn receive_accesses(inbox: &mut Inbox, set: &Moment) -> Result<Vec<Access>, JobError> {
    let accesses: Vec<Access> = inbox.next().await?;
    match accesses.len() == set.backups.len() {
        true => Ok(accesses),
        false => Err(io::Error::from(io::ErrorKind::InvalidInput).into()),
    }
}

/// Runs a step, unless the leader ends the job first.
async fn while_open<T>(inbox: &mut Inbox, step: impl Future<Output = Result<T, JobError>>) -> Result<T, JobError> {
    tokio::select! {
        result = step => result,
        () = inbox.closed() => Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
    }
}
