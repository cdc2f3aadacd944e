//! Selects and loads the AppArmor profile of a container, if the machine has AppArmor.
//!
//! The machine's administrator loads `Localhost` profiles. This runtime loads its own default profile on first use,
//! with `apparmor_parser`, which every machine with AppArmor has. libcontainer applies the profile to main processes,
//! and `exec` applies it to all others. [`OciRuntime`](super::OciRuntime) calls this module before each start.
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use crate::{AppArmor, Privileges};

/// Lists the loaded profiles, one per line.
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";
const PARSER: &str = "apparmor_parser";
/// The search path for the parser, independent of the agent's `PATH`.
const PARSER_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
const DEFAULT: &str = "phalanx-default";
/// The default profile. Programs have full access to the files they can see, but cannot mount or interfere with
/// processes outside the profile. The paths that `config` masks stay denied even if they are unmasked. The profile
/// includes no host files, because those differ between machines.
///
/// Ubuntu stacks the profile onto `unconfined` for a process that lacks root's capabilities when it enters, as in a
/// pod's user namespace. That label is a peer of its own, and no process of the host has it.
const DEFAULT_TEXT: &str = "profile phalanx-default flags=(attach_disconnected,mediate_deleted) {
  file,
  capability,
  network,
  umount,
  signal (receive) peer=unconfined,
  signal (send, receive) peer=phalanx-default,
  signal (send, receive) peer=phalanx-default//&unconfined,
  ptrace (trace, tracedby, read, readby) peer=phalanx-default,
  ptrace (trace, tracedby, read, readby) peer=phalanx-default//&unconfined,
  deny mount,
  deny /proc/sysrq-trigger rwklx,
  deny /proc/kcore rwklx,
  deny /proc/acpi/** rwklx,
  deny /sys/firmware/** rwklx,
  deny /sys/kernel/security/** rwklx,
  deny /sys/devices/virtual/powercap/** rwklx,
}
";

/// The label of this process.
const OWN_LABEL: &str = "/proc/self/attr/apparmor/current";
/// The label from the Debian package's profile, which only lets other users than root create user namespaces.
const PACKAGED_LABEL: &str = "phalanx (unconfined)";

/// Makes a process of root plainly unconfined, because the profiles of containers accept signals only from such a
/// process. It must still have a single thread.
pub(crate) fn leave_own_profile() {
    let is_labeled = || fs::read_to_string(OWN_LABEL).is_ok_and(|label| label.trim_end() == PACKAGED_LABEL);
    if nix::unistd::geteuid().is_root() && is_labeled() && !phalanx_rootless::is_rootless() {
        // If this fails, containers get no stop signal, but are still killed through their cgroup.
        let _ = fs::write(OWN_LABEL, "changeprofile unconfined");
    }
}

/// The name of the profile that a container gets.
pub fn profile(privileges: &Privileges) -> Option<&str> {
    match &privileges.apparmor {
        AppArmor::Unsaid | AppArmor::Unconfined => None,
        AppArmor::RuntimeDefault => (!privileges.privileged).then_some(DEFAULT),
        AppArmor::Localhost(name) => Some(name),
    }
}

/// Whether a container gets the default profile where it is available, as with containerd. An unconfined program would
/// get the machine's profile for its path instead. `shim_supports` is `None` if the pod has no shim.
pub fn wants_default(privileges: &Privileges, shim_supports: Option<bool>, is_rootless: bool) -> bool {
    privileges.apparmor == AppArmor::Unsaid && !privileges.privileged && shim_supports == Some(true) && !is_rootless
}

/// Whether the default profile is loaded or could be loaded now. Blocks.
pub fn has_default() -> bool {
    require(DEFAULT).is_ok()
}

/// Replaces a default profile that another version may have loaded. That applies to running containers too. Blocks.
pub fn renew_default() {
    let is_there = fs::read_to_string(LOADED).is_ok_and(|loaded| is_loaded(&loaded, DEFAULT));
    if is_there && let Err(why) = load() {
        tracing::warn!(%why, "cannot update the AppArmor profile {DEFAULT}; its previous rules apply");
    }
}

/// Ensures that a profile is loaded. Blocks.
///
/// # Errors
/// The profile is not loaded. The message matches containerd's.
pub fn require(profile: &str) -> Result<(), String> {
    let loaded =
        fs::read_to_string(LOADED).map_err(|error| format!("could not read loaded profiles: {LOADED}: {error}"))?;
    ensure(&loaded, profile, load)
}

/// Accepts a profile that is listed in `loaded`. Calls `load` only for a missing default profile.
fn ensure(loaded: &str, profile: &str, load: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    match is_loaded(loaded, profile) {
        true => Ok(()),
        false if profile == DEFAULT => {
            load().map_err(|why| format!("cannot load the AppArmor profile {DEFAULT}: {why}"))
        }
        false => Err(format!("apparmor profile not found {profile}")),
    }
}

/// Each line is a name, which may contain spaces, followed by a mode in parentheses.
fn is_loaded(loaded: &str, profile: &str) -> bool {
    loaded.lines().filter_map(|line| line.rsplit_once(" (")).any(|(name, _)| name == profile)
}

fn load() -> Result<(), String> {
    let mut command = Command::new(PARSER);
    command.args(["--replace", "--skip-cache"]).env("PATH", PARSER_PATH);
    let running = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
    let mut running = running.map_err(|error| format!("{PARSER}: {error}"))?;
    let given = running.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(DEFAULT_TEXT.as_bytes()));
    let ended = running.wait_with_output().map_err(|error| format!("{PARSER}: {error}"))?;
    match (ended.status.success(), given) {
        (true, Ok(())) => Ok(()),
        (true, Err(error)) => Err(format!("{PARSER}: {error}")),
        // Report why the parser exited, rather than the broken pipe.
        (false, _) => Err(format!("{PARSER}: {}", String::from_utf8_lossy(&ended.stderr).trim().replace('\n', "; "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_runs_under_the_profile_that_its_pod_names() {
        let of = |apparmor: AppArmor, privileged| {
            profile(&Privileges { apparmor, privileged, ..Privileges::default() }).map(str::to_owned)
        };
        assert_eq!((of(AppArmor::Unsaid, false), of(AppArmor::Unconfined, false)), (None, None));
        assert_eq!(of(AppArmor::RuntimeDefault, false).as_deref(), Some("phalanx-default"));
        assert_eq!(of(AppArmor::RuntimeDefault, true), None);
        assert_eq!(of(AppArmor::Localhost("web".into()), true).as_deref(), Some("web"));
    }

    #[test]
    fn default_profile_applies_to_unprivileged_containers_that_name_none() {
        let of = |apparmor, privileged| Privileges { apparmor, privileged, ..Privileges::default() };
        let plain = of(AppArmor::Unsaid, false);
        assert!(wants_default(&plain, Some(true), false));
        assert!(!wants_default(&plain, Some(true), true), "only root can load a profile");
        assert!(!wants_default(&plain, Some(false), false), "a pod of an earlier version must keep restarting");
        for other in [of(AppArmor::Unsaid, true), of(AppArmor::Unconfined, false)] {
            assert!(!wants_default(&other, Some(true), false));
        }
    }

    #[test]
    fn only_a_missing_default_profile_is_loaded() {
        let fails = || Err("no parser".to_owned());
        assert_eq!(ensure("phalanx-default (enforce)\n", DEFAULT, fails), Ok(()));
        assert_eq!(ensure("", DEFAULT, || Ok(())), Ok(()));
        let why = "cannot load the AppArmor profile phalanx-default: no parser";
        assert_eq!(ensure("", DEFAULT, fails).unwrap_err(), why);
        assert_eq!(ensure("", "web", || Ok(())).unwrap_err(), "apparmor profile not found web");
    }

    #[test]
    fn a_profile_is_found_by_its_whole_name() {
        let loaded = "/usr/sbin/named (enforce)\n:ns://web (complain)\nmy web (app) (enforce)\nweb-2 (kill)\n";
        for (name, is) in [("/usr/sbin/named", true), ("my web (app)", true), ("web", false), ("web-2", true)] {
            assert_eq!(is_loaded(loaded, name), is, "{name}");
        }
    }
}
