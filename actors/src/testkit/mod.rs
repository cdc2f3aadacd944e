//! Tools for testing actors: simulated time, seeded scheduling, and probes that record what an actor sends.
//!
//! A simulation runs on one thread. Its clock advances only when every task is idle, so an hour passes in a
//! millisecond, and the same seed always gives the same history. A test that waits for something that never happens
//! fails when the clock reaches its limit.
//!
//! ```
//! use phalanx_actors::testkit::{Probe, explore};
//! use phalanx_actors::*;
//! use std::time::Duration;
//!
//! struct Alarm(Recipient<Ring>);
//! #[derive(Debug, PartialEq)]
//! struct Ring;
//! impl Message for Ring {
//!     type Reply = ();
//! }
//! impl Actor for Alarm {
//!     fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
//!         ctx.interval(Duration::from_secs(3600), |alarm, _| drop(alarm.0.tell(Ring)));
//!         Ok(())
//!     }
//! }
//!
//! explore(0..10, |sim| async move {
//!     let mut probe = Probe::<Ring>::start(sim.system(), "probe").await;
//!     let bell = probe.recipient();
//!     let alarm = ChildSpec::actor("alarm", move || Alarm(bell.clone()));
//!     sim.system().start(SupervisorSpec::new("s", Strategy::OneForOne).child(alarm)).await.unwrap();
//!     sim.advance(Duration::from_secs(3599)).await;
//!     probe.expect_nothing();
//!     sim.advance(Duration::from_secs(1)).await;
//!     assert_eq!(probe.expect_message().await, Ring);
//! });
//! ```
//!
//! The seed does not control two things: the branch order of `tokio::select!` without `biased`, and the iteration order
//! of the standard library's hash maps.

mod probe;
mod simulation;

pub use probe::{EXPECT_MS, PROBE_SEEN, Probe, Recorder, Seen, expect_exit};
pub use simulation::{
    Failure, JOURNAL_LINES, Journal, SEED_VARIABLE, SIMULATED_LIMIT_S, Sim, Simulation, explore, first_failure,
    simulate,
};
