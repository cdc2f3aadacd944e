//! QUIC driver tasks that any thread may poll. A thread that writes to a connection can send the packets itself instead
//! of waking the transport thread, which saves one thread hop each for a request and its reply.
//!
//! ```text
//!            woken while idle               polled                  woken while polled
//!   IDLE ──────▶ its task on the runtime ────▶ RUNNING ────────────────▶ AGAIN
//!     ▲     └──▶ inside `at_once`: here  ──────┘  │                        │
//!     └───────────────────────────────────────────┴──── polled once more ──┘
//! ```
//! A task is never polled by two threads at once and never loses a wakeup. `network` spawns the tasks; `ask` and `link`
//! poll them inline.

use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::JoinHandle};

use crate::Transport;

const IDLE: u8 = 0;
const RUNNING: u8 = 1;
const AGAIN: u8 = 2;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A QUIC driver task.
pub(crate) struct Driven {
    /// Locked by the thread that set the state to `RUNNING`. `None` after the task has finished.
    future: Mutex<Option<Task>>,
    state: AtomicU8,
    ended: AtomicBool,
    /// The waker of the runtime task.
    task: AtomicWaker,
}

/// Held by the runtime task, and drops the future with it. QUIC stores the future's waker, which would otherwise form a
/// reference cycle.
struct Owner(Arc<Driven>);

impl Drop for Owner {
    fn drop(&mut self) {
        let future = self.0.future.lock().take();
        // Drop the future outside the lock.
        drop(future);
    }
}

thread_local! {
    /// The tasks that were woken inside `at_once`. `None` outside it.
    static WOKEN: RefCell<Option<Vec<Arc<Driven>>>> = const { RefCell::new(None) };
}

impl Driven {
    /// Spawns the task on a runtime, which polls it unless another thread does.
    pub(crate) fn spawn(runtime: &Handle, future: Task) -> JoinHandle<()> {
        let driven = Arc::new(Driven {
            future: Mutex::new(Some(future)),
            state: AtomicU8::new(IDLE),
            ended: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let owner = Owner(driven);
        runtime.spawn(poll_fn(move |cx| {
            let Owner(driven) = &owner;
            // Register before polling, so that a thread that is polling now can wake this task if work remains.
            driven.task.register(cx.waker());
            driven.poll();
            if driven.ended.load(Ordering::Acquire) { Poll::Ready(()) } else { Poll::Pending }
        }))
    }

    /// Polls the task, or asks the thread that is currently polling it to poll again.
    fn poll(self: &Arc<Self>) {
        if !self.begin() {
            return;
        }
        let ended = {
            let mut future = self.future.lock();
            let waker = Waker::from(self.clone());
            let polled = future.as_mut().map(|future| {
                // As on a runtime, a panic ends only this task.
                catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))))
            });
            let ended = !matches!(polled, Some(Ok(Poll::Pending)));
            if ended {
                *future = None;
            }
            ended
        };
        if ended {
            self.ended.store(true, Ordering::Release);
        }
        if self.state.swap(IDLE, Ordering::AcqRel) == AGAIN || ended {
            self.task.wake();
        }
    }

    /// Returns whether the caller should poll the task.
    fn begin(&self) -> bool {
        loop {
            let Err(state) = self.state.compare_exchange(IDLE, RUNNING, Ordering::AcqRel, Ordering::Acquire) else {
                return true;
            };
            if state == AGAIN || self.note() {
                return false;
            }
        }
    }

    /// Asks the thread that is polling the task to poll again. Returns false if there is none.
    fn note(&self) -> bool {
        match self.state.compare_exchange(RUNNING, AGAIN, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) | Err(AGAIN) => true,
            Err(_) => false,
        }
    }
}

impl Wake for Driven {
    fn wake(self: Arc<Self>) {
        if self.note() {
            return;
        }
        let elsewhere = WOKEN.with_borrow_mut(|woken| match woken {
            Some(woken) => {
                woken.push(self);
                None
            }
            None => Some(self),
        });
        if let Some(driven) = elsewhere {
            driven.task.wake();
        }
    }
}

/// Runs `f`, then polls the QUIC tasks that it woke.
fn at_once<R>(f: impl FnOnce() -> R) -> R {
    /// Cleans up even if `f` panics.
    struct Leave;
    impl Drop for Leave {
        fn drop(&mut self) {
            for driven in WOKEN.take().into_iter().flatten() {
                match std::thread::panicking() {
                    true => driven.task.wake(),
                    false => driven.poll(),
                }
            }
        }
    }
    if WOKEN.with_borrow(Option::is_some) {
        return f();
    }
    WOKEN.set(Some(vec![]));
    let _leave = Leave;
    f()
}

/// Wraps a future so that data it writes to a connection is sent before each poll returns.
pub(crate) async fn sending_at_once<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    poll_fn(|cx| at_once(|| future.as_mut().poll(cx))).await
}

impl Transport {
    /// Spawns a task that writes to a stream. If it is woken inside [`Transport::write_inline`], the waking thread polls
    /// it and sends the packets. It must not use timers.
    #[doc(hidden)]
    pub fn spawn_writer(&self, writer: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        Driven::spawn(&self.node.driver, Box::pin(sending_at_once(writer)))
    }

    /// Runs `wake`, and then the [writers](Transport::spawn_writer) that it has woken.
    #[doc(hidden)]
    pub fn write_inline(wake: impl FnOnce()) {
        at_once(wake);
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::atomic::AtomicUsize, thread, time::Duration};

    use tokio::sync::Notify;

    use super::*;

    /// Counts polls, and how many threads polled at the same time.
    #[derive(Default)]
    struct Polled {
        times: AtomicUsize,
        inside: AtomicUsize,
        most: AtomicUsize,
        /// Units of work requested and completed.
        wanted: AtomicUsize,
        done: AtomicUsize,
        waker: Mutex<Option<Waker>>,
        thread: Mutex<Option<thread::ThreadId>>,
    }

    impl Polled {
        fn spawn(self: &Arc<Self>, runtime: &Handle) {
            let polled = self.clone();
            Driven::spawn(
                runtime,
                Box::pin(poll_fn(move |cx| {
                    let inside = polled.inside.fetch_add(1, Ordering::SeqCst) + 1;
                    polled.most.fetch_max(inside, Ordering::SeqCst);
                    *polled.thread.lock() = Some(thread::current().id());
                    *polled.waker.lock() = Some(cx.waker().clone());
                    polled.done.store(polled.wanted.load(Ordering::SeqCst), Ordering::SeqCst);
                    // Tests wait for this count, and then read the rest.
                    polled.times.fetch_add(1, Ordering::SeqCst);
                    thread::yield_now();
                    polled.inside.fetch_sub(1, Ordering::SeqCst);
                    Poll::Pending
                })),
            );
        }

        /// Imitates QUIC: queues data and wakes the task that sends it.
        fn write(&self) {
            self.wanted.fetch_add(1, Ordering::SeqCst);
            if let Some(waker) = self.waker.lock().take() {
                waker.wake();
            }
        }
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().expect("a runtime")
    }

    fn until(what: impl Fn() -> bool) {
        for _ in 0..10_000 {
            if what() {
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
        panic!("it never came");
    }

    #[test]
    fn inline_writes_are_polled_by_the_writer_and_others_by_the_runtime() {
        let (runtime, polled) = (runtime(), Arc::<Polled>::default());
        polled.spawn(runtime.handle());
        until(|| polled.times.load(Ordering::SeqCst) == 1);
        // Wait until the only worker has finished polling the task, or that worker would do the next poll.
        runtime.block_on(runtime.spawn(async {})).expect("it runs");
        at_once(|| {
            polled.write();
            assert_eq!(polled.times.load(Ordering::SeqCst), 1, "not before it was written");
        });
        assert_eq!(polled.times.load(Ordering::SeqCst), 2);
        assert_eq!(*polled.thread.lock(), Some(thread::current().id()));
        polled.write();
        until(|| polled.times.load(Ordering::SeqCst) == 3);
        assert_ne!(*polled.thread.lock(), Some(thread::current().id()));
    }

    #[test]
    fn concurrent_writers_lose_no_wakeup_and_never_poll_simultaneously() {
        let (runtime, polled) = (runtime(), Arc::<Polled>::default());
        polled.spawn(runtime.handle());
        until(|| polled.times.load(Ordering::SeqCst) == 1);
        let writers: Vec<_> = (0..4)
            .map(|n| {
                let polled = polled.clone();
                thread::spawn(move || {
                    for round in 0..2_000 {
                        if (round + n) % 3 == 0 {
                            polled.write();
                        } else {
                            at_once(|| polled.write());
                        }
                    }
                })
            })
            .collect();
        writers.into_iter().for_each(|writer| writer.join().expect("no panic"));
        until(|| polled.done.load(Ordering::SeqCst) == 8_000);
        assert_eq!(polled.most.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn task_ends_with_its_runtime_even_if_it_holds_its_waker() {
        let (runtime, polled) = (runtime(), Arc::<Polled>::default());
        polled.spawn(runtime.handle());
        until(|| polled.times.load(Ordering::SeqCst) == 1);
        assert!(polled.waker.lock().is_some() && Arc::strong_count(&polled) == 2);
        runtime.shutdown_timeout(Duration::from_secs(10));
        until(|| Arc::strong_count(&polled) == 1);
        // The task is no longer polled.
        at_once(|| polled.write());
        assert_eq!(polled.times.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn task_completion_and_panic_do_not_affect_the_writer() {
        let runtime = runtime();
        for panics in [false, true] {
            let (waker, gone) = (Arc::<Mutex<Option<Waker>>>::default(), Arc::new(Notify::new()));
            let (held, weak) = (waker.clone(), Arc::downgrade(&gone));
            let mut turns = 0;
            Driven::spawn(
                runtime.handle(),
                Box::pin(poll_fn(move |cx| {
                    let _gone = &gone;
                    turns += 1;
                    assert!(!(panics && turns > 1), "as it is meant to");
                    *held.lock() = Some(cx.waker().clone());
                    if turns > 1 { Poll::Ready(()) } else { Poll::Pending }
                })),
            );
            until(|| waker.lock().is_some());
            // Wait until the only worker has finished polling the task, or that worker would do the last poll.
            runtime.block_on(runtime.spawn(async {})).expect("it runs");
            at_once(|| waker.lock().take().expect("polled").wake());
            assert!(weak.upgrade().is_none(), "it is dropped at its end");
        }
    }
}
