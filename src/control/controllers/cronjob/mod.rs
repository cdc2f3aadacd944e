//! The CronJob controller: creates a Job at each time of a schedule.
//!
//! A CronJob's status follows entirely from its Jobs, each of which records its scheduled time. A Job is named after
//! that time, so none is created twice if the controller crashes between creating it and writing the status.

pub mod core;
mod reconciler;

pub use reconciler::CronJobs;
