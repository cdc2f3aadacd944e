//! [`SupervisorRef`], and the inbox that carries commands, queries and reports to a supervisor's driver.

use crate::core::supervisor::{Inc, Key};
use crate::decisions::{Budget, Meter};
use crate::error::ChildError;
use crate::exit::Exit;
use crate::inspect::Kind;
use crate::pid::Pid;
use crate::shell::Report;
use crate::spec::ChildSpec;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, TryAcquireError, oneshot};

/// How many commands can be queued at a supervisor. Further callers wait.
const COMMANDS_WAITING: usize = 1_024;

/// A handle to a running supervisor.
#[derive(Clone)]
pub struct SupervisorRef(pub(super) Arc<Post>);

impl std::fmt::Debug for SupervisorRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SupervisorRef({:?})", self.0.pid)
    }
}

/// A child, as listed by [`SupervisorRef::which_children`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildInfo {
    /// The child's id.
    pub id: String,
    /// The current incarnation, or `None` if the child is not running.
    pub pid: Option<Pid>,
    /// Actor or supervisor.
    pub kind: Kind,
    /// Whether the child is waiting to be restarted.
    pub restarting: bool,
}

/// Counts of a supervisor's children (OTP `count_children`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChildCount {
    /// All registered children, running or not.
    pub specs: usize,
    /// Running children.
    pub active: usize,
    /// Registered children that are supervisors.
    pub supervisors: usize,
    /// Registered children that are actors.
    pub workers: usize,
}

pub(super) enum Command {
    Start(ChildSpec, oneshot::Sender<Result<Pid, ChildError>>),
    Terminate(Arc<str>, oneshot::Sender<Result<(), ChildError>>),
    Restart(Arc<str>, oneshot::Sender<Result<Pid, ChildError>>),
    Delete(Arc<str>, oneshot::Sender<Result<(), ChildError>>),
}

/// A read-only query of the supervisor's state.
pub(super) enum Query {
    Count(oneshot::Sender<ChildCount>),
    Children(oneshot::Sender<Vec<ChildInfo>>),
    Spec(Arc<str>, oneshot::Sender<Result<ChildSpec, ChildError>>),
}

/// A driver's inbox. It allocates nothing while it is empty, because there may be one supervisor per pod.
pub(super) struct Post {
    /// The supervisor's pid.
    pid: Pid,
    pub(super) waiting: Mutex<Waiting>,
    /// Bounds the queued commands and queries.
    pub(super) room: Semaphore,
    /// `None` if the supervisor never gives up.
    pub(super) meter: Option<Box<Meter>>,
}

#[derive(Default)]
pub(super) struct Waiting {
    closed: bool,
    /// At most two per incarnation.
    pub(super) reports: VecDeque<(Key, Inc, Report)>,
    pub(super) commands: VecDeque<Command>,
    /// Answered even while commands must wait.
    pub(super) queries: VecDeque<Query>,
}

impl Waiting {
    pub(super) fn any(&self) -> bool {
        !(self.reports.is_empty() && self.queries.is_empty() && self.commands.is_empty())
    }
}

impl Post {
    pub(super) fn new(pid: Pid, intensity: Option<(u32, Duration)>) -> Arc<Self> {
        let meter = intensity.map(|(limit, period)| Box::new(Meter::new(limit, period)));
        Arc::new(Post { pid, waiting: Mutex::default(), room: Semaphore::new(COMMANDS_WAITING), meter })
    }

    /// Queues an input. Returns false, and queues nothing, if the supervisor has exited.
    pub(super) fn put(&self, f: impl FnOnce(&mut Waiting)) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return false;
        }
        f(&mut waiting);
        drop(waiting);
        self.pid.wake();
        true
    }

    /// Closes the inbox, which fails all callers that wait for a reply or for capacity.
    pub(super) fn close(&self) {
        let waiting = std::mem::replace(&mut *self.waiting.lock(), Waiting { closed: true, ..Waiting::default() });
        drop(waiting); // outside the lock: dropping a spec runs user code
        self.room.close();
    }
}

impl SupervisorRef {
    pub(crate) fn budget(&self) -> Budget {
        self.0.meter.as_deref().map_or(Budget::Unlimited, Meter::budget)
    }

    /// Returns the supervisor's pid.
    pub fn pid(&self) -> Pid {
        self.0.pid.clone()
    }

    /// Returns the supervisor's path in the tree.
    pub fn path(&self) -> &str {
        self.0.pid.path()
    }

    /// Adds a child and waits until it has started. A child that fails to start is removed.
    pub async fn start_child(&self, spec: ChildSpec) -> Result<Pid, ChildError> {
        self.command(|reply| Command::Start(spec, reply)).await
    }

    /// Stops a child and waits until it has exited. The child stays registered, unless it is temporary or the
    /// supervisor is dynamic.
    pub async fn terminate_child(&self, id: &str) -> Result<(), ChildError> {
        self.command(|reply| Command::Terminate(id.into(), reply)).await
    }

    /// Starts a registered child that was terminated, or that exited and was not restarted.
    pub async fn restart_child(&self, id: &str) -> Result<Pid, ChildError> {
        self.command(|reply| Command::Restart(id.into(), reply)).await
    }

    /// Removes a child that is not running.
    pub async fn delete_child(&self, id: &str) -> Result<(), ChildError> {
        self.command(|reply| Command::Delete(id.into(), reply)).await
    }

    /// Lists all registered children in start order.
    pub async fn which_children(&self) -> Result<Vec<ChildInfo>, ChildError> {
        self.call(|waiting, reply| waiting.queries.push_back(Query::Children(reply))).await
    }

    /// Returns the specification of a child (OTP `get_childspec`).
    pub async fn child_spec(&self, id: &str) -> Result<ChildSpec, ChildError> {
        self.call(|waiting, reply| waiting.queries.push_back(Query::Spec(id.into(), reply))).await?
    }

    /// Counts the children.
    pub async fn count_children(&self) -> Result<ChildCount, ChildError> {
        self.call(|waiting, reply| waiting.queries.push_back(Query::Count(reply))).await
    }

    /// Stops the children in reverse order, then the supervisor, and waits until all have exited.
    pub async fn stop(&self) -> Exit {
        self.0.pid.stop(Exit::Shutdown);
        self.0.pid.exited().await
    }

    /// Waits for the supervisor to exit and returns the reason.
    pub async fn exited(&self) -> Exit {
        self.0.pid.exited().await
    }

    async fn command<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<Result<T, ChildError>>) -> Command,
    ) -> Result<T, ChildError> {
        self.call(|waiting, reply| waiting.commands.push_back(command(reply))).await?
    }

    async fn call<R>(&self, put: impl FnOnce(&mut Waiting, oneshot::Sender<R>)) -> Result<R, ChildError> {
        let (tx, rx) = oneshot::channel();
        match self.0.room.try_acquire() {
            Ok(room) => room.forget(),
            Err(TryAcquireError::Closed) => return Err(ChildError::SupervisorDown),
            Err(TryAcquireError::NoPermits) => {
                self.0.room.acquire().await.map_err(|_| ChildError::SupervisorDown)?.forget();
            }
        }
        if !self.0.put(|waiting| put(waiting, tx)) {
            return Err(ChildError::SupervisorDown);
        }
        if !self.0.pid.watched() {
            return rx.await.map_err(|_| ChildError::SupervisorDown);
        }
        // Also wait for the exit, because an abandoned thread never drops the reply sender.
        tokio::select! {
            biased;
            answer = rx => answer.map_err(|_| ChildError::SupervisorDown),
            _ = self.0.pid.exited() => Err(ChildError::SupervisorDown),
        }
    }

    /// Fails all pending and future commands after the supervisor's thread was abandoned.
    pub(crate) fn close(&self) {
        self.0.close();
    }
}
