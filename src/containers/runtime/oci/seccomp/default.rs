//! The `RuntimeDefault` profile. It allows the same calls as the common default of container runtimes, but is written
//! as a list of exceptions.
//!
//! Every call in the system call table is allowed except those listed here. Some are always denied, some need a
//! capability, and some are allowed only with harmless arguments. A call that is not in the table is never allowed. The
//! same rules apply to 32-bit programs, but `socketcall` hides its arguments from the filter, so their socket families
//! are not restricted. Does no I/O. Called by `seccomp`.
use std::collections::BTreeSet;

use seccompiler::{SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition};

use super::arch::Arch;
use super::{Profile, Rule};
use crate::capabilities::Capabilities;

/// Calls that are not namespaced, are obsolete, or have caused too many kernel vulnerabilities.
const NEVER: [&str; 41] = [
    "_sysctl",
    "add_key",
    "afs_syscall",
    "create_module",
    "epoll_ctl_old",
    "epoll_wait_old",
    "get_kernel_syms",
    "getpmsg",
    "io_uring_enter",
    "io_uring_register",
    "io_uring_setup",
    "kexec_file_load",
    "kexec_load",
    "keyctl",
    "migrate_pages",
    "move_pages",
    "nfsservctl",
    "pivot_root",
    "putpmsg",
    "query_module",
    "request_key",
    "security",
    "swapoff",
    "swapon",
    "sysfs",
    "tuxcall",
    "uselib",
    "userfaultfd",
    "ustat",
    "vserver",
    "lsm_get_self_attr",
    "lsm_list_modules",
    "lsm_set_self_attr",
    "listmount",
    "statmount",
    "open_tree_attr",
    // Only on 32-bit architectures.
    "pciconfig_iobase",
    "pciconfig_read",
    "pciconfig_write",
    "vm86",
    "vm86old",
];

/// Calls that need one of these capabilities.
const PRIVILEGED: [(&[&str], &[&str]); 15] = [
    (&["DAC_READ_SEARCH"], &["open_by_handle_at"]),
    (
        &["SYS_ADMIN"],
        &[
            "fanotify_init",
            "fsconfig",
            "fsmount",
            "fsopen",
            "fspick",
            "lookup_dcookie",
            "mount",
            "mount_setattr",
            "move_mount",
            "open_tree",
            "quotactl",
            "quotactl_fd",
            "setdomainname",
            "sethostname",
            "setns",
            "umount",
            "umount2",
            "unshare",
        ],
    ),
    (&["SYS_ADMIN", "BPF"], &["bpf"]),
    (&["SYS_ADMIN", "PERFMON"], &["perf_event_open"]),
    (&["SYS_ADMIN", "SYSLOG"], &["syslog"]),
    (&["SYS_BOOT"], &["reboot"]),
    (&["SYS_CHROOT"], &["chroot"]),
    (&["SYS_MODULE"], &["delete_module", "finit_module", "init_module"]),
    (&["SYS_PACCT"], &["acct"]),
    (&["SYS_PTRACE"], &["kcmp", "pidfd_getfd", "process_madvise"]),
    (&["SYS_RAWIO"], &["ioperm", "iopl"]),
    (&["SYS_TIME"], &["clock_settime", "clock_settime64", "settimeofday", "stime"]),
    (&["SYS_TTY_CONFIG"], &["vhangup"]),
    (&["SYS_NICE"], &["get_mempolicy", "mbind", "set_mempolicy", "set_mempolicy_home_node"]),
    (&["SYS_ADMIN"], &["clone3"]),
];

/// The allowed arguments of `personality`: the Linux personalities, and the query of the current one.
const PERSONALITIES: [u64; 5] = [0x0, 0x0008, 0x0002_0000, 0x0002_0008, 0xffff_ffff];
/// The `clone` flags that create namespaces.
const CLONE_NAMESPACES: u64 = 0x7e02_0000;
/// Denied socket families: vsock reaches the hypervisor and is not namespaced, and the kernel's crypto API has had
/// vulnerabilities.
const AF_VSOCK: u64 = 40;
const AF_ALG: u64 = 38;

pub fn profile(capabilities: &Capabilities) -> Profile {
    let has = |wanted: &[&str]| wanted.iter().any(|name| capabilities.contains(name));
    let refused = |name: &str| {
        NEVER.contains(&name) || PRIVILEGED.iter().any(|(need, calls)| calls.contains(&name) && !has(need))
    };
    let conditional = |name: &str| name == "personality" || name == "socket" || name == "clone" && !has(&["SYS_ADMIN"]);
    let call = |name: &str| vec![name.to_owned()];
    // The kernel discards the upper half of these arguments after the filter has run.
    let first = |op, value| SeccompCondition::new(0, SeccompCmpArgLen::Dword, op, value).into_iter();
    let only = |name: &str, conditions| Rule { calls: call(name), action: SeccompAction::Allow, conditions };

    let all = Arch::COMPAT.into_iter().chain([Arch::Native]).flat_map(Arch::names).collect::<BTreeSet<&str>>();
    let free = all.into_iter().filter(|name| !refused(name) && !conditional(name)).map(str::to_owned).collect();
    let mut rules = vec![Rule { calls: free, action: SeccompAction::Allow, conditions: vec![] }];
    rules.extend(PERSONALITIES.map(|persona| only("personality", first(SeccompCmpOp::Eq, persona).collect())));
    let families = [AF_ALG, AF_VSOCK].into_iter().flat_map(|family| first(SeccompCmpOp::Ne, family));
    rules.push(only("socket", families.collect()));
    if !has(&["SYS_ADMIN"]) {
        rules.push(only("clone", first(SeccompCmpOp::MaskedEq(CLONE_NAMESPACES), 0).collect()));
        // A filter cannot inspect the flags of `clone3`, which are in memory. C libraries fall back to `clone` on
        // ENOSYS.
        let missing = SeccompAction::Errno(nix::libc::ENOSYS as u32);
        rules.push(Rule { calls: call("clone3"), action: missing, conditions: vec![] });
    }
    Profile { otherwise: SeccompAction::Errno(nix::libc::EPERM as u32), rules, flags: 0, beside: Arch::COMPAT }
}

#[cfg(test)]
mod tests {
    use nix::libc::{ENOSYS, EPERM};

    use super::super::tests::{ALLOW, answer, answer_to, errno};
    use super::*;
    use crate::oci::seccomp::{Filter, compile, names};

    fn action_for(filter: &Filter, name: &str, first: u64) -> u32 {
        answer(filter, names::number(name).unwrap(), [first, 0, 0, 0, 0, 0])
    }

    #[test]
    fn default_profile_allows_ordinary_programs_and_protects_the_host() {
        let filter = compile(&profile(&Capabilities::from(["SYS_CHROOT", "KILL"]))).unwrap();
        for name in ["read", "execve", "openat", "futex", "chroot", "ptrace", "io_pgetevents", "seccomp", "mseal"] {
            assert_eq!(action_for(&filter, name, 0), ALLOW, "{name}");
        }
        for name in
            ["mount", "unshare", "bpf", "reboot", "keyctl", "userfaultfd", "io_uring_setup", "init_module", "setns"]
        {
            assert_eq!(action_for(&filter, name, 0), errno(EPERM), "{name}");
        }
        assert_eq!(action_for(&filter, "clone", 0x0120_0011), ALLOW);
        assert_eq!(action_for(&filter, "clone", 0x1000_0000), errno(EPERM), "a user namespace");
        assert_eq!(action_for(&filter, "clone3", 0), errno(ENOSYS));
        assert_eq!(action_for(&filter, "socket", 2), ALLOW);
        assert_eq!([AF_ALG, AF_VSOCK].map(|family| action_for(&filter, "socket", family)), [errno(EPERM); 2]);
        for family in [AF_ALG, AF_VSOCK] {
            assert_eq!(action_for(&filter, "socket", family | (1 << 32)), errno(EPERM), "the same `int`");
        }
        assert_eq!(action_for(&filter, "personality", 0xffff_ffff), ALLOW);
        assert_eq!(action_for(&filter, "personality", 0x0004_0000), errno(EPERM));
    }

    #[test]
    fn capability_unlocks_its_syscalls() {
        let filter = compile(&profile(&Capabilities::from(["SYS_ADMIN"]))).unwrap();
        for name in ["mount", "unshare", "clone3", "bpf", "setns"] {
            assert_eq!(action_for(&filter, name, 0x1000_0000), ALLOW, "{name}");
        }
        assert_eq!(action_for(&filter, "reboot", 0), errno(EPERM));
    }

    #[test]
    fn default_profile_also_confines_32_bit_programs() {
        let Some(arch) = Arch::COMPAT else { return };
        let filter = compile(&profile(&Capabilities::from(["KILL"]))).unwrap();
        let action_for =
            |name: &str, first| answer_to(arch, &filter, arch.number(name).unwrap(), [first, 0, 0, 0, 0, 0]);
        // The calls that a 32-bit C library makes before `main`, and for sockets and waiting.
        for name in
            ["execve", "brk", "mmap2", "fstat64", "fcntl64", "ugetrlimit", "setuid32", "futex_time64", "sigreturn"]
        {
            assert_eq!(action_for(name, 0), ALLOW, "{name}");
        }
        for name in ["mount", "umount2", "bpf", "reboot", "keyctl", "clock_settime64", "setns", "init_module"] {
            assert_eq!(action_for(name, 0), errno(EPERM), "{name}");
        }
        assert_eq!((action_for("clone", 0x0120_0011), action_for("clone", 0x1000_0000)), (ALLOW, errno(EPERM)));
        assert_eq!((action_for("clone3", 0), action_for("socket", AF_VSOCK)), (errno(ENOSYS), errno(EPERM)));
    }

    #[test]
    fn every_denied_name_is_a_real_syscall() {
        let foreign = |name: &&str| names::number(name).is_none() && !names::is_foreign(name);
        assert_eq!(NEVER.iter().find(|name| foreign(name)), None);
        assert_eq!(PRIVILEGED.iter().flat_map(|(_, calls)| *calls).find(|name| foreign(name)), None);
    }
}
