//! What is counted of a controller's work, under the names that client-go gives its work queues.
//!
//! A controller has no queue here: each object has an actor that looks when something happened. What client-go has in a queue is an object that
//! waits to be looked at. Called by [`reconcile`](super::reconcile).

use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{Counter, Gauge, Histogram};
use phalanx_sys::metrics::Metrics;

/// Of one controller.
pub struct Passes {
    begun: Counter,
    depth: Gauge,
    waited: Histogram,
    worked: Histogram,
    retries: Counter,
}

impl Passes {
    pub fn of(figures: &Metrics, name: &'static str) -> Arc<Passes> {
        figures.record(|| {
            metrics::describe_counter!("workqueue_adds_total", "Objects that a controller was to look at");
            metrics::describe_gauge!("workqueue_depth", "Objects that wait to be looked at");
            metrics::describe_histogram!("workqueue_queue_duration_seconds", "How long objects waited for that");
            metrics::describe_histogram!("workqueue_work_duration_seconds", "How long it took to look at one");
            metrics::describe_counter!("workqueue_retries_total", "Looks that failed and are repeated");
            Arc::new(Passes {
                begun: metrics::counter!("workqueue_adds_total", "name" => name),
                depth: metrics::gauge!("workqueue_depth", "name" => name),
                waited: metrics::histogram!("workqueue_queue_duration_seconds", "name" => name),
                worked: metrics::histogram!("workqueue_work_duration_seconds", "name" => name),
                retries: metrics::counter!("workqueue_retries_total", "name" => name),
            })
        })
    }

    /// An object is to be looked at.
    pub fn wait(self: &Arc<Self>) -> Waiting {
        self.depth.increment(1.0);
        Waiting { since: Instant::now(), of: Arc::clone(self) }
    }

    /// It was looked at.
    pub fn done(&self, took: Duration, is_retried: bool) {
        self.worked.record(took);
        if is_retried {
            self.retries.increment(1);
        }
    }
}

/// Counts for as long as it exists: also one in the mailbox of an actor that dies waits no more.
pub struct Waiting {
    since: Instant,
    of: Arc<Passes>,
}

impl Waiting {
    /// It is being looked at. Answers since when.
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
    fn an_object_waits_until_it_is_looked_at_or_given_up() {
        let figures = Metrics::default();
        let passes = Passes::of(&figures, "jobs");
        let (looked_at, given_up) = (passes.wait(), passes.wait());
        assert!(figures.says(r#"workqueue_depth{name="jobs"} 2"#));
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
            assert!(figures.says(line), "{line}\n{}", figures.text());
        }
    }
}
