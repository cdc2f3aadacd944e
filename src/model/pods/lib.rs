//! Facts that follow from a pod's object alone: its state, its resource requests and constraints, and its volumes.
//!
//! Pure: no clock and no I/O. The scheduler, the controllers and the nodes all use these functions, so that they agree
//! on whether a pod has ended, is ready or fits.
#![forbid(unsafe_code)]

mod capacities;
pub mod class;
pub mod clock;
pub mod completion;
pub mod devices;
#[doc(hidden)]
pub mod exits;
pub mod failover;
mod free_volumes;
pub mod needs;
pub mod peers;
pub mod pod_level;
#[doc(hidden)]
pub mod probes;
pub mod replication;
pub mod requests;
#[doc(hidden)]
pub mod room;
mod state;
pub mod tasks;
#[doc(hidden)]
pub mod ties;
#[doc(hidden)]
pub mod unschedulable;
pub mod volumes;

pub use failover::{STATEFUL_NAME, is_exclusive, must_run_once};
pub use phalanx_api::disruption::DISRUPTION_TARGET;
pub use phalanx_api::kinds::pod_has_ended as has_ended;
pub use state::{
    AWAITS_REPLACEMENT, NODE_SHUTTING_DOWN, available_at, available_from, awaits_replacement, condition, disruption,
    is_active, is_available, is_finished, is_given_up, is_leaving, is_ready, is_stopped, is_terminating, node_name,
    phase, to_delete,
};
