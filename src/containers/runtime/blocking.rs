//! Runs file operations on a blocking thread, so that the actors' thread does not wait for a disk.
//!
//! Work that has been handed over runs to its end, even if the caller's future is dropped. It could then overwrite what
//! a later caller has written. [`Ordered`] and [`blocking_under`] are two ways to prevent that.
use std::collections::VecDeque;
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedMutexGuard, Semaphore, oneshot};

/// The most jobs in an [`Ordered`], which canceled calls reach while a disk hangs. Further callers wait for room, and
/// their work is dropped if they are canceled meanwhile.
const JOBS_MAX: usize = 1_024;

/// Runs `work` on a blocking thread. A panic continues in the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match phalanx_sys::spawn_blocking(work).await {
        Ok(done) => done,
        Err(failed) => match failed.try_into_panic() {
            Ok(panic) => resume_unwind(panic),
            // The runtime is shutting down, so the result no longer matters.
            Err(_) => pending().await,
        },
    }
}

/// A held lock that [`blocking_under`] can share with a blocking thread.
pub type Turn = Arc<OwnedMutexGuard<()>>;

/// Like [`blocking`], but the lock stays held until `work` has finished, even if the caller is canceled.
pub async fn blocking_under<T: Send + 'static>(turn: &Turn, work: impl FnOnce() -> T + Send + 'static) -> T {
    let turn = turn.clone();
    blocking(move || {
        let _turn = turn;
        work()
    })
    .await
}

/// Runs short file operations one at a time, in the order of the calls. Clones share the order.
#[derive(Clone)]
pub struct Ordered {
    queue: Arc<Mutex<Queue>>,
    room: Arc<Semaphore>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Box<dyn FnOnce() + Send>>,
    is_draining: bool,
}

impl Ordered {
    /// Like [`blocking`], but runs `work` after all earlier work, including that of canceled callers.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let place = self.room.clone().acquire_owned().await.expect("invariant: the semaphore is never closed");
        let (sender, outcome) = oneshot::channel();
        self.push(Box::new(move || {
            let _place = place;
            drop(sender.send(catch_unwind(AssertUnwindSafe(work))));
        }));

        match outcome.await {
            Ok(Ok(done)) => done,
            Ok(Err(panic)) => resume_unwind(panic),
            Err(_) => unreachable!("the queue outlives this call, and drops no job"),
        }
    }

    fn push(&self, job: Box<dyn FnOnce() + Send>) {
        self.queue.lock().jobs.push_back(job);

        let this = self.clone();
        phalanx_sys::spawn_blocking(move || this.drain());
    }

    /// Runs the queued jobs, unless another thread does. A disk that hangs therefore holds only one thread.
    fn drain(&self) {
        let mut queue = self.queue.lock();
        if queue.is_draining {
            return;
        }

        queue.is_draining = true;
        while let Some(job) = queue.jobs.pop_front() {
            MutexGuard::unlocked(&mut queue, job);
        }
        queue.is_draining = false;
    }
}

impl Default for Ordered {
    fn default() -> Self {
        Self { queue: Arc::default(), room: Arc::new(Semaphore::new(JOBS_MAX)) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn work_of_canceled_callers_finishes_before_later_work() {
        let files = Ordered::default();
        let written = Arc::new(Mutex::new(Vec::new()));
        let (resume, hangs) = mpsc::channel::<()>();

        assert!(files.run(move || hangs.recv()).now_or_never().is_none());
        for number in 0..3 {
            let written = written.clone();
            assert!(files.run(move || written.lock().push(number)).now_or_never().is_none());
        }

        drop(resume);
        assert_eq!(files.run(move || written.lock().clone()).await, [0, 1, 2]);
    }

    #[tokio::test]
    async fn canceled_calls_on_a_hung_disk_do_not_pile_up() {
        let files = Ordered::default();
        let written = Arc::new(Mutex::new(0));
        let (resume, hangs) = mpsc::channel::<()>();

        assert!(files.run(move || hangs.recv()).now_or_never().is_none());
        for _ in 0..2 * JOBS_MAX {
            let written = written.clone();
            let call = tokio::task::unconstrained(files.run(move || *written.lock() += 1));
            assert!(call.now_or_never().is_none());
        }

        drop(resume);
        assert_eq!(files.run(move || *written.lock()).await, JOBS_MAX - 1);
    }

    #[tokio::test]
    async fn panic_reaches_its_caller_and_later_work_runs() {
        let files = Ordered::default();
        let failed = AssertUnwindSafe(files.run(|| assert_eq!("this is", "a test"))).catch_unwind().await;

        assert!(failed.is_err());
        assert_eq!(files.run(|| 1).await, 1);
    }

    #[tokio::test]
    async fn lock_is_held_until_the_work_of_a_canceled_caller_finishes() {
        let lock = Arc::new(tokio::sync::Mutex::new(()));
        let turn = Arc::new(lock.clone().lock_owned().await);
        let (resume, hangs) = mpsc::channel::<()>();

        assert!(blocking_under(&turn, move || hangs.recv()).now_or_never().is_none());
        drop(turn);
        assert!(lock.try_lock().is_err());

        drop(resume);
        drop(lock.lock().await);
    }
}
