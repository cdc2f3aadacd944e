//! Translates `mount.nfs` options into options for the kernel's NFS client and a list of versions to try.
//!
//! Does no I/O. Unknown options are passed to the kernel, which rejects those that it does not know either.
use std::net::SocketAddr;

use nix::mount::MsFlags;

/// The versions to try, in order, if the options select none.
const VERSIONS: [&str; 3] = ["4.2", "4.1", "4.0"];
/// Options that are meant for mount programs (boot-time mounting, retries) and not for the kernel.
const USERSPACE_OPTIONS: [&str; 11] =
    ["_netdev", "auto", "bg", "defaults", "fg", "group", "noauto", "nofail", "nouser", "retry", "user"];

/// How a directory is mounted.
#[derive(Debug, PartialEq, Eq)]
pub struct Plan {
    /// To be tried in this order.
    pub versions: Vec<&'static str>,
    pub read_only: bool,
    /// Generic mount flags. Never includes `MS_RDONLY`, which would apply to every mount of the same export.
    pub flags: MsFlags,
    /// Options for the NFS client, in the order given.
    rest: Vec<String>,
}

impl Plan {
    /// # Errors
    /// An option is not supported. The message is meant for the volume's author.
    pub fn of(options: &[String], read_only: bool) -> Result<Self, String> {
        let mut plan = Self { versions: Vec::new(), read_only, flags: MsFlags::empty(), rest: Vec::new() };
        let (mut version, mut minor, mut locks) = (None, None, true);
        for option in options.iter().flat_map(|text| text.split(',')).map(str::trim).filter(|text| !text.is_empty()) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            match name {
                // A volume that was requested read-only stays read-only.
                "ro" => plan.read_only = true,
                "rw" => {}
                "nfsvers" | "vers" => version = Some(value.to_owned()),
                "v3" | "v4" | "v4.0" | "v4.1" | "v4.2" => version = Some(name[1..].to_owned()),
                "minorversion" => minor = Some(value.to_owned()),
                "addr" => {
                    return Err("the option addr is not allowed: the node resolves the server's address".to_owned());
                }
                _ if USERSPACE_OPTIONS.contains(&name) || name.starts_with("x-") => {}
                _ => match flag(name) {
                    Some((flag, set)) => plan.flags.set(flag, set),
                    None => {
                        locks &= !matches!(option, "nolock" | "local_lock=all");
                        plan.rest.push(option.to_owned());
                    }
                },
            }
        }
        let wanted = match (version.as_deref(), minor) {
            (None | Some("4"), Some(minor)) => Some(format!("4.{minor}")),
            (version, _) => version.map(str::to_owned),
        };
        plan.versions = match wanted.as_deref() {
            None | Some("4") => VERSIONS.to_vec(),
            Some("3") if locks => {
                let why = "version 3 needs the option nolock here: locking across machines requires version 4";
                return Err(why.to_owned());
            }
            Some("3") => vec!["3"],
            Some(wanted) => match VERSIONS.into_iter().find(|known| *known == wanted) {
                Some(version) => vec![version],
                None => return Err(format!("{wanted:?} is not a supported NFS version: use 4.2, 4.1, 4.0 or 3")),
            },
        };
        Ok(plan)
    }

    /// Returns the data argument of mount(2).
    pub fn data(&self, version: &str, server: &SocketAddr) -> String {
        let address = match server {
            SocketAddr::V6(server) if server.scope_id() != 0 => format!("{}%{}", server.ip(), server.scope_id()),
            server => server.ip().to_string(),
        };
        let first = [format!("vers={version}"), format!("addr={address}")];
        first.iter().chain(&self.rest).map(String::as_str).collect::<Vec<_>>().join(",")
    }
}

/// Returns the mount flag for a generic option, and whether the option sets or clears it.
fn flag(name: &str) -> Option<(MsFlags, bool)> {
    Some(match name {
        "nosuid" => (MsFlags::MS_NOSUID, true),
        "suid" => (MsFlags::MS_NOSUID, false),
        "nodev" => (MsFlags::MS_NODEV, true),
        "dev" => (MsFlags::MS_NODEV, false),
        "noexec" => (MsFlags::MS_NOEXEC, true),
        "exec" => (MsFlags::MS_NOEXEC, false),
        "sync" => (MsFlags::MS_SYNCHRONOUS, true),
        "async" => (MsFlags::MS_SYNCHRONOUS, false),
        "noatime" => (MsFlags::MS_NOATIME, true),
        "atime" => (MsFlags::MS_NOATIME, false),
        "nodiratime" => (MsFlags::MS_NODIRATIME, true),
        "diratime" => (MsFlags::MS_NODIRATIME, false),
        "relatime" => (MsFlags::MS_RELATIME, true),
        "norelatime" => (MsFlags::MS_RELATIME, false),
        "strictatime" => (MsFlags::MS_STRICTATIME, true),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(options: &[&str]) -> Result<Plan, String> {
        Plan::of(&options.iter().map(|option| (*option).to_owned()).collect::<Vec<_>>(), false)
    }

    #[test]
    fn mount_nfs_options_convert_to_kernel_options() {
        let of = plan(&["hard,timeo=600, retrans=2", "noatime", "nosuid", "_netdev", "retry=5", "x-systemd.automount"]);
        let of = of.unwrap();
        assert_eq!((&of.versions[..], of.read_only), (&["4.2", "4.1", "4.0"][..], false));
        assert_eq!(of.flags, MsFlags::MS_NOATIME | MsFlags::MS_NOSUID);
        let server = "192.0.2.7:0".parse().unwrap();
        assert_eq!(of.data("4.1", &server), "vers=4.1,addr=192.0.2.7,hard,timeo=600,retrans=2");
        let server = "[fe80::1%3]:0".parse().unwrap();
        assert_eq!(plan(&["soft"]).unwrap().data("4.2", &server), "vers=4.2,addr=fe80::1%3,soft");
        assert_eq!(plan(&["noexec,exec"]).unwrap().flags, MsFlags::empty());
        // Read-only must not spread to read-write mounts of the same export.
        let of = plan(&["ro"]).unwrap();
        assert!(of.read_only && of.flags.is_empty());
        assert!(Plan::of(&["rw".to_owned()], true).unwrap().read_only);
    }

    #[test]
    fn nfs_version_follows_the_options() {
        for (options, versions) in [
            (&["vers=4"][..], &["4.2", "4.1", "4.0"][..]),
            (&["nfsvers=4.1"], &["4.1"]),
            (&["nfsvers=4,minorversion=1"], &["4.1"]),
            (&["v4.2"], &["4.2"]),
            (&["vers=3", "nolock"], &["3"]),
        ] {
            assert_eq!(plan(options).unwrap().versions, versions, "{options:?}");
        }
        for (options, why) in [
            (&["vers=3"][..], "needs the option nolock"),
            (&["vers=2"], "\"2\" is not a supported NFS version"),
            (&["minorversion=7"], "\"4.7\" is not a supported NFS version"),
            (&["addr=192.0.2.1"], "addr is not allowed"),
        ] {
            assert!(plan(options).unwrap_err().contains(why), "{options:?}");
        }
    }
}
