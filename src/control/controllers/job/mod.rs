//! The Job controller: runs pods until enough have succeeded. Each finished pod is counted exactly once.
//!
//! Each pod of a Job has the finalizer [`facts::TRACKING`], so that it cannot disappear uncounted. Counting takes these
//! writes, in this order, and the controller may crash between any two:
//!
//! ```text
//!   1  Job     status.uncountedTerminatedPods gets the pod's UID (indexed Job: status.completedIndexes gets its index)
//!   2  pod     loses the finalizer
//!   3  Job     the UID leaves that list, and status.succeeded or status.failed grows by one, in one write
//! ```
//!
//! A pod that the Job no longer needs loses its finalizer before it is deleted: an active pod without one never counts.

pub mod core;
pub mod facts;
pub mod indexes;
pub mod policy;
mod reconciler;
mod tally;
mod template;

pub use reconciler::Jobs;
