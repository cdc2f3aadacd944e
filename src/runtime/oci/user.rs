//! Resolves a container's UID, groups and home directory from the pod spec and the image's `/etc/passwd` and
//! `/etc/group`.
//!
//! Only [`read_in`] does I/O. Never uses the host's user database and never follows a link out of the image. Called by
//! `launch`.
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

use crate::User;

/// The size limit for reading these files. No real image has that many users.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A resolved user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, sorted.
    pub groups: Vec<u32>,
    pub home: PathBuf,
}

/// Reads a file from an image, resolving links within the image. Returns an empty string if it does not exist.
pub fn read_in(root: &Path, file: &str) -> String {
    let open = || {
        // Opening a FIFO must not block.
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
        let how =
            OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
        let file = File::from(openat2(File::open(root).ok()?, file, how).ok()?);
        let mut bytes = Vec::new();
        file.metadata().ok()?.is_file().then_some(())?;
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    open().unwrap_or_default()
}

/// A line of `/etc/passwd`.
struct Entry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn entries(passwd: &str) -> impl Iterator<Item = Entry<'_>> {
    passwd.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        // Hand-written images may omit the remaining fields.
        let [name, _, uid, gid, ..] = fields[..] else { return None };
        let home = fields.get(5).copied().unwrap_or_default();
        Some(Entry { name, uid: uid.trim().parse().ok()?, gid: gid.trim().parse().ok()?, home })
    })
}

/// `(name, gid, members)` of each line of `/etc/group`.
fn groups(group: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    group.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, gid, ..] = fields[..] else { return None };
        Some((name, gid.trim().parse().ok()?, fields.get(3).copied().unwrap_or_default()))
    })
}

/// Resolves the user as containerd does: the pod's IDs override the image's `USER`, and a user without an `/etc/passwd`
/// entry gets group 0.
///
/// # Errors
/// The image does not define a given user or group name.
pub fn identify(wanted: &User, passwd: &str, group: &str) -> Result<Identity, String> {
    let (user, own_group) = match wanted.image.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|group| !group.is_empty())),
        None => (wanted.image.as_str(), None),
    };
    let by_uid = |uid: u32| entries(passwd).find(|entry| entry.uid == uid);
    let (uid, known) = match (wanted.uid, user) {
        (Some(uid), _) => (uid, by_uid(uid)),
        (None, "") => (0, by_uid(0)),
        (None, name) => match (entries(passwd).find(|entry| entry.name == name), name.parse()) {
            (Some(entry), _) => (entry.uid, Some(entry)),
            (None, Ok(uid)) => (uid, by_uid(uid)),
            (None, Err(_)) => return Err(format!("unable to find user {name}: no matching entries in passwd file")),
        },
    };
    let gid = match (wanted.gid, own_group.filter(|_| wanted.uid.is_none())) {
        (Some(gid), _) => gid,
        (None, Some(name)) => match (groups(group).find(|(known, ..)| *known == name), name.parse()) {
            (Some((_, gid, _)), _) | (None, Ok(gid)) => gid,
            (None, Err(_)) => return Err(format!("unable to find group {name}: no matching entries in group file")),
        },
        (None, None) => known.as_ref().map_or(0, |entry| entry.gid),
    };
    let mut all: Vec<u32> = wanted.groups.clone();
    if let Some(entry) = known.as_ref().filter(|_| !wanted.only_these_groups) {
        let member = |members: &str| members.split(',').any(|member| member.trim() == entry.name);
        all.extend(groups(group).filter(|(_, _, members)| member(members)).map(|(_, gid, _)| gid));
    }
    all.push(gid);
    all.sort();
    all.dedup();
    let home = known.map(|entry| entry.home).filter(|home| home.starts_with('/')).unwrap_or("/").into();
    Ok(Identity { uid, gid, groups: all, home })
}

/// Enforces `runAsNonRoot` against the resolved user. The kubelet rejects non-numeric user names because it cannot
/// resolve them, but this runtime can.
///
/// # Errors
/// The container would run as root. The messages match the kubelet's.
pub fn check(wanted: &User, found: &Identity) -> Result<(), &'static str> {
    match (wanted.never_root && found.uid == 0, wanted.uid) {
        (false, _) => Ok(()),
        (true, Some(_)) => Err("container's runAsUser breaks non-root policy"),
        (true, None) => Err("container has runAsNonRoot and image will run as root"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\n# a remark\nweb:x:33:34:www:/srv:/bin/false\n7:x:8:9::/odd:\nbad:x:no:1::/:\n";
    const GROUP: &str = "root:x:0:\nstaff:x:50:web,other\naudio:x:29:other\n";

    fn found(image: &str, uid: Option<u32>, gid: Option<u32>) -> Result<Identity, String> {
        identify(&User { image: image.into(), uid, gid, groups: vec![2000], ..User::default() }, PASSWD, GROUP)
    }

    #[test]
    fn pod_ids_override_image_ids_and_names_resolve_in_the_image() {
        let is = |uid, gid, groups: &[u32], home: &str| {
            Ok(Identity { uid, gid, groups: groups.to_vec(), home: home.into() })
        };
        assert_eq!(found("", None, None), is(0, 0, &[0, 2000], "/root"));
        assert_eq!(found("web", None, None), is(33, 34, &[34, 50, 2000], "/srv"));
        assert_eq!(found("web:audio", None, None), is(33, 29, &[29, 50, 2000], "/srv"));
        assert_eq!(found("33:77", None, None), is(33, 77, &[50, 77, 2000], "/srv"));
        assert_eq!(found("1234", None, None), is(1234, 0, &[0, 2000], "/"));
        assert_eq!(found("7", None, None), is(8, 9, &[9, 2000], "/odd"), "a name of digits is a name first");
        assert_eq!(
            found("web:audio", Some(1000), None),
            is(1000, 0, &[0, 2000], "/"),
            "the image's group is its user's"
        );
        assert_eq!(found("web", Some(33), Some(5)), is(33, 5, &[5, 50, 2000], "/srv"));
        let strict = User { image: "web".into(), groups: vec![2000], only_these_groups: true, ..User::default() };
        assert_eq!(identify(&strict, PASSWD, GROUP), is(33, 34, &[34, 2000], "/srv"));
        assert!(found("nobody", None, None).is_err_and(|why| why.contains("unable to find user nobody")));
        assert!(found("web:none", None, None).is_err_and(|why| why.contains("unable to find group none")));
    }

    #[test]
    fn short_lines_name_users_and_groups_too() {
        let wanted = User { image: "web:logs".into(), ..User::default() };
        let found = identify(&wanted, "web:x:33:34\n", "logs:x:50\nstaff:x:60:web\n");
        assert_eq!(found, Ok(Identity { uid: 33, gid: 50, groups: vec![50, 60], home: "/".into() }));
    }

    #[test]
    fn root_is_refused_where_the_pod_forbids_it() {
        let found = |image: &str, uid| {
            let wanted = User { image: image.into(), uid, never_root: true, ..User::default() };
            check(&wanted, &identify(&wanted, PASSWD, GROUP).unwrap())
        };
        for image in ["", "root", "0:5"] {
            assert_eq!(found(image, None), Err("container has runAsNonRoot and image will run as root"), "{image}");
        }
        assert_eq!(found("web", Some(0)), Err("container's runAsUser breaks non-root policy"));
        assert_eq!((found("web", None), found("root", Some(7))), (Ok(()), Ok(())));
    }

    #[test]
    fn symlinks_resolve_only_within_the_image() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        std::fs::create_dir_all(root.join("etc")).unwrap();
        std::fs::write(dir.path().join("secret"), "outside").unwrap();
        std::fs::write(root.join("secret"), "inside").unwrap();
        std::os::unix::fs::symlink("../../../secret", root.join("etc/passwd")).unwrap();
        assert_eq!(read_in(&root, "etc/passwd"), "inside");
        assert_eq!(read_in(&root, "etc/group"), "");
        assert_eq!(read_in(&root, "etc"), "");
    }
}
