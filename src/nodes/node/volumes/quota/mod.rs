//! Limits the size of directories with project quotas (ext4 and XFS). A container that fills one gets an error, without
//! affecting others.
//!
//! ```text
//! directory ── its inode's number ──▶ project ──▶ limit
//! ```
//! The project ID is stored on the directory and derived from its inode number, which is unique while it exists, so
//! there is no list that a crash could corrupt. A project without files is free. ext4 exempts processes with
//! `CAP_SYS_RESOURCE`, which containers have only on request. Must never touch other programs' projects.
#[cfg_attr(not(target_os = "linux"), path = "kernel/other.rs")]
mod kernel;

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::tree;

/// The first project ID that Phalanx uses. Administrators and other programs count up from zero.
const FIRST_PROJECT_ID: u32 = 1 << 31;
/// The number of IDs to try. More than one is needed only if inode numbers exceed 31 bits.
const TRIES: u32 = 64;

/// Limits a directory tree to a size. Returns `false` if its file system has no project quotas.
///
/// Can be called again to change the size. The existing content may already exceed it.
pub fn hold(path: &Path, bytes: u64) -> io::Result<bool> {
    let directory = File::open(path)?;
    if !kernel::is_enforced(&directory) {
        return Ok(false);
    }
    let project = match own_project(&directory, path)? {
        Some(project) => project,
        None => {
            let number = directory.metadata()?.ino();
            let mut free =
                projects(number).filter(|project| kernel::used(&directory, *project).is_ok_and(|used| used.files == 0));
            let project = free.next().ok_or_else(|| io::Error::other("no free project ID is left for the quota"))?;
            // Assign the directory itself last, so that it marks the work as complete.
            tree::each_file(path, |file| kernel::give(file, project))?;
            kernel::give(&directory, project)?;
            project
        }
    };
    kernel::limit(&directory, project, bytes)?;
    Ok(true)
}

/// Removes a directory and its limit, if any. Succeeds if it does not exist.
pub fn remove(path: &Path) -> io::Result<()> {
    let project = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        directory => own_project(&directory?, path)?,
    };
    tree::remove(path)?;
    if let (Some(project), Some(parent)) = (project, path.parent()) {
        kernel::limit(&File::open(parent)?, project, 0)?;
    }
    Ok(())
}

/// The project that [`hold`] gave to a directory, as opposed to an inherited one.
fn own_project(directory: &File, path: &Path) -> io::Result<Option<u32>> {
    // Some file systems do not support projects.
    let Ok(project) = kernel::project(directory) else { return Ok(None) };
    let above = path.parent().map(File::open).transpose()?;
    let inherited = above.is_some_and(|above| kernel::project(&above).is_ok_and(|above| above == project));
    Ok((project & FIRST_PROJECT_ID != 0 && !inherited).then_some(project))
}

/// The candidate project IDs for a directory's inode number.
fn projects(inode: u64) -> impl Iterator<Item = u32> {
    let folded = inode ^ (inode >> 31) ^ (inode >> 62);
    // `u32::MAX` is not a valid project ID.
    (0..u64::from(TRIES)).map(move |more| {
        FIRST_PROJECT_ID
            | (((folded & u64::from(FIRST_PROJECT_ID - 1)) + more) % u64::from(FIRST_PROJECT_ID - 1)) as u32
    })
}

#[cfg(test)]
mod tests {
    use phalanx_test_support::skip;

    use super::*;

    #[test]
    fn small_inode_numbers_map_to_unique_project_ids() {
        let first = |inode| projects(inode).next().unwrap();
        let all: std::collections::HashSet<u32> = (2..100_000).map(first).collect();
        assert_eq!(all.len(), 99_998);
        assert!(all.iter().all(|project| project & FIRST_PROJECT_ID != 0 && *project != u32::MAX));
        // On a large xfs.
        for inode in [u64::from(FIRST_PROJECT_ID) - 1, u64::from(FIRST_PROJECT_ID), 1 << 40, u64::MAX] {
            let tried: std::collections::HashSet<u32> = projects(inode).collect();
            assert_eq!(tried.len(), TRIES as usize);
            assert!(tried.iter().all(|project| project & FIRST_PROJECT_ID != 0 && *project != u32::MAX));
        }
    }

    /// Needs a kernel and a file system with project quotas. `tests/vm/run` provides them.
    #[test]
    #[ignore = "release-check kernel"]
    fn quota_blocks_a_full_directory_but_not_its_neighbour() {
        let dir = tempfile::tempdir().unwrap();
        if !kernel::is_enforced(&File::open(dir.path()).unwrap()) {
            return skip(format_args!("project quotas in {}", dir.path().display()));
        }
        let [small, large] = ["small", "large"].map(|name| dir.path().join(name));
        // Write like a container, without `CAP_SYS_RESOURCE`. An empty result means that the write succeeded.
        let fill = |path: &Path| {
            let file = format!("of={}", path.join("file").display());
            let mut command = std::process::Command::new("setpriv");
            command.args(["--bounding-set", "-sys_resource", "dd", "if=/dev/zero", "bs=1M", "count=3", "status=none"]);
            String::from_utf8(command.arg(file).env("LC_ALL", "C").output().unwrap().stderr).unwrap()
        };
        std::fs::create_dir_all(small.join("deep")).unwrap();
        std::fs::create_dir(&large).unwrap();
        // Existing content counts too.
        std::fs::write(small.join("deep/old"), vec![1; 1 << 20]).unwrap();
        for _ in 0..2 {
            assert!(hold(&small, 2 << 20).unwrap() && hold(&large, 8 << 20).unwrap());
        }
        let refused = fill(&small.join("deep"));
        assert!(["quota exceeded", "No space left"].iter().any(|why| refused.contains(why)), "{refused}");
        assert_eq!(fill(&large), "");
        let top = File::open(dir.path()).unwrap();
        let [first, second] = [&small, &large].map(|path| kernel::project(&File::open(path).unwrap()).unwrap());
        assert!(first != second && kernel::used(&top, first).unwrap().limit_bytes == 2 << 20);
        // A claim may grow.
        hold(&small, 8 << 20).unwrap();
        assert_eq!(fill(&small.join("deep")), "");
        // A nested directory gets its own project.
        assert!(hold(&small.join("deep"), 16 << 20).unwrap());
        assert_ne!(kernel::project(&File::open(small.join("deep")).unwrap()).unwrap(), first);
        for path in [&small, &large] {
            remove(path).unwrap();
            remove(path).unwrap();
            assert!(!path.exists());
        }
        for project in [first, second] {
            assert_eq!(kernel::used(&top, project).unwrap(), kernel::Used::default());
        }
    }
}
