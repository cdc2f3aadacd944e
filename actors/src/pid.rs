//! [`Pid`], the identity of one incarnation, and its shared state: signals, watchers, mailbox counters and exit reason.
//!
//! The state is shared by the actor, its supervisor, its references and its watchers. This module never runs actor
//! code.

use crate::actor::Down;
use crate::exit::Exit;
use crate::fence::Fence;
use crate::groups::AnyGroup;
use crate::mailbox::Backlog;
use crate::observe::Stats;
use crate::panic::guarded;
use crate::remote_pid::Proxy;
use crate::shell::{Report, Reporter};
use crate::spec::Mailbox;
use crossbeam_utils::atomic::AtomicCell;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use tokio::sync::{Notify, oneshot};

mod account;
mod links;
mod remote;

use account::{Places, Taken, Waiters};
pub use remote::ExitWatch;
pub(crate) use remote::WeakPid;

/// Identifies one incarnation of an actor or a supervisor. A restarted actor has the same path but a new pid.
#[derive(Clone)]
pub struct Pid(Arc<Cell>);

/// Identifies one monitor. Compares equal only to itself and its clones.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MonitorRef {
    pub(crate) target: Pid,
    watch: u64,
}

/// A stop was requested.
pub(crate) const STOP: u16 = 1;
/// A kill was requested.
pub(crate) const KILL: u16 = 1 << 1;
/// There are signals to deliver.
pub(crate) const SIGNAL: u16 = 1 << 2;
/// A subtree has exited.
pub(crate) const SUBTREE: u16 = 1 << 3;
/// A sender has started waiting for mailbox capacity. This does not end the turn.
pub(crate) const ROOM: u16 = 1 << 4;
/// The mailbox accepts no more messages.
const ENDING: u16 = 1 << 5;
const DEAD: u16 = 1 << 6;
/// The thread that set this flag reports the exit. No other thread does, and no more actor code is started.
const CLAIMED: u16 = 1 << 7;
/// A watchdog may abandon the actor's thread, and the queued messages with it.
const WATCHED: u16 = 1 << 8;
/// No supervisor owns the process, so it must remove itself from the tree.
const ROOTLESS: u16 = 1 << 9;
/// An observer is measuring the queue and the handlers.
const OBSERVED: u16 = 1 << 10;
/// The start has succeeded.
const UP: u16 = 1 << 11;
/// The process has a fence.
const FENCED: u16 = 1 << 12;
/// A turn was cut short by the fence, so the next one must check it.
const PAUSE: u16 = 1 << 13;
const REQUESTS: u16 = STOP | KILL | SIGNAL | SUBTREE | PAUSE;

/// Names an actor's activity: the `std::any::type_name` of a message, or one of the names in [`doing`]. It is a
/// function pointer because that fits in one atomic word.
pub(crate) type Name = fn() -> &'static str;

/// Names for activities other than handling a message.
pub(crate) mod doing {
    pub(crate) fn nothing() -> &'static str {
        "nothing"
    }
    pub(crate) fn start() -> &'static str {
        "its start"
    }
    pub(crate) fn signal() -> &'static str {
        "a signal"
    }
    pub(crate) fn task() -> &'static str {
        "a task, timer or stream"
    }
    pub(crate) fn stop() -> &'static str {
        "its stop"
    }
    pub(crate) fn supervision() -> &'static str {
        "supervision"
    }
}

/// The field order matters. It keeps three groups on separate 64-byte cache lines: the fields that senders write per
/// message, those that both sides read per message, and those that the actor's thread writes per message. Rarely used
/// fields fill the gaps.
#[repr(C)]
struct Cell {
    places: Places,
    path: Arc<str>,
    id: u64,
    /// Allocated when the first sender waits for capacity.
    room: OnceLock<Box<Notify>>,
    /// The number of messages that were accepted but not handled.
    dropped: AtomicU64,
    mailbox: Mailbox,
    flags: AtomicU16,
    waiters: Waiters,
    /// The id of the actor's arbiter, or 0 until it is known.
    arbiter: AtomicU32,
    control: Mutex<Control>,
    taken: Taken,
    doing: AtomicCell<Name>,
}

#[derive(Default)]
struct Control {
    exit: Option<Box<Exit>>,
    ties: Option<Box<Ties>>,
    reporter: Reporter,
    /// Wakes the task that runs the process, until it has exited.
    waker: Option<Waker>,
}

/// State that few actors need. Allocated on demand, because there may be one actor per pod.
#[derive(Default)]
struct Ties {
    stop: Option<Exit>,
    /// The ring that holds the actor's messages, if it has one. It stays here after the exit, for the next incarnation.
    backlog: Option<Arc<dyn Backlog>>,
    watchers: BTreeMap<u64, Watcher>,
    next_watch: u64,
    links: Vec<Pid>,
    /// At most one entry for each monitor or link that involves the actor.
    signals: VecDeque<Signal>,
    /// At most one entry for each subtree that the actor supervises.
    subtree_exits: VecDeque<(u64, Exit)>,
    /// The actor's groups, one entry per join.
    groups: Vec<(Arc<dyn AnyGroup>, u64)>,
    /// `None` unless the actor is observed.
    stats: Option<Box<Stats>>,
    /// Set for a remote pid until it exits.
    proxy: Option<Arc<dyn Proxy>>,
    /// Whether this is a remote pid.
    elsewhere: bool,
    fence: Option<Arc<dyn Fence>>,
}

enum Watcher {
    Monitor(Pid),
    Once(oneshot::Sender<Exit>),
    Call(Box<dyn FnOnce(&Exit) + Send>),
}

/// A notification that bypasses the mailbox.
pub(crate) enum Signal {
    Down(Down),
    Exit { from: Pid, reason: Exit },
}

impl Pid {
    pub(crate) fn new(id: u64, path: Arc<str>, mailbox: Mailbox) -> Self {
        Pid::with_reporter(id, path, mailbox, Reporter::None)
    }

    /// Creates a pid whose start and exit are reported to `reporter`.
    pub(crate) fn with_reporter(id: u64, path: Arc<str>, mailbox: Mailbox, reporter: Reporter) -> Self {
        Pid(Arc::new(Cell {
            places: Places::new(mailbox),
            path,
            id,
            room: OnceLock::new(),
            dropped: AtomicU64::new(0),
            mailbox,
            flags: AtomicU16::new(0),
            waiters: Waiters::default(),
            arbiter: AtomicU32::new(0),
            control: Mutex::new(Control { reporter, ..Control::default() }),
            taken: Taken::default(),
            doing: AtomicCell::new(doing::nothing),
        }))
    }

    /// Returns the pid of the actor that is running on this thread, if any (OTP `self()`).
    pub fn current() -> Option<Pid> {
        let current = CURRENT.take();
        CURRENT.set(current.clone());
        current
    }

    /// Returns the path in the tree, which all incarnations share.
    pub fn path(&self) -> &str {
        &self.0.path
    }

    /// Returns an id that is unique within the system.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns whether the process has not exited yet.
    pub fn is_alive(&self) -> bool {
        self.0.flags.load(Acquire) & DEAD == 0
    }

    /// Waits for the process to exit and returns the reason. Returns immediately if it has already exited.
    pub async fn exited(&self) -> Exit {
        let (watch, ended) = {
            let mut control = self.0.control.lock();
            if let Some(exit) = &control.exit {
                return Exit::clone(exit);
            }
            let (tx, rx) = oneshot::channel();
            (control.watch(Watcher::Once(tx)), rx)
        };
        let _unwatch = Unwatch { pid: self, watch };
        ended.await.unwrap_or(Exit::ArbiterGone)
    }

    /// Returns the exit reason, or `None` while the process is alive.
    pub fn exit(&self) -> Option<Exit> {
        self.0.control.lock().exit.as_deref().cloned()
    }

    /// Asks the process to stop with this reason. The request overtakes queued messages. If there are several requests,
    /// the first reason is used.
    pub fn stop(&self, reason: Exit) {
        if let Some(proxy) = self.proxy() {
            return proxy.stop(reason);
        }
        self.0.control.lock().ties().stop.get_or_insert(reason);
        self.raise(STOP);
    }

    /// Kills the process without running `stopping`. A handler that is already running finishes first.
    pub fn kill(&self) {
        if let Some(proxy) = self.proxy() {
            return proxy.kill();
        }
        self.raise(KILL);
    }

    // ---- for the shell and the driver -------------------------------------------------------------------------------------

    pub(crate) fn arc_path(&self) -> &Arc<str> {
        &self.0.path
    }

    /// Records the current activity, with one plain store.
    #[inline]
    pub(crate) fn doing(&self, name: Name) {
        self.0.doing.store(name);
    }

    /// Returns the most recently recorded activity.
    pub(crate) fn last_doing(&self) -> &'static str {
        (self.0.doing.load())()
    }

    /// Returns the id of the arbiter that the process was placed on.
    pub(crate) fn arbiter(&self) -> u32 {
        self.0.arbiter.load(Acquire)
    }

    pub(crate) fn set_arbiter(&self, id: u32) {
        self.0.arbiter.store(id, Release);
    }

    /// Claims the right to report the exit. Returns true for exactly one caller.
    pub(crate) fn claim(&self) -> bool {
        self.0.flags.fetch_or(CLAIMED, AcqRel) & CLAIMED == 0
    }

    /// Returns whether the exit is claimed. If so, no more actor code may start.
    pub(crate) fn claimed(&self) -> bool {
        self.0.flags.load(Acquire) & CLAIMED != 0
    }

    pub(crate) fn watch(&self) {
        self.0.flags.fetch_or(WATCHED, AcqRel);
    }

    pub(crate) fn watched(&self) -> bool {
        self.0.flags.load(Relaxed) & WATCHED != 0
    }

    pub(crate) fn set_rootless(&self, rootless: bool) {
        match rootless {
            true => self.0.flags.fetch_or(ROOTLESS, AcqRel),
            false => self.0.flags.fetch_and(!ROOTLESS, AcqRel),
        };
    }

    pub(crate) fn rootless(&self) -> bool {
        self.0.flags.load(Acquire) & ROOTLESS != 0
    }

    /// Returns whether an observer is measuring the process.
    #[inline]
    pub(crate) fn observed(&self) -> bool {
        self.0.flags.load(Relaxed) & OBSERVED != 0
    }

    pub(crate) fn observe(&self) {
        self.0.flags.fetch_or(OBSERVED, AcqRel);
    }

    /// Stops measuring and returns the statistics.
    pub(crate) fn unobserve(&self) -> Option<Box<Stats>> {
        if self.0.flags.fetch_and(!OBSERVED, AcqRel) & OBSERVED == 0 {
            return None;
        }
        self.0.control.lock().ties.as_mut()?.stats.take()
    }

    /// Updates the statistics. Does nothing if the process is no longer observed.
    pub(crate) fn stats<R>(&self, f: impl FnOnce(&mut Stats) -> R) -> Option<R> {
        let mut control = self.0.control.lock();
        self.observed().then(|| f(control.ties().stats.get_or_insert_default()))
    }

    /// Reads the statistics, if there are any.
    pub(crate) fn measured<R>(&self, f: impl FnOnce(&Stats) -> R) -> Option<R> {
        if !self.observed() {
            return None;
        }
        self.0.control.lock().ties.as_ref()?.stats.as_deref().map(f)
    }

    /// Sets the receiver of the start and exit reports.
    pub(crate) fn set_reporter(&self, reporter: Reporter) {
        self.0.control.lock().reporter = reporter;
    }

    pub(crate) fn set_up(&self) {
        self.0.flags.fetch_or(UP, AcqRel);
    }

    /// Returns whether the start has succeeded.
    pub(crate) fn is_up(&self) -> bool {
        self.0.flags.load(Acquire) & UP != 0
    }

    pub(crate) fn report_started(&self) {
        let mut reporter = std::mem::take(&mut self.0.control.lock().reporter);
        reporter.tell(Report::Started);
        let exit = {
            let mut control = self.0.control.lock();
            match &control.exit {
                // Another thread ended the process in the meantime and found no reporter to notify.
                Some(exit) => Exit::clone(exit),
                None => {
                    control.reporter = reporter;
                    return;
                }
            }
        };
        reporter.tell(Report::Exited(exit));
    }

    /// See [`Registered`].
    #[cold]
    fn register(&self, waker: &Waker) {
        let mut control = self.0.control.lock();
        let before = match control.exit {
            // An exited process is never woken again.
            Some(_) => None,
            None => control.waker.replace(waker.clone()),
        };
        drop(control);
        drop(before); // outside the lock: it may be the last reference to its task
    }

    pub(crate) fn wake(&self) {
        let waker = self.0.control.lock().waker.clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Takes the requests raised since the last call, including the [`ROOM`] flag.
    #[inline]
    pub(crate) fn take_requests(&self) -> u16 {
        if self.0.flags.load(Acquire) & (REQUESTS | ROOM) == 0 {
            return 0;
        }
        self.0.flags.fetch_and(!(REQUESTS | ROOM), AcqRel) & (REQUESTS | ROOM)
    }

    pub(crate) fn stop_reason(&self) -> Exit {
        self.0.control.lock().ties().stop.clone().unwrap_or(Exit::Shutdown)
    }

    pub(crate) fn next_signal(&self) -> Option<Signal> {
        self.0.control.lock().ties.as_mut()?.signals.pop_front()
    }

    pub(crate) fn next_subtree_exit(&self) -> Option<(u64, Exit)> {
        self.0.control.lock().ties.as_mut()?.subtree_exits.pop_front()
    }

    pub(crate) fn subtree_exited(&self, subtree: u64, exit: Exit) {
        self.0.control.lock().ties().subtree_exits.push_back((subtree, exit));
        self.raise(SUBTREE);
    }

    /// Returns whether message handling must pause, because requests are pending, the exit has been claimed, or the
    /// fence is closed.
    #[inline]
    pub(crate) fn interrupted(&self) -> bool {
        let flags = self.0.flags.load(Acquire);
        flags & (REQUESTS | CLAIMED | FENCED) != 0 && (flags & (REQUESTS | CLAIMED) != 0 || self.pauses())
    }

    /// Sets the fence, if one is given.
    pub(crate) fn set_fence(&self, fence: Option<Arc<dyn Fence>>) {
        if fence.is_some() {
            self.0.control.lock().ties().fence = fence;
            self.0.flags.fetch_or(FENCED, AcqRel);
        }
    }

    #[inline]
    pub(crate) fn fence(&self) -> Option<Arc<dyn Fence>> {
        if self.0.flags.load(Acquire) & FENCED == 0 {
            return None;
        }
        self.0.control.lock().ties.as_ref()?.fence.clone()
    }

    #[inline]
    pub(crate) fn closed_fence(&self) -> Option<Arc<dyn Fence>> {
        self.fence().filter(|fence| !fence.is_open())
    }

    /// Returns whether the fence ends the current turn. If so, requests another turn, which waits for it to open.
    #[inline]
    pub(crate) fn pauses(&self) -> bool {
        let is_closed = self.closed_fence().is_some();
        if is_closed {
            self.raise(PAUSE);
        }
        is_closed
    }

    /// Returns whether a stop or a kill is pending.
    pub(crate) fn is_asked_to_end(&self) -> bool {
        self.0.flags.load(Acquire) & (STOP | KILL) != 0
    }

    /// Returns the number of undelivered exit notifications from monitors and links.
    ///
    /// The number grows while the actor blocks its thread. A transport can use it to reject further remote links to
    /// such an actor.
    pub fn signals_waiting(&self) -> usize {
        self.0.control.lock().ties.as_ref().map_or(0, |ties| ties.signals.len())
    }

    /// Marks the process as exited and notifies its watchers, links and reporter, once.
    pub(crate) fn set_exit(&self, exit: &Exit) {
        let (mut reporter, _waker, (watchers, links, groups, _proxy)) = {
            let mut control = self.0.control.lock();
            if control.exit.is_some() {
                return;
            }
            control.exit = Some(Box::new(exit.clone()));
            self.0.flags.fetch_or(DEAD, AcqRel);
            let to_notify = match &mut control.ties {
                Some(ties) => {
                    ties.signals = VecDeque::new();
                    let groups = std::mem::take(&mut ties.groups);
                    let watchers = std::mem::take(&mut ties.watchers);
                    (watchers, std::mem::take(&mut ties.links), groups, ties.proxy.take())
                }
                None => Default::default(),
            };
            (std::mem::take(&mut control.reporter), control.waker.take(), to_notify)
        };
        self.set_ending();
        // Leave the groups first, so that a watcher never sees an exited member.
        for (group, member) in groups {
            group.left(member);
        }
        for (watch, watcher) in watchers {
            match watcher {
                Watcher::Monitor(by) => {
                    let monitor = MonitorRef { target: self.clone(), watch };
                    by.signal(Signal::Down(Down { monitor, pid: self.clone(), reason: exit.clone() }));
                }
                Watcher::Once(tx) => {
                    let _ = tx.send(exit.clone());
                }
                Watcher::Call(f) => self.foreign(|| f(exit)),
            }
        }
        for link in links {
            // For a remote pid, this calls its proxy.
            self.foreign(|| link.linked_exited(self, exit));
        }
        reporter.tell(Report::Exited(exit.clone()));
    }

    /// Runs an exit callback under a panic guard, so that its panic cannot prevent the remaining notifications.
    fn foreign(&self, f: impl FnOnce()) {
        if let Err(panic) = guarded(f) {
            tracing::error!(path = self.path(), %panic, "an exit callback panicked");
        }
    }

    /// Records a membership in `group`. Returns false if the process has exited.
    pub(crate) fn joins(&self, group: Arc<dyn AnyGroup>, member: u64) -> bool {
        let mut control = self.0.control.lock();
        if control.exit.is_some() {
            return false;
        }
        control.ties().groups.push((group, member));
        true
    }

    /// Removes the most recent membership in `group` and returns its id.
    pub(crate) fn leaves(&self, group: &Arc<dyn AnyGroup>) -> Option<u64> {
        let mut control = self.0.control.lock();
        let groups = &mut control.ties.as_mut()?.groups;
        let at = groups.iter().rposition(|(own, _)| Arc::ptr_eq(own, group))?;
        // The caller holds the group too, so nothing is dropped under the lock.
        Some(groups.remove(at).1)
    }

    fn forget_watcher(&self, watch: u64) {
        // Dropped outside the lock: it may hold the last reference to another pid.
        let _watcher = self.0.control.lock().ties.as_mut().and_then(|ties| ties.watchers.remove(&watch));
    }

    pub(crate) fn raise(&self, flag: u16) {
        // Set the flag before taking the lock that guards the waker, so that a task that registers later sees it.
        self.0.flags.fetch_or(flag, AcqRel);
        self.wake();
    }
}

impl PartialEq for Pid {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Pid {}

impl Hash for Pid {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.id.hash(state);
    }
}

impl fmt::Debug for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "<{}#{}>", self.0.path, self.0.id)
    }
}

impl fmt::Display for Pid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.0.path, self.0.id)
    }
}

impl MonitorRef {
    /// Removes the monitor from its target.
    pub(crate) fn cancel(&self) {
        self.target.forget_watcher(self.watch);
    }
}

impl Control {
    fn watch(&mut self, watcher: Watcher) -> u64 {
        let ties = self.ties();
        let watch = ties.next_watch();
        ties.watchers.insert(watch, watcher);
        watch
    }

    fn ties(&mut self) -> &mut Ties {
        self.ties.get_or_insert_default()
    }

    /// Adds a link. Returns false if it already existed.
    fn add_link(&mut self, pid: &Pid) -> bool {
        let links = &mut self.ties().links;
        if links.contains(pid) {
            return false;
        }
        links.push(pid.clone());
        true
    }

    /// Returns the reason for monitors and links created after the exit: `NoProc` or `NoConnection`.
    fn gone(&self) -> Exit {
        let out_of_reach = self.ties.as_ref().is_some_and(|ties| ties.elsewhere);
        match self.exit.as_deref() {
            Some(Exit::NoConnection) if out_of_reach => Exit::NoConnection,
            _ => Exit::NoProc,
        }
    }
}

impl Ties {
    fn next_watch(&mut self) -> u64 {
        self.next_watch += 1;
        self.next_watch
    }
}

/// Removes an exit waiter from the list when its future is dropped.
struct Unwatch<'a> {
    pid: &'a Pid,
    watch: u64,
}

impl Drop for Unwatch<'_> {
    fn drop(&mut self) {
        self.pid.forget_watcher(self.watch);
    }
}

/// Remembers which waker is registered with a pid. A task keeps one waker for its whole life, so registering it again
/// usually needs no lock.
#[derive(Default)]
pub(crate) struct Registered(usize);

impl Registered {
    /// Ensures that `waker` is woken when there are requests for `pid`.
    #[inline]
    pub(crate) fn renew(&mut self, pid: &Pid, waker: &Waker) {
        // Stored in one word to save memory. The pid keeps the registered waker alive, so no other waker can reuse its
        // address.
        let address = waker.data().addr() ^ std::ptr::from_ref(waker.vtable()).addr().rotate_left(usize::BITS / 2);
        if self.0 != address {
            self.0 = address;
            pid.register(waker);
        }
    }
}

thread_local!(static CURRENT: std::cell::Cell<Option<Pid>> = const { std::cell::Cell::new(None) });

/// A guard that makes `pid` the current pid of this thread.
pub(crate) struct Entered(Option<Pid>);

impl Entered {
    pub(crate) fn new(pid: &Pid) -> Self {
        Entered::with(pid.clone())
    }

    /// Like [`Entered::new`], but takes the pid by value and returns it from [`Entered::leave`], which avoids reference
    /// counting.
    #[inline]
    pub(crate) fn with(pid: Pid) -> Self {
        Entered(CURRENT.replace(Some(pid)))
    }

    #[inline]
    pub(crate) fn leave(mut self) -> Option<Pid> {
        let previous = self.0.take();
        std::mem::forget(self);
        CURRENT.replace(previous)
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let previous = self.0.take();
        // Replace before dropping: dropping the last reference could re-enter this code.
        let gone = CURRENT.replace(previous);
        drop(gone);
    }
}
