//! Forecasts what happens to each workload if a machine loses power.
#![forbid(unsafe_code)]

mod report;

pub use report::{Cause, Forecast, Line, Loss, Outcome, Remedy, Subject};
