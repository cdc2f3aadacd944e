//! The supervisor's driver. It feeds events to the core, performs the core's actions and replies to commands.
//!
//! All decisions belong to `core::supervisor`. A driver is started by [`crate::System`], by [`crate::Ctx::supervise`]
//! or by a parent supervisor.

mod handle;

pub use self::handle::{ChildCount, ChildInfo, SupervisorRef};
use self::handle::{Command, Post, Query};
use crate::arbiter::{self, Heartbeat, Turn};
use crate::core::child::{Child, Spec};
use crate::core::supervisor::{Action, Asker, Event, Inc, Key, Supervisor, Timer};
use crate::error::ChildError;
use crate::exit::Exit;
use crate::far_future::later;
use crate::inspect::{Kind, TreeEvent};
use crate::panic::{drop_guarded, guarded, take_drop_panic};
use crate::pid::{Entered, KILL, Pid, Registered, STOP, doing};
use crate::registry::AnyInbox;
use crate::shell::{ExitGuard, Report, Reporter};
use crate::spec::{ChildSpec, Policy, Start, Strategy, SupervisorSpec};
use crate::system::Inner;
use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::hash::{BuildHasherDefault, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};

/// How many events a supervisor handles before it yields.
const TURN_EVENTS: u32 = 256;
/// The number of round-robin input sources: queries, commands and timers.
const SOURCES: usize = 3;

/// Runs a supervisor on the current arbiter.
pub(crate) fn launch(
    spec: SupervisorSpec,
    pid: Pid,
    system: Arc<Inner>,
    mut exit: ExitGuard,
    restart: bool,
) -> SupervisorRef {
    pid.set_fence(spec.fence.clone());
    let post = Post::new(pid.clone(), spec.intensity);
    let handle = SupervisorRef(post.clone());
    pid.set_arbiter(arbiter::current());
    let inbox: AnyInbox = Arc::new(handle.clone());
    if !system.registry.enter(&pid, Some(inbox), Kind::Supervisor, strategy_name(spec.strategy), restart) {
        post.close();
        exit.exited(Exit::Error(format!("`{}` is already running", pid.path())));
        return handle;
    }
    if arbiter::abandoned() {
        post.close();
        exit.exited(Exit::ArbiterGone);
        return handle;
    }
    let mut core = Supervisor::new(spec.strategy, spec.auto_shutdown, spec.intensity, pid.id());
    for child in spec.children {
        let id = child.id.clone();
        if let Err(error) = core.add(Data { spec: child, pid: None }) {
            post.close();
            exit.exited(Exit::Error(match error {
                ChildError::AlreadyPresent => format!("`{}` has two children with the id `{id}`", pid.path()),
                error => format!("`{}/{id}`: {error}", pid.path()),
            }));
            return handle;
        }
    }
    let heartbeat = system.heartbeat();
    pid.doing(doing::supervision);
    let beating = heartbeat.clone();
    let turn = Turn::new(&beating, &pid);
    let mut driver = Driver {
        core,
        heartbeat,
        pid,
        registered: Registered::default(),
        system,
        exit,
        post,
        askers: HashMap::default(),
        next_asker: 0,
        timers: BTreeMap::new(),
        next_timer: 0,
        source: 0,
        sleep: None,
        epoch: Instant::now(),
        killed: false,
        done: false,
    };
    driver.feed(Event::Boot);
    drop(turn);
    tokio::task::spawn_local(driver);
    handle
}

fn strategy_name(strategy: Strategy) -> &'static str {
    match strategy {
        Strategy::OneForOne => "one_for_one",
        Strategy::OneForAll => "one_for_all",
        Strategy::RestForOne => "rest_for_one",
        Strategy::Dynamic => "dynamic",
    }
}

/// Reports the start and exit of one incarnation of a child to its supervisor.
pub(crate) struct ChildReporter {
    supervisor: Arc<Post>,
    key: Key,
    inc: Inc,
}

impl ChildReporter {
    pub(crate) fn tell(&self, report: Report) {
        // The supervisor may be gone if its arbiter is.
        self.supervisor.put(|waiting| waiting.reports.push_back((self.key, self.inc, report)));
    }
}

struct Data {
    spec: ChildSpec,
    pid: Option<Pid>,
}

impl Spec for Data {
    fn id(&self) -> &Arc<str> {
        &self.spec.id
    }
    fn policy(&self) -> &Policy {
        &self.spec.policy
    }
}

/// A fast hasher for integer keys that are generated internally.
#[derive(Default)]
struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.0
    }
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }
    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// The next input for the driver.
enum Next {
    Query(Query),
    Command(Command),
    Timer,
}

enum Reply {
    Pid(oneshot::Sender<Result<Pid, ChildError>>),
    Done(oneshot::Sender<Result<(), ChildError>>),
}

/// The capacity of the action buffer that each thread reuses between events. Most events produce fewer actions.
const ACTIONS_KEPT: usize = 16;
thread_local!(static ACTIONS: Cell<Vec<Action<Data>>> = const { Cell::new(Vec::new()) });

struct Driver {
    core: Supervisor<Data>,
    heartbeat: Arc<Heartbeat>,
    pid: Pid,
    registered: Registered,
    system: Arc<Inner>,
    exit: ExitGuard,
    post: Arc<Post>,
    askers: HashMap<Asker, Reply, BuildHasherDefault<NumberHasher>>,
    next_asker: Asker,
    timers: BTreeMap<(Instant, u64), Timer>,
    next_timer: u64,
    /// Which of the [`SOURCES`] is polled first in the next step.
    source: usize,
    /// Sleeps until the earliest timer. Allocated on first use.
    sleep: Option<Pin<Box<Sleep>>>,
    epoch: Instant,
    /// Whether the whole system was killed.
    killed: bool,
    done: bool,
}

impl Driver {
    fn feed(&mut self, event: Event<Data>) {
        let now = if event.timed() { self.epoch.elapsed() } else { Duration::ZERO };
        let mut all = ACTIONS.take();
        self.core.handle(event, now, &mut all);

        // Before the actions, so that the log has a cause before its effects.
        for verdict in self.core.take_verdicts() {
            let at = self.epoch + now;
            if let Some(meter) = &self.post.meter {
                meter.count(at);
            }
            self.system.decisions.record(self.pid.arc_path().clone(), verdict, at);
        }

        let mut actions = all.drain(..);
        while let Some(action) = actions.next() {
            match action {
                Action::Reply { asker, result } => self.reply(asker, result, actions.as_slice()),
                action => self.apply(action),
            }
        }
        drop(actions);
        if all.capacity() <= ACTIONS_KEPT {
            ACTIONS.set(all);
        }
    }

    fn apply(&mut self, action: Action<Data>) {
        match action {
            Action::Start { key, inc, restart } => self.start(key, inc, restart),
            Action::Stop { key } => {
                if let Some(pid) = self.child_pid(key) {
                    self.system.registry.stopping(&pid);
                    pid.stop(Exit::Shutdown);
                }
            }
            Action::Kill { key } => {
                if let Some(pid) = self.child_pid(key) {
                    pid.kill();
                }
            }
            Action::Restarting { key, delay } => {
                let Some(path) = self.child_path(key) else { return };
                let restarts = self.system.registry.restarting(&path, delay);
                let in_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
                self.system.event(|| TreeEvent::Restarting { path, in_ms, restarts });
            }
            Action::Idle { key } => {
                let Some(path) = self.child_path(key) else { return };
                if !self.core.returns(key)
                    && let Some(pid) = self.child_pid(key)
                {
                    self.drop_backlog(&pid);
                }
                self.system.registry.stopped(&path);
                self.system.event(|| TreeEvent::Stopped { path });
            }
            Action::Forget { data, .. } => {
                if let Some(pid) = &data.pid {
                    self.drop_backlog(pid);
                }
                let path = self.path_of(&data.spec.id);
                self.system.registry.forget(&path);
                self.system.event(|| TreeEvent::Stopped { path });
                drop_guarded(data);
                // No actor is responsible for a `Drop` panic here, so discard it.
                take_drop_panic();
            }
            Action::Timer { timer, after } => {
                self.timers.insert((later(Instant::now(), after), self.next_timer), timer);
                self.next_timer += 1;
            }
            Action::Reply { .. } => {} // see `feed`
            Action::Ready => self.exit.started(),
            Action::Exit(exit) => {
                self.done = true;
                self.post.close();
                self.drop_backlogs();
                // Remove the children from the tree together with their supervisor.
                let paths: Vec<String> = self.core.children().map(|(_, child)| self.path_of(child.data.id())).collect();
                for path in paths {
                    self.system.registry.forget(&path);
                }
                self.exit.exited(exit);
            }
        }
    }

    /// Drops the kept messages of a child that will not be restarted.
    fn drop_backlog(&self, pid: &Pid) {
        let Some(backlog) = pid.take_backlog() else { return };
        let dropped = backlog.abandon(Some(&pid.exit().unwrap_or(Exit::Killed)));
        self.system.registry.dropped(pid.path(), dropped as u64);
        // No actor is responsible for a `Drop` panic here, so discard it.
        take_drop_panic();
    }

    fn drop_backlogs(&self) {
        for (_, child) in self.core.children() {
            if let Some(pid) = &child.data.pid {
                self.drop_backlog(pid);
            }
        }
    }

    fn start(&mut self, key: Key, inc: Inc, restart: bool) {
        let Some(data) = self.core.data_mut(key) else { return };
        // The path is the same for all incarnations.
        let path = match &data.pid {
            Some(before) => before.arc_path().clone(),
            None => [self.pid.path(), "/", &*data.spec.id].concat().into(),
        };
        let reporter = Reporter::Child(ChildReporter { supervisor: self.post.clone(), key, inc });
        let pid = self.system.child_pid(path, data.spec.mailbox, reporter);
        pid.set_fence(self.pid.fence());
        let (start, placed) = (data.spec.start.clone(), data.spec.placed());
        // Transfer the kept messages immediately, so that they survive whatever happens to the new incarnation.
        if let Some(backlog) = data.pid.replace(pid.clone()).and_then(|before| before.take_backlog()) {
            pid.set_backlog(backlog);
        }
        let system = self.system.clone();
        let mut exit = ExitGuard::of(pid.clone(), system.clone());
        if system.killed() {
            return exit.exited(Exit::Killed);
        }
        let arbiter = self.system.arbiter(placed);
        pid.set_arbiter(arbiter.id());
        match start {
            Start::Actor(factory) => factory.start(pid, system, &arbiter, exit, restart),
            Start::Supervisor(make) => {
                // The handle and the strategy are registered later, when the spec is built.
                if !system.registry.enter(&pid, None, Kind::Supervisor, "supervisor", restart) {
                    return exit.exited(Exit::Error(format!("`{}` is already running", pid.path())));
                }
                if arbiter::abandoned() {
                    return exit.exited(Exit::ArbiterGone);
                }
                arbiter.run(move || {
                    pid.doing(doing::start);
                    let heartbeat = system.heartbeat();
                    let turn = Turn::new(&heartbeat, &pid);
                    let made = guarded(|| make());
                    drop(turn);
                    match made {
                        Ok(spec) => {
                            launch(spec, pid, system, exit, false);
                        }
                        Err(panic) => exit.exited(panic),
                    }
                });
            }
        }
    }

    fn reply(&mut self, asker: Asker, result: Result<Key, ChildError>, rest: &[Action<Data>]) {
        match self.askers.remove(&asker) {
            Some(Reply::Pid(tx)) => {
                // A child whose start was ignored may already have been removed.
                let pid = |key| self.child_pid(key).or_else(|| forgotten(key, rest));
                drop(tx.send(result.and_then(|key| pid(key).ok_or(ChildError::NotFound))));
            }
            Some(Reply::Done(tx)) => drop(tx.send(result.map(|_| ()))),
            None => {}
        }
    }

    fn command(&mut self, command: Command) {
        let asker = self.next_asker;
        self.next_asker += 1;
        let event = match command {
            Command::Start(spec, tx) => {
                self.askers.insert(asker, Reply::Pid(tx));
                Event::StartChild { data: Data { spec, pid: None }, asker }
            }
            Command::Terminate(id, tx) => {
                self.askers.insert(asker, Reply::Done(tx));
                Event::TerminateChild { id, asker }
            }
            Command::Restart(id, tx) => {
                self.askers.insert(asker, Reply::Pid(tx));
                Event::RestartChild { id, asker }
            }
            Command::Delete(id, tx) => {
                self.askers.insert(asker, Reply::Done(tx));
                Event::DeleteChild { id, asker }
            }
        };
        self.feed(event);
    }

    fn child_pid(&self, key: Key) -> Option<Pid> {
        self.core.child(key)?.data.pid.clone()
    }

    fn child_path(&self, key: Key) -> Option<String> {
        Some(self.path_of(self.core.child(key)?.data.id()))
    }

    fn path_of(&self, id: &str) -> String {
        [self.pid.path(), "/", id].concat()
    }

    /// Handles one input, if there is one. `posted` indicates that the inbox may be non-empty. Later input wakes the
    /// task, so an empty inbox is not checked again.
    fn step(&mut self, posted: &mut bool, cx: &mut Context<'_>) -> bool {
        let requests = self.pid.take_requests();
        if requests & KILL != 0 {
            self.feed(Event::Kill);
            return true;
        }
        if requests & STOP != 0 {
            let reason = self.pid.stop_reason();
            self.system.registry.stopping(&self.pid);
            self.feed(Event::Stop(reason));
            return true;
        }
        if !*posted {
            return self.timer(cx);
        }
        let mut waiting = self.post.waiting.lock();
        if let Some((key, inc, report)) = waiting.reports.pop_front() {
            *posted = waiting.any();
            drop(waiting);
            self.feed(match report {
                Report::Started => Event::Started { key, inc },
                Report::Exited(exit) => Event::Exited { key, inc, exit },
            });
            return true;
        }
        // Poll the sources round-robin, so that none starves another.
        let busy = self.core.busy();
        let found = (self.source..).take(SOURCES).find_map(|source| {
            let next = match source % SOURCES {
                0 => waiting.queries.pop_front().map(Next::Query),
                1 if !busy => waiting.commands.pop_front().map(Next::Command),
                2 if self.due() => Some(Next::Timer),
                _ => None,
            };
            Some((source, next?))
        });
        *posted = waiting.any();
        drop(waiting);
        let Some((source, next)) = found else { return self.timer(cx) };
        self.source = (source + 1) % SOURCES;
        match next {
            Next::Timer => return self.timer(cx),
            Next::Query(query) => self.answer_query(query),
            Next::Command(command) => self.command(command),
        }
        self.post.room.add_permits(1);
        true
    }

    /// Answers a query.
    fn answer_query(&self, query: Query) {
        match query {
            Query::Count(tx) => drop(tx.send(self.count())),
            Query::Children(tx) => drop(tx.send(self.core.children().map(|(_, child)| info(child)).collect())),
            Query::Spec(id, tx) => {
                let found = self.core.find(&id).map(|(_, child)| child.data.spec.clone());
                drop(tx.send(found.ok_or(ChildError::NotFound)));
            }
        }
    }

    fn count(&self) -> ChildCount {
        let mut count = ChildCount::default();
        for (_, child) in self.core.children() {
            count.specs += 1;
            count.active += usize::from(runs(child) && child.data.pid.is_some());
            match child.data.spec.kind() {
                Kind::Supervisor => count.supervisors += 1,
                Kind::Worker => count.workers += 1,
            }
        }
        count
    }

    /// Returns whether a timer is due.
    fn due(&self) -> bool {
        self.timers.first_key_value().is_some_and(|((due, _), _)| *due <= Instant::now())
    }

    /// Handles the earliest timer if it is due. Otherwise arranges for it to wake this task.
    fn timer(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((&(due, n), &timer)) = self.timers.first_key_value() else {
            self.sleep = None;
            return false;
        };
        if due <= Instant::now() {
            self.timers.remove(&(due, n));
            self.feed(Event::Timer(timer));
            return true;
        }
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(due)));
        if sleep.deadline() != due {
            sleep.as_mut().reset(due);
        }
        let ready = sleep.as_mut().poll(cx).is_ready();
        if ready {
            // A completed sleep stays ready forever, so drop it.
            self.sleep = None;
        }
        ready
    }
}

/// Returns the last incarnation of a child that is about to be removed.
fn forgotten(key: Key, actions: &[Action<Data>]) -> Option<Pid> {
    actions.iter().find_map(|action| match action {
        Action::Forget { key: of, data } if *of == key => data.pid.clone(),
        _ => None,
    })
}

fn runs(child: &Child<Data>) -> bool {
    child.alive() && !child.restarting()
}

fn info(child: &Child<Data>) -> ChildInfo {
    ChildInfo {
        id: child.data.id().to_string(),
        pid: child.data.pid.clone().filter(|_| runs(child)),
        kind: child.data.spec.kind(),
        restarting: child.restarting(),
    }
}

impl Future for Driver {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        // On an abandoned thread, the driver only needs to be dropped.
        if this.heartbeat.abandoned() {
            return Poll::Ready(());
        }
        if let Some(schedule) = &this.system.schedule
            && schedule.passes(this.pid.id())
        {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let _entered = Entered::new(&this.pid);
        this.pid.doing(doing::supervision);
        let outer = this.heartbeat.enter(&this.pid);
        let done = this.advance(cx);
        this.heartbeat.leave(outer);
        if this.heartbeat.abandoned() { Poll::Ready(()) } else { done }
    }
}

impl Driver {
    fn advance(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let this = self;
        this.registered.renew(&this.pid, cx.waker());
        if this.system.killed() && !this.done && !std::mem::replace(&mut this.killed, true) {
            this.feed(Event::Kill);
        }
        let turn = match &this.system.schedule {
            None => TURN_EVENTS,
            Some(schedule) => schedule.messages(TURN_EVENTS),
        };
        let mut posted = true;
        for _ in 0..turn {
            if this.done {
                return Poll::Ready(());
            }
            if !this.step(&mut posted, cx) {
                return if this.done { Poll::Ready(()) } else { Poll::Pending };
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.post.close();
        // The arbiter is gone. Children on other arbiters must not outlive their supervisor.
        if !self.done {
            for (_, child) in self.core.children() {
                if let Some(pid) = &child.data.pid {
                    pid.kill();
                }
            }
            self.drop_backlogs();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size matters because there may be one child per pod.
    #[test]
    fn the_record_of_a_child_stays_small() {
        let sizes = (size_of::<ChildSpec>(), size_of::<Child<Data>>());
        assert!(sizes <= (88, 128), "{sizes:?}");
    }
}
