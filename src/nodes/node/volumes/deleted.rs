//! Keeps the directories of deleted claims until they expire, or something needs their space. All functions block.
//!
//! ```text
//! VOLUME_NAMESPACE_CLAIM ── keep ──▶ .ID_TIME.deleted ── erase ──▶ .ID_TIME.erasing ──▶ gone
//!                                      │    ▲ take_back, if its restore is given up
//!                               revive ▼    │
//!                             the directory of another volume ── settle ──▶ no longer on record
//! ```
//! Each step is a rename beside the volumes, so it needs no space, and a kept directory with a record is complete. A record
//! in the agent's directory describes the claim, and is written before the rename. Must never erase a revived directory
//! on its own, because a volume may use it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use phalanx_api::volume_data::{ClaimSettings, DEFAULT_DIRECTORY, DELETED_KEPT_S, DeletedClaim};
use phalanx_sys::files::{Survives, replace, sync_directory};
use serde::{Deserialize, Serialize};

use super::{provisioned, usage};

/// The directory of the records, in that of the agent.
const RECORDS: &str = "deleted-claims";
const KEPT: &str = "deleted";
const ERASING: &str = "erasing";
/// The prefix of an incomplete copy. Backups use it too, and remove such a directory unless it is locked.
const ASIDE: &str = ".aside-";
/// A listing must fit in one message. So it has only this many claims, and the settings of only the latest few.
const LISTED_MAX: usize = 800;
const DESCRIBED_MAX: usize = 8;
/// How long a machine that has started with a wrong clock has to correct it.
const CLOCK_GRACE_S: i64 = 3_600;

/// Lets data expire only if the machine's uptime agrees with its clock, which may jump.
#[derive(Default)]
pub(crate) struct Expiry {
    /// The earliest uptime for each time of deletion, fixed when that is first seen.
    due_s: BTreeMap<i64, i64>,
}

impl Expiry {
    /// Returns whether what was deleted at a time has expired. Forgets the times that the last round has not asked for.
    pub(crate) fn round(&mut self, now_s: i64, uptime_s: i64) -> impl FnMut(i64) -> bool {
        let known = std::mem::take(&mut self.due_s);
        move |time_s: i64| {
            let left_s = DELETED_KEPT_S.saturating_sub(now_s.saturating_sub(time_s));
            let due_s = known.get(&time_s).copied().unwrap_or(uptime_s + left_s.clamp(CLOCK_GRACE_S, DELETED_KEPT_S));
            self.due_s.insert(time_s, due_s);
            left_s <= 0 && due_s <= uptime_s
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    /// Has the kept path.
    claim: DeletedClaim,
    revived_as: Option<PathBuf>,
}

impl Record {
    fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(file).ok()?).ok()
    }

    fn write(&self, agent: &Path) -> io::Result<()> {
        let file = record_file(agent, &self.claim.snapshot.id);
        replace(&file, &serde_json::to_vec(self)?, 0o600, Survives::PowerCut).map_err(|error| error.source)
    }

    fn remove(&self, agent: &Path) -> io::Result<()> {
        match fs::remove_file(record_file(agent, &self.claim.snapshot.id)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn kept(&self) -> &Path {
        Path::new(&self.claim.path)
    }

    /// Where the data is now.
    fn directory(&self) -> Option<&Path> {
        [Some(self.kept()), self.revived_as.as_deref()].into_iter().flatten().find(|path| path.exists())
    }
}

/// Takes a volume's directory out of use, and keeps it if its disk allows that. Succeeds if it does not exist.
pub(super) fn keep(agent: &Path, directory: &Path, mut claim: DeletedClaim) -> io::Result<()> {
    if !directory.try_exists()? {
        return Ok(());
    }

    // A restored cluster can delete a claim twice.
    erase(agent, &claim.snapshot.id)?;
    let kept = directory.with_file_name(format!(".{}_{}.{KEPT}", claim.snapshot.id, claim.snapshot.time_s));
    claim.path = kept.to_string_lossy().into_owned();

    let record = Record { claim, revived_as: None };
    match record.write(agent).and_then(|()| rename(directory, &kept)) {
        // The volume must go all the same.
        Err(error) if is_lasting(&error) => {
            tracing::warn!(dir = %directory.display(), %error, "cannot keep the data of a deleted claim, so it is erased");
            provisioned::remove(directory)
        }
        result => result,
    }
}

/// Like [`keep`], for a copy of `source` in the directory `volumes`. Keeps nothing if that needs more than `spare_bytes`.
pub(crate) fn keep_copy(
    agent: &Path,
    source: &Path,
    volumes: &Path,
    claim: DeletedClaim,
    spare_bytes: impl Fn() -> io::Result<u64>,
) -> io::Result<()> {
    let copy = volumes.join(format!("{ASIDE}{}", claim.snapshot.id));
    if let Ok(earlier) = File::open(&copy) {
        // The `cp` of an agent that was killed may still be running.
        earlier.lock()?;
        provisioned::remove(&copy)?;
    }

    let needed_bytes = match usage(source) {
        // The volume has never got its data. Without the parent, it is only not mounted.
        Err(error) if error.kind() == ErrorKind::NotFound && parent(source).exists() => return Ok(()),
        used => used?.bytes,
    };
    if needed_bytes > spare_bytes()? {
        tracing::warn!(dir = %source.display(), needed_bytes, "no room to keep the data of a deleted claim");
        return Ok(());
    }

    DirBuilder::new().mode(0o700).create(&copy)?;
    let lock = File::open(&copy)?;
    lock.lock()?;

    let copied = run(Command::new("cp").arg("-aT").arg(source).arg(&copy).stdin(lock.try_clone()?));
    let kept = copied.and_then(|()| run(Command::new("sync").arg("-f").arg(&copy)));
    let kept = kept.and_then(|()| keep(agent, &copy, claim));
    kept.and(provisioned::remove(&copy))
}

fn run(command: &mut Command) -> io::Result<()> {
    let failed = |command: &Command, why: &str| {
        io::Error::other(format!("cannot keep the data of a deleted claim: {}: {why}", command.get_program().display()))
    };
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(failed(command, String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("killed"))),
        Err(error) => Err(failed(command, &error.to_string())),
    }
}

/// When the data with this ID was kept, if it still exists.
pub(crate) fn kept_at_s(agent: &Path, id: &str) -> Option<i64> {
    find(agent, id).filter(|record| record.directory().is_some()).map(|record| record.claim.snapshot.time_s)
}

fn is_lasting(error: &io::Error) -> bool {
    use ErrorKind::{CrossesDevices, QuotaExceeded, ResourceBusy, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | CrossesDevices | ResourceBusy)
}

/// The deleted claims of a namespace, or those with one name, latest first.
pub(crate) fn list(agent: &Path, namespace: &str, name: Option<&str>) -> Vec<DeletedClaim> {
    let mut found = Vec::new();
    for record in records(agent) {
        let claim = &record.claim;
        if claim.namespace == namespace
            && name.is_none_or(|name| name == claim.snapshot.claim)
            && let Some(directory) = record.directory()
        {
            found.push(DeletedClaim { path: directory.to_string_lossy().into_owned(), ..claim.clone() });
        }
    }

    found.sort_by_key(|claim| std::cmp::Reverse(claim.snapshot.time_s));
    found.truncate(LISTED_MAX);
    for claim in found.iter_mut().skip(DESCRIBED_MAX) {
        claim.snapshot.settings = ClaimSettings::default();
    }
    found
}

/// Renames a kept directory to `to`. Returns false if it must be copied there instead.
pub(crate) fn revive(agent: &Path, id: &str, to: &Path) -> io::Result<bool> {
    let gone = || io::Error::new(ErrorKind::NotFound, "the data of the deleted claim has just been erased");
    let mut record = find(agent, id).ok_or_else(gone)?;
    let from = record.directory().ok_or_else(gone)?.to_owned();
    if from == to {
        return Ok(true);
    }
    // Another volume may have switched to the directory since the leader has looked.
    let is_taken = from != record.kept() && volume_of(&from) != volume_of(to);
    if is_taken || !is_same_disk(&parent(&from), &parent(to)) {
        return Ok(false);
    }

    // The record can name only one place besides the kept one.
    if from != record.kept() {
        rename(&from, record.kept())?;
    }
    record.revived_as = Some(to.to_owned());
    record.write(agent)?;
    match rename(record.kept(), to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => Ok(false),
        renamed => renamed.map(|()| true),
    }
}

/// Keeps a revived directory again. Does nothing for any other.
pub(crate) fn take_back(agent: &Path, directory: &Path) -> io::Result<()> {
    match records(agent).iter().find(|record| record.revived_as.as_deref() == Some(directory)) {
        Some(record) if record.directory() == Some(directory) => rename(directory, record.kept()),
        _ => Ok(()),
    }
}

/// Forgets the revived directories that volumes use.
pub(super) fn settle(agent: &Path, used: &BTreeSet<PathBuf>) -> io::Result<()> {
    let is_used = |record: &&Record| {
        record.revived_as.as_ref().is_some_and(|path| used.contains(path)) && !record.kept().exists()
    };
    records(agent).iter().filter(is_used).try_for_each(|record| record.remove(agent))
}

/// Erases the kept directory with this ID, if there is one.
pub(crate) fn erase(agent: &Path, id: &str) -> io::Result<()> {
    let Some(record) = find(agent, id) else { return Ok(()) };
    erase_directory(agent, record.kept())?;
    if record.directory().is_none() { record.remove(agent) } else { Ok(()) }
}

/// Erases all directories that the agent with this directory has kept, wherever they are.
///
/// # Errors
/// One of them cannot be removed.
pub fn erase_all(agent: &Path) -> io::Result<()> {
    records(agent).iter().try_for_each(|record| erase(agent, &record.claim.snapshot.id))
}

/// Whether the kept directories on the disk of `disk` take at least `bytes` together. Measures only as many as it must.
pub(crate) fn hold(agent: &Path, disk: &Path, bytes: u64) -> bool {
    let mut missing_bytes = bytes;
    for (_, kept) in kept_directories(agent, None) {
        if missing_bytes > 0 && is_same_disk(&parent(&kept), disk) {
            missing_bytes = missing_bytes.saturating_sub(usage(&kept).map_or(0, |used| used.bytes));
        }
    }
    missing_bytes == 0
}

/// Erases up to `count` of the oldest kept directories on the disk of `disk`. Returns whether it has erased any.
pub(crate) fn erase_oldest(agent: &Path, disk: &Path, count: usize) -> bool {
    let mut all = kept_directories(agent, None);
    all.retain(|(_, kept)| is_same_disk(&parent(kept), disk));
    all.iter().filter(|(_, kept)| try_erase(agent, kept, "its space is needed")).take(count).count() > 0
}

/// Erases what has expired and, oldest first, what is in a directory whose disk `is_filling`. `volumes` is the node's
/// directory of volumes.
pub(crate) fn sweep(
    agent: &Path,
    volumes: Option<&Path>,
    mut is_expired: impl FnMut(i64) -> bool,
    is_filling: impl Fn(&Path) -> bool,
) {
    for (time_s, kept) in kept_directories(agent, volumes) {
        if !kept.exists() {
            try_erase(agent, &kept, "its erasure was interrupted");
        } else if is_expired(time_s) {
            try_erase(agent, &kept, "it has expired");
        } else if is_filling(&parent(&kept)) {
            try_erase(agent, &kept, "its disk is filling up");
        }
    }

    // A younger record may be that of a directory that is about to be kept, or whose disk is not mounted.
    for record in records(agent).iter().filter(|record| is_expired(record.claim.snapshot.time_s)) {
        if record.directory().is_none() && !is_on_disk(record.kept()) {
            // The next round tries again.
            let _ = record.remove(agent);
        }
    }
}

/// The kept and half-erased directories by their kept names, each with the time of its deletion, oldest first.
fn kept_directories(agent: &Path, volumes: Option<&Path>) -> Vec<(i64, PathBuf)> {
    let mut paths: BTreeSet<PathBuf> = records(agent).iter().map(|record| record.kept().to_owned()).collect();
    // A reinstalled node has lost its records. In the default directory, other clusters have theirs.
    if let Some(own) = volumes.filter(|own| *own != Path::new(DEFAULT_DIRECTORY)) {
        let is_kept = |path: &PathBuf| path.extension().is_some_and(|ending| ending == KEPT || ending == ERASING);
        paths.extend(entries(own).filter(is_kept).map(|path| path.with_extension(KEPT)));
    }

    let present = paths.into_iter().filter(|kept| is_on_disk(kept));
    let mut all: Vec<(i64, PathBuf)> = present.filter_map(|kept| Some((deletion_s(&kept)?, kept))).collect();
    all.sort();
    all
}

/// Returns `None` unless [`keep`] has made the name.
fn deletion_s(kept: &Path) -> Option<i64> {
    let name = kept.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(KEPT)?.strip_suffix('.')?;
    let (id, time_s) = name.split_once('_')?;
    time_s.parse().ok().filter(|_| DeletedClaim::is_id(id))
}

/// The name of the volume that a directory is named after.
fn volume_of(directory: &Path) -> Option<&str> {
    directory.file_name()?.to_str()?.split('_').next()
}

fn is_on_disk(kept: &Path) -> bool {
    kept.exists() || kept.with_extension(ERASING).exists()
}

fn try_erase(agent: &Path, kept: &Path, why: &str) -> bool {
    let result = erase_directory(agent, kept);
    match &result {
        Ok(()) => tracing::info!(dir = %kept.display(), why, "erased the data of a deleted claim"),
        Err(error) => tracing::warn!(dir = %kept.display(), %error, "cannot erase the data of a deleted claim"),
    }
    result.is_ok()
}

fn erase_directory(agent: &Path, kept: &Path) -> io::Result<()> {
    let erasing = kept.with_extension(ERASING);
    match rename(kept, &erasing) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        // Even a rename can need a block.
        Err(error) if is_lasting(&error) => erase_in_place(agent, kept)?,
        renamed => renamed?,
    }
    provisioned::remove(&erasing)
}

/// The record goes first, so that nothing restores what an interruption leaves.
fn erase_in_place(agent: &Path, kept: &Path) -> io::Result<()> {
    if let Some(record) = records(agent).iter().find(|record| record.kept() == kept) {
        record.remove(agent)?;
        sync_directory(&agent.join(RECORDS))?;
    }
    provisioned::remove(kept)
}

fn find(agent: &Path, id: &str) -> Option<Record> {
    Record::read(&record_file(agent, Some(id).filter(|id| DeletedClaim::is_id(id))?))
}

fn records(agent: &Path) -> Vec<Record> {
    let directory = agent.join(RECORDS);
    let files = entries(&directory).filter(|file| file.extension().is_some_and(|ending| ending == "json"));
    files.filter_map(|file| Record::read(&file)).collect()
}

fn record_file(agent: &Path, id: &str) -> PathBuf {
    agent.join(RECORDS).join(format!("{id}.json"))
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(&parent(to))
}

fn parent(path: &Path) -> PathBuf {
    path.with_file_name("")
}

pub(crate) fn is_same_disk(one: &Path, other: &Path) -> bool {
    matches!((one.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() == other.dev())
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::Snapshot;
    use tempfile::TempDir;

    use super::*;

    /// A node's agent and volumes in one directory, with claims that were deleted at these times.
    fn node(times_s: &[i64]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        for time_s in times_s.iter().copied() {
            let directory = dir.path().join("pvc-1_shop_data");
            fs::create_dir(&directory).unwrap();
            fs::write(directory.join("rows"), time_s.to_string()).unwrap();

            let snapshot = Snapshot { claim: "data".to_owned(), id: id(time_s), time_s, ..Snapshot::default() };
            let claim = DeletedClaim { namespace: "shop".to_owned(), snapshot, ..DeletedClaim::default() };
            for _ in 0..2 {
                keep(dir.path(), &directory, claim.clone()).unwrap();
            }
        }
        dir
    }

    fn id(time_s: i64) -> String {
        format!("{time_s:032x}")
    }

    fn listed(agent: &Path) -> Vec<i64> {
        list(agent, "shop", Some("data")).iter().map(|claim| claim.snapshot.time_s).collect()
    }

    #[test]
    fn data_stays_until_it_expires_and_goes_oldest_first_when_space_is_short() {
        let dir = node(&[30, 10, 50, 20, 40]);
        let agent = dir.path();
        assert!(list(agent, "bank", None).is_empty() && list(agent, "shop", Some("log")).is_empty());

        sweep(agent, None, |time_s| time_s < 20, |_| false);
        assert_eq!(listed(agent), [50, 40, 30, 20]);
        sweep(agent, None, |_| false, |_| listed(agent).len() > 3);
        assert_eq!(listed(agent), [50, 40, 30]);
        assert!(erase_oldest(agent, agent, 1));
        assert_eq!(listed(agent), [50, 40]);

        erase_all(agent).unwrap();
        assert!(!erase_oldest(agent, agent, 1));
        assert_eq!((entries(agent).count(), records(agent).len()), (1, 0));
    }

    #[test]
    fn a_copy_is_kept_only_with_room_and_replaces_what_a_crash_has_left() {
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path();
        let [volumes, source] = ["volumes", "mount/pvc-1_shop_data"].map(|name| agent.join(name));
        let snapshot = Snapshot { claim: "data".to_owned(), id: id(5), time_s: 5, ..Snapshot::default() };
        let claim = DeletedClaim { namespace: "shop".to_owned(), snapshot, ..DeletedClaim::default() };
        let attempt = |spare_bytes: u64| {
            fs::create_dir_all(volumes.join(format!("{ASIDE}{}/half", id(5)))).unwrap();
            keep_copy(agent, &source, &volumes, claim.clone(), || Ok(spare_bytes)).map(|()| entries(&volumes).count())
        };

        assert!(attempt(u64::MAX).is_err(), "it is not mounted");
        fs::create_dir(parent(&source)).unwrap();
        assert_eq!(attempt(u64::MAX).unwrap(), 0, "it has never been filled");

        fs::create_dir(&source).unwrap();
        fs::write(source.join("rows"), [1; 8_192]).unwrap();
        fs::hard_link(source.join("rows"), source.join(".link")).unwrap();
        assert_eq!((attempt(0).unwrap(), kept_at_s(agent, &id(5))), (0, None));
        for _ in 0..2 {
            assert_eq!((attempt(u64::MAX).unwrap(), kept_at_s(agent, &id(5))), (1, Some(5)));
        }

        let kept = PathBuf::from(list(agent, "shop", None).remove(0).path);
        assert_eq!((entries(&kept).count(), kept.join("rows").metadata().unwrap().nlink()), (2, 2));
        assert_eq!(kept.metadata().unwrap().mode(), source.metadata().unwrap().mode());
    }

    #[test]
    fn data_expires_after_seven_days_on_both_clocks() {
        const WEEK_S: i64 = DELETED_KEPT_S;
        // Each round has the clock and the uptime. The claim was deleted at 0.
        let expired = |rounds: [(i64, i64); 3]| {
            let mut expiry = Expiry::default();
            rounds.map(|(now_s, uptime_s)| expiry.round(now_s, uptime_s)(0))
        };

        for (case, rounds) in [
            ("a steady clock", [(0, 0), (WEEK_S - 1, WEEK_S - 1), (WEEK_S, WEEK_S)]),
            ("a jump", [(0, 0), (9 * WEEK_S, WEEK_S - 1), (9 * WEEK_S, WEEK_S)]),
            ("a start with a wrong clock", [(9 * WEEK_S, 0), (7_200, 7_200), (WEEK_S, WEEK_S)]),
            ("a start after weeks", [(9 * WEEK_S, 0), (9 * WEEK_S, 3_599), (9 * WEEK_S, 3_600)]),
        ] {
            assert_eq!(expired(rounds), [false, false, true], "{case}");
        }
    }

    #[test]
    fn a_revived_directory_is_never_erased_and_returns_if_its_restore_is_given_up() {
        let dir = node(&[10]);
        let agent = dir.path();
        let [first, second] = ["pvc-2_shop_data_a", "pvc-2_shop_data_b"].map(|name| agent.join(name));

        assert!(revive(agent, &id(10), &first).unwrap());
        sweep(agent, Some(agent), |_| true, |_| true);
        take_back(agent, &first).unwrap();
        assert!(!first.exists());

        assert!(revive(agent, &id(10), &first).unwrap() && revive(agent, &id(10), &second).unwrap());
        assert!(!revive(agent, &id(10), &agent.join("pvc-3_shop_copy_a")).unwrap(), "another volume must copy it");
        settle(agent, &[second.clone()].into()).unwrap();
        take_back(agent, &second).unwrap();
        assert_eq!(fs::read_to_string(second.join("rows")).unwrap(), "10");
        assert!(listed(agent).is_empty());
    }

    #[test]
    fn directories_without_a_record_expire_and_others_are_left_alone() {
        let dir = node(&[10]);
        let agent = dir.path();
        fs::remove_dir_all(agent.join(RECORDS)).unwrap();
        for name in [format!(".{}_{}.erasing", id(1), i64::MAX), ".mine_1.deleted".to_owned()] {
            fs::create_dir(agent.join(name)).unwrap();
        }

        sweep(agent, Some(agent), |time_s| time_s <= 10, |_| false);
        assert_eq!(entries(agent).collect::<Vec<_>>(), [agent.join(".mine_1.deleted")]);
    }

    #[test]
    fn the_first_format_of_a_record_is_read() {
        let stored = r#"{"claim": {"namespace": "shop", "node": "",
            "path": "DIR/.0123456789abcdef0123456789abcdef_5.deleted",
            "snapshot": {"claim": "data", "claimUid": "c", "namespaceUid": "n", "id": "0123456789abcdef0123456789abcdef",
                "timeS": 5, "capacity": "1Gi", "storageClass": "local-path", "bytes": null, "lineage": "l",
                "isExtra": false, "restoredAt": "",
                "settings": {"accessModes": ["ReadWriteOnce"], "labels": {"a": "1"}, "annotations": {"b": "2"}}}},
            "revivedAs": "DIR/pvc-2_shop_data"}"#;
        let dir = tempfile::tempdir().unwrap();
        let agent = dir.path();
        let stored = stored.replace("DIR", agent.to_str().unwrap());
        let revived = agent.join("pvc-2_shop_data");
        fs::create_dir(&revived).unwrap();
        fs::create_dir(agent.join("deleted-claims")).unwrap();
        fs::write(agent.join("deleted-claims/0123456789abcdef0123456789abcdef.json"), &stored).unwrap();

        let record = find(agent, "0123456789abcdef0123456789abcdef").unwrap();
        let expected: serde_json::Value = serde_json::from_str(&stored).unwrap();
        assert_eq!(serde_json::to_value(&record).unwrap(), expected, "no field is lost");

        take_back(agent, &revived).unwrap();
        assert_eq!(listed(agent), [5]);
        assert_eq!(kept_directories(agent, None), [(5, agent.join(".0123456789abcdef0123456789abcdef_5.deleted"))]);
    }

    #[test]
    fn an_erasure_in_place_that_fails_leaves_nothing_to_restore() {
        let dir = node(&[10, 20]);
        let agent = dir.path();
        // A link to itself cannot be opened for its removal.
        let kept = find(agent, &id(10)).unwrap().kept().to_owned();
        fs::remove_dir_all(&kept).unwrap();
        std::os::unix::fs::symlink(&kept, &kept).unwrap();

        assert!(erase_in_place(agent, &kept).is_err());
        assert!(find(agent, &id(10)).is_none());
        assert_eq!(listed(agent), [20]);
    }

    #[test]
    fn only_all_kept_directories_together_may_hold_what_a_copy_lacks() {
        let dir = node(&[10, 20]);
        let agent = dir.path();
        let bytes: u64 = records(agent).iter().map(|record| usage(record.kept()).unwrap().bytes).sum();

        assert_eq!([0, bytes, bytes + 1].map(|missing| hold(agent, agent, missing)), [true, true, false]);
    }
}
