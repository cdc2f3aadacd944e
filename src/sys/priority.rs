//! Who goes first on a busy machine: servers, agents and witnesses before all else, and what they run as it always was.
//!
//! Who waits for the processor says too late that it lives: then leaders change and nodes lose their leases for want of a moment's work. And where
//! memory runs out, the kernel would end a node's agent before its best pods, which have their scores from the agent.
//! A machine that refuses (only root may), or whose administrator has chosen something else, is left as it is.
//!
//! Must never reach a pod: what runs one calls [`give_up`] first, or [`hold_pod`].

use std::fs;

use rustix::process::{Pid, getpid, getpriority_process, setpriority_process, setsid};

/// Of `setpriority(2)`: some three times the share of a program that nobody has spoken for. More would cost the pods beside it dearly where a server
/// has much to do.
const NICE: i32 = -5;
/// What the kernel ends last, but for what it must not end at all: as a kubelet has it.
const SCORE_OF_MEMBERS: i32 = -999;
/// What holds a pod's containers goes after the best of them, which have -997. Also as a kubelet has it.
const SCORE_OF_HOLDERS: i32 = -998;

/// Begins a session, for a process that is to live on without who started it. Not for one that a terminal must reach.
pub fn begin_session() {
    // Refused where it leads a group of processes already, which does no harm.
    let _ = setsid();
}

/// Has this process go first, with all of its threads, and those that it starts.
pub fn take() {
    let me = getpid();
    if getpriority_process(Some(me)) == Ok(0) {
        set_nice(me, NICE);
        // Where each session has the same share of the processor, whatever its programs are. One that others are in is theirs, too.
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        if session(&stat) == Some(me.as_raw_nonzero().get()) {
            let _ = fs::write("/proc/self/autogroup", NICE.to_string());
        }
    }
    if score(me) == Some(0) {
        set_score(me, SCORE_OF_MEMBERS);
    }
}

/// Has a process that was started by one of those that go first be like any other again.
pub fn give_up(process: Pid) {
    if getpriority_process(Some(process)).is_ok_and(|nice| nice < 0) {
        set_nice(process, 0);
    }
    if score(process).is_some_and(|score| score < 0) {
        set_score(process, 0);
    }
}

/// For this process, which holds the containers of a pod: they compute as any other, and it ends after them where memory runs out.
pub fn hold_pod() {
    give_up(getpid());
    set_score(getpid(), SCORE_OF_HOLDERS);
}

/// Of `/proc/<pid>/stat`: in a namespace of processes whoever leads the session may be nobody, which `getsid(2)` says as 0, and `rustix` takes for
/// impossible.
fn session(stat: &str) -> Option<i32> {
    // Behind the name, which may have anything in it: state, parent, group, session.
    stat.rsplit(')').next()?.split_whitespace().nth(3)?.parse().ok()
}

/// The kernel keeps it for each thread. New ones have it from who starts them.
fn set_nice(process: Pid, nice: i32) {
    let threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero()));
    let threads = threads.into_iter().flatten().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for thread in threads.filter_map(Pid::from_raw) {
        let _ = setpriority_process(Some(thread), nice);
    }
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

    /// Whether this user may have both: in a container even root may not.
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
    fn a_member_goes_first_and_what_it_starts_does_not_once_it_gives_that_up() {
        let (me, nice) = (getpid(), |pid| getpriority_process(Some(pid)).expect("it lives"));
        let (may_compute, may_stay) = may();
        let (nice_before, score_before) = (nice(me), score(me));
        take();
        let wanted_nice = if may_compute && nice_before == 0 { NICE } else { nice_before };
        let wanted_score = if may_stay && score_before == Some(0) { Some(SCORE_OF_MEMBERS) } else { score_before };
        assert_eq!((nice(me), score(me)), (wanted_nice, wanted_score), "what somebody has chosen stays");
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
