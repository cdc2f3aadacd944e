//! Finds what restic would get wrong about a tree without noticing it.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, utimensat};

use super::error::{Side, TreeError};
use super::listing::{Listing, Stamp};
use super::root::{Place, Root};
use super::scan::scan;
use super::trust::has_reliable_stamps;

/// A summary of one scan.
pub struct Survey {
    /// The size of the files.
    pub bytes: u64,
    /// A symbolic link whose target is not UTF-8.
    pub binary_link: Option<String>,
    is_reliable: bool,
    /// The seconds in which files were last changed.
    changes_s: BTreeSet<i64>,
    /// By inode, the inode of each directory's parent and its own name.
    directories: HashMap<u64, Directory>,
}

#[derive(PartialEq, Eq)]
struct Directory {
    parent: u64,
    name: Vec<u8>,
    /// An inode number may be used again.
    created: Option<(i64, u32)>,
}

impl Survey {
    /// Scans a tree. Blocks.
    pub fn of(directory: &Path) -> Result<Self, TreeError> {
        let root = Root::open(directory, Side::Source)?;
        let listing = scan(&root, &mut || Ok(()))?.listing;
        Ok(Self::summarize(&root, &listing))
    }

    /// Scans a tree that nothing writes to, and gives a new ctime to each file whose stamp
    /// [cannot be trusted](Self::can_trust_stamps). restic has no option to read only some files again. Blocks.
    pub fn at_rest(directory: &Path, live_s: Option<(i64, i64)>) -> Result<Self, TreeError> {
        let root = Root::open(directory, Side::Source)?;
        let listing = scan(&root, &mut || Ok(()))?.listing;
        let mut survey = Self::summarize(&root, &listing);
        let Some((first_s, last_s)) = live_s.filter(|_| survey.is_reliable) else { return Ok(survey) };

        let live = first_s..=last_s;
        let mut cursor = root.cursor();
        for (index, file) in listing.files().filter(|(_, file)| live.contains(&file.stamp.ctime.0)) {
            let renewed = cursor.locate(&listing, index).and_then(renew_stamp);
            if !renewed.is_ok_and(|stamp| stamp.ctime > file.stamp.ctime) {
                return Ok(survey);
            }
        }

        survey.changes_s.retain(|second| !live.contains(second));
        Ok(survey)
    }

    fn summarize(root: &Root, listing: &Listing) -> Self {
        let entries = listing.entries();

        let mut cursor = root.cursor();
        let mut directories = HashMap::new();
        for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.is_directory()) {
            let created = cursor.locate(listing, index).ok().and_then(|place| place.created(entry.stamp.inode));
            let parent = listing[entry.parent].stamp.inode;
            directories.insert(entry.stamp.inode, Directory { parent, name: entry.name.to_vec(), created });
        }

        let binary_link = entries.iter().position(|entry| str::from_utf8(&entry.target).is_err());
        Self {
            bytes: listing.files().fold(0, |sum, (_, file)| sum.saturating_add(file.stamp.size)),
            binary_link: binary_link.map(|index| listing.path(index, None)),
            is_reliable: has_reliable_stamps(root, listing),
            changes_s: listing.files().map(|(_, file)| file.stamp.ctime.0).collect(),
            directories,
        }
    }

    /// Whether an unchanged stamp proves that a file is as it was in a snapshot. During `live_s`, that snapshot was made
    /// of a tree that was being written to, but had just been flushed.
    ///
    /// A file that was last stamped then may have been changed later through a mapped page that was still dirty.
    pub fn can_trust_stamps(&self, live_s: Option<(i64, i64)>) -> bool {
        let is_suspect =
            |(first_s, last_s): (i64, i64)| first_s > last_s || self.changes_s.range(first_s..=last_s).next().is_some();
        self.is_reliable && !live_s.is_some_and(is_suspect)
    }

    /// The name of a directory that was somewhere else in an earlier survey.
    pub fn renamed_since(&self, earlier: &Self) -> Option<String> {
        let (_, renamed) = self.directories.iter().find(|(inode, now)| {
            let before = earlier.directories.get(inode);
            before.is_some_and(|before| before.created.is_some() && before.created == now.created && before != *now)
        })?;
        Some(format!("{:?}", String::from_utf8_lossy(&renamed.name)))
    }
}

/// Sets the access time, as `touch -a` does. That is the smallest change that updates the ctime.
fn renew_stamp(place: Place<'_>) -> io::Result<Stamp> {
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_NOW },
        last_modification: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
    };
    utimensat(place.directory, place.name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(Stamp::from(&place.status()?))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn a_renamed_directory_is_found_but_not_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        if dir.path().metadata().unwrap().created().is_err() {
            return phalanx_test_support::skip("a file system with creation times");
        }
        fs::create_dir_all(dir.path().join("a/parts")).unwrap();
        let before = Survey::of(dir.path()).unwrap();

        fs::create_dir(dir.path().join("z")).unwrap();
        assert_eq!(Survey::of(dir.path()).unwrap().renamed_since(&before), None);

        fs::rename(dir.path().join("a/parts"), dir.path().join("z/parts")).unwrap();
        assert_eq!(Survey::of(dir.path()).unwrap().renamed_since(&before).unwrap(), "\"parts\"");
    }

    #[test]
    fn at_rest_only_the_files_of_the_live_pass_get_a_new_stamp() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("table"), "rows").unwrap();
        if !Survey::of(dir.path()).unwrap().is_reliable {
            return phalanx_test_support::skip("a file system with reliable timestamps");
        }
        let root = Root::open(dir.path(), Side::Source).unwrap();
        let listing = || scan(&root, &mut || Ok(())).unwrap().listing;
        let before = listing()[1].stamp;
        // This waits for the clock's next tick.
        crate::tree::trust::Judge::new(&root, &listing());

        let later_s = Some((before.ctime.0 + 1, i64::MAX));
        assert!(Survey::at_rest(dir.path(), later_s).unwrap().can_trust_stamps(later_s));
        assert_eq!(listing()[1].stamp, before);

        let live_s = Some((before.ctime.0, before.ctime.0));
        assert!(Survey::at_rest(dir.path(), live_s).unwrap().can_trust_stamps(live_s));
        let after = listing()[1].stamp;
        assert!(after.ctime > before.ctime);
        assert_eq!(after.mtime, before.mtime);
    }

    #[test]
    fn a_file_that_was_last_changed_during_a_live_backup_makes_stamps_useless() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("table"), "rows").unwrap();
        std::os::unix::fs::symlink(OsStr::from_bytes(b"caf\xe9"), dir.path().join("link")).unwrap();

        let survey = Survey { is_reliable: true, ..Survey::of(dir.path()).unwrap() };
        assert!(survey.bytes == 4 && survey.binary_link.as_ref().is_some_and(|link| link.contains("link")));

        let changed_s = *survey.changes_s.first().unwrap();
        assert!(!survey.can_trust_stamps(Some((changed_s, changed_s))));
        assert!(survey.can_trust_stamps(Some((changed_s - 9, changed_s - 1))) && survey.can_trust_stamps(None));
        assert!(!Survey { is_reliable: false, ..survey }.can_trust_stamps(None));
    }
}
