//! Raises the CPU priority and lowers the OOM score of servers, agents and witnesses, but not of the programs that they
//! run.
//!
//! A process that waits for the CPU sends its heartbeats late, which causes elections and expired leases. And when
//! memory runs out, the kernel would kill a node's agent before its Guaranteed pods. Nothing changes if the kernel
//! refuses (only root is allowed), or if the administrator has set other values.
//!
//! Pods must never inherit these settings: the code that starts one first calls [`give_up`] or [`hold_pod`].

use std::fs;

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process, setsid};

/// The value for `setpriority(2)`: about three times the default CPU share. More would starve the pods next to a busy
/// server.
const NICE: i32 = -5;
/// The same advantage again, over the other threads of a process.
const NICE_OF_FAVORED: i32 = 2 * NICE;
/// The lowest OOM score that still allows the kernel to kill the process. The kubelet uses the same.
const SCORE_OF_MEMBERS: i32 = -999;
/// The process that holds a pod's containers is killed after the best protected containers (-997), as with the kubelet.
const SCORE_OF_HOLDERS: i32 = -998;

/// Starts a new session, for a process that must outlive its parent. This detaches it from the terminal.
pub fn begin_session() {
    // Fails harmlessly if the process already leads a process group.
    let _ = setsid();
}

/// Raises the priority of this process, including all current and future threads.
pub fn take() {
    let me = getpid();
    if getpriority_process(Some(me)) == Ok(0) {
        set_nice(me, NICE);
        // With autogrouping, each session gets the same CPU share regardless of its nice values. Change that only for a
        // session that this process leads.
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        if session(&stat) == Some(me.as_raw_nonzero().get()) {
            let _ = fs::write("/proc/self/autogroup", NICE.to_string());
        }
    }
    if score(me) == Some(0) {
        set_score(me, SCORE_OF_MEMBERS);
    }
}

/// Raises the priority of the calling thread above that of the others, if [`take`] has raised theirs.
pub fn favor_thread() {
    // Only on Linux does this mean the thread.
    if cfg!(target_os = "linux") && getpriority_process(None) == Ok(NICE) {
        let _ = setpriority_process(None, NICE_OF_FAVORED);
    }
}

/// Like [`give_up`], but a [favored](favor_thread) thread keeps its advantage. For benchmarks.
pub fn level(process: Pid) {
    for thread in threads(process) {
        if let Ok(nice @ (NICE | NICE_OF_FAVORED)) = getpriority_process(Some(thread)) {
            let _ = setpriority_process(Some(thread), nice - NICE);
        }
    }
    give_up(process);
}

/// Restores the default priority of a process that inherited the raised one.
pub fn give_up(process: Pid) {
    if getpriority_process(Some(process)).is_ok_and(|nice| nice < 0) {
        set_nice(process, 0);
    }
    if score(process).is_some_and(|score| score < 0) {
        set_score(process, 0);
    }
}

/// For a process that holds a pod's containers: they get the default CPU priority, and the OOM killer picks them first.
pub fn hold_pod() {
    give_up(getpid());
    set_score(getpid(), SCORE_OF_HOLDERS);
}

/// The session ID in `/proc/<pid>/stat`. In a PID namespace the leader may be invisible; `getsid(2)` then returns 0,
/// which `rustix` assumes to be impossible.
fn session(stat: &str) -> Option<i32> {
    // The command name may contain any character. It is followed by state, parent, group and session.
    stat.rsplit(')').next()?.split_whitespace().nth(3)?.parse().ok()
}

/// The nice value is per thread. A new thread inherits it from its creator.
fn set_nice(process: Pid, nice: i32) {
    for thread in threads(process) {
        let _ = setpriority_process(Some(thread), nice);
    }
}

fn threads(process: Pid) -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

fn score(process: Pid) -> Option<i32> {
    fs::read_to_string(score_file(process)).ok()?.trim().parse().ok()
}

fn set_score(process: Pid, score: i32) {
    let _ = fs::write(score_file(process), score.to_string());
}

fn score_file(process: Pid) -> String {
    format!("/proc/{}/oom_score_adj", process.as_raw_nonzero())
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command};

    use super::*;

    fn sleeper() -> (Child, Pid) {
        let child = Command::new("sleep").arg("60").spawn().expect("sleep");
        let pid = Pid::from_child(&child);
        (child, pid)
    }

    /// Whether this user may change each of the two settings. In a container, even root may not.
    fn may() -> (bool, bool) {
        let (mut child, pid) = sleeper();
        let may = (setpriority_process(Some(pid), -1).is_ok(), fs::write(score_file(pid), "-1").is_ok());
        child.kill().and_then(|()| child.wait()).expect("it ends");
        may
    }

    #[test]
    fn the_session_of_a_process_is_found_whatever_its_name() {
        assert_eq!(session("12 (a) b) S 1 11 10 0 -1 4194304"), Some(10));
        assert_eq!(session("12 (phalanx) S 0 0 0 0 -1 4194304"), Some(0), "its leader is outside");
        assert_eq!(session(""), None);
    }

    #[test]
    fn member_gets_raised_priority_and_children_do_not_after_it_is_dropped() {
        let (me, nice) = (getpid(), |pid| getpriority_process(Some(pid)).expect("it lives"));
        let (may_compute, may_stay) = may();
        let (nice_before, score_before) = (nice(me), score(me));
        take();
        let wanted_nice = if may_compute && nice_before == 0 { NICE } else { nice_before };
        let wanted_score = if may_stay && score_before == Some(0) { Some(SCORE_OF_MEMBERS) } else { score_before };
        assert_eq!((nice(me), score(me)), (wanted_nice, wanted_score), "what somebody has chosen stays");
        let favored = std::thread::spawn(|| {
            favor_thread();
            getpriority_process(None)
        });
        assert_eq!(favored.join().unwrap(), Ok(if wanted_nice == NICE && may_compute { -10 } else { wanted_nice }));
        let (mut child, pid) = sleeper();
        let inherited = (nice(pid), score(pid));
        give_up(pid);
        let left = (nice(pid), score(pid));
        child.kill().and_then(|()| child.wait()).expect("it ends");
        give_up(me);
        assert_eq!(inherited, (wanted_nice, wanted_score));
        assert_eq!(left, (wanted_nice.max(0), wanted_score.max(Some(0))));
    }
}
