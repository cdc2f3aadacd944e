//! The registry: every node of the tree by path, with its live incarnation.
//!
//! The map is sharded, with one lock per shard. To avoid deadlocks, each function holds at most one entry at a time,
//! returns only copies, and never runs user code under a lock. Supervisors and exiting actors write to the registry;
//! lookups and observers read it.

use crate::exit::Exit;
use crate::far_future::later;
use crate::inspect::{ActorInfo, Current, Kind, LAST_EXITS, PastExit, State, ms};
use crate::observe::Totals;
use crate::pid::Pid;
use dashmap::DashMap;
use parking_lot::{Mutex, RwLock};
use std::any::Any;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// An actor's mailbox as `Arc<Inbox<A>>`, or a supervisor's handle.
pub(crate) type AnyInbox = Arc<dyn Any + Send + Sync>;

#[derive(Default)]
pub(crate) struct Registry {
    /// Sharded, because most messages start with a lookup here, from many threads.
    nodes: DashMap<Arc<str>, Node>,
    /// Held shared to change a node, and exclusively to take a consistent snapshot. Lookups skip it. Lock it before a
    /// node.
    whole: RwLock<()>,
    /// Keyed by type name. Lock it after a node.
    totals: Mutex<HashMap<&'static str, Totals>>,
    /// The number of observers. Changed only while `whole` is held exclusively.
    observers: AtomicUsize,
}

struct Node {
    kind: Kind,
    type_name: &'static str,
    state: Life,
    since: Instant,
    restarts: u32,
    /// Newest first. Shared with snapshots that are being read.
    exits: Option<Arc<VecDeque<Past>>>,
    /// Messages that earlier incarnations did not handle.
    dropped: u64,
    live: Option<(Pid, Option<AnyInbox>)>,
}

/// The exit of an earlier incarnation.
#[derive(Clone)]
struct Past {
    id: u64,
    exit: Exit,
    at: Instant,
}

#[derive(Clone, Copy)]
enum Life {
    /// Starting or running. The pid records which.
    Begun,
    Restarting {
        due: Instant,
    },
    Stopping,
    Stopped,
}

impl Registry {
    /// Registers a new incarnation at its path. Returns false if another one is alive there.
    pub(crate) fn enter(
        &self,
        pid: &Pid,
        inbox: Option<AnyInbox>,
        kind: Kind,
        type_name: &'static str,
        restart: bool,
    ) -> bool {
        let now = Instant::now();
        let _shared = self.whole.read();
        let mut entered = self.nodes.entry(pid.arc_path().clone()).or_insert_with(|| Node {
            kind,
            type_name,
            state: Life::Begun,
            since: now,
            restarts: 0,
            exits: None,
            dropped: 0,
            live: None,
        });
        let node = &mut *entered;
        match &mut node.live {
            // A supervisor registers twice: before its spec is built, and again afterward.
            Some((live, own)) if live == pid => {
                *own = inbox;
                node.type_name = type_name;
                return true;
            }
            Some(_) => return false,
            None => {}
        }
        node.kind = kind;
        node.type_name = type_name;
        node.state = Life::Begun;
        node.since = now;
        node.restarts += u32::from(restart);
        if self.observers.load(Relaxed) > 0 {
            pid.observe();
        }
        if restart {
            self.totals.lock().entry(type_name).or_default().restarts += 1;
        }
        node.live = Some((pid.clone(), inbox));
        true
    }

    pub(crate) fn stopping(&self, pid: &Pid) {
        self.update(pid, |node| node.state = Life::Stopping);
    }

    /// Records an exit. Does nothing unless `pid` is the live incarnation at its path.
    pub(crate) fn leave(&self, pid: &Pid, exit: &Exit) {
        let gone = self.update(pid, |node| {
            node.state = Life::Stopped;
            node.past(pid, exit);
            self.totals.lock().entry(node.type_name).or_default().ended(pid, exit);
            node.dropped += pid.dropped();
            node.live.take()
        });
        drop(gone); // outside the lock: the mailbox may hold messages whose Drop runs user code
    }

    /// Marks the path as waiting for a restart. Returns the number of earlier restarts.
    pub(crate) fn restarting(&self, path: &str, delay: Duration) -> u32 {
        let due = later(Instant::now(), delay);
        let restarts = self.change(path, |node| {
            node.live.is_none().then(|| {
                node.state = Life::Restarting { due };
                node.restarts
            })
        });
        restarts.flatten().unwrap_or(0)
    }

    pub(crate) fn stopped(&self, path: &str) {
        self.change(path, |node| {
            if node.live.is_none() {
                node.state = Life::Stopped;
            }
        });
    }

    /// Counts messages that earlier incarnations left and that no later one will handle.
    pub(crate) fn dropped(&self, path: &str, messages: u64) {
        self.change(path, |node| node.dropped += messages);
    }

    /// Removes the path from the tree.
    pub(crate) fn forget(&self, path: &str) {
        let _shared = self.whole.read();
        self.nodes.remove_if(path, |_, node| node.live.is_none());
    }

    pub(crate) fn find(&self, path: &str) -> Option<Pid> {
        Some(self.nodes.get(path)?.live.as_ref()?.0.clone())
    }

    pub(crate) fn inbox(&self, path: &str) -> Option<AnyInbox> {
        self.nodes.get(path)?.live.as_ref()?.1.clone()
    }

    /// Returns the live incarnation at the path and its mailbox.
    pub(crate) fn found(&self, path: &str) -> Option<(Pid, AnyInbox)> {
        let node = self.nodes.get(path)?;
        let (pid, inbox) = node.live.as_ref()?;
        Some((pid.clone(), inbox.clone()?))
    }

    pub(crate) fn live(&self) -> Vec<Pid> {
        self.copied(|_, node| Some(node.live.as_ref()?.0.clone()))
    }

    /// Returns all live incarnations with their kind and type name.
    pub(crate) fn living(&self) -> Vec<(Pid, Kind, &'static str)> {
        self.copied(|_, node| Some((node.live.as_ref()?.0.clone(), node.kind, node.type_name)))
    }

    pub(crate) fn type_name(&self, path: &str) -> Option<&'static str> {
        Some(self.nodes.get(path)?.type_name)
    }

    /// Removes the nodes below these paths that have no live incarnation.
    pub(crate) fn forget_below(&self, gone: &HashSet<&str>) {
        let _alone = self.whole.write();
        self.nodes.retain(|path, node| node.live.is_some() || !above(path).any(|above| gone.contains(above)));
    }

    /// Returns all nodes, sorted by path. `running` lists the incarnations that are executing, each with its duration
    /// in milliseconds.
    pub(crate) fn tree(&self, running: &[(u64, u64)]) -> Vec<ActorInfo> {
        let now = Instant::now();
        // Copy under the lock, then build strings and read statistics outside it, so that starts and exits are not
        // delayed.
        let nodes = self.copied(|path, node| Some((path.clone(), node.seen())));
        let mut tree: Vec<ActorInfo> = nodes.iter().map(|(path, node)| node.info(path, now, running)).collect();
        tree.sort_unstable_by(|a, b| a.path.split('/').cmp(b.path.split('/')));
        tree
    }

    /// Adds an observer, which enables measurement of all current and future incarnations.
    pub(crate) fn observe(&self) {
        let _alone = self.whole.write();
        self.observers.fetch_add(1, Relaxed);
        for node in &self.nodes {
            if let Some((pid, _)) = &node.live {
                pid.observe();
            }
        }
    }

    pub(crate) fn unobserve(&self) {
        let _alone = self.whole.write();
        if self.observers.fetch_sub(1, Relaxed) > 1 {
            return;
        }
        for node in &self.nodes {
            if let Some(stats) = node.live.as_ref().and_then(|(pid, _)| pid.unobserve()) {
                self.totals.lock().entry(node.type_name).or_default().measured(&stats);
            }
        }
    }

    /// Returns the totals of every actor type that has had an exit.
    pub(crate) fn totals(&self) -> HashMap<&'static str, Totals> {
        self.totals.lock().clone()
    }

    /// Updates the node of `pid`, if that is the live incarnation at its path.
    fn update<R>(&self, pid: &Pid, change: impl FnOnce(&mut Node) -> R) -> Option<R> {
        let lives = |node: &Node| node.live.as_ref().is_some_and(|(live, _)| live == pid);
        self.change(pid.path(), |node| lives(node).then(|| change(node))).flatten()
    }

    /// Updates the node at a path, if there is one.
    fn change<R>(&self, path: &str, change: impl FnOnce(&mut Node) -> R) -> Option<R> {
        let _shared = self.whole.read();
        self.nodes.get_mut(path).map(|mut node| change(&mut node))
    }

    /// Takes a consistent snapshot by applying `copy` to every node.
    fn copied<R>(&self, copy: impl Fn(&Arc<str>, &Node) -> Option<R>) -> Vec<R> {
        let _alone = self.whole.write();
        self.nodes.iter().filter_map(|node| copy(node.key(), node.value())).collect()
    }
}

/// Iterates over the ancestors of a path, nearest first.
pub(crate) fn above(path: &str) -> impl Iterator<Item = &str> {
    path.rmatch_indices('/').map(|(at, _)| &path[..at])
}

impl Node {
    /// Returns a copy that allocates no strings. It omits the mailbox, because dropping the last reference to that
    /// would run user code.
    fn seen(&self) -> Node {
        let live = self.live.as_ref().map(|(pid, _)| (pid.clone(), None));
        let Node { kind, type_name, state, since, restarts, ref exits, dropped, .. } = *self;
        Node { kind, type_name, state, since, restarts, exits: exits.clone(), dropped, live }
    }

    fn past(&mut self, pid: &Pid, exit: &Exit) {
        let exits = Arc::make_mut(self.exits.get_or_insert_default());
        exits.truncate(LAST_EXITS - 1);
        // Most actors exit at most once.
        exits.reserve_exact(1);
        exits.push_front(Past { id: pid.id(), exit: exit.clone(), at: Instant::now() });
    }

    fn past_exits(&self, now: Instant) -> Vec<PastExit> {
        let Some(exits) = &self.exits else { return Vec::new() };
        let past = |past: &Past| {
            let ago_ms = ms(now.saturating_duration_since(past.at));
            PastExit { id: past.id, exit: past.exit.clone(), ago_ms }
        };
        exits.iter().map(past).collect()
    }

    fn info(&self, path: &str, now: Instant, running: &[(u64, u64)]) -> ActorInfo {
        let pid = self.live.as_ref().map(|(pid, _)| pid);
        let current = pid.and_then(|pid| {
            let (_, for_ms) = *running.iter().find(|(id, _)| *id == pid.id())?;
            Some(Current { doing: pid.last_doing().to_owned(), for_ms })
        });
        ActorInfo {
            path: path.to_owned(),
            kind: self.kind,
            type_name: self.type_name.to_owned(),
            state: match self.state {
                Life::Begun if !pid.is_some_and(Pid::is_up) => State::Starting,
                Life::Begun if pid.is_some_and(Pid::ending) => State::Stopping,
                Life::Begun => State::Running,
                Life::Restarting { due } => State::Restarting { in_ms: ms(due.saturating_duration_since(now)) },
                Life::Stopping => State::Stopping,
                Life::Stopped => State::Stopped,
            },
            id: pid.map(Pid::id),
            uptime_ms: if pid.is_some() { ms(now.saturating_duration_since(self.since)) } else { 0 },
            restarts: self.restarts,
            last_exit: self.exits.as_ref().and_then(|exits| exits.front()).map(|past| past.exit.clone()),
            last_exits: self.past_exits(now),
            queue_oldest_ms: pid.and_then(|pid| pid.measured(|stats| stats.oldest(now).map(ms))).flatten(),
            by_message: pid.and_then(|pid| pid.measured(|stats| stats.messages())).unwrap_or_default(),
            queue_len: pid.map_or(0, Pid::queue_len),
            queue_max: pid.map_or(0, Pid::queue_max),
            messages: pid.map_or(0, Pid::messages),
            dropped: self.dropped + pid.map_or(0, Pid::dropped),
            current,
            stuck: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Mailbox;
    use std::sync::mpsc::channel;

    fn enter(registry: &Registry, id: u64, path: &str) -> Pid {
        let pid = Pid::new(id, path.into(), Mailbox::NONE);
        assert!(registry.enter(&pid, None, Kind::Worker, "T", false));
        pid
    }

    /// A snapshot of the tree may have to wait for an actor's lock.
    #[test]
    fn starting_an_actor_does_not_block_on_tree_inspection() {
        let registry = Arc::new(Registry::default());
        registry.observe();
        let slow = enter(&registry, 1, "slow");
        let (free, held) = channel::<()>();
        let (holds, held_now) = channel();
        // Holds the lock on the actor's statistics.
        let holder = std::thread::spawn(move || {
            slow.stats(|_| {
                holds.send(()).expect("waited for");
                let _ = held.recv();
            })
        });
        held_now.recv().expect("it is locked");
        let looker = std::thread::spawn({
            let registry = registry.clone();
            move || registry.tree(&[])
        });
        std::thread::sleep(Duration::from_millis(50));
        let (entered, in_time) = channel();
        let starter = std::thread::spawn({
            let registry = registry.clone();
            move || drop((enter(&registry, 2, "new"), entered.send(())))
        });
        let in_time = in_time.recv_timeout(Duration::from_secs(60));
        drop(free);
        for thread in [holder.join().map(drop), looker.join().map(drop), starter.join()] {
            thread.expect("no panic");
        }
        in_time.expect("the start waited");
    }
}
