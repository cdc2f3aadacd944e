//! Probes: test actors that record what they receive and reply, and do nothing else.

use crate::actor::{Actor, Down, Handler, Message, Reply};
use crate::ctx::Ctx;
use crate::exit::Exit;
use crate::pid::Pid;
use crate::recipient::Recipient;
use crate::refs::Ref;
use crate::spec::{ChildSpec, Restart, Strategy, SupervisorSpec};
use crate::system::System;
use parking_lot::Mutex;
use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How long a probe waits for an expected event, in milliseconds. In simulated time the wait is free.
pub const EXPECT_MS: u64 = 60_000;
/// How many unread events a probe keeps. Its actor panics beyond that, because the test is not reading them.
pub const PROBE_SEEN: usize = 65_536;
/// The capacity of the command channel. The test waits for each command.
const COMMANDS_WAITING: usize = 1;

/// An event that a probe received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen<M> {
    /// A message.
    Message(M),
    /// A monitored process exited.
    Down(Down),
    /// A linked process exited.
    ExitSignal {
        /// The process that exited.
        from: Pid,
        /// The exit reason.
        reason: Exit,
    },
}

/// A test's handle to an actor that records messages of type `M`.
pub struct Probe<M: Message> {
    actor: Ref<Recorder<M>>,
    seen: mpsc::Receiver<Seen<M>>,
    commands: mpsc::Sender<Command>,
}

enum Command {
    Monitor(Pid, oneshot::Sender<()>),
    Link(Pid, oneshot::Sender<()>),
}

type Answers<M> = Arc<dyn Fn(&M) -> <M as Message>::Reply + Send + Sync>;

/// The actor of a [`Probe`]. It traps exits.
pub struct Recorder<M: Message> {
    seen: mpsc::Sender<Seen<M>>,
    answers: Answers<M>,
    commands: Option<mpsc::Receiver<Command>>,
}

impl<M: Message> Probe<M>
where
    M::Reply: Default,
{
    /// Starts a probe at the path `<name>/probe` that replies with the reply type's default value.
    ///
    /// # Panics
    /// If `name` is taken or the system is shut down.
    pub async fn start(system: &System, name: &str) -> Self {
        Probe::answering(system, name, |_| M::Reply::default()).await
    }
}

impl<M: Message> Probe<M> {
    /// Starts a probe at the path `<name>/probe` that computes its replies with `answers`.
    ///
    /// # Panics
    /// If `name` is taken or the system is shut down.
    pub async fn answering(
        system: &System,
        name: &str,
        answers: impl Fn(&M) -> M::Reply + Send + Sync + 'static,
    ) -> Self {
        let (tx, seen) = mpsc::channel(PROBE_SEEN);
        let (commands, inbox) = mpsc::channel(COMMANDS_WAITING);
        let (answers, inbox): (Answers<M>, _) = (Arc::new(answers), Mutex::new(Some(inbox)));
        let make = move || Recorder { seen: tx.clone(), answers: answers.clone(), commands: inbox.lock().take() };
        let child = ChildSpec::actor("probe", make).restart(Restart::Temporary).mailbox(PROBE_SEEN);
        let started = system.start(SupervisorSpec::new(name, Strategy::OneForOne).child(child)).await;
        started.unwrap_or_else(|error| panic!("probe `{name}`: {error}"));
        let actor = system.lookup(&format!("{name}/probe"));
        Probe { actor: actor.unwrap_or_else(|| panic!("probe `{name}` exited immediately")), seen, commands }
    }

    /// Returns a reference to the probe's actor.
    pub fn actor(&self) -> Ref<Recorder<M>> {
        self.actor.clone()
    }

    /// Returns the probe's actor as a [`Recipient`].
    pub fn recipient(&self) -> Recipient<M> {
        self.actor.recipient()
    }

    /// Returns the pid of the probe's actor.
    pub fn pid(&self) -> Pid {
        self.actor.pid()
    }

    /// Makes the probe monitor `pid`. Its exit produces one [`Seen::Down`].
    pub async fn monitor(&self, pid: &Pid) {
        self.command(|done| Command::Monitor(pid.clone(), done)).await;
    }

    /// Links the probe to `pid`. Its exit produces one [`Seen::ExitSignal`], and `pid` gets a signal if the probe
    /// exits.
    pub async fn link(&self, pid: &Pid) {
        self.command(|done| Command::Link(pid.clone(), done)).await;
    }

    async fn command(&self, command: impl FnOnce(oneshot::Sender<()>) -> Command) {
        let (done, wait) = oneshot::channel();
        let sent = self.commands.send(command(done)).await.is_ok();
        assert!(sent && wait.await.is_ok(), "the probe at `{}` has exited", self.actor.pid().path());
    }
}

impl<M: Message + fmt::Debug> Probe<M> {
    /// Waits for the next event.
    ///
    /// # Panics
    /// If nothing arrives within [`EXPECT_MS`], or the probe has exited.
    #[track_caller]
    pub fn expect_any(&mut self) -> impl Future<Output = Seen<M>> + use<'_, M> {
        let caller = std::panic::Location::caller();
        async move {
            let path = self.actor.pid();
            match tokio::time::timeout(Duration::from_millis(EXPECT_MS), self.seen.recv()).await {
                Ok(Some(seen)) => seen,
                Ok(None) => panic!("{caller}: the probe at `{}` has exited", path.path()),
                Err(_) => panic!("{caller}: nothing reached the probe at `{}` within {EXPECT_MS} ms", path.path()),
            }
        }
    }

    /// Waits for the next event, and panics unless it is a message.
    #[track_caller]
    pub fn expect_message(&mut self) -> impl Future<Output = M> + use<'_, M> {
        let caller = std::panic::Location::caller();
        let next = self.expect_any();
        async move {
            match next.await {
                Seen::Message(message) => message,
                other => panic!("{caller}: expected a message, got {other:?}"),
            }
        }
    }

    /// Waits for the next event, and panics unless it is the `Down` of `pid`. Returns the exit reason.
    #[track_caller]
    pub fn expect_down(&mut self, pid: &Pid) -> impl Future<Output = Exit> + use<'_, M> {
        let (caller, pid) = (std::panic::Location::caller(), pid.clone());
        let next = self.expect_any();
        async move {
            match next.await {
                Seen::Down(down) if down.pid == pid => down.reason,
                other => panic!("{caller}: expected the exit of {pid}, got {other:?}"),
            }
        }
    }

    /// Waits for the next event, and panics unless it is the exit signal of `pid`. Returns the exit reason.
    #[track_caller]
    pub fn expect_exit_signal(&mut self, pid: &Pid) -> impl Future<Output = Exit> + use<'_, M> {
        let (caller, pid) = (std::panic::Location::caller(), pid.clone());
        let next = self.expect_any();
        async move {
            match next.await {
                Seen::ExitSignal { from, reason } if from == pid => reason,
                other => panic!("{caller}: expected an exit signal from {pid}, got {other:?}"),
            }
        }
    }

    /// Panics if the probe has an unread event. To be sure that nothing is in flight, let the simulation
    /// [`settle`](super::Sim::settle) or [`advance`](super::Sim::advance) first.
    #[track_caller]
    pub fn expect_nothing(&mut self) {
        if let Ok(seen) = self.seen.try_recv() {
            panic!("expected nothing, got {seen:?}");
        }
    }

    /// Panics if an event arrives within `time`.
    #[track_caller]
    pub fn expect_no_message(&mut self, time: Duration) -> impl Future<Output = ()> + use<'_, M> {
        let caller = std::panic::Location::caller();
        async move {
            if let Ok(Some(seen)) = tokio::time::timeout(time, self.seen.recv()).await {
                panic!("{caller}: expected nothing for {time:?}, got {seen:?}");
            }
        }
    }
}

/// Waits for `pid` to exit and returns the reason.
///
/// # Panics
/// If it is still running after [`EXPECT_MS`].
#[track_caller]
pub fn expect_exit(pid: &Pid) -> impl Future<Output = Exit> + use<'_> {
    let caller = std::panic::Location::caller();
    async move {
        let exited = tokio::time::timeout(Duration::from_millis(EXPECT_MS), pid.exited()).await;
        exited.unwrap_or_else(|_| panic!("{caller}: {pid} is still running after {EXPECT_MS} ms"))
    }
}

impl<M: Message> Recorder<M> {
    fn keep(&self, seen: Seen<M>) {
        // A closed channel means that the test has dropped its probe.
        if let Err(mpsc::error::TrySendError::Full(_)) = self.seen.try_send(seen) {
            panic!("the test is not reading its probe: {PROBE_SEEN} events are unread");
        }
    }

    fn listen(mut commands: mpsc::Receiver<Command>, ctx: &mut Ctx<Self>) {
        let next = async move { (commands.recv().await, commands) };
        ctx.pipe(next, |_, (command, commands), ctx| {
            let done = match command {
                Some(Command::Monitor(pid, done)) => {
                    ctx.monitor(&pid);
                    done
                }
                Some(Command::Link(pid, done)) => {
                    ctx.link(&pid);
                    done
                }
                None => return,
            };
            // The test may have stopped waiting.
            let _ = done.send(());
            Self::listen(commands, ctx);
        });
    }
}

impl<M: Message> Actor for Recorder<M> {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        ctx.trap_exit(true);
        if let Some(commands) = self.commands.take() {
            Self::listen(commands, ctx);
        }
        Ok(())
    }

    fn down(&mut self, down: Down, _: &mut Ctx<Self>) {
        self.keep(Seen::Down(down));
    }

    fn exit_signal(&mut self, from: Pid, reason: Exit, _: &mut Ctx<Self>) {
        self.keep(Seen::ExitSignal { from, reason });
    }
}

impl<M: Message> Handler<M> for Recorder<M> {
    fn handle(&mut self, message: M, _: &mut Ctx<Self>) -> Reply<M::Reply> {
        let answer = (self.answers)(&message);
        self.keep(Seen::Message(message));
        answer.into()
    }
}
