//! What a copy keeps, and what it transfers.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{lchown, symlink};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{CWD, FileType, Mode, OFlags, makedev, mkdirat, mknodat, openat};

use super::*;

/// An ACL that also lets user 1234 read.
fn acl(owner_permissions: u16) -> Vec<u8> {
    let entries =
        [(1u16, owner_permissions, u32::MAX), (2, 4, 1234), (4, 4, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend([&tag.to_le_bytes()[..], &permissions.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    bytes
}

#[test]
fn every_kind_of_entry_and_metadata_is_kept() {
    let trees = Trees::new();
    let at = |name: &str| trees.source.join(name);
    let program = trees.write("bin/program", b"one");
    let grant_capability = || {
        if is_root() {
            set_xattr(&program, "security.capability", &[&[1, 0, 0, 2, 0, 4][..], &[0; 14]].concat());
        }
        set_mode(&program, 0o6755);
    };
    trees.write("empty", b"");
    fs::write(trees.source.join(OsStr::from_bytes(b"\xff\n\xfe")), "odd").unwrap();
    symlink("../bin", at("link")).unwrap();
    mknodat(CWD, at("fifo"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    mknodat(CWD, at("socket"), FileType::Socket, Mode::RWXU, 0).unwrap();
    for name in ["link", "fifo", "empty"] {
        fs::hard_link(at(name), at("bin").join(name)).unwrap();
    }
    if is_root() {
        mknodat(CWD, at("device"), FileType::CharacterDevice, Mode::RUSR, makedev(1, 3)).unwrap();
        for name in ["", "bin/program", "link", "device"] {
            lchown(at(name), Some(1234), Some(5678)).unwrap();
            set_xattr(&at(name), "trusted.note", b"");
        }
    }
    grant_capability();
    set_xattr(&at("empty"), "system.posix_acl_access", &acl(6));
    set_xattr(&at("bin"), "system.posix_acl_default", &acl(7));
    set_xattr(&trees.source, "user.note", b"\0\xff");
    set_mode(&trees.source, 0o3775);
    open(&at("empty")).set_modified(std::time::UNIX_EPOCH - std::time::Duration::new(5, 7)).unwrap();

    trees.connect(|connection| {
        assert_eq!(trees.exact_pass(connection).total_bytes, 6);

        // A write clears the capability, and a new file would inherit the directory's ACL.
        overwrite(&program, 0, b"two");
        grant_capability();
        fs::rename(trees.write("plain", b"new"), at("bin/plain")).unwrap();
        rustix::fs::removexattr(&trees.source, "user.note").unwrap();
        assert_eq!(trees.exact_pass(connection).sent_bytes, 6);
    });
}

#[test]
fn read_only_entries_are_updated_and_removed() {
    let trees = Trees::new();
    let lock = |is_locked: bool| {
        for path in paths(&trees.source) {
            set_mode(&path, if is_locked { 0o500 } else { 0o700 });
        }
    };
    let file = trees.write("kept/file", b"one");
    trees.write("removed/inner/file", b"one");
    set_xattr(&file, "user.note", b"one");
    set_xattr(&file, "system.posix_acl_access", &acl(4));
    lock(true);

    trees.connect(|connection| {
        trees.exact_pass(connection);

        lock(false);
        overwrite(&file, 0, b"two");
        set_xattr(&file, "user.note", b"two");
        fs::hard_link(&file, trees.source.join("kept/link")).unwrap();
        fs::remove_dir_all(trees.source.join("removed")).unwrap();
        trees.write("new/file", b"two");
        lock(true);
        trees.exact_pass(connection);

        lock(false);
        trees.exact_pass(connection);
    });
}

#[test]
fn only_differing_blocks_are_sent_and_a_new_connection_trusts_nothing() {
    let trees = Trees::new();
    let file = trees.write("file", &Random(1).bytes(20 * BLOCK + 5));
    let (_, sent) = trees.connect_with(0, u64::MAX, |connection| {
        assert_eq!(trees.exact_pass(connection).sent_bytes, 20 * BLOCK + 5);
        assert_eq!(trees.exact_pass(connection).sent_bytes, 0);

        overwrite(&file, 3 * BLOCK + 1, b"changed");
        overwrite(&file, 17 * BLOCK + 1, b"changed");
        assert_eq!(trees.exact_pass(connection).sent_bytes, 2 * BLOCK);
    });
    sent.unwrap();

    let copy = trees.copy.join("file");
    overwrite(&copy, 5 * BLOCK, b"damaged");
    open(&copy).set_modified(fs::metadata(&file).unwrap().modified().unwrap()).unwrap();
    assert_eq!(trees.connect(|connection| trees.exact_pass(connection)).sent_bytes, BLOCK);
}

#[test]
fn holes_are_neither_sent_nor_allocated() {
    let trees = Trees::in_memory();
    let file = trees.write("file", &[Random(1).bytes(2 * BLOCK), vec![0; 2 * BLOCK as usize]].concat());
    let copy = trees.copy.join("file");
    let allocated = |path: &Path| fs::metadata(path).unwrap().blocks();
    overwrite(&file, 1 << 40, b"far");

    trees.connect(|connection| {
        assert!(trees.exact_pass(connection).sent_bytes < 32 * BLOCK);
        assert_eq!(allocated(&copy), allocated(&file));
        let mut far = [0; 3];
        open(&copy).read_exact_at(&mut far, 1 << 40).unwrap();
        assert_eq!(&far, b"far");

        // In data, in zeros, and at the end.
        for (offset, length) in [(8192, BLOCK), (2 * BLOCK + 4096, 4096), (3 * BLOCK, BLOCK), (1 << 40, 4096)] {
            punch(&file, offset, length);
            trees.exact_pass(connection);
            assert_eq!(allocated(&copy), allocated(&file));
        }
    });
}

#[test]
fn paths_may_be_longer_than_path_max() {
    let trees = Trees::in_memory();
    let name = "d".repeat(40);
    let descend = |root: &Path, create: bool| {
        (0..150).fold(File::open(root).unwrap(), |parent, _| {
            if create {
                mkdirat(&parent, "sibling", Mode::RWXU).unwrap();
                mkdirat(&parent, &name, Mode::RWXU).unwrap();
            }
            openat(&parent, &name, OFlags::RDONLY, Mode::empty()).unwrap().into()
        })
    };
    rustix::fs::symlinkat("bottom", descend(&trees.source, true), "link").unwrap();

    trees.connect(|connection| {
        assert!(pass(connection).unwrap().is_exact);
        assert_eq!(
            rustix::fs::readlinkat(descend(&trees.copy, false), "link", Vec::new()).unwrap(),
            c"bottom".to_owned()
        );

        fs::remove_dir_all(trees.source.join(&name)).unwrap();
        trees.exact_pass(connection);
    });
}

#[test]
fn random_changes_between_passes_are_copied() {
    for (seed, trees) in [(1, Trees::new()), (2, Trees::in_memory())] {
        let mut random = Random(seed);
        trees.connect(|connection| {
            for _ in 0..25 {
                (0..6).for_each(|_| random.mutate(&trees.source));
                trees.exact_pass(connection);
            }
        });
    }
}

#[test]
fn changes_during_a_pass_are_no_error() {
    for (seed, trees) in [(3, Trees::new()), (4, Trees::in_memory())] {
        let mut random = Random(seed);
        trees.connect(|connection| {
            for _ in 0..5 {
                let is_done = AtomicBool::new(false);
                let result = thread::scope(|scope| {
                    scope.spawn(|| {
                        while !is_done.load(Ordering::Relaxed) {
                            random.mutate(&trees.source);
                        }
                    });
                    let result = (0..3).try_for_each(|_| pass(connection).map(drop));
                    is_done.store(true, Ordering::Relaxed);
                    result
                });
                result.unwrap();
                trees.exact_pass(connection);
            }
        });
    }
}

#[test]
fn a_write_after_a_file_was_sent_makes_the_pass_inexact() {
    for trees in [Trees::new(), Trees::in_memory()] {
        let file = trees.write("file", b"one");
        let mut write = Some(|| overwrite(&file, 0, b"two"));
        trees.connect(|connection| {
            let pass = connection.pass(&mut |done, _| {
                if let Some(write) = write.take_if(|_| done > 0) {
                    write();
                }
                true
            });
            assert!(!pass.unwrap().is_exact);
            trees.exact_pass(connection);
        });
    }
}

#[test]
fn an_interrupted_copy_resumes() {
    let trees = Trees::in_memory();
    let mut random = Random(5);
    (0..30).for_each(|_| random.mutate(&trees.source));

    for round in 0..30 {
        (0..4).for_each(|_| random.mutate(&trees.source));
        trees.write("always-new", &random.bytes(BLOCK));
        let limit_bytes = if round % 2 == 0 { random.below(BLOCK) >> random.below(8) } else { u64::MAX };
        let mut calls_left =
            if round % 2 == 0 { u64::MAX } else { random.below(4 * paths(&trees.source).len() as u64) };

        let _ = trees.connect_with(0, limit_bytes, |connection| {
            let result = connection.pass(&mut |_, _| calls_left.checked_sub(1).map(|left| calls_left = left).is_some());
            if let Err(error) = result {
                assert!(matches!(error, TreeError::Stream(_) | TreeError::Cancelled), "{error}");
                assert!(matches!(pass(connection), Err(TreeError::Broken)));
            }
        });
        trees.connect(|connection| trees.exact_pass(connection));
    }
}
