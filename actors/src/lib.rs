//! Supervision trees for Rust, with the semantics of Erlang/OTP.
//!
//! An [`Actor`] owns its state and handles one message at a time. A supervisor starts its children in order, restarts
//! them according to their [`Restart`] type, and stops them in reverse order. If they crash too often, the supervisor
//! gives up and exits, which escalates the failure to its parent. A panic anywhere in an actor is caught and becomes an
//! ordinary exit.
//!
//! ```
//! use phalanx_actors::*;
//!
//! struct Counter(u64);
//! struct Add(u64);
//! messages!(Add => u64);
//!
//! impl Actor for Counter {}
//!
//! impl Handler<Add> for Counter {
//!     fn handle(&mut self, add: Add, _: &mut Ctx<Self>) -> Reply<u64> {
//!         self.0 = self.0.checked_add(add.0).expect("a panic is an exit, and the supervisor restarts the actor");
//!         self.0.into()
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let system = System::builder("node").build()?;
//! let spec = SupervisorSpec::new("top", Strategy::OneForOne).child(ChildSpec::actor("counter", || Counter(40)));
//! system.start(spec).await?;
//! let counter = system.named::<Counter>("top/counter");
//! assert_eq!(counter.ask(Add(2)).await?, 42);
//! assert!(counter.ask(Add(u64::MAX)).await.is_err());
//! system.shutdown().await;
//! # Ok::<(), Box<dyn std::error::Error>>(()) }).unwrap();
//! ```
//!
//! # Where to start
//!
//! | To | Use |
//! |---|---|
//! | write an actor | [`Actor`], [`Handler`], [`messages!`], [`Reply`], [`Ctx`] |
//! | run and supervise it | [`System`], [`SupervisorSpec`], [`ChildSpec`], [`SupervisorRef`] |
//! | send it messages | [`Ref`], [`Named`], [`Recipient`], [`Group`] |
//! | run one instance per cluster | [`Singleton`] |
//! | inspect the tree | [`System::tree`], [`ActorInfo`], [`TreeEvent`] |
//! | test in simulated time | `testkit` (a default feature) |
//!
//! [`docs::runtime_semantics`] describes the guarantees on ordering, backpressure and delivery.
//!
//! # Terms
//!
//! - **Process**: an actor or a supervisor, as in Erlang.
//! - **Path**: the ids from the top-level supervisor down to a process, joined by `/`.
//! - **Incarnation**: one run of a process, from start to exit. A restart creates a new incarnation with the same path
//!   and a new [`Pid`].
//! - **Arbiter**: a thread that runs actors.
//! - **Turn**: a period in which one process runs on its arbiter without yielding.
//!
//! actix implements the mailboxes but does not appear in the API. Do not set `panic = "abort"`: supervision relies on
//! unwinding.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod actor;
mod any;
mod arbiter;
mod core;
mod ctx;
mod decisions;
mod delivery;
mod erased;
mod error;
mod exit;
mod far_future;
mod fence;
mod groups;
mod inspect;
mod io_wait;
mod mailbox;
mod messages;
mod note;
mod observe;
mod panic;
mod pid;
mod recipient;
mod refs;
mod registry;
mod remote_pid;
mod retry;
mod schedule;
mod shell;
mod singleton;
mod spec;
mod step;
mod supervisor;
mod system;
mod task;
#[cfg(feature = "testkit")]
pub mod testkit;
mod trace;
mod watchdog;

pub mod docs;

/// For Phalanx's own crates. A module keeps these names out of programs' glob imports.
#[doc(hidden)]
pub mod __private {
    pub use crate::decisions::{Budget, Decision, TreeRow};
    pub use crate::delivery::Delivery;
    pub use crate::fence::Fence;
}

pub use actor::{Actor, Down, Handler, Later, Message, MessageTo, Replier, Reply};
pub use any::{ActorType, AnyRef};
pub use ctx::{Ctx, TaskRef, TimerRef};
#[doc(hidden)]
pub use erased::Erased;
pub use error::{AskError, BuildError, ChildError, JoinError, SendError, StartError};
pub use exit::Exit;
pub use groups::{GROUP_EVENTS, Group, GroupEvent, GroupInfo, GroupWatch, Member, Membership};
pub use inspect::{
    ActorInfo, ArbiterInfo, Current, Kind, LAST_EXITS, MessageInfo, PastExit, State, TREE_EVENTS, TreeEvent,
};
pub use note::MESSAGE_SPANS;
pub use observe::{MESSAGE_TYPES, OTHER_MESSAGES, Observer};
pub use pid::{ExitWatch, MonitorRef, Pid};
pub use recipient::{Receive, Recipient, Rejected};
pub use refs::{Named, Ref};
pub use remote_pid::{Proxy, RemotePid};
pub use retry::Retry;
pub use singleton::{
    Grant, Lease, LeaseError, SINGLETON_ANSWER_MS, SINGLETON_MARGIN_MS, SINGLETON_RETRY_MS, SINGLETON_STOP_MS,
    Singleton, SingletonSettings, SingletonState, SingletonStatus, StandDown,
};
pub use spec::{
    AutoShutdown, Backoff, ChildSpec, MAILBOX_MAX_MESSAGES, MAILBOX_MESSAGES, Overflow, Placement, RESTART_INTENSITY,
    RESTART_PERIOD_MS, Restart, Shutdown, Strategy, SupervisorSpec, WORKER_SHUTDOWN_MS,
};
pub use step::{STEP_SPANS, Step};
pub use supervisor::{ChildCount, ChildInfo, SupervisorRef};
pub use system::{System, SystemBuilder};
pub use task::spawn_linked;
pub use trace::{TRACEPARENT_LEN, Trace, TraceError};
pub use watchdog::{Overdue, STUCK_THREADS, Watch};
