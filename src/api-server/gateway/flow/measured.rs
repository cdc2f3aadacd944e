//! Flow control metrics, with the names and labels of kube-apiserver.

use std::time::Duration;

use ::metrics::{Gauge, Label};
use phalanx_sys::metrics::Metrics;

const NOMINAL: &str = "apiserver_flowcontrol_nominal_limit_seats";
const EXECUTING: &str = "apiserver_flowcontrol_current_executing_requests";
const QUEUED: &str = "apiserver_flowcontrol_current_inqueue_requests";
const DISPATCHED: &str = "apiserver_flowcontrol_dispatched_requests_total";
const REJECTED: &str = "apiserver_flowcontrol_rejected_requests_total";
const WAITED: &str = "apiserver_flowcontrol_request_wait_duration_seconds";

pub fn describe(metrics: &Metrics) {
    metrics.record(|| {
        ::metrics::describe_gauge!(NOMINAL, "Seats of a priority level, without borrowed ones");
        ::metrics::describe_gauge!(EXECUTING, "Requests that are running");
        ::metrics::describe_gauge!(QUEUED, "Requests that are waiting for a seat");
        ::metrics::describe_counter!(DISPATCHED, "Requests that were allowed to run");
        ::metrics::describe_counter!(REJECTED, "Requests that were rejected, by reason");
        ::metrics::describe_histogram!(WAITED, "Time that queued requests waited for a seat");
    });
}

/// Reports the seats of exactly these priority levels.
pub fn limits<'a>(metrics: &Metrics, levels: impl Iterator<Item = (&'a str, usize)>) {
    metrics.forget(NOMINAL);
    metrics.record(|| {
        for (level, seats) in levels {
            ::metrics::gauge!(NOMINAL, "priority_level" => level.to_owned()).set(seats as f64);
        }
    });
}

/// Counts a request in a gauge until it is dropped.
pub struct Present(Gauge);

impl Drop for Present {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// The metrics of one classified request.
pub struct Measured<'a> {
    metrics: &'a Metrics,
    labels: Vec<Label>,
}

impl<'a> Measured<'a> {
    pub fn new(metrics: &'a Metrics, schema: String, level: String) -> Measured<'a> {
        Measured { metrics, labels: vec![Label::new("flow_schema", schema), Label::new("priority_level", level)] }
    }

    pub fn queued(&self) -> Present {
        self.present(QUEUED)
    }

    pub fn waited(&self, took: Duration, executes: bool) {
        let labels = self.with("execute", if executes { "true" } else { "false" });
        self.metrics.record(|| ::metrics::histogram!(WAITED, labels).record(took));
    }

    pub fn dispatched(&self) -> Present {
        self.metrics.record(|| ::metrics::counter!(DISPATCHED, self.labels.clone()).increment(1));
        self.present(EXECUTING)
    }

    pub fn rejected(&self, reason: &'static str) {
        let labels = self.with("reason", reason);
        self.metrics.record(|| ::metrics::counter!(REJECTED, labels).increment(1));
    }

    fn present(&self, name: &'static str) -> Present {
        let gauge = self.metrics.record(|| ::metrics::gauge!(name, self.labels.clone()));
        gauge.increment(1.0);
        Present(gauge)
    }

    fn with(&self, key: &'static str, value: &'static str) -> Vec<Label> {
        self.labels.iter().cloned().chain([Label::new(key, value)]).collect()
    }
}
