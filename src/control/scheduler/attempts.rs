//! The scheduler's metrics, under kube-scheduler's names.
//!
//! Used by the scheduler's actor. Without one, as on a server that has stopped leading, no pod is reported as pending.

use std::time::Instant;

use metrics::{Counter, Gauge, Histogram};
use phalanx_sys::metrics::Metrics;

use super::actor::SCHEDULER_NAME;
use super::queue::Queue;

/// The metrics of scheduling attempts.
pub struct Attempts {
    /// A pod was bound.
    pub scheduled: Outcome,
    /// A pod fit nowhere.
    pub unschedulable: Outcome,
    /// A pod was placed, but its binding failed.
    pub error: Outcome,
    active: Gauge,
    backoff: Gauge,
    waiting: Gauge,
    preemptions: Counter,
    victims: Histogram,
}

/// The metrics of the attempts with one result.
pub struct Outcome {
    count: Counter,
    took: Histogram,
}

impl Attempts {
    pub fn of(collector: &Metrics) -> Attempts {
        let outcome = |result: &'static str| Outcome {
            count: metrics::counter!("scheduler_schedule_attempts_total", "profile" => SCHEDULER_NAME, "result" => result),
            took: metrics::histogram!(
                "scheduler_scheduling_attempt_duration_seconds", "profile" => SCHEDULER_NAME, "result" => result
            ),
        };
        let pending = |queue: &'static str| metrics::gauge!("scheduler_pending_pods", "queue" => queue);
        collector.record(|| {
            metrics::describe_counter!(
                "scheduler_schedule_attempts_total",
                "Attempts to schedule pods, by their result"
            );
            metrics::describe_histogram!(
                "scheduler_scheduling_attempt_duration_seconds",
                "Duration of a scheduling attempt, including the binding"
            );
            metrics::describe_gauge!("scheduler_pending_pods", "Pending pods, by queue");
            metrics::describe_counter!("scheduler_preemption_attempts_total", "Preemption attempts");
            metrics::describe_histogram!("scheduler_preemption_victims", "Pods that were evicted by a preemption");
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

    /// Records the current numbers of pending pods.
    pub fn pending(&self, queue: &Queue) {
        let (backoff, unschedulable) = (queue.backoff_len(), queue.unschedulable_len());
        self.show(queue.len().saturating_sub(backoff + unschedulable), backoff, unschedulable);
    }

    /// Records a preemption with this many victims.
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
    /// Records an attempt that started at `began`.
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
    fn attempts_are_counted_by_result_and_none_pending_without_scheduler() {
        let collector = Metrics::default();
        let attempts = Attempts::of(&collector);
        attempts.scheduled.count(Instant::now());
        attempts.preempts(3);
        attempts.show(2, 0, 1);
        for line in [
            r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="scheduled"} 1"#,
            r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="error"} 0"#,
            r#"scheduler_pending_pods{queue="unschedulable"} 1"#,
            "scheduler_preemption_victims_sum 3",
        ] {
            assert!(collector.says(line), "{line}\n{}", collector.text());
        }
        drop(attempts);
        assert!(collector.says(r#"scheduler_pending_pods{queue="unschedulable"} 0"#));
    }
}
