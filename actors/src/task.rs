//! Supervision for futures that run on a tokio runtime instead of an actor's thread: [`ChildSpec::task`] and [`spawn_linked`].

use crate::actor::Actor;
use crate::ctx::Ctx;
use crate::exit::Exit;
use crate::panic::guarded;
use crate::pid::Pid;
use crate::spec::ChildSpec;
use futures::future::BoxFuture;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

tokio::task_local! {
    /// The actor to which the current tokio task is linked.
    static OWNER: Pid;
}

impl ChildSpec {
    /// A child that runs an async loop on `runtime`. `make` creates the future of each incarnation.
    ///
    /// The child exits with [`Exit::Normal`] when the future completes, and with [`Exit::Panic`] when it panics. Stopping the child aborts the
    /// future. An incarnation starts only after the future of the previous one has been dropped. The future does not run on an actor's thread, so
    /// a slow actor cannot delay it. Keep state that must survive a restart, such as a listener, in `make`.
    /// ```
    /// use phalanx_actors::*;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let (ticks, mut received) = tokio::sync::mpsc::channel(1);
    /// let ticker = ChildSpec::task("ticker", tokio::runtime::Handle::current(), move || {
    ///     let ticks = ticks.clone();
    ///     async move { while ticks.send(()).await.is_ok() {} }
    /// });
    /// let system = System::builder("node").build()?;
    /// system.start(SupervisorSpec::new("top", Strategy::OneForOne).child(ticker)).await?;
    /// assert_eq!(received.recv().await, Some(()));
    /// system.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn task<F>(id: impl Into<String>, runtime: Handle, make: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let make: Make = Arc::new(move || Box::pin(make()));
        let exclusive = Arc::new(Mutex::new(()));
        ChildSpec::actor(id, move || Task {
            runtime: runtime.clone(),
            make: make.clone(),
            exclusive: exclusive.clone(),
            running: None,
        })
    }
}

type Make = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The actor that represents a tokio task in the tree.
struct Task {
    runtime: Handle,
    make: Make,
    /// Held by the running future. An abort takes effect asynchronously, so two incarnations could otherwise overlap.
    exclusive: Arc<Mutex<()>>,
    running: Option<JoinHandle<()>>,
}

impl Actor for Task {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let (make, exclusive, pid) = (self.make.clone(), self.exclusive.clone(), ctx.pid());
        let run = async move {
            let _exclusive = exclusive.lock().await;
            make().await;
            pid.stop(Exit::Normal);
        };
        self.running = Some(self.runtime.spawn(linked(Some(ctx.pid()), Box::pin(run))));
        Ok(())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            running.abort();
        }
    }
}

/// Spawns a tokio task whose panic stops the calling actor with [`Exit::Panic`], so that the actor's supervisor handles the failure.
///
/// The link is inherited: called from a linked task or from the future of a [`ChildSpec::task`], it links to the same actor. Called from anywhere
/// else, it is a plain `spawn`. The link works in one direction only. Use the returned handle to abort the task when its owner ends.
pub fn spawn_linked(runtime: &Handle, future: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    let owner = OWNER.try_with(Pid::clone).ok().or_else(Pid::current);
    runtime.spawn(linked(owner, Box::pin(future)))
}

async fn linked(owner: Option<Pid>, mut future: BoxFuture<'static, ()>) {
    let Some(owner) = owner else { return future.await };
    let caught = poll_fn(|cx| match guarded(|| future.as_mut().poll(cx)) {
        Ok(polled) => polled.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    });
    if let Err(panic) = OWNER.scope(owner.clone(), caught).await {
        // The owner may have exited already, and then no supervisor would log the panic.
        tracing::error!(path = owner.path(), %panic, "a linked task panicked");
        owner.stop(panic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Restart, Strategy, SupervisorSpec, System};
    use std::future::pending;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

    async fn start(child: ChildSpec) -> System {
        let system = System::builder("t").build().expect("a system");
        system.start(SupervisorSpec::new("top", Strategy::OneForOne).child(child)).await.expect("started");
        system
    }

    struct ReportsDrop(UnboundedSender<&'static str>);

    impl Drop for ReportsDrop {
        fn drop(&mut self) {
            let _ = self.0.send("dropped");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_killed_task_is_dropped_before_it_is_restarted() {
        let (report, mut reports) = unbounded_channel();
        let system = start(ChildSpec::task("loop", Handle::current(), move || {
            report.send("started").expect("the test is running");
            let guard = ReportsDrop(report.clone());
            async move {
                let _guard = guard;
                pending().await
            }
        }))
        .await;
        assert_eq!(reports.recv().await, Some("started"));
        system.whereis("top/loop").expect("running").kill();
        assert_eq!([reports.recv().await, reports.recv().await], [Some("dropped"), Some("started")]);
        system.shutdown().await;
        assert_eq!(reports.recv().await, Some("dropped"));
    }

    #[tokio::test]
    async fn a_task_exits_with_its_result_or_with_the_panic_of_a_linked_task() {
        for case in ["returns", "panics", "linked"] {
            let go = Arc::new(tokio::sync::Notify::new());
            let waits = go.clone();
            let task = ChildSpec::task("loop", Handle::current(), move || {
                let waits = waits.clone();
                async move {
                    waits.notified().await;
                    assert!(case != "panics", "{case}");
                    if case == "linked" {
                        spawn_linked(&Handle::current(), async move { panic!("{case}") });
                        pending().await
                    }
                }
            });
            let system = start(task.restart(Restart::Temporary)).await;
            let pid = system.whereis("top/loop").expect("running");
            go.notify_one();
            match pid.exited().await {
                Exit::Panic { message, location } => assert!(message == case && location.is_some(), "{message}"),
                exit => assert_eq!((case, exit), ("returns", Exit::Normal)),
            }
            system.shutdown().await;
        }
    }

    #[tokio::test]
    async fn a_task_runs_while_an_actor_blocks_the_thread() {
        let (blocking, mut is_blocked) = unbounded_channel();
        let (release, released) = std::sync::mpsc::channel::<()>();
        let go = Arc::new(tokio::sync::Notify::new());
        let waits = go.clone();
        let system = start(ChildSpec::task("loop", Handle::current(), move || {
            let (waits, release) = (waits.clone(), release.clone());
            async move {
                waits.notified().await;
                release.send(()).expect("the actor waits");
                pending().await
            }
        }))
        .await;
        struct Idle;
        impl Actor for Idle {}
        let blocker = ChildSpec::once("blocker", move || {
            blocking.send(()).expect("the test is running");
            released.recv().expect("released by the task");
            Idle
        });
        let top = system.supervisor("top").expect("running");
        let (started, ()) = tokio::join!(top.start_child(blocker), async {
            is_blocked.recv().await;
            go.notify_one();
        });
        started.expect("the task released the thread");
        system.shutdown().await;
    }
}
