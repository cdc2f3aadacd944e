//! Container and pod metrics, under the kubelet's metric names.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metrics::{Counter, Histogram};
use phalanx_sys::metrics::Metrics;

use super::Agent;
use super::container::Part;

const STARTED: &str = "kubelet_started_containers_total";
const ERRORS: &str = "kubelet_started_containers_errors_total";
const RESTARTED: &str = "phalanx_container_restarts_total";
const USER_NAMESPACED: &str = "kubelet_started_user_namespaced_pods_total";
const USER_NAMESPACED_ERRORS: &str = "kubelet_started_user_namespaced_pods_errors_total";
/// Dashboards discover kubelets by this metric.
const OPERATIONS: &str = "kubelet_runtime_operations_total";
const OPERATION_ERRORS: &str = "kubelet_runtime_operations_errors_total";
const OPERATION_DURATION: &str = "kubelet_runtime_operations_duration_seconds";
const POD_START_DURATION: &str = "kubelet_pod_start_duration_seconds";

/// The metrics of one type of runtime operation.
pub(crate) struct Operation {
    count: Counter,
    errors: Counter,
    took: Histogram,
}

impl Operation {
    /// `name` is the kubelet's name for the operation type.
    fn of(name: &'static str) -> Self {
        Self {
            count: metrics::counter!(OPERATIONS, "operation_type" => name),
            errors: metrics::counter!(OPERATION_ERRORS, "operation_type" => name),
            took: metrics::histogram!(OPERATION_DURATION, "operation_type" => name),
        }
    }

    /// Records a finished operation.
    pub(crate) fn ended(&self, took: Duration, is_done: bool) {
        self.count.increment(1);
        self.errors.increment(u64::from(!is_done));
        self.took.record(took);
    }
}

/// The counters and histograms of the agent's containers and pods.
pub(crate) struct Counts {
    /// Started containers, and start errors.
    main: [Counter; 2],
    init: [Counter; 2],
    ephemeral: [Counter; 2],
    restarted: Counter,
    user_namespaced: Counter,
    user_namespaced_errors: Counter,
    pub(crate) run_sandbox: Operation,
    #[cfg_attr(not(feature = "containers"), expect(dead_code, reason = "the metrics are the same in every build"))]
    pub(crate) pull_image: Operation,
    pub(crate) start_container: Operation,
    /// The time from the node first seeing a pod until it runs.
    pub(crate) pod_started: Histogram,
}

impl Counts {
    pub(crate) fn of(registry: &Metrics) -> Self {
        let of_type =
            |name: &'static str| [STARTED, ERRORS].map(|counted| metrics::counter!(counted, "container_type" => name));
        registry.record(|| {
            metrics::describe_counter!(STARTED, "Containers that were started");
            metrics::describe_counter!(ERRORS, "Containers whose program could not be started");
            metrics::describe_counter!(RESTARTED, "Containers that were restarted");
            metrics::describe_counter!(USER_NAMESPACED, "Attempts to start a pod with a user namespace");
            metrics::describe_counter!(USER_NAMESPACED_ERRORS, "Failed attempts to start a pod with a user namespace");
            metrics::describe_counter!(OPERATIONS, "Runtime operations");
            metrics::describe_counter!(OPERATION_ERRORS, "Runtime operations that failed");
            metrics::describe_histogram!(OPERATION_DURATION, "Duration of runtime operations");
            metrics::describe_histogram!(POD_START_DURATION, "Time from a node first seeing a pod until the pod runs");
            Self {
                main: of_type("container"),
                init: of_type("init_container"),
                ephemeral: of_type("ephemeral_container"),
                restarted: metrics::counter!(RESTARTED),
                user_namespaced: metrics::counter!(USER_NAMESPACED),
                user_namespaced_errors: metrics::counter!(USER_NAMESPACED_ERRORS),
                run_sandbox: Operation::of("run_podsandbox"),
                pull_image: Operation::of("pull_image"),
                start_container: Operation::of("start_container"),
                pod_started: metrics::histogram!(POD_START_DURATION),
            }
        })
    }

    fn of_part(&self, part: Part) -> &[Counter; 2] {
        match part {
            Part::Main => &self.main,
            Part::Init | Part::Sidecar => &self.init,
            Part::Ephemeral => &self.ephemeral,
        }
    }

    /// Records a container start. `attempt` is 0 for the first run.
    pub(crate) fn started(&self, part: Part, attempt: u32) {
        self.of_part(part)[0].increment(1);
        if attempt > 0 {
            self.restarted.increment(1);
        }
    }

    /// Records that a container's program could not be started.
    pub(crate) fn failed(&self, part: Part) {
        self.of_part(part)[1].increment(1);
    }
}

/// The start of a pod with `hostUsers: false`. It fails at most once: with its sandbox, or with a container.
#[derive(Default)]
pub(crate) struct UserNamespacedStart {
    can_fail: AtomicBool,
}

impl UserNamespacedStart {
    /// Records an attempt to create the sandbox.
    pub(crate) fn began(&self, counts: &Counts, has_sandbox: bool) {
        counts.user_namespaced.increment(1);
        counts.user_namespaced_errors.increment(u64::from(!has_sandbox));
        self.can_fail.store(has_sandbox, Ordering::Relaxed);
    }

    /// Records that a container's first start failed. Does nothing for other pods.
    pub(crate) fn failed(&self, counts: &Counts) {
        counts.user_namespaced_errors.increment(u64::from(self.can_fail.swap(false, Ordering::Relaxed)));
    }
}

impl Agent {
    /// Records the current gauges with the `metrics` crate. Call it before each scrape.
    pub fn record_metrics(&self) {
        let running: Vec<String> = self.running_containers.running().into_iter().map(|((uid, _), _)| uid).collect();
        let node = self.config.node.clone();
        metrics::gauge!(description: "Always 1; its label is the node's name", "kubelet_node_name", "node" => node)
            .set(1.0);
        metrics::gauge!(description: "Pods that are assigned to the node", "kubelet_desired_pods")
            .set(self.assignments.all().len() as f64);
        metrics::gauge!(description: "Running containers", "kubelet_running_containers", "container_state" => "running")
            .set(running.len() as f64);
        metrics::gauge!(description: "Pods with a running container", "kubelet_running_pods")
            .set(running.into_iter().collect::<BTreeSet<String>>().len() as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starts_are_counted_by_container_type() {
        let registry = Metrics::default();
        let counts = Counts::of(&registry);
        counts.started(Part::Main, 0);
        counts.started(Part::Main, 1);
        counts.started(Part::Sidecar, 0);
        counts.failed(Part::Ephemeral);
        counts.start_container.ended(Duration::from_millis(3), true);
        counts.start_container.ended(Duration::from_millis(3), false);
        UserNamespacedStart::default().began(&counts, true);
        UserNamespacedStart::default().began(&counts, false);
        for line in [
            "kubelet_started_user_namespaced_pods_total 2",
            "kubelet_started_user_namespaced_pods_errors_total 1",
            r#"kubelet_runtime_operations_total{operation_type="start_container"} 2"#,
            r#"kubelet_runtime_operations_errors_total{operation_type="start_container"} 1"#,
            r#"kubelet_runtime_operations_duration_seconds_count{operation_type="start_container"} 2"#,
            r#"kubelet_runtime_operations_total{operation_type="pull_image"} 0"#,
            r#"kubelet_started_containers_total{container_type="container"} 2"#,
            r#"kubelet_started_containers_total{container_type="init_container"} 1"#,
            r#"kubelet_started_containers_errors_total{container_type="ephemeral_container"} 1"#,
            "phalanx_container_restarts_total 1",
        ] {
            assert!(registry.says(line), "{line}\n{}", registry.text());
        }
    }

    #[test]
    fn a_failed_container_fails_the_start_of_a_pod_with_a_user_namespace_once() {
        let registry = Metrics::default();
        let counts = Counts::of(&registry);
        UserNamespacedStart::default().failed(&counts);

        let start = UserNamespacedStart::default();
        start.began(&counts, true);
        start.failed(&counts);
        start.failed(&counts);

        assert!(registry.says("kubelet_started_user_namespaced_pods_errors_total 1"), "{}", registry.text());
    }
}
