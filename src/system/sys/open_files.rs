//! The limit of open files (`RLIMIT_NOFILE`): raised for a node, restored for its pods, and shared out so that clients cannot exhaust it.
//!
//! Services start with a soft limit of 1,024, because `select(2)` cannot handle higher descriptors. As Go programs do, a node raises its own soft
//! limit and gives the original one to the programs that it runs.
//!
//! The kernel always assigns the lowest free descriptor. So [`admit`] needs no counter: as long as sockets for clients are closed when their number
//! is too high, the numbers above stay available to the store, probes and shims, however many listeners and nodes the process has.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::OnceLock;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, getrlimit};

/// Carries the original soft limit from a node to a shim.
pub const POD_LIMIT_ENV: &str = "PHALANX_POD_OPEN_FILES";
/// Below this limit, the descriptors run out long before the fixed limits of connections are reached.
pub const RECOMMENDED_MIN: u64 = 16_384;
/// The hard limit may be a billion, and some programs that a node runs, such as plugins, close every possible descriptor when they start.
const RAISED_MAX: u64 = 1 << 20;

/// The soft limit before [`raise`].
static ORIGINAL: OnceLock<u64> = OnceLock::new();

/// What a socket is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A client of the API. Leaves a quarter of the descriptors to the node.
    Api,
    /// Traffic to or from pods. Leaves another eighth, so that the API stays reachable during a flood.
    Traffic,
}

/// The current soft limit of this process.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limit to the hard limit, once for each process. Returns the limit that is in effect.
pub fn raise() -> u64 {
    ORIGINAL.get_or_init(|| {
        let original = limit();
        set_soft(None, original.max(RAISED_MAX));
        original
    });
    limit()
}

/// The environment variable with which a shim's [`restore`] undoes [`raise`].
pub fn pod_env() -> Option<(&'static str, String)> {
    ORIGINAL.get().map(|original| (POD_LIMIT_ENV, original.to_string()))
}

/// Returns to the original limit of the node that started this process with [`pod_env`].
pub fn restore() {
    if let Some(original) = std::env::var(POD_LIMIT_ENV).ok().and_then(|text| text.parse().ok()) {
        set_soft(None, original);
    }
}

/// Gives the original limit to a child that was started without a shim.
pub fn restore_for(child: Pid) {
    if let Some(original) = ORIGINAL.get() {
        set_soft(Some(child), *original);
    }
}

/// Returns to the original limit, for a process that is about to replace itself with a new start of the node.
pub fn lower() {
    restore_for(rustix::process::getpid());
}

#[cfg(target_os = "linux")]
fn set_soft(process: Option<Pid>, wanted: u64) {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = Some(wanted.min(maximum.unwrap_or(u64::MAX)));
    // Where a sandbox forbids it, the inherited limit still works.
    let _ = rustix::process::prlimit(process, Resource::Nofile, Rlimit { current, maximum });
}

/// macOS cannot change the limit of another process, but no pod is a process there.
#[cfg(target_os = "macos")]
fn set_soft(process: Option<Pid>, wanted: u64) {
    /// `OPEN_MAX` of `syslimits.h`, which setrlimit(2) always accepts.
    const OPEN_MAX: u64 = 10_240;

    if process.is_some_and(|process| process != rustix::process::getpid()) {
        return;
    }

    let maximum = getrlimit(Resource::Nofile).maximum;
    let allowed = crate::sysctl::OPEN_FILES_MAX.unwrap_or(OPEN_MAX).min(maximum.unwrap_or(u64::MAX));
    // Where a sandbox forbids it, the inherited limit still works.
    let _ = rustix::process::setrlimit(Resource::Nofile, Rlimit { current: Some(wanted.min(allowed)), maximum });
}

/// Checks a socket that was just accepted or created on behalf of a client.
///
/// # Errors
/// The socket occupies a reserved descriptor, and the caller must close it.
pub fn admit(socket: &impl AsFd, purpose: Purpose) -> io::Result<()> {
    let limit = limit();
    let share = match purpose {
        Purpose::Api => limit / 4 * 3,
        Purpose::Traffic => limit / 8 * 5,
    };
    if u64::from(socket.as_fd().as_raw_fd().unsigned_abs()) < share {
        return Ok(());
    }
    let why = format!(
        "{share} of at most {limit} files are open, and the rest is reserved: raise the hard limit (LimitNOFILE, ulimit -Hn)"
    );
    Err(io::Error::other(why))
}

/// Whether an operation failed because this machine ran out of descriptors, memory, epoll watches or local ports.
pub fn is_exhausted(error: &io::Error) -> bool {
    let errors = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOBUFS, Errno::NOSPC, Errno::ADDRNOTAVAIL];
    Errno::from_io_error(error).is_some_and(|errno| errors.contains(&errno))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::Command;

    use super::*;

    /// The limit belongs to the whole process, so the test runs again in a process of its own.
    #[test]
    fn the_limit_is_raised_shared_out_and_restored() {
        if limit() != 64 {
            let script = "ulimit -Sn 64 && ulimit -Hn 256 && exec \"$0\" the_limit_is_raised_shared_out_and_restored";
            let test = std::env::current_exe().unwrap();
            let output = Command::new("sh").args(["-c", script]).arg(test).env(POD_LIMIT_ENV, "64").output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
            return;
        }
        assert_eq!(pod_env(), None);
        assert_eq!((raise(), raise()), (256, 256));
        assert_eq!(pod_env(), Some((POD_LIMIT_ENV, "64".to_owned())));

        let open = || File::open("/dev/null");
        let fill = |purpose| -> Vec<File> {
            std::iter::from_fn(|| open().ok().filter(|file| admit(file, purpose).is_ok())).collect()
        };
        let (traffic, api) = (fill(Purpose::Traffic), fill(Purpose::Api));
        let own: Vec<File> = std::iter::from_fn(|| open().ok()).collect();
        let edges = [traffic.last(), api.last(), own.first()].map(|file| file.unwrap().as_raw_fd());
        assert_eq!(edges, [159, 191, 192]);
        assert!(is_exhausted(&open().unwrap_err()));
        assert!(!is_exhausted(&Errno::CONNREFUSED.into()));
        drop((traffic, api, own));

        restore();
        assert_eq!(getrlimit(Resource::Nofile), Rlimit { current: Some(64), maximum: Some(256) });
    }
}
