//! What `/proc` says of this machine's processes and of what is mounted for them: each kind of reading once, for all runtimes.
//!
//! The crate `procfs` reads it; what it leaves as the kernel writes it is put right here. Must never fail because of a process that ends
//! while it is looked at: what is gone is left out. Numbers are recycled, so who signals a process compares its start time first.
use std::io::{BufRead, BufReader, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
pub use phalanx_sys::boot_id;
use procfs::process::{MountInfo, Process, all_processes};
use procfs::{CurrentSI, KernelStats, ProcResult, ProcessCGroup};

use crate::Stats;

/// The kernel counts processes' CPU time for programs in hundredths of a second (`USER_HZ`), whatever its own clock is.
pub const NS_PER_TICK: u64 = 10_000_000;

/// Some fields of `/proc/<pid>/stat`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stat {
    pub pid: i32,
    pub state: char,
    pub parent: i32,
    pub session: i32,
    /// CPU time of its own, in clock ticks.
    pub cpu_ticks: u64,
    /// CPU time of its children that have ended, and of theirs, in clock ticks.
    pub waited_ticks: u64,
    /// In clock ticks since boot.
    pub start_ticks: u64,
}

impl Stat {
    /// A zombie does not: it has ended, and nobody has asked how.
    pub fn lives(&self) -> bool {
        !matches!(self.state, 'Z' | 'X')
    }
}

/// What living processes use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Used {
    pub cpu_ns: u64,
    pub resident_bytes: u64,
    pub processes: u64,
}

impl Used {
    /// As the figures of a container.
    pub fn stats(self) -> Stats {
        Stats {
            at: Timestamp::now(),
            cpu_ns: Some(self.cpu_ns),
            memory_usage_bytes: Some(self.resident_bytes),
            // What files take of it, the kernel can drop only with the processes: they have it mapped.
            memory_working_set_bytes: Some(self.resident_bytes),
            memory_rss_bytes: Some(self.resident_bytes),
            processes: Some(self.processes),
            pressures: Default::default(),
        }
    }
}

// ---- processes -------------------------------------------------------------------------------------------------------------------

/// `None` where there is no such process.
pub fn stat(pid: i32) -> Option<Stat> {
    stat_of(&Process::new(pid).ok()?)
}

fn stat_of(process: &Process) -> Option<Stat> {
    let stat = process.stat().ok()?;
    Some(Stat {
        pid: stat.pid,
        state: stat.state,
        parent: stat.ppid,
        session: stat.session,
        cpu_ticks: stat.utime + stat.stime,
        waited_ticks: u64::try_from(stat.cutime + stat.cstime).unwrap_or(0),
        start_ticks: stat.starttime,
    })
}

/// All processes of this machine that may be seen.
pub fn processes() -> impl Iterator<Item = Stat> {
    all_processes().into_iter().flatten().flatten().filter_map(|process| stat_of(&process))
}

/// Whether the process that `start_ticks` belongs to still lives.
pub fn is_alive(pid: i32, start_ticks: u64) -> bool {
    stat(pid).is_some_and(|stat| stat.start_ticks == start_ticks && stat.lives())
}

/// Whether the process that `start_ticks` belongs to may still do anything. One that is ending does not, but may live for long: it gives back what it
/// had mounted, and a server may be silent.
pub fn may_act(pid: i32, start_ticks: u64) -> bool {
    /// `PF_EXITING` of the kernel's `sched.h`.
    const EXITING: u32 = 0x4;
    let stat = Process::new(pid).and_then(|process| process.stat());
    stat.is_ok_and(|stat| {
        stat.starttime == start_ticks && !matches!(stat.state, 'Z' | 'X') && stat.flags & EXITING == 0
    })
}

/// The children of all threads of a process.
pub fn children(pid: i32) -> Vec<i32> {
    let threads = Process::new(pid).and_then(|process| process.tasks());
    let lists: ProcResult<Vec<Vec<u32>>> = threads.into_iter().flatten().map(|thread| thread?.children()).collect();
    match lists {
        Ok(lists) => lists.into_iter().flatten().map(u32::cast_signed).collect(),
        // A thread that has just ended, or a kernel without CONFIG_PROC_CHILDREN.
        Err(_) => processes().filter(|stat| stat.parent == pid).map(|stat| stat.pid).collect(),
    }
}

/// The command line of a process; empty for the kernel's own.
pub fn arguments(pid: i32) -> Vec<String> {
    let line = bytes(pid, "cmdline");
    let words = line.split(|byte| *byte == 0).filter(|word| !word.is_empty());
    words.map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// What a process was started with: `name=value` and a zero byte, again and again. Empty where that is not to be seen.
pub(crate) fn environment(pid: i32) -> Vec<u8> {
    bytes(pid, "environ")
}

fn bytes(pid: i32, file: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Ok(mut file) = Process::new(pid).and_then(|process| process.open_relative(file)) {
        // It has ended meanwhile.
        let _ = file.read_to_end(&mut bytes);
    }
    bytes
}

/// What everything that a shim holds uses: its descendants, for it collects orphans. CPU time of those that have ended counts as
/// soon as somebody has waited for them.
pub fn used_below(shim: i32) -> Used {
    let ended = stat(shim).map_or(0, |stat| stat.waited_ticks);
    let mut used = Used { cpu_ns: ended * NS_PER_TICK, ..Used::default() };
    let mut next = children(shim);
    while let Some(pid) = next.pop() {
        let Some(stat) = stat(pid) else { continue };
        used.cpu_ns += (stat.cpu_ticks + stat.waited_ticks) * NS_PER_TICK;
        used.resident_bytes += resident_bytes(pid);
        used.processes += 1;
        next.extend(children(pid));
    }
    used
}

/// The same with the process itself: of a container that has no control group, its main process.
pub fn used_from(main: i32) -> Used {
    let mut used = used_below(main);
    if let Some(stat) = stat(main) {
        used.cpu_ns += stat.cpu_ticks * NS_PER_TICK;
        used.resident_bytes += resident_bytes(main);
        used.processes += 1;
    }
    used
}

/// 0 for a zombie, and for what is gone. (What `stat` says of it is less exact.)
pub fn resident_bytes(pid: i32) -> u64 {
    let status = Process::new(pid).and_then(|process| process.status());
    status.ok().and_then(|status| status.vmrss).unwrap_or(0) * 1024
}

/// Files and sockets that it has open; `None` where that is not to be seen.
pub fn open_files(pid: i32) -> Option<usize> {
    Process::new(pid).and_then(|process| process.fd_count()).ok()
}

/// When it began, in seconds since 1970.
pub fn began_s(stat: &Stat) -> Option<f64> {
    let booted_s = KernelStats::current().ok()?.btime;
    Some(booted_s as f64 + (stat.start_ticks * NS_PER_TICK) as f64 / 1e9)
}

// ---- this process ----------------------------------------------------------------------------------------------------------------

/// A mask of the capabilities that this process may give to others: its bounding set.
pub(crate) fn bounding_set() -> ProcResult<u64> {
    Ok(Process::myself()?.status()?.capbnd.unwrap_or(0))
}

/// The control groups that this process is in, one for each hierarchy.
pub(crate) fn own_groups() -> Vec<ProcessCGroup> {
    Process::myself().and_then(|me| me.cgroups()).map_or_else(|_| Vec::new(), |groups| groups.0)
}

// ---- mounts ----------------------------------------------------------------------------------------------------------------------

/// What is mounted where for this process. What lies on top of something else comes later.
pub fn mounts() -> impl Iterator<Item = MountInfo> {
    mounts_of(Process::myself())
}

/// The same for another process. Nothing where that is not to be seen.
pub(crate) fn mounts_of(process: ProcResult<Process>) -> impl Iterator<Item = MountInfo> {
    let file = process.and_then(|process| process.open_relative("mountinfo"));
    file.into_iter().flat_map(|file| read_mounts(BufReader::new(file)))
}

/// Line by line, for a shim has little memory. A path need not be UTF-8.
pub(crate) fn read_mounts(mountinfo: impl BufRead) -> impl Iterator<Item = MountInfo> {
    mountinfo.split(b'\n').map_while(Result::ok).filter_map(|line| {
        let mut mount = MountInfo::from_line(&String::from_utf8_lossy(&line)).ok()?;
        mount.mount_point = unescaped(&mount.mount_point);
        Some(mount)
    })
}

/// The kernel writes blanks, ends of lines and backslashes in a path as octal numbers (`\040`).
fn unescaped(path: &Path) -> PathBuf {
    let mut rest = path.as_os_str().as_bytes();
    let mut plain = Vec::with_capacity(rest.len());
    while let Some((first, after)) = rest.split_first() {
        let number = || u8::from_str_radix(str::from_utf8(after.get(..3)?).ok()?, 8).ok();
        let escaped = if *first == b'\\' { number() } else { None };
        plain.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &after[3..] } else { after };
    }
    std::ffi::OsString::from_vec(plain).into()
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn this_process_is_alive_and_another_with_its_number_is_not() {
        let me = stat(std::process::id() as i32).unwrap();
        assert!(is_alive(me.pid, me.start_ticks));
        assert!(!is_alive(me.pid, me.start_ticks + 1));
        assert!(may_act(me.pid, me.start_ticks) && !may_act(me.pid, me.start_ticks + 1));
    }

    #[test]
    fn what_runs_below_a_process_is_counted_with_what_it_started() {
        let mut child = std::process::Command::new("sh").args(["-c", "sleep 60 & wait"]).spawn().unwrap();
        let pid = child.id().cast_signed();
        while children(pid).is_empty() {
            std::thread::yield_now();
        }
        let (used, whole) = (used_below(pid), used_from(pid));
        for pid in children(pid).into_iter().chain([pid]) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        let _ = child.wait();
        assert_eq!(used.processes, 1, "the process itself is the shim's place");
        assert!(used.resident_bytes > 0 && whole.resident_bytes > used.resident_bytes);
        assert_eq!(whole.processes, 2);
    }

    #[test]
    fn a_mount_has_its_path_as_it_is_and_an_odd_one_hides_no_other() {
        let text = b"40 22 0:51 / /a\\040b/\\134v rw,relatime shared:1 - nfs4 s:/x rw\n\
            41 22 0:52 / /\xff rw - tmpfs  rw\n\
            no mount\n\
            42 22 0:53 / /c\\d rw - tmpfs none rw\n";
        let found: Vec<(String, PathBuf)> =
            read_mounts(&text[..]).map(|mount| (mount.majmin, mount.mount_point)).collect();
        let is = |device: &str, path: &str| (device.to_owned(), PathBuf::from(path));
        assert_eq!(found, [is("0:51", "/a b/\\v"), is("0:52", "/\u{fffd}"), is("0:53", "/c\\d")]);
    }
}
