//! What is counted of the scheduler's work, under kube-scheduler's names.
//!
//! Called by the scheduler's actor. Without one, as on a server that leads no more, no pod is shown as waiting.

use std::time::Instant;

use metrics::{Counter, Gauge, Histogram};
use phalanx_sys::metrics::Metrics;

use super::actor::SCHEDULER_NAME;
use super::queue::Queue;

/// See the module.
pub struct Attempts {
    /// A pod was bound.
    pub scheduled: Outcome,
    /// It fits nowhere.
    pub unschedulable: Outcome,
    /// It has a place, and the binding failed.
    pub error: Outcome,
    active: Gauge,
    backoff: Gauge,
    waiting: Gauge,
    preemptions: Counter,
    victims: Histogram,
}

/// Of the attempts that ended in the same way.
pub struct Outcome {
    count: Counter,
    took: Histogram,
}

impl Attempts {
    pub fn of(figures: &Metrics) -> Attempts {
        let outcome = |result: &'static str| Outcome {
            count: metrics::counter!("scheduler_schedule_attempts_total", "profile" => SCHEDULER_NAME, "result" => result),
            took: metrics::histogram!(
                "scheduler_scheduling_attempt_duration_seconds", "profile" => SCHEDULER_NAME, "result" => result
            ),
        };
        let pending = |queue: &'static str| metrics::gauge!("scheduler_pending_pods", "queue" => queue);
        figures.record(|| {
            metrics::describe_counter!(
                "scheduler_schedule_attempts_total",
                "Attempts to schedule pods, by their result"
            );
            metrics::describe_histogram!(
                "scheduler_scheduling_attempt_duration_seconds",
                "How long an attempt took, with the binding"
            );
            metrics::describe_gauge!("scheduler_pending_pods", "Pods that wait for a node, by queue");
            metrics::describe_counter!("scheduler_preemption_attempts_total", "Attempts to make room for a pod");
            metrics::describe_histogram!("scheduler_preemption_victims", "Pods that had to go for another one");
            Attempts {
                scheduled: outcome("scheduled"),
                unschedulable: outcome("unschedulable"),
                error: outcome("error"),
                active: pending("active"),
                backoff: pending("backoff"),
                waiting: pending("unschedulable"),
                preemptions: metrics::counter!("scheduler_preemption_attempts_total"),
                victims: metrics::histogram!("scheduler_preemption_victims"),
            }
        })
    }

    /// Who waits now.
    pub fn pending(&self, queue: &Queue) {
        let (backoff, unschedulable) = (queue.backoff_len(), queue.unschedulable_len());
        self.show(queue.len().saturating_sub(backoff + unschedulable), backoff, unschedulable);
    }

    /// So many pods are to go for another one.
    pub fn preempts(&self, victims: usize) {
        self.preemptions.increment(1);
        self.victims.record(victims as f64);
    }

    fn show(&self, active: usize, backoff: usize, unschedulable: usize) {
        self.active.set(active as f64);
        self.backoff.set(backoff as f64);
        self.waiting.set(unschedulable as f64);
    }
}

impl Outcome {
    /// Of an attempt that began then.
    pub fn count(&self, began: Instant) {
        self.count.increment(1);
        self.took.record(began.elapsed());
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        self.show(0, 0, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_counted_by_their_result_and_nobody_waits_without_a_scheduler() {
        let figures = Metrics::default();
        let attempts = Attempts::of(&figures);
        attempts.scheduled.count(Instant::now());
        attempts.preempts(3);
        attempts.show(2, 0, 1);
        for line in [
            r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="scheduled"} 1"#,
            r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="error"} 0"#,
            r#"scheduler_pending_pods{queue="unschedulable"} 1"#,
            "scheduler_preemption_victims_sum 3",
        ] {
            assert!(figures.says(line), "{line}\n{}", figures.text());
        }
        drop(attempts);
        assert!(figures.says(r#"scheduler_pending_pods{queue="unschedulable"} 0"#));
    }
}
