//! Resolves a container's UID, groups and home directory from the pod spec and the image's `/etc/passwd` and
//! `/etc/group`.
//!
//! Only [`read_in`] and [`set_home`] do I/O. Never uses the host's user database and never follows a link out of the
//! image.
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, ResolveFlag};
use oci_spec::runtime::Process;

use crate::User;
use crate::mount_source::look_up;

/// The size limit for reading these files. No real image has that many users.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A resolved user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, sorted.
    pub groups: Vec<u32>,
    /// The home directory according to the image; see [`set_home`].
    pub home: PathBuf,
}

/// Reads a file from an image, resolving links within the image. Returns an empty string if it does not exist.
pub fn read_in(root: &Path, file: &str) -> String {
    try_read_in(root, file).unwrap_or_default()
}

fn try_read_in(root: &Path, file: &str) -> io::Result<String> {
    // Opening a FIFO must not block.
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC;
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let file = File::from(look_up(&File::open(root)?, Path::new(file), flags, resolve)?);

    let mut bytes = Vec::new();
    if file.metadata()?.is_file() {
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A line of `/etc/passwd`.
struct Entry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

/// The fields of each line that is not a comment.
fn records(file: &str) -> impl Iterator<Item = Vec<&str>> {
    file.lines().map(str::trim).filter(|line| !line.starts_with('#')).map(|line| line.split(':').collect())
}

fn entries(passwd: &str) -> impl Iterator<Item = Entry<'_>> {
    records(passwd).filter_map(|fields| {
        // Hand-written images may omit the remaining fields. containerd reads any invalid ID as 0, but that must not
        // make a user root.
        let [name, _, uid, ..] = fields[..] else { return None };
        let gid = fields.get(3).and_then(|gid| gid.trim().parse().ok()).unwrap_or(0);
        Some(Entry { name, uid: uid.trim().parse().ok()?, gid, home: fields.get(5).copied().unwrap_or_default() })
    })
}

/// `(name, gid, members)` of each line of `/etc/group`.
fn groups(group: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    records(group).filter_map(|fields| {
        let [name, _, gid, ..] = fields[..] else { return None };
        Some((name, gid.trim().parse().ok()?, fields.get(3).copied().unwrap_or_default()))
    })
}

/// Resolves the user as containerd does: the pod's IDs override the image's `USER`, digits are an ID and never a name,
/// and a user without an `/etc/passwd` entry gets group 0.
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
            (_, Ok(uid)) => (uid, by_uid(uid)),
            (Some(entry), _) => (entry.uid, Some(entry)),
            (None, Err(_)) => return Err(format!("unable to find user {name}: no matching entries in passwd file")),
        },
    };
    let gid = match (wanted.gid, own_group.filter(|_| wanted.uid.is_none())) {
        (Some(gid), _) => gid,
        (None, Some(name)) => match (groups(group).find(|(known, ..)| *known == name), name.parse()) {
            (_, Ok(gid)) | (Some((_, gid, _)), _) => gid,
            (None, Err(_)) => return Err(format!("unable to find group {name}: no matching entries in group file")),
        },
        (None, None) => known.as_ref().map_or(0, |entry| entry.gid),
    };
    let mut all: Vec<u32> = wanted.groups.clone();
    if let Some(entry) = known.as_ref().filter(|_| !wanted.only_these_groups) {
        let member = |members: &str| members.split(',').any(|member| member == entry.name);
        // The group with the user's own name is its primary one, which `runAsGroup` replaces.
        let further = groups(group).filter(|(name, _, members)| *name != entry.name && member(members));
        all.extend(further.map(|(_, gid, _)| gid));
    }
    all.push(gid);
    all.sort();
    all.dedup();
    Ok(Identity { uid, gid, groups: all, home: home_of(uid, passwd).into() })
}

fn home_of(uid: u32, passwd: &str) -> &str {
    let entry = entries(passwd).find(|entry| entry.uid == uid);
    entry.map(|entry| entry.home).filter(|home| home.starts_with('/')).unwrap_or("/")
}

/// Whether the image or the pod sets `HOME`. As with runc, an empty value does not count.
pub fn has_home(env: &[(String, String)]) -> bool {
    env.iter().any(|(name, value)| name == "HOME" && !value.is_empty())
}

/// Sets `HOME` from the `/etc/passwd` that the container has now, which a volume or its own programs may have replaced.
/// Runs inside the container, as its user. If that user may not read the file, the value from the image stays.
pub fn set_home(process: &mut Process) {
    let passwd = match try_read_in(Path::new("/"), "etc/passwd") {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return,
        passwd => passwd.unwrap_or_default(),
    };

    let mut env = process.env().clone().unwrap_or_default();
    env.retain(|entry| !entry.starts_with("HOME="));
    env.push(format!("HOME={}", home_of(process.user().uid(), &passwd)));
    process.set_env(Some(env));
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
        assert_eq!(found("7", None, None), is(7, 0, &[0, 2000], "/"), "digits are never a name");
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
    fn untidy_files_give_the_identity_that_containerd_finds() {
        let passwd = "first:x:33:1::/first:\r\n \t web:x:33:34::/srv:/bin/sh \r\nsvc:x:9:::/svc\nodd:x::1\n";
        let group = "web:x:34:web\n  logs:x:50:web\n77:x:5:\n#games:x:60:web\nvideo:x:44:other, web\n";
        let found = |image: &str| identify(&User { image: image.into(), ..User::default() }, passwd, group);

        assert_eq!(found("web:logs"), Ok(Identity { uid: 33, gid: 50, groups: vec![50], home: "/first".into() }));
        assert_eq!(found("web:77").unwrap().groups, [50, 77]);
        assert_eq!(found("svc"), Ok(Identity { uid: 9, gid: 0, groups: vec![0], home: "/svc".into() }));
        assert!(found("odd").is_err());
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
