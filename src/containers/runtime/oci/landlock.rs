//! Applies a container's Landlock rules, which restrict access to files, TCP ports and other processes.
//!
//! `start` calls this just before exec and before installing the seccomp filter, which may deny the Landlock system
//! calls. Each exec'd command therefore gets its own Landlock domain with the same rules as the main process. It cannot
//! trace the main process, nor signal it if signals are scoped. The rules are never applied partially: an unsupported
//! kernel feature or a missing path is an error.
use std::path::Path;

use ::landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, CompatLevel, Compatible, NetPort, PathBeneath, PathFd, Ruleset,
    RulesetAttr, RulesetCreated, RulesetCreatedAttr, RulesetStatus, Scope,
};
use rustix::fs::{FileType, fstat};

use super::error::{Cause, Context, OciError};
use phalanx_sys::landlock::Landlock;

/// The first ABI that also restricts truncation. (Later ones add device ioctls, which cgroups cover.)
const FILES: ABI = ABI::V3;
/// Standard devices that programs expect, and that the rules never restrict. The last entry contains the terminals.
const DEVICES: [&str; 7] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/pts"];

/// Checks that the kernel supports these rules.
///
/// # Errors
/// The message names the missing feature.
pub fn check(rules: &Landlock) -> Result<(), OciError> {
    ruleset(rules).map(drop)
}

/// Checks that the kernel can restrict file access. Otherwise the node counts as having no Landlock.
///
/// # Errors
/// The kernel cannot restrict file access.
pub fn probe() -> Result<(), OciError> {
    check(&Landlock { read: Some(Vec::new()), write: Some(Vec::new()), ..Landlock::default() })
}

/// Permanently confines this thread and its future children.
///
/// # Errors
/// The kernel does not support the rules, a path does not exist, or this process has neither `no_new_privs` nor
/// `CAP_SYS_ADMIN`.
pub fn confine(rules: &Landlock) -> Result<(), OciError> {
    let set = ruleset(rules)?;
    restrict(set, rules).context(|| "cannot apply the container's Landlock rules")
}

fn restrict(mut set: RulesetCreated, rules: &Landlock) -> Result<(), Cause> {
    let (reads, writes) = (AccessFs::ReadFile | AccessFs::ReadDir, AccessFs::from_write(FILES));
    let given = [(&rules.read, reads), (&rules.exec, reads | AccessFs::Execute), (&rules.write, reads | writes)];
    for (path, access) in given.iter().flat_map(|(paths, access)| paths.iter().flatten().map(|path| (path, *access))) {
        set = allow(set, path, access & files(rules))?;
    }
    for device in DEVICES.map(Path::new).into_iter().filter(|device| device.exists()) {
        set = allow(set, device, (reads | writes) & files(rules))?;
    }
    for (ports, access) in [(&rules.bind, AccessNet::BindTcp), (&rules.connect, AccessNet::ConnectTcp)] {
        for port in ports.iter().flatten() {
            set = set.add_rule(NetPort::new(*port, access))?;
        }
    }
    match set.no_new_privs(false).restrict_self()?.ruleset {
        RulesetStatus::FullyEnforced => Ok(()),
        status => Err(format!("{status:?}").into()),
    }
}

/// Returns the file access rights that are denied unless a rule grants them.
fn files(rules: &Landlock) -> BitFlags<AccessFs> {
    let mut taken = BitFlags::EMPTY;
    for (paths, access) in [
        (&rules.read, AccessFs::ReadFile | AccessFs::ReadDir),
        (&rules.exec, AccessFs::Execute.into()),
        (&rules.write, AccessFs::from_write(FILES)),
    ] {
        if paths.is_some() {
            taken |= access;
        }
    }
    taken
}

fn ruleset(rules: &Landlock) -> Result<RulesetCreated, OciError> {
    let lacks = |what: &str, since: &str| {
        format!(
            "this machine's kernel cannot restrict {what} by Landlock; it needs Linux {since}+ with Landlock enabled"
        )
    };
    let mut set = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    if !files(rules).is_empty() {
        // Handle all access rights, so that what is denied does not depend on which rights the rules mention.
        Ruleset::default()
            .set_compatibility(CompatLevel::HardRequirement)
            .handle_access(AccessFs::from_all(FILES))
            .map_err(|_| lacks("files", "6.2"))?;
        set = set.handle_access(files(rules)).map_err(|_| lacks("files", "6.2"))?;
    }
    for (ports, access) in [(&rules.bind, AccessNet::BindTcp), (&rules.connect, AccessNet::ConnectTcp)] {
        if ports.is_some() {
            set = set.handle_access(access).map_err(|_| lacks("TCP ports", "6.7"))?;
        }
    }
    for (asked, scope) in [(rules.own_signals, Scope::Signal), (rules.own_sockets, Scope::AbstractUnixSocket)] {
        if asked {
            set = set.scope(scope).map_err(|_| lacks("signals and abstract sockets", "6.12"))?;
        }
    }
    set.create().context(|| "cannot create a Landlock ruleset")
}

fn allow(set: RulesetCreated, path: &Path, access: BitFlags<AccessFs>) -> Result<RulesetCreated, Cause> {
    let file = PathFd::new(path)?;
    let what = || path.display().to_string();
    let mode = fstat(&file).context(what)?.st_mode;
    let directory = FileType::from_raw_mode(mode) == FileType::Directory;
    let access = if directory { access } else { access & AccessFs::from_file(FILES) };
    if access.is_empty() {
        return Ok(set);
    }
    Ok(set.add_rule(PathBeneath::new(file, access)).context(what)?)
}
