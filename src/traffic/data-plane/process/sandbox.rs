//! Takes away everything that a proxy and a DNS server do not need.
//!
//! Root becomes a user of its own. Anyone else keeps their user id, and then the seccomp filter alone keeps the process
//! from the node's keys. It lists what is allowed: no call that takes a path, starts a program, signals or traces
//! another process, or creates a Unix socket. Any other call fails with `ENOSYS`.
use std::collections::BTreeMap;
use std::io;

use nix::libc;
use nix::sys::signal::{SigSet, Signal};
use rustix::process::{DumpableBehavior, Gid, Resource, Rlimit, Uid, geteuid, set_dumpable_behavior, setrlimit};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};

/// The user and group of root's data plane. Distributions and systemd assign it to nobody, whereas pods run as 65534.
const USER: u32 = 60_900;
/// The size limit of each file that it has open. It bounds its standard error, and the access log while no node rotates it.
pub const FILE_BYTES_MAX: u64 = 256 << 20;

/// The calls that are allowed with any arguments.
const ALLOWED: &[libc::c_long] = &[
    // Descriptors that it has.
    libc::SYS_close,
    libc::SYS_epoll_ctl,
    libc::SYS_epoll_pwait,
    libc::SYS_epoll_pwait2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_epoll_wait,
    libc::SYS_fdatasync,
    libc::SYS_fstat,
    libc::SYS_fstatfs,
    libc::SYS_ftruncate,
    libc::SYS_pread64,
    libc::SYS_pwrite64,
    libc::SYS_read,
    libc::SYS_readv,
    libc::SYS_write,
    libc::SYS_writev,
    // Sockets.
    libc::SYS_accept4,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_getpeername,
    libc::SYS_getsockname,
    libc::SYS_getsockopt,
    libc::SYS_recvfrom,
    libc::SYS_recvmsg,
    libc::SYS_sendmsg,
    libc::SYS_sendto,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
    // Memory.
    libc::SYS_brk,
    libc::SYS_madvise,
    libc::SYS_mmap,
    libc::SYS_mprotect,
    libc::SYS_mremap,
    libc::SYS_munmap,
    // Its own threads.
    libc::SYS_exit,
    libc::SYS_exit_group,
    libc::SYS_futex,
    libc::SYS_getcpu,
    libc::SYS_getpid,
    libc::SYS_gettid,
    libc::SYS_restart_syscall,
    libc::SYS_rseq,
    libc::SYS_rt_sigaction,
    libc::SYS_rt_sigprocmask,
    libc::SYS_rt_sigreturn,
    libc::SYS_sched_getaffinity,
    libc::SYS_sched_yield,
    libc::SYS_set_robust_list,
    libc::SYS_sigaltstack,
    // Time and randomness.
    libc::SYS_clock_gettime,
    libc::SYS_clock_nanosleep,
    libc::SYS_getrandom,
    libc::SYS_gettimeofday,
    libc::SYS_nanosleep,
];

#[derive(Clone)]
pub struct Sandbox {
    filter: BpfProgram,
}

impl Sandbox {
    /// Sets what applies to the whole process. Call it before starting any thread.
    pub fn prepare() -> io::Result<Self> {
        // A write beyond the limit then fails, instead of ending the process.
        SigSet::from(Signal::SIGXFSZ).thread_block()?;
        // This fails only if the limit is lower already.
        let _ = setrlimit(Resource::Fsize, Rlimit { current: Some(FILE_BYTES_MAX), maximum: Some(FILE_BYTES_MAX) });
        Ok(Self { filter: filter().map_err(io::Error::other)? })
    }

    /// Confines the calling thread, and those that it starts.
    pub fn enter(&self) -> io::Result<()> {
        // In a user namespace that user may not exist, and root is an ordinary user of the machine anyway.
        let has_own_user = geteuid().is_root() && become_user().is_ok();
        if geteuid().is_root() && !phalanx_sys::is_rootless() {
            return Err(io::Error::other(format!("cannot become the user {USER}")));
        }

        let none = CapabilitySet::empty();
        thread::set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })?;
        // Other processes of its user must not read the TLS keys from its memory.
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;

        match seccompiler::apply_filter(&self.filter) {
            Err(error) if has_own_user => tracing::warn!(%error, "this kernel cannot filter system calls"),
            applied => applied.map_err(io::Error::other)?,
        }
        Ok(())
    }
}

fn become_user() -> io::Result<()> {
    let group = Gid::from_raw(USER);
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_groups(&[])?;

    let user = Uid::from_raw(USER);
    Ok(thread::set_thread_res_uid(user, user, user)?)
}

fn filter() -> Result<BpfProgram, BackendError> {
    let is = |argument, value: u64| SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, value);
    let one_of = |argument, values: &[libc::c_int]| -> Result<Vec<SeccompRule>, BackendError> {
        values.iter().map(|value| SeccompRule::new(vec![is(argument, *value as u64)?])).collect()
    };
    let of_thread = libc::CLONE_THREAD as u64;
    let is_thread = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(of_thread), of_thread)?;
    let only_reads = SeccompCondition::new(2, SeccompCmpArgLen::Qword, SeccompCmpOp::Eq, 0)?;

    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = ALLOWED.iter().map(|call| (*call, Vec::new())).collect();
    rules.extend([
        (libc::SYS_clone, vec![SeccompRule::new(vec![is_thread])?]),
        // Other modes would allocate space beyond the size limit.
        (libc::SYS_fallocate, one_of(1, &[libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE])?),
        (libc::SYS_fcntl, one_of(1, &[libc::F_DUPFD_CLOEXEC, libc::F_GETFD, libc::F_GETFL, libc::F_SETFL])?),
        (libc::SYS_ioctl, one_of(1, &[libc::FIONBIO as libc::c_int])?),
        (libc::SYS_prctl, one_of(0, &[libc::PR_SET_NAME])?),
        (libc::SYS_prlimit64, vec![SeccompRule::new(vec![only_reads])?]),
        (libc::SYS_socket, one_of(0, &[libc::AF_INET, libc::AF_INET6])?),
        (libc::SYS_tgkill, vec![SeccompRule::new(vec![is(0, std::process::id().into())?])?]),
    ]);

    let refusal = SeccompAction::Errno(libc::ENOSYS as u32);
    SeccompFilter::new(rules, refusal, SeccompAction::Allow, TargetArch::try_from(std::env::consts::ARCH)?)?.try_into()
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::unix::net::UnixStream;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_filter_alone_keeps_files_local_sockets_and_other_processes_out_of_reach() {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("key");
        let socket = directory.path().join("admin.sock");
        std::fs::write(&key, "secret").unwrap();
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let me = rustix::process::getpid();

        let confined = std::thread::spawn(move || {
            seccompiler::apply_filter(&filter().unwrap()).unwrap();
            let refused = [
                std::fs::read(&key).is_err(),
                std::fs::remove_file(&key).is_err(),
                UnixStream::connect(&socket).is_err(),
                Command::new("/bin/true").spawn().is_err(),
                rustix::process::test_kill_process(me).is_err(),
            ];
            (refused, std::thread::spawn(|| UdpSocket::bind("127.0.0.1:0").is_ok()).join().unwrap())
        });
        assert_eq!(confined.join().unwrap(), ([true; 5], true));
    }

    #[test]
    fn an_open_file_can_buffer_bodies_but_cannot_allocate_beyond_its_size() {
        use std::os::unix::fs::FileExt;

        use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
        use rustix::io::Errno;

        let file = tempfile::tempfile().unwrap();
        let confined = std::thread::spawn(move || {
            seccompiler::apply_filter(&filter().unwrap()).unwrap();
            let allowed = [
                file.write_all_at(b"body", 8).is_ok(),
                file.sync_data().is_ok(),
                fstatvfs(&file).is_ok(),
                fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, 8) != Err(Errno::NOSYS),
                file.set_len(0).is_ok(),
            ];
            (allowed, fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 8))
        });
        assert_eq!(confined.join().unwrap(), ([true; 5], Err(Errno::NOSYS)));
    }
}
