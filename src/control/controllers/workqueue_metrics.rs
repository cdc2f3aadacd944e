//! The metrics of a controller's work, under the names of client-go's work queues.
//!
//! Controllers have no queue here, since each object has its own actor. An object that waits for a pass counts as
//! queued. Used by [`reconcile`](super::reconcile).

use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram};
use phalanx_sys::metrics::Metrics;

/// The metrics of one controller.
pub struct Passes {
    begun: Counter,
    depth: Gauge,
    waited: Histogram,
    worked: Histogram,
    retries: Counter,
}

impl Passes {
    pub fn of(collector: &Metrics, name: &'static str) -> Arc<Passes> {
        collector.record(|| {
            metrics::describe_counter!("workqueue_adds_total", "Objects that were queued for reconciliation");
            metrics::describe_gauge!("workqueue_depth", "Objects that are waiting for reconciliation");
            metrics::describe_histogram!(
                "workqueue_queue_duration_seconds",
                "How long objects waited for reconciliation"
            );
            metrics::describe_histogram!("workqueue_work_duration_seconds", "How long reconciling an object took");
            metrics::describe_counter!("workqueue_retries_total", "Reconciliations that failed and are retried");
            Arc::new(Passes {
                begun: metrics::counter!("workqueue_adds_total", "name" => name),
                depth: metrics::gauge!("workqueue_depth", "name" => name),
                waited: metrics::histogram!("workqueue_queue_duration_seconds", "name" => name),
                worked: metrics::histogram!("workqueue_work_duration_seconds", "name" => name),
                retries: metrics::counter!("workqueue_retries_total", "name" => name),
            })
        })
    }

    /// Counts an object as queued.
    pub fn wait(self: &Arc<Self>) -> Waiting {
        self.depth.increment(1.0);
        Waiting { since: Instant::now(), of: Arc::clone(self) }
    }

    /// Records a finished pass.
    pub fn done(&self, took: Duration, is_retried: bool) {
        self.worked.record(took);
        if is_retried {
            self.retries.increment(1);
        }
    }
}

/// Counts as queued until it is dropped, which includes the mailbox of an actor that crashes.
pub struct Waiting {
    since: Instant,
    of: Arc<Passes>,
}

impl Waiting {
    /// Records the start of the pass, and returns its start time.
    pub fn begin(self) -> Instant {
        self.of.begun.increment(1);
        self.of.waited.record(self.since.elapsed());
        Instant::now()
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.of.depth.decrement(1.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_counts_as_queued_until_reconciled_or_dropped() {
        let collector = Metrics::default();
        let passes = Passes::of(&collector, "jobs");
        let (looked_at, given_up) = (passes.wait(), passes.wait());
        assert!(collector.says(r#"workqueue_depth{name="jobs"} 2"#));
        drop(given_up);
        let began = looked_at.begin();
        passes.done(began.elapsed(), true);
        for line in [
            r#"workqueue_depth{name="jobs"} 0"#,
            r#"workqueue_adds_total{name="jobs"} 1"#,
            r#"workqueue_queue_duration_seconds_count{name="jobs"} 1"#,
            r#"workqueue_work_duration_seconds_count{name="jobs"} 1"#,
            r#"workqueue_retries_total{name="jobs"} 1"#,
        ] {
            assert!(collector.says(line), "{line}\n{}", collector.text());
        }
    }
}
