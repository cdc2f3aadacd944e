//! Parses JSON seccomp profiles in the formats of the OCI runtime specification and Docker.
//!
//! Does no I/O. A restriction is never dropped: an unsupported feature is an error. Called by `seccomp`.
use seccompiler::{SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition};
use serde::Deserialize;

use super::arch::Arch;
use super::{Profile, Rule, names};
use crate::capabilities::Capabilities;
use crate::oci::error::Cause;

/// `SECCOMP_FILTER_FLAG_LOG` and `SECCOMP_FILTER_FLAG_SPEC_ALLOW`.
const FLAG_LOG: u32 = 1 << 1;
const FLAG_SPEC_ALLOW: u32 = 1 << 2;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    default_action: String,
    default_errno_ret: Option<u32>,
    #[serde(default)]
    flags: Vec<String>,
    listener_path: Option<String>,
    /// Additional architectures, in the OCI format and in Docker's.
    #[serde(default)]
    architectures: Vec<String>,
    #[serde(default)]
    arch_map: Vec<Related>,
    #[serde(default)]
    syscalls: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Related {
    architecture: String,
    #[serde(default)]
    sub_architectures: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    #[serde(default)]
    names: Vec<String>,
    /// Docker's old form.
    name: Option<String>,
    action: String,
    errno_ret: Option<u32>,
    #[serde(default)]
    args: Option<Vec<Arg>>,
    #[serde(default)]
    includes: Option<When>,
    #[serde(default)]
    excludes: Option<When>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Arg {
    index: u8,
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

/// Docker's conditions for including or excluding an entry.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct When {
    #[serde(default)]
    caps: Vec<String>,
    #[serde(default)]
    arches: Vec<String>,
    min_kernel: Option<String>,
}

impl When {
    fn kernel_is_new_enough(&self) -> bool {
        let version = |text: &str| {
            let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
            (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
        };
        let running = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        self.min_kernel.as_ref().is_none_or(|least| version(&running) >= version(least))
    }

    fn all_hold(&self, capabilities: &Capabilities) -> bool {
        let has = |name: &String| capabilities.contains(name.trim_start_matches("CAP_"));
        self.caps.iter().all(has)
            && (self.arches.is_empty() || self.arches.iter().any(|arch| is_ours(arch)))
            && self.kernel_is_new_enough()
    }

    fn any_holds(&self, capabilities: &Capabilities) -> bool {
        let has = |name: &String| capabilities.contains(name.trim_start_matches("CAP_"));
        self.caps.iter().any(has)
            || self.arches.iter().any(|arch| is_ours(arch))
            || self.min_kernel.is_some() && self.kernel_is_new_enough()
    }
}

fn is_ours(arch: &str) -> bool {
    let go = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    arch == go || arch == std::env::consts::ARCH
}

/// Reads a profile for a container with these capabilities.
pub fn parse(text: &str, capabilities: &Capabilities) -> Result<Profile, Cause> {
    let document: Document = serde_json::from_str(text)?;
    if document.listener_path.is_some() {
        return Err("listenerPath is not supported".into());
    }
    let mut flags = 0;
    for flag in &document.flags {
        flags |= match flag.as_str() {
            "SECCOMP_FILTER_FLAG_LOG" => FLAG_LOG,
            "SECCOMP_FILTER_FLAG_SPEC_ALLOW" => FLAG_SPEC_ALLOW,
            // There is one thread when the filter is installed.
            "SECCOMP_FILTER_FLAG_TSYNC" => 0,
            other => return Err(format!("the flag {other} is not supported").into()),
        };
    }
    let related = document.arch_map.iter().filter(|of| of.architecture == Arch::Native.name());
    let named: Vec<&String> =
        document.architectures.iter().chain(related.flat_map(|of| &of.sub_architectures)).collect();
    let beside = Arch::COMPAT.filter(|arch| named.iter().any(|name| **name == arch.name()));
    let exists =
        |name: &str| [Some(Arch::Native), beside].into_iter().flatten().any(|arch| arch.number(name).is_some());
    let otherwise = action(&document.default_action, document.default_errno_ret)?;
    let mut rules = Vec::new();
    for entry in document.syscalls {
        if entry.includes.as_ref().is_some_and(|when| !when.all_hold(capabilities))
            || entry.excludes.as_ref().is_some_and(|when| when.any_holds(capabilities))
        {
            continue;
        }
        let action = action(&entry.action, entry.errno_ret)?;
        let mut calls = Vec::new();
        for name in entry.names.iter().chain(&entry.name) {
            if exists(name) {
                calls.push(name.clone());
            } else if !names::is_foreign(name) && action != SeccompAction::Allow {
                // Calls of other architectures are ignored. A rule that denies an unknown call may be a typo.
                return Err(format!("{name} is not a system call").into());
            }
        }
        for conditions in conditions(entry.args.unwrap_or_default())? {
            rules.push(Rule { calls: calls.clone(), action: action.clone(), conditions });
        }
    }
    Ok(Profile { otherwise, rules, flags, beside })
}

fn action(name: &str, errno: Option<u32>) -> Result<SeccompAction, String> {
    Ok(match name {
        "SCMP_ACT_ALLOW" => SeccompAction::Allow,
        "SCMP_ACT_ERRNO" => SeccompAction::Errno(errno.unwrap_or(nix::libc::EPERM as u32)),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => SeccompAction::KillThread,
        "SCMP_ACT_KILL_PROCESS" => SeccompAction::KillProcess,
        "SCMP_ACT_LOG" => SeccompAction::Log,
        "SCMP_ACT_TRACE" => SeccompAction::Trace(errno.unwrap_or(nix::libc::EPERM as u32)),
        "SCMP_ACT_TRAP" => SeccompAction::Trap,
        other => return Err(format!("the action {other} is not supported")),
    })
}

/// Returns alternative lists of conditions that must all hold. As in runc, two conditions on the same argument are
/// alternatives.
fn conditions(args: Vec<Arg>) -> Result<Vec<Vec<SeccompCondition>>, Cause> {
    let twice = args.iter().enumerate().any(|(n, arg)| args[..n].iter().any(|before| before.index == arg.index));
    let mut all = Vec::new();
    for arg in args {
        let (op, value) = match arg.op.as_str() {
            "SCMP_CMP_EQ" => (SeccompCmpOp::Eq, arg.value),
            "SCMP_CMP_GE" => (SeccompCmpOp::Ge, arg.value),
            "SCMP_CMP_GT" => (SeccompCmpOp::Gt, arg.value),
            "SCMP_CMP_LE" => (SeccompCmpOp::Le, arg.value),
            "SCMP_CMP_LT" => (SeccompCmpOp::Lt, arg.value),
            "SCMP_CMP_NE" => (SeccompCmpOp::Ne, arg.value),
            "SCMP_CMP_MASKED_EQ" => (SeccompCmpOp::MaskedEq(arg.value), arg.value_two),
            other => return Err(format!("the comparison {other} is not supported").into()),
        };
        all.push(SeccompCondition::new(arg.index, SeccompCmpArgLen::Qword, op, value)?);
    }
    Ok(if twice { all.into_iter().map(|condition| vec![condition]).collect() } else { vec![all] })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ALLOW, answer, answer_to, errno};
    use super::*;
    use crate::oci::seccomp::compile;

    const PROFILE: &str = r#"{
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": 13,
        "archMap": [{ "architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"] }],
        "flags": ["SECCOMP_FILTER_FLAG_LOG"],
        "syscalls": [
            { "names": ["read", "write", "socketcall", "from_the_future"], "action": "SCMP_ACT_ALLOW" },
            { "names": ["mkdirat"], "action": "SCMP_ACT_ERRNO", "errnoRet": 28 },
            { "names": ["personality"], "action": "SCMP_ACT_ALLOW", "args": [
                { "index": 0, "value": 0, "op": "SCMP_CMP_EQ" }, { "index": 0, "value": 8, "op": "SCMP_CMP_EQ" } ] },
            { "names": ["clone"], "action": "SCMP_ACT_ALLOW", "args": [
                { "index": 0, "value": 2114060288, "valueTwo": 0, "op": "SCMP_CMP_MASKED_EQ" } ], "excludes": { "caps": ["CAP_SYS_ADMIN"] } },
            { "names": ["reboot"], "action": "SCMP_ACT_ALLOW", "includes": { "caps": ["CAP_SYS_BOOT"] } },
            { "names": ["ptrace"], "action": "SCMP_ACT_ALLOW", "includes": { "minKernel": "4.8" } },
            { "names": ["mount"], "action": "SCMP_ACT_ALLOW", "includes": { "minKernel": "999.0" } }
        ]
    }"#;

    #[test]
    fn docker_profile_is_applied_as_written() {
        let filter = compile(&parse(PROFILE, &Capabilities::from(["SYS_BOOT"])).unwrap()).unwrap();
        let action_for = |name: &str, first| answer(&filter, names::number(name).unwrap(), [first, 0, 0, 0, 0, 0]);
        assert_eq!(filter.flags, FLAG_LOG);
        assert_eq!(
            (action_for("read", 0), action_for("openat", 0), action_for("mkdirat", 0)),
            (ALLOW, errno(13), errno(28))
        );
        assert_eq!(
            (action_for("personality", 0), action_for("personality", 8), action_for("personality", 1)),
            (ALLOW, ALLOW, errno(13))
        );
        assert_eq!((action_for("clone", 17), action_for("clone", 0x1000_0000)), (ALLOW, errno(13)));
        assert_eq!(
            (action_for("reboot", 0), action_for("ptrace", 0), action_for("mount", 0)),
            (ALLOW, ALLOW, errno(13))
        );
        if let Some(arch) = Arch::COMPAT.filter(|arch| *arch == Arch::X86) {
            let action_for = |name: &str| answer_to(arch, &filter, arch.number(name).unwrap(), [0; 6]);
            assert_eq!((action_for("read"), action_for("socketcall"), action_for("openat")), (ALLOW, ALLOW, errno(13)));
        }
    }

    #[test]
    fn unsupported_profile_is_rejected() {
        let refuses = |text: &str, why: &str| {
            let error = parse(text, &Capabilities::new()).map(|_| ()).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        };
        refuses("{", "EOF");
        refuses(r#"{"defaultAction":"SCMP_ACT_NOTIFY"}"#, "SCMP_ACT_NOTIFY is not supported");
        refuses(r#"{"defaultAction":"SCMP_ACT_ALLOW","listenerPath":"/x"}"#, "listenerPath");
        refuses(r#"{"defaultAction":"SCMP_ACT_ALLOW","flags":["X"]}"#, "the flag X");
        let typo = r#"{"defaultAction":"SCMP_ACT_ALLOW","syscalls":[{"names":["mkdirr"],"action":"SCMP_ACT_ERRNO"}]}"#;
        refuses(typo, "mkdirr is not a system call");
    }
}
