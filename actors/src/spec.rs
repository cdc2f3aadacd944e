//! Specifications of supervisors and their children (OTP child specifications and supervisor flags).
//!
//! They hold only plain data and factories, never the state of a running actor.

use crate::actor::Actor;
use crate::fence::Fence;
use crate::inspect::Kind;
use crate::shell::{Factory, WorkerFactory};
use std::sync::Arc;
use std::time::Duration;

/// The default time that a worker may take to stop before it is killed, in milliseconds. The same as in OTP.
pub const WORKER_SHUTDOWN_MS: u64 = 5_000;
/// The default mailbox capacity, in messages. [`Overflow`] determines what happens when a mailbox is full.
pub const MAILBOX_MESSAGES: usize = 1_024;
/// The maximum mailbox capacity, in messages. Larger values are clamped to it.
pub const MAILBOX_MAX_MESSAGES: usize = (1 << 31) - 1;
/// The default number of restarts that a supervisor allows within [`RESTART_PERIOD_MS`]. The same as in OTP.
pub const RESTART_INTENSITY: u32 = 1;
/// The default window in which restarts are counted, in milliseconds. The same as in OTP.
pub const RESTART_PERIOD_MS: u64 = 5_000;

/// When a child is restarted after it exits (OTP `restart`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Restart {
    /// Always.
    #[default]
    Permanent,
    /// Only after an abnormal exit. See [`crate::Exit::is_abnormal`].
    Transient,
    /// Never. The child is removed from its supervisor when it exits.
    Temporary,
}

/// How a child is stopped (OTP `shutdown`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shutdown {
    /// Kill the child immediately.
    Brutal,
    /// Ask the child to stop, and kill it if it has not exited after this time.
    Timeout(Duration),
    /// Ask the child to stop, and wait indefinitely. The default for supervisors.
    Infinity,
}

/// Whether a supervisor shuts down when its significant children exit (OTP `auto_shutdown`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum AutoShutdown {
    /// Never shut down automatically. Significant children are rejected.
    #[default]
    Never,
    /// Shut down when any significant child exits and is not restarted.
    AnySignificant,
    /// Shut down when the last significant child exits and is not restarted.
    AllSignificant,
}

/// Which children are restarted when one exits (OTP `strategy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Strategy {
    /// Only the child itself is restarted.
    #[default]
    OneForOne,
    /// All children are stopped in reverse order and restarted in order.
    OneForAll,
    /// The children after it are stopped in reverse order. Then the child and those after it are restarted in order.
    RestForOne,
    /// Like `OneForOne`, for many unordered children. They start and stop in parallel, and a child that is not
    /// restarted is removed. Similar to OTP's `simple_one_for_one`, but each child has its own id and spec.
    Dynamic,
}

/// Exponential backoff between the restarts of one child. OTP has no equivalent. A child without a backoff is restarted
/// immediately.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    /// The delay of the first restart. Zero restarts immediately.
    pub initial: Duration,
    /// The delay of the second restart.
    pub step: Duration,
    /// The factor by which the delay grows with each further restart.
    pub factor: f64,
    /// The maximum delay.
    pub max: Duration,
    /// The delay is reset to `initial` if the child ran this long before it exited.
    pub reset_after: Duration,
    /// The largest fraction, from 0.0 to 1.0, by which a delay is randomly shortened, so that children do not all
    /// restart at once.
    pub jitter: f64,
}

impl Default for Backoff {
    /// Restarts immediately, then after 100 ms, doubling up to 30 s, with 10% jitter. Resets after one minute of
    /// running.
    fn default() -> Self {
        Backoff {
            initial: Duration::ZERO,
            step: Duration::from_millis(100),
            factor: 2.0,
            max: Duration::from_secs(30),
            reset_after: Duration::from_secs(60),
            jitter: 0.1,
        }
    }
}

/// The arbiter (thread) that a child runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Placement {
    /// The supervisor's arbiter, so that a restart does not have to wake another thread.
    #[default]
    Inherit,
    /// The system's arbiters, round-robin.
    Spread,
    /// The arbiter with this zero-based index, modulo the number of arbiters.
    Arbiter(usize),
}

/// What happens when a message is sent to a full mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Overflow {
    /// `send` and `ask` wait for capacity. `tell`, which cannot wait, fails with [`crate::SendError::Full`].
    #[default]
    Wait,
    /// The message is rejected immediately, so that senders do not pile up behind a slow actor. `tell` and `send` fail
    /// with [`crate::SendError::Full`], and `ask` with [`crate::AskError::Full`].
    Fail,
    /// The oldest queued message is dropped, and counted, to admit the new one. Use it when only the latest value
    /// matters. Senders never wait and are never rejected. The caller of a dropped `ask` gets
    /// [`crate::AskError::Dropped`].
    DropOldest,
}

/// The mailbox settings of an incarnation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mailbox {
    pub(crate) messages: u32,
    pub(crate) overflow: Overflow,
    /// Whether queued messages survive a crash.
    pub(crate) keep: bool,
}

impl Mailbox {
    /// The settings of a supervisor, which has no mailbox.
    pub(crate) const NONE: Mailbox = Mailbox { messages: 0, overflow: Overflow::Wait, keep: false };

    pub(crate) fn new(messages: usize) -> Self {
        let messages = messages.clamp(1, MAILBOX_MAX_MESSAGES);
        Mailbox { messages: u32::try_from(messages).unwrap_or(u32::MAX >> 1), ..Mailbox::NONE }
    }

    /// Returns whether messages are stored in a ring instead of the actix channel.
    pub(crate) fn has_ring(&self) -> bool {
        self.keep || self.overflow == Overflow::DropOldest
    }
}

/// The part of a child's specification that the core needs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Policy {
    pub(crate) restart: Restart,
    pub(crate) significant: bool,
    pub(crate) shutdown: Shutdown,
    pub(crate) backoff: Option<Arc<Backoff>>,
}

impl Policy {
    pub(crate) fn new(shutdown: Shutdown) -> Self {
        Policy { restart: Restart::Permanent, significant: false, shutdown, backoff: None }
    }
}

/// Encodings of [`Placement::Inherit`] and [`Placement::Spread`], above any arbiter index.
const INHERIT: u32 = u32::MAX;
const SPREAD: u32 = u32::MAX - 1;

/// The specification of one child of a supervisor.
#[derive(Clone)]
pub struct ChildSpec {
    pub(crate) id: Arc<str>,
    pub(crate) policy: Policy,
    pub(crate) mailbox: Mailbox,
    /// The [`Placement`], packed to save memory, because there may be one spec per pod.
    place: u32,
    pub(crate) start: Start,
}

#[derive(Clone)]
pub(crate) enum Start {
    Actor(Arc<dyn Factory>),
    Supervisor(Arc<dyn Fn() -> SupervisorSpec + Send + Sync>),
}

impl ChildSpec {
    /// Specifies an actor. `make` is called for each incarnation, on the thread that the actor will run on.
    pub fn actor<A: Actor>(id: impl Into<String>, make: impl Fn() -> A + Send + Sync + 'static) -> Self {
        ChildSpec {
            id: id.into().into(),
            policy: Policy::new(Shutdown::Timeout(Duration::from_millis(WORKER_SHUTDOWN_MS))),
            mailbox: Mailbox::new(MAILBOX_MESSAGES),
            place: INHERIT,
            start: Start::Actor(Arc::new(WorkerFactory::new(make))),
        }
    }

    /// Specifies an actor built from a value that exists only once, such as a connection. Its restart type is
    /// [`Restart::Temporary`] and must stay so, because creating a second incarnation panics.
    pub fn once<A: Actor>(id: impl Into<String>, make: impl FnOnce() -> A + Send + 'static) -> Self {
        let make = parking_lot::Mutex::new(Some(make));
        let make = move || match make.lock().take() {
            Some(make) => make(),
            None => panic!("a child created by `ChildSpec::once` can be started only once"),
        };
        ChildSpec::actor(id, make).restart(Restart::Temporary)
    }

    /// Specifies a subtree. `make` is called for each incarnation. The subtree's name is `id`; the id in the returned
    /// spec is ignored.
    pub fn supervisor(id: impl Into<String>, make: impl Fn() -> SupervisorSpec + Send + Sync + 'static) -> Self {
        ChildSpec {
            id: id.into().into(),
            policy: Policy::new(Shutdown::Infinity),
            mailbox: Mailbox::NONE,
            place: INHERIT,
            start: Start::Supervisor(Arc::new(make)),
        }
    }

    /// Sets when the child is restarted.
    pub fn restart(mut self, restart: Restart) -> Self {
        self.policy.restart = restart;
        self
    }

    /// Sets whether the child's exit can shut down its supervisor (OTP `significant`). See [`AutoShutdown`].
    ///
    /// An exit counts if no restart follows it: any exit of a temporary child, or a normal exit of a transient child.
    /// An exit caused by the supervisor does not count. A permanent child cannot be significant, nor can a child of a
    /// supervisor with [`AutoShutdown::Never`].
    pub fn significant(mut self, significant: bool) -> Self {
        self.policy.significant = significant;
        self
    }

    /// Sets how the child is stopped.
    pub fn shutdown(mut self, shutdown: Shutdown) -> Self {
        self.policy.shutdown = shutdown;
        self
    }

    /// Sets the mailbox capacity, clamped to between 1 and [`MAILBOX_MAX_MESSAGES`]. Has no effect on a supervisor.
    pub fn mailbox(mut self, messages: usize) -> Self {
        self.mailbox.messages = Mailbox::new(messages).messages;
        self
    }

    /// Sets what happens when the mailbox is full. Has no effect on a supervisor.
    pub fn overflow(mut self, overflow: Overflow) -> Self {
        self.mailbox.overflow = overflow;
        self
    }

    /// Keeps queued messages, in order, for the next incarnation instead of dropping them at exit. Their callers keep
    /// waiting.
    ///
    /// The message that was being handled is not redelivered, because it might crash the actor again. If the supervisor
    /// does not restart the child, the kept messages are dropped. Has no effect on a supervisor.
    pub fn keep_mailbox(mut self) -> Self {
        self.mailbox.keep = true;
        self
    }

    /// Sets the backoff between restarts.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.policy.backoff = Some(Arc::new(backoff));
        self
    }

    /// Sets the arbiter that the child runs on.
    pub fn placement(mut self, placement: Placement) -> Self {
        self.place = match placement {
            Placement::Inherit => INHERIT,
            Placement::Spread => SPREAD,
            // No system has that many threads, and the index is taken modulo their number anyway.
            Placement::Arbiter(arbiter) => u32::try_from(arbiter).unwrap_or(0).min(SPREAD - 1),
        };
        self
    }

    pub(crate) fn placed(&self) -> Placement {
        match self.place {
            INHERIT => Placement::Inherit,
            SPREAD => Placement::Spread,
            arbiter => Placement::Arbiter(arbiter as usize),
        }
    }

    /// Returns the child's id, which is unique among its siblings.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns whether the child is an actor or a supervisor.
    pub fn kind(&self) -> Kind {
        match self.start {
            Start::Actor(_) => Kind::Worker,
            Start::Supervisor(_) => Kind::Supervisor,
        }
    }

    /// Returns the value set with [`ChildSpec::restart`].
    pub fn restart_type(&self) -> Restart {
        self.policy.restart
    }

    /// Returns the value set with [`ChildSpec::significant`].
    pub fn is_significant(&self) -> bool {
        self.policy.significant
    }

    /// Returns the value set with [`ChildSpec::shutdown`].
    pub fn shutdown_type(&self) -> Shutdown {
        self.policy.shutdown
    }
}

impl std::fmt::Debug for ChildSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChildSpec")
            .field("id", &self.id)
            .field("restart", &self.policy.restart)
            .field("significant", &self.policy.significant)
            .field("shutdown", &self.policy.shutdown)
            .finish_non_exhaustive()
    }
}

/// The specification of a supervisor and its initial children, in start order.
///
/// ```
/// use phalanx_actors::testkit::simulate;
/// use phalanx_actors::*;
/// use std::time::Duration;
///
/// struct Worker(&'static str);
/// impl Actor for Worker {}
///
/// // Plain data: what runs, in which order, and how it is restarted and stopped.
/// fn shop() -> SupervisorSpec {
///     SupervisorSpec::new("shop", Strategy::RestForOne) // a crash also restarts the later children
///         .intensity(3, Duration::from_secs(10)) // a fourth crash in 10 s ends the supervisor
///         .child(
///             ChildSpec::actor("stock", || Worker("stock"))
///                 .shutdown(Shutdown::Timeout(Duration::from_secs(2)))
///                 .placement(Placement::Spread), // on any of the system's threads
///         )
///         .child(ChildSpec::actor("audit", || Worker("audit")).restart(Restart::Transient)) // ends when it is done
///         .child(ChildSpec::supervisor("desks", desks))
/// }
/// fn desks() -> SupervisorSpec {
///     let slowly = Backoff { step: Duration::from_secs(1), max: Duration::from_secs(30), ..Backoff::default() };
///     let desk = |id| ChildSpec::actor(id, move || Worker(id)).backoff(slowly).mailbox(64);
///     SupervisorSpec::new("desks", Strategy::OneForOne).unlimited().child(desk("east")).child(desk("west"))
/// }
///
/// simulate(0, |sim| async move {
///     let shop = sim.system().start(shop()).await.unwrap();
///     let paths: Vec<String> = sim.system().tree().into_iter().map(|info| info.path).collect();
///     assert_eq!(paths, ["shop", "shop/audit", "shop/desks", "shop/desks/east", "shop/desks/west", "shop/stock"]);
///
///     // Children can be added and stopped at run time.
///     let desks = sim.system().supervisor("shop/desks").unwrap();
///     desks.start_child(ChildSpec::once("night", || Worker("night"))).await.unwrap();
///     desks.terminate_child("east").await.unwrap();
///     assert_eq!(desks.count_children().await.unwrap().active, 2);
///     desks.restart_child("east").await.unwrap();
///     shop.stop().await; // in reverse order
/// });
/// ```
#[derive(Clone, Debug)]
pub struct SupervisorSpec {
    pub(crate) id: Arc<str>,
    pub(crate) strategy: Strategy,
    /// The number of restarts allowed within the period. `None` means unlimited.
    pub(crate) intensity: Option<(u32, Duration)>,
    pub(crate) auto_shutdown: AutoShutdown,
    pub(crate) children: Vec<ChildSpec>,
    pub(crate) fence: Option<Arc<dyn Fence>>,
}

impl SupervisorSpec {
    /// Creates a supervisor with no children and OTP's default intensity of 1 restart in 5 s.
    pub fn new(id: impl Into<String>, strategy: Strategy) -> Self {
        SupervisorSpec {
            id: id.into().into(),
            strategy,
            intensity: Some((RESTART_INTENSITY, Duration::from_millis(RESTART_PERIOD_MS))),
            auto_shutdown: AutoShutdown::Never,
            children: Vec::new(),
            fence: None,
        }
    }

    /// Makes the supervisor give up after more than `restarts` restarts within `period`.
    pub fn intensity(mut self, restarts: u32, period: Duration) -> Self {
        self.intensity = Some((restarts, period));
        self
    }

    /// Removes the restart limit. Give the children a [`Backoff`] to avoid a busy loop.
    pub fn unlimited(mut self) -> Self {
        self.intensity = None;
        self
    }

    /// Sets whether the supervisor shuts down, with [`crate::Exit::Shutdown`], when its significant children exit. The
    /// default is never.
    /// ```
    /// use phalanx_actors::testkit::simulate;
    /// use phalanx_actors::*;
    /// struct Worker;
    /// impl Actor for Worker {}
    /// simulate(0, |sim| async move {
    ///     let job = ChildSpec::actor("job", || Worker).restart(Restart::Transient).significant(true);
    ///     let batch = SupervisorSpec::new("batch", Strategy::OneForOne)
    ///         .auto_shutdown(AutoShutdown::AnySignificant)
    ///         .child(ChildSpec::actor("helper", || Worker))
    ///         .child(job);
    ///     let batch = sim.system().start(batch).await.unwrap();
    ///     let helper = sim.system().whereis("batch/helper").unwrap();
    ///     sim.system().whereis("batch/job").unwrap().stop(Exit::Normal); // its work is done
    ///     assert_eq!(batch.exited().await, Exit::Shutdown);
    ///     assert_eq!(helper.exit(), Some(Exit::Shutdown)); // stopped with its supervisor
    /// });
    /// ```
    pub fn auto_shutdown(mut self, auto_shutdown: AutoShutdown) -> Self {
        self.auto_shutdown = auto_shutdown;
        self
    }

    /// Lets the actors below this supervisor run only while `fence` is open.
    ///
    /// While it is closed, they are paused, their starts fail, and a stop kills them. A callback that has begun is not
    /// interrupted.
    #[doc(hidden)]
    pub fn fence(mut self, fence: Arc<dyn Fence>) -> Self {
        self.fence = Some(fence);
        self
    }

    /// Adds a child, which starts after the children added before it.
    pub fn child(mut self, child: ChildSpec) -> Self {
        self.children.push(child);
        self
    }

    /// Returns the supervisor's id.
    pub fn id(&self) -> &str {
        &self.id
    }
}
