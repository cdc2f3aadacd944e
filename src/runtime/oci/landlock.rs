//! Confines a process by Landlock, as its container's rules say: which files, TCP ports and processes are out of its reach.
//!
//! Called by `start` right before a program takes over, and before its seccomp filter, which may refuse Landlock's calls. So each command that is
//! run in a container is confined by itself, by the rules of the main process, and has no power over it: it cannot trace the main process, nor
//! signal it where signals are scoped. Must never restrict less than was asked for: what the kernel does not know, or a path that is not there, is
//! an error.
use std::path::Path;

use ::landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, CompatLevel, Compatible, NetPort, PathBeneath, PathFd, Ruleset,
    RulesetAttr, RulesetCreated, RulesetCreatedAttr, RulesetStatus, Scope,
};
use rustix::fs::{FileType, fstat};

use super::error::{Cause, Doing, OciError};
use phalanx_sys::landlock::Landlock;

/// Before it, whoever could not write a file could still empty it. (Later ones add ioctls of devices, which control groups are for.)
const FILES: ABI = ABI::V3;
/// What every container has, and programs take for granted: as free as without rules. Terminals are below the last.
const DEVICES: [&str; 7] =
    ["/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/pts"];

/// Whether the kernel can do what these rules ask for.
///
/// # Errors
/// What it cannot, in a sentence.
pub fn check(rules: &Landlock) -> Result<(), OciError> {
    ruleset(rules).map(drop)
}

/// Whether the kernel can restrict files, without which a node counts as one without Landlock.
///
/// # Errors
/// As a sentence, that it cannot.
pub fn probe() -> Result<(), OciError> {
    check(&Landlock { read: Some(Vec::new()), write: Some(Vec::new()), ..Landlock::default() })
}

/// Confines this thread, for good, and all that it will start.
///
/// # Errors
/// The kernel cannot do it; a path is not there; this process has neither `no_new_privs` nor `CAP_SYS_ADMIN`.
pub fn confine(rules: &Landlock) -> Result<(), OciError> {
    let set = ruleset(rules)?;
    restrict(set, rules).doing(|| "cannot confine the container by Landlock")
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

/// What the rules take away of files, before they give some back.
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
            "this machine's kernel cannot restrict {what} by Landlock; Linux {since} and newer can, where it is enabled"
        )
    };
    let mut set = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    if !files(rules).is_empty() {
        // All of them are asked for, so that what is refused does not depend on which words were used.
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
    set.create().doing(|| "the kernel takes no Landlock rules")
}

fn allow(set: RulesetCreated, path: &Path, access: BitFlags<AccessFs>) -> Result<RulesetCreated, Cause> {
    let file = PathFd::new(path)?;
    let what = || path.display().to_string();
    let mode = fstat(&file).doing(what)?.st_mode;
    let directory = FileType::from_raw_mode(mode) == FileType::Directory;
    let access = if directory { access } else { access & AccessFs::from_file(FILES) };
    if access.is_empty() {
        return Ok(set);
    }
    Ok(set.add_rule(PathBeneath::new(file, access)).doing(what)?)
}
