//! A watchdog for a run. It fails the run if a task panics, which tokio would hide, or if the run hangs: a busy loop
//! stops virtual time, and a deadlock lets it advance forever.

use std::cell::RefCell;
use std::io;
use std::panic;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Once};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{Plan, Report};

/// The poll interval. Polls are counted instead of elapsed time, because the machine may be suspended.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A run is abandoned after this many polls without a virtual second passing. On a busy machine, one second may take
/// several polls.
const STALLED_POLLS_MAX: u32 = 300;
/// A run must have finished this long after its last fault.
const REST_MAX: Duration = Duration::from_secs(3_600);

thread_local! {
    static RUN: RefCell<Option<Watched>> = const { RefCell::new(None) };
}

/// The watchdog's view of a run.
#[derive(Clone, Default)]
pub struct Watched {
    panics: Arc<Mutex<Vec<String>>>,
    seconds: Arc<AtomicU64>,
}

impl Watched {
    /// Attributes panics on the current thread to this run.
    pub fn enter(&self) {
        RUN.set(Some(self.clone()));
    }

    /// Counts virtual seconds until it is dropped.
    pub async fn count_seconds(self) {
        loop {
            sleep(Duration::from_secs(1)).await;
            self.seconds.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns why the run must be abandoned, if it hangs. `still` is the number of polls without progress.
    fn hangs(&self, plan: &Plan, still: u32) -> Option<String> {
        let (at, last) = (self.seconds.load(Ordering::Relaxed), (plan.faults + REST_MAX).as_secs());
        if still >= STALLED_POLLS_MAX {
            return Some(format!("the cluster converges: virtual time is stuck at {at} s: a task is busy-looping"));
        }
        (at > last).then(|| format!("the cluster converges: the run has not finished after {at} s"))
    }
}

/// Installs a hook that records panics for the thread's run, and then calls the previous hook.
fn note_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |what| {
            // The thread-local is unavailable while the thread exits.
            let run = RUN.try_with(|run| run.borrow().clone()).ok().flatten();
            if let Some(run) = run {
                run.panics.lock().push(what.to_string().replace('\n', " "));
            }
            previous(what);
        }));
    });
}

/// Runs `simulate` on its own thread, and polls it at the interval `every`. A hung thread is leaked.
pub fn run(
    plan: Plan,
    every: Duration,
    simulate: impl FnOnce(&Watched) -> io::Result<Report> + Send + 'static,
) -> io::Result<Report> {
    note_panics();
    let (watched, (done, report)) = (Watched::default(), channel());
    let own = watched.clone();
    thread::Builder::new().name(format!("seed {}", plan.seed)).spawn(move || {
        own.enter();
        // The receiver is gone if the run was abandoned.
        let _ = done.send(simulate(&own));
    })?;
    let (mut still, mut last) = (0, 0);
    let (mut report, hangs) = loop {
        let why = match report.recv_timeout(every) {
            Ok(report) => break (report?, None),
            // The run's thread has panicked.
            Err(RecvTimeoutError::Disconnected) => None,
            Err(RecvTimeoutError::Timeout) => {
                let now = watched.seconds.load(Ordering::Relaxed);
                still = if now == last { still + 1 } else { 0 };
                last = now;
                let Some(why) = watched.hangs(&plan, still) else { continue };
                Some(why)
            }
        };
        break (Report::cut_short(plan, Duration::from_secs(last)), why);
    };
    let panics = watched.panics.lock();
    report.broken.extend(panics.iter().map(|what| format!("no task panics: {what}")).chain(hangs));
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_with_unnoticed_panic_fails() {
        let plan = Plan::new(1, Duration::ZERO);
        let report = run(plan, POLL_INTERVAL, move |_| {
            let _ = thread::spawn(|| panic!("of somebody else")).join();
            let _ = panic::catch_unwind(|| panic!("a task is gone"));
            Ok(Report::cut_short(plan, Duration::ZERO))
        });
        let broken = report.unwrap().broken;
        assert!(broken.len() == 1 && broken[0].ends_with("a task is gone"), "{broken:?}");
        let report = run(plan, POLL_INTERVAL, |_| panic!("all of it is gone"));
        assert_eq!(report.unwrap().broken.len(), 1);
    }

    #[test]
    fn hung_run_fails_without_blocking_others() {
        let plan = Plan::new(1, Duration::ZERO);
        let hangs = |seconds: u64| {
            let (end, ended) = channel::<()>();
            let report = run(plan, Duration::from_micros(100), move |watched| {
                watched.seconds.store(seconds, Ordering::Relaxed);
                let _ = ended.recv();
                Ok(Report::cut_short(plan, Duration::ZERO))
            });
            drop(end);
            report.unwrap().broken.join("; ")
        };
        assert!(hangs(2).contains("is stuck at 2 s"));
        assert!(hangs(5_000).contains("has not finished after 5000 s"));
    }
}
