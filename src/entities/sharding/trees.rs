//! Runs a program's own supervision trees on one node: restarts them with backoff, and notices what keeps failing.
//!
//! They are the top-level supervisors of a separate actor system. So their paths are those that the program has chosen,
//! their events are not mixed with those of all entities, and no placement can put a handler on the lease's thread.
//! That system has no watchdog, because the program's actors may not expect two incarnations at once. A blocked thread is
//! only reported.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::{join_all, join3};
use parking_lot::Mutex;
use phalanx_actors::{
    ActorInfo, Backoff, Exit, Kind, Overdue, StartError, State, SupervisorRef, SupervisorSpec, System, TreeEvent, Watch,
};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::client::Actors;
use crate::clock::duration_ms;
use crate::crashes::{Streak, is_failure};
use crate::error::HostError;
use crate::registry::{NAME_BYTES_MAX, is_valid_name};
use crate::report::FailingActor;

/// How long all trees together may take to stop. They are killed after that.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Trees {
    /// The host kills it when it is dropped.
    pub system: System,
    trees: Vec<Tree>,
    block_limit: Duration,
    /// Canceled when each tree has started or failed once.
    attempted: CancellationToken,
    /// The actors and supervisors that have failed and are still supervised, by path.
    streaks: Mutex<BTreeMap<String, Streak>>,
    /// At most one for each thread.
    blocked: Mutex<Vec<(Overdue, Instant, FailingActor)>>,
}

struct Tree {
    spec: SupervisorSpec,
    restarts: AtomicU32,
    /// The last exit, and when the tree is or was started again after it, if it is.
    ended: Mutex<Option<(Exit, Option<Instant>)>>,
}

impl Actors {
    /// Returns the actor system of this node's supervision trees, in which their actors and groups can be looked up.
    /// Returns `None` if the node has no tree, or is not running. A node that restarts has a new system.
    pub fn system(&self) -> Option<System> {
        let host = self.routes().borrow().local.as_ref()?.1.upgrade()?;
        Some(host.trees.as_ref()?.system.guest_handle())
    }
}

impl Trees {
    /// Starts the threads, but no tree yet.
    pub fn new(
        node: &str,
        specs: Vec<SupervisorSpec>,
        threads: usize,
        block_limit: Duration,
    ) -> Result<Self, HostError> {
        for (at, spec) in specs.iter().enumerate() {
            let id = spec.id();
            if !is_valid_name(id) {
                return Err(HostError::Invalid(format!(
                    "{id:?} is not a valid id for a tree: use 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'"
                )));
            }
            if specs[..at].iter().any(|earlier| earlier.id() == id) {
                return Err(HostError::Invalid(format!("two trees have the id {id}; rename one")));
            }
        }

        let system = System::builder(format!("{node}-trees")).arbiters(threads).build();
        let trees = specs.into_iter().map(|spec| Tree { spec, restarts: 0.into(), ended: Mutex::default() });
        Ok(Self {
            system: system.map_err(|error| HostError::Start(error.to_string()))?,
            trees: trees.collect(),
            block_limit,
            attempted: CancellationToken::new(),
            streaks: Mutex::default(),
            blocked: Mutex::default(),
        })
    }

    /// Starts the trees in order, and keeps them running. Never returns.
    pub async fn run(self: Arc<Self>) {
        let events = self.system.subscribe();
        let keep_all = async {
            let mut kept = Vec::new();
            for tree in &self.trees {
                kept.push(self.keep(tree, self.start(tree).await));
            }
            self.attempted.cancel();
            join_all(kept).await;
        };
        join3(keep_all, self.follow(events), self.watch_threads()).await;
    }

    /// Waits until each tree has started or failed once, or may be blocking a thread.
    pub async fn until_attempted(&self) {
        let _ = timeout(self.block_limit, self.attempted.cancelled()).await;
    }

    /// Stops the trees in reverse order.
    pub async fn stop(&self) {
        if timeout(STOP_TIMEOUT, self.system.shutdown()).await.is_err() {
            tracing::warn!("the program's trees did not stop within {STOP_TIMEOUT:?}; killing them");
            self.system.kill();
        }
    }

    /// Returns one entry for each blocked thread, and one for each tree in which something keeps failing.
    pub fn failing(&self) -> Vec<FailingActor> {
        let now = Instant::now();
        let mut failing = Vec::new();
        for (_, since, actor) in &*self.blocked.lock() {
            failing.push(FailingActor { ago_ms: duration_ms(now - *since), ..actor.clone() });
        }

        for (path, streak) in &*self.streaks.lock() {
            let name = tree_of(path);
            if failing.iter().all(|known| known.name != name) {
                failing.extend(streak.report(name, &describe(name), &describe(path), now));
            }
        }
        failing
    }

    /// Returns all actors and supervisors, including the trees that are not running, which the system has forgotten.
    pub fn rows(&self) -> Vec<ActorInfo> {
        let mut rows = self.system.tree();
        for tree in &self.trees {
            let Some((exit, due)) = tree.ended.lock().clone() else { continue };
            let at = rows.iter().position(|row| row.path == tree.spec.id()).unwrap_or_else(|| {
                rows.push(absent(tree.spec.id(), due));
                rows.len() - 1
            });
            rows[at].restarts = tree.restarts.load(Ordering::Relaxed);
            rows[at].last_exit = Some(exit);
        }
        rows
    }

    async fn start(&self, tree: &Tree) -> Result<SupervisorRef, Exit> {
        match self.system.start(tree.spec.clone()).await {
            Ok(supervisor) => Ok(supervisor),
            Err(StartError::Failed(exit)) => Err(exit),
            // After a restart of this task.
            Err(StartError::AlreadyRunning(path)) => self.system.supervisor(&path).ok_or(Exit::NoProc),
            Err(_) => Err(Exit::Shutdown),
        }
    }

    /// Restarts a tree until it ends normally, as a transient child would be.
    async fn keep(&self, tree: &Tree, mut started: Result<SupervisorRef, Exit>) {
        let backoff = Backoff::default();
        let mut attempts = 0;
        loop {
            let begun = Instant::now();
            let exit = match started {
                Ok(supervisor) => supervisor.exited().await,
                Err(exit) => exit,
            };
            if begun.elapsed() >= backoff.reset_after {
                attempts = 0;
            }

            let due = exit.is_abnormal().then(|| Instant::now() + backoff.delay(attempts, 0.0));
            *tree.ended.lock() = Some((exit, due));
            let Some(due) = due else { return };

            sleep_until(due).await;
            tracing::debug!(tree = tree.spec.id(), attempts, "restarting a tree");
            attempts = attempts.saturating_add(1);
            tree.restarts.fetch_add(1, Ordering::Relaxed);
            started = self.start(tree).await;
        }
    }

    /// Counts failures at every level, because a supervisor without a restart limit never fails itself.
    async fn follow(&self, mut events: Receiver<TreeEvent>) {
        loop {
            match events.recv().await {
                Ok(event) => self.note(event),
                Err(RecvError::Lagged(_)) => self.catch_up(),
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn note(&self, event: TreeEvent) {
        let now = Instant::now();
        let mut streaks = self.streaks.lock();
        match event {
            TreeEvent::Started { path, .. } => {
                if let Some(streak) = streaks.get_mut(&path) {
                    streak.started(now);
                }
            }
            TreeEvent::Exited { path, exit, .. } => {
                // '0' follows '/'. What was below the path has ended with it.
                streaks.extract_if(format!("{path}/")..format!("{path}0"), |_, _| true).for_each(drop);
                if is_failure(&exit) && self.has_tree(tree_of(&path)) {
                    streaks.entry(path).or_default().exited(&exit, now);
                } else {
                    streaks.remove(&path);
                }
            }
            TreeEvent::Stopped { path } => drop(streaks.remove(&path)),
            TreeEvent::Restarting { .. } | TreeEvent::Stuck { .. } => {}
        }
    }

    /// Makes up for lost events, or an actor would count as failing forever.
    fn catch_up(&self) {
        let states: BTreeMap<String, State> = self.rows().into_iter().map(|row| (row.path, row.state)).collect();
        self.streaks.lock().retain(|path, streak| {
            let state = states.get(path).copied().unwrap_or(State::Stopped);
            if state == State::Running {
                streak.started(Instant::now());
            }
            state != State::Stopped
        });
    }

    /// The program can start further supervisors in the system, which nothing restarts.
    fn has_tree(&self, id: &str) -> bool {
        self.trees.iter().any(|tree| tree.spec.id() == id)
    }

    async fn watch_threads(&self) {
        let begun = Instant::now();
        let mut watch = Watch::new(self.block_limit);
        loop {
            sleep(watch.interval()).await;
            let threads = self.system.arbiters();
            self.blocked.lock().retain(|(overdue, ..)| threads[overdue.arbiter].turns == overdue.turn);

            for overdue in watch.check(begun.elapsed(), threads.iter().map(|thread| thread.turns)) {
                let Some(running) = threads[overdue.arbiter].running else { continue };
                let Some(row) = self.system.tree().into_iter().find(|row| row.id == Some(running)) else { continue };
                let Some(current) = row.current else { continue };

                let name = tree_of(&row.path);
                let description = format!("{} has blocked a thread in {}", describe(&row.path), current.doing);
                tracing::warn!("{description}");
                let actor = FailingActor { name: name.to_owned(), actor: describe(name), ago_ms: 0, description };
                self.blocked.lock().push((overdue, Instant::now(), actor));
            }
        }
    }
}

fn tree_of(path: &str) -> &str {
    path.split_once('/').map_or(path, |(tree, _)| tree)
}

fn describe(path: &str) -> String {
    if path.contains('/') { format!("the actor {path}") } else { format!("the tree {path}") }
}

/// Returns the row of a tree that has exited.
fn absent(id: &str, restart_due: Option<Instant>) -> ActorInfo {
    let restarting = |due: Instant| State::Restarting { in_ms: duration_ms(due - Instant::now()) };
    ActorInfo {
        path: id.to_owned(),
        kind: Kind::Supervisor,
        type_name: "supervisor".into(),
        state: restart_due.map_or(State::Stopped, restarting),
        id: None,
        uptime_ms: 0,
        restarts: 0,
        last_exit: None,
        queue_len: 0,
        queue_max: 0,
        messages: 0,
        dropped: 0,
        last_exits: Vec::new(),
        queue_oldest_ms: None,
        by_message: Vec::new(),
        current: None,
        stuck: None,
    }
}
