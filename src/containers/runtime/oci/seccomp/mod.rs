//! Seccomp profiles, and their compilation into BPF filters.
//!
//! libcontainer ignores seccomp unless it is linked with the libseccomp C library. Profiles are therefore compiled here
//! with `seccompiler`, and `start` installs them just before exec. A profile with unsupported features is rejected,
//! never weakened. A program of an architecture that the profile does not list (see `arch`) is killed on its first
//! system call. The only I/O is reading a profile file. Called by `launch` and `exec`.
mod arch;
mod default;
pub mod install;
mod names;
mod names_32;
mod profile;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCondition, SeccompFilter, SeccompRule, TargetArch, sock_filter,
};

use self::arch::Arch;
use super::error::{Context, OciError};
use crate::Seccomp;
use crate::capabilities::Capabilities;

/// `BPF_LD | BPF_W | BPF_ABS`, `BPF_JMP | BPF_JGE | BPF_K` and `BPF_RET | BPF_K`.
const LOAD: u16 = 0x20;
const JUMP_IF_AT_LEAST: u16 = 0x35;
const RETURN: u16 = 0x06;
/// `SECCOMP_RET_ALLOW`.
const PASS: u32 = 0x7fff_0000;
/// The length of the architecture check at the start of a program: a load, a comparison, and a kill for other
/// architectures.
const BEGIN: usize = 3;
/// The first number of ARM's private system calls.
const ARM_PRIVATE: u32 = 0x000f_0000;
/// `SECCOMP_RET_ERRNO | ENOSYS`.
const NO_SUCH_CALL: u32 = 0x0005_0000 | nix::libc::ENOSYS as u32;

/// The BPF programs to install, in order.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    pub programs: Vec<BpfProgram>,
    /// `SECCOMP_FILTER_FLAG_*`.
    pub flags: u32,
}

/// A parsed profile.
#[derive(Clone, Debug)]
struct Profile {
    /// For calls that no rule matches.
    otherwise: SeccompAction,
    rules: Vec<Rule>,
    flags: u32,
    /// An additional architecture to which the same rules apply.
    beside: Option<Arch>,
}

#[derive(Clone, Debug)]
struct Rule {
    /// By name. An architecture may lack some.
    calls: Vec<String>,
    action: SeccompAction,
    /// All conditions must hold. An empty list always matches.
    conditions: Vec<SeccompCondition>,
}

/// Returns the filter for a container with these capabilities, or `None` if it is unconfined.
///
/// # Errors
/// The profile cannot be read or uses an unsupported feature.
pub fn filter(wanted: &Seccomp, capabilities: &Capabilities) -> Result<Option<Filter>, OciError> {
    let profile = match wanted {
        Seccomp::Unconfined => return Ok(None),
        Seccomp::RuntimeDefault => default::profile(capabilities),
        Seccomp::Localhost(path) => {
            let what = || format!("cannot use the seccomp profile {}", path.display());
            let text = std::fs::read_to_string(path).context(what)?;
            profile::parse(&text, capabilities).context(what)?
        }
    };
    compile(&profile).map(Some).context(|| "cannot compile the seccomp profile")
}

/// Checks the text of a profile.
///
/// # Errors
/// It is invalid, or uses an unsupported feature.
pub fn check_profile(text: &str) -> Result<(), phalanx_sys::errors::Cause> {
    profile::parse(text, &Capabilities::new()).map(drop)
}

/// Compiles programs for each architecture of a profile. Each program checks one architecture and allows the other's
/// calls, which that architecture's programs check.
fn compile(profile: &Profile) -> Result<Filter, BackendError> {
    let mut programs = Vec::new();
    // Native programs come last, because they may deny installing further filters.
    for arch in profile.beside.into_iter().chain([Arch::Native]) {
        for mut program in programs_for(profile, arch)? {
            if profile.beside.is_some() {
                (program[1].k, program[2].k) = (arch.audit(), PASS);
            }
            programs.push(program);
        }
    }
    Ok(Filter { programs, flags: profile.flags })
}

/// A program can return only one action besides its default, but the kernel runs all programs and takes the strictest
/// result. So one program allows every call that has a rule, and each action other than allow gets its own program.
fn programs_for(profile: &Profile, arch: Arch) -> Result<Vec<BpfProgram>, BackendError> {
    let mut actions: Vec<SeccompAction> = Vec::new();
    for rule in &profile.rules {
        if rule.action != SeccompAction::Allow && rule.action != profile.otherwise && !actions.contains(&rule.action) {
            actions.push(rule.action.clone());
        }
    }
    let mut programs = Vec::new();
    for action in actions {
        let own = profile.rules.iter().filter(|rule| rule.action == action);
        programs.push(program(own, SeccompAction::Allow, action.clone(), arch)?);
    }
    // This comes last, because it may deny installing further filters.
    if profile.otherwise != SeccompAction::Allow {
        let ruled = profile.rules.iter().filter(|rule| rule.action != profile.otherwise);
        let mut last = program(ruled, profile.otherwise.clone(), SeccompAction::Allow, arch)?;
        if matches!(profile.otherwise, SeccompAction::Errno(_)) {
            last.splice(BEGIN..BEGIN, unknown_calls(arch));
        }
        programs.push(last);
    }
    Ok(programs)
}

fn program<'a>(
    rules: impl Iterator<Item = &'a Rule>,
    otherwise: SeccompAction,
    action: SeccompAction,
    arch: Arch,
) -> Result<BpfProgram, BackendError> {
    let mut calls: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    // Calls with an unconditional rule.
    let mut always = BTreeSet::new();
    for rule in rules {
        for call in rule.calls.iter().filter_map(|name| arch.number(name)) {
            if rule.conditions.is_empty() {
                always.insert(call as u32);
            } else {
                calls.entry(call).or_default().push(SeccompRule::new(rule.conditions.clone())?);
            }
        }
    }

    let native = TargetArch::try_from(std::env::consts::ARCH)?;
    let mut program: BpfProgram = SeccompFilter::new(calls, otherwise, action.clone(), native)?.try_into()?;
    program.splice(BEGIN..BEGIN, unconditional_calls(&always, action.into()));
    Ok(program)
}

/// Returns `action` for these calls, and continues for all others. It compares ranges, because the kernel compiles the
/// filter for every exec probe, and `seccompiler` would need five instructions for each call.
fn unconditional_calls(calls: &BTreeSet<u32>, action: u32) -> Vec<sock_filter> {
    let mut ranges: Vec<Range<u32>> = Vec::new();
    for &call in calls {
        match ranges.last_mut() {
            Some(last) if last.end == call => last.end += 1,
            _ => ranges.push(call..call + 1),
        }
    }

    let mut steps = vec![step(LOAD, 0, 0, 0)];
    for Range { start, end } in ranges {
        steps.push(step(JUMP_IF_AT_LEAST, 0, 2, start));
        steps.push(step(JUMP_IF_AT_LEAST, 1, 0, end));
        steps.push(step(RETURN, 0, 0, action));
    }
    steps
}

/// Returns ENOSYS for calls that are newer than our table, so that programs fall back. EPERM would make them fail.
fn unknown_calls(arch: Arch) -> Vec<sock_filter> {
    let mut steps = vec![step(LOAD, 0, 0, 0)];
    if arch == Arch::Arm {
        steps.push(step(JUMP_IF_AT_LEAST, 2, 0, ARM_PRIVATE));
    }
    steps.extend([step(JUMP_IF_AT_LEAST, 0, 1, names::NEWEST as u32 + 1), step(RETURN, 0, 0, NO_SUCH_CALL)]);
    steps
}

/// An instruction. A jump skips `jt` instructions if its condition holds, and `jf` otherwise.
fn step(code: u16, jt: u8, jf: u8, k: u32) -> sock_filter {
    sock_filter { code, jt, jf, k }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Interprets the filter as the kernel would, for a native system call.
    pub fn answer(filter: &Filter, call: i64, args: [u64; 6]) -> u32 {
        answer_to(Arch::Native, filter, call, args)
    }

    pub fn answer_to(arch: Arch, filter: &Filter, call: i64, args: [u64; 6]) -> u32 {
        let mut data = Vec::new();
        data.extend((call as i32).to_ne_bytes());
        data.extend(arch.audit().to_ne_bytes());
        data.extend(0u64.to_ne_bytes());
        data.extend(args.iter().flat_map(|arg| arg.to_ne_bytes()));
        // The strictest action has the lowest signed value. On a tie, the newest filter wins.
        let strictness = |answer: &u32| (answer & 0xffff_0000) as i32;
        filter.programs.iter().rev().map(|program| run(program, &data)).min_by_key(strictness).unwrap_or(0x7fff_0000)
    }

    fn run(program: &[sock_filter], data: &[u8]) -> u32 {
        let (mut at, mut a) = (0, 0u32);
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            at += 1;
            let jump = |holds: bool| usize::from(if holds { jt } else { jf });
            match code {
                0x20 => a = u32::from_ne_bytes(data[k as usize..k as usize + 4].try_into().unwrap()),
                0x54 => a &= k,
                0x05 => at += k as usize,
                0x15 => at += jump(a == k),
                0x25 => at += jump(a > k),
                0x35 => at += jump(a >= k),
                0x06 => return k,
                other => panic!("an instruction that no filter has: {other:#x}"),
            }
        }
    }

    pub const ALLOW: u32 = PASS;
    const KILL: u32 = 0x8000_0000;

    pub fn errno(number: i32) -> u32 {
        0x0005_0000 | number as u32
    }

    #[test]
    fn strictest_action_wins_and_unknown_syscalls_are_enosys() {
        let rule = |call: &str, action| Rule { calls: vec![call.to_owned()], action, conditions: vec![] };
        let profile = Profile {
            otherwise: SeccompAction::Errno(1),
            rules: vec![
                rule("write", SeccompAction::Allow),
                rule("openat", SeccompAction::Errno(38)),
                rule("close", SeccompAction::KillProcess),
            ],
            flags: 0,
            beside: None,
        };
        let filter = compile(&profile).unwrap();
        let action_for = |call| answer(&filter, call, [0; 6]);
        let named = ["write", "openat", "close", "read"].map(|name| action_for(names::number(name).unwrap()));
        assert_eq!(named, [ALLOW, errno(38), KILL, errno(1)]);
        assert_eq!(action_for(names::NEWEST), errno(1));
        assert_eq!(action_for(names::NEWEST + 1), errno(nix::libc::ENOSYS));
    }

    #[test]
    fn default_filter_is_short_and_allows_exactly_the_listed_calls() {
        let profile = default::profile(&Capabilities::new());
        let filter = compile(&profile).unwrap();
        assert!(filter.programs.iter().all(|program| program.len() < 500));

        let allowing = || profile.rules.iter().filter(|rule| rule.action == SeccompAction::Allow);
        for arch in profile.beside.into_iter().chain([Arch::Native]) {
            let numbers = |has_conditions: bool| -> BTreeSet<i64> {
                let rules = allowing().filter(|rule| rule.conditions.is_empty() != has_conditions);
                rules.flat_map(|rule| &rule.calls).filter_map(|name| arch.number(name)).collect()
            };
            let free = numbers(false);
            let conditional = numbers(true);
            // Also ARM's private calls, and those of x32.
            let calls = [0, i64::from(ARM_PRIVATE), 0x4000_0000].into_iter().flat_map(|first| first..first + 600);
            for call in calls.filter(|call| !conditional.contains(call)) {
                assert_eq!(answer_to(arch, &filter, call, [0; 6]) == ALLOW, free.contains(&call), "{arch:?}: {call}");
            }
        }
    }

    /// 32-bit programs use their own numbers: 4 is `write` for them but a different call natively.
    #[test]
    fn same_rules_apply_to_32_bit_programs() {
        let rule = |call: &str, action| Rule { calls: vec![call.to_owned()], action, conditions: vec![] };
        for arch in [Arch::X86, Arch::Arm] {
            let mut profile = Profile {
                otherwise: SeccompAction::Errno(1),
                rules: vec![rule("write", SeccompAction::Allow), rule("mkdir", SeccompAction::KillProcess)],
                flags: 0,
                beside: Some(arch),
            };
            let filter = compile(&profile).unwrap();
            let action_for = |call| answer_to(arch, &filter, call, [0; 6]);
            assert_eq!([action_for(4), action_for(39), action_for(1)], [ALLOW, KILL, errno(1)], "{arch:?}");
            assert_eq!(
                [action_for(names::NEWEST), action_for(names::NEWEST + 1)],
                [errno(1), errno(nix::libc::ENOSYS)]
            );
            assert_eq!(answer(&filter, names::number("write").unwrap(), [0; 6]), ALLOW);
            assert_eq!(answer(&filter, names::number("read").unwrap(), [0; 6]), errno(1));
            profile.beside = None;
            assert_eq!(answer_to(arch, &compile(&profile).unwrap(), 4, [0; 6]), KILL, "the profile does not name it");
        }
        let threads = rule("set_tls", SeccompAction::Allow);
        let profile =
            Profile { otherwise: SeccompAction::Errno(1), rules: vec![threads], flags: 0, beside: Some(Arch::Arm) };
        assert_eq!(answer_to(Arch::Arm, &compile(&profile).unwrap(), 0xf0005, [0; 6]), ALLOW);
    }
}
