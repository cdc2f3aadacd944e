//! The table of kinds and their metrics, with functions for the metrics that are not plain fields.

use super::{Emitter, STATES, Told, number_of, pods};
use crate::fields::{items, text};
use crate::quantity::Quantity;
use crate::replication::Record;
use crate::volume_data::{BACKUP_STATUS, BackupStatus, DATA_STATUS, DataState, DataStatus};
use crate::{Object, meta};

/// The prefix of node role labels.
const ROLE: &str = "node-role.kubernetes.io/";

/// All kinds that have metrics.
pub const KINDS: &[Told] = &[
    Told {
        group: "",
        version: "v1",
        plural: "pods",
        label: "pod",
        counts: &[],
        known: &[
            ("kube_pod_created", "/metadata/creationTimestamp"),
            ("kube_pod_deletion_timestamp", "/metadata/deletionTimestamp"),
            ("kube_pod_start_time", "/status/startTime"),
        ],
        more: pods::emit,
    },
    Told {
        group: "",
        version: "v1",
        plural: "nodes",
        label: "node",
        counts: &[("kube_node_spec_unschedulable", "/spec/unschedulable")],
        known: &[("kube_node_created", "/metadata/creationTimestamp")],
        more: node,
    },
    Told {
        group: "",
        version: "v1",
        plural: "namespaces",
        label: "namespace",
        counts: &[],
        known: &[("kube_namespace_created", "/metadata/creationTimestamp")],
        more: |emitter, namespace| {
            let phase = text(&namespace["status"], "phase");
            emitter.one_of("kube_namespace_status_phase", &[], "phase", &["Active", "Terminating"], phase);
        },
    },
    Told {
        group: "",
        version: "v1",
        plural: "services",
        label: "service",
        counts: &[],
        known: &[("kube_service_created", "/metadata/creationTimestamp")],
        more: |emitter, service| {
            let spec = &service["spec"];
            let address = &service["status"]["loadBalancer"]["ingress"][0];
            let labels = [
                ("cluster_ip", text(spec, "clusterIP")),
                ("external_name", text(spec, "externalName")),
                ("load_balancer_ip", text(address, "ip")),
            ];
            emitter.fact("kube_service_info", &labels);
            emitter.fact("kube_service_spec_type", &[("type", text(spec, "type"))]);
        },
    },
    Told {
        group: "",
        version: "v1",
        plural: "persistentvolumeclaims",
        label: "persistentvolumeclaim",
        counts: &[],
        known: &[("kube_persistentvolumeclaim_created", "/metadata/creationTimestamp")],
        more: claim,
    },
    Told {
        group: "",
        version: "v1",
        plural: "persistentvolumes",
        label: "persistentvolume",
        counts: &[],
        known: &[("kube_persistentvolume_created", "/metadata/creationTimestamp")],
        more: volume,
    },
    Told {
        group: "",
        version: "v1",
        plural: "resourcequotas",
        label: "resourcequota",
        counts: &[],
        known: &[("kube_resourcequota_created", "/metadata/creationTimestamp")],
        more: |emitter, quota| {
            for kind in ["hard", "used"] {
                for (resource, amount) in quota["status"][kind].as_object().into_iter().flatten() {
                    if let Ok(amount) = Quantity::from_value(amount) {
                        let labels = [("resource", resource.as_str()), ("type", kind)];
                        emitter.emit("kube_resourcequota", &labels, amount.milli() as f64 / 1e3);
                    }
                }
            }
        },
    },
    Told {
        group: "apps",
        version: "v1",
        plural: "deployments",
        label: "deployment",
        counts: &[
            ("kube_deployment_metadata_generation", "/metadata/generation"),
            ("kube_deployment_spec_paused", "/spec/paused"),
            ("kube_deployment_spec_replicas", "/spec/replicas"),
            ("kube_deployment_status_observed_generation", "/status/observedGeneration"),
            ("kube_deployment_status_replicas", "/status/replicas"),
            ("kube_deployment_status_replicas_available", "/status/availableReplicas"),
            ("kube_deployment_status_replicas_ready", "/status/readyReplicas"),
            ("kube_deployment_status_replicas_unavailable", "/status/unavailableReplicas"),
            ("kube_deployment_status_replicas_updated", "/status/updatedReplicas"),
        ],
        known: &[("kube_deployment_created", "/metadata/creationTimestamp")],
        more: |emitter, deployment| {
            for condition in items(&deployment["status"]["conditions"]) {
                let labels = [("reason", text(condition, "reason")), ("condition", text(condition, "type"))];
                let status = text(condition, "status");
                emitter.one_of("kube_deployment_status_condition", &labels, "status", &STATES, status);
            }
        },
    },
    Told {
        group: "apps",
        version: "v1",
        plural: "replicasets",
        label: "replicaset",
        counts: &[
            ("kube_replicaset_metadata_generation", "/metadata/generation"),
            ("kube_replicaset_spec_replicas", "/spec/replicas"),
            ("kube_replicaset_status_fully_labeled_replicas", "/status/fullyLabeledReplicas"),
            ("kube_replicaset_status_observed_generation", "/status/observedGeneration"),
            ("kube_replicaset_status_ready_replicas", "/status/readyReplicas"),
            ("kube_replicaset_status_replicas", "/status/replicas"),
        ],
        known: &[("kube_replicaset_created", "/metadata/creationTimestamp")],
        more: |emitter, set| emitter.owners("kube_replicaset_owner", set),
    },
    Told {
        group: "apps",
        version: "v1",
        plural: "statefulsets",
        label: "statefulset",
        counts: &[
            ("kube_statefulset_metadata_generation", "/metadata/generation"),
            ("kube_statefulset_replicas", "/spec/replicas"),
            ("kube_statefulset_status_observed_generation", "/status/observedGeneration"),
            ("kube_statefulset_status_replicas", "/status/replicas"),
            ("kube_statefulset_status_replicas_available", "/status/availableReplicas"),
            ("kube_statefulset_status_replicas_current", "/status/currentReplicas"),
            ("kube_statefulset_status_replicas_ready", "/status/readyReplicas"),
            ("kube_statefulset_status_replicas_updated", "/status/updatedReplicas"),
        ],
        known: &[("kube_statefulset_created", "/metadata/creationTimestamp")],
        more: |emitter, set| {
            let status = &set["status"];
            let [current, update] = ["currentRevision", "updateRevision"].map(|field| text(status, field));
            emitter.fact("kube_statefulset_status_current_revision", &[("revision", current)]);
            emitter.fact("kube_statefulset_status_update_revision", &[("revision", update)]);
        },
    },
    Told {
        group: "apps",
        version: "v1",
        plural: "daemonsets",
        label: "daemonset",
        counts: &[
            ("kube_daemonset_metadata_generation", "/metadata/generation"),
            ("kube_daemonset_status_current_number_scheduled", "/status/currentNumberScheduled"),
            ("kube_daemonset_status_desired_number_scheduled", "/status/desiredNumberScheduled"),
            ("kube_daemonset_status_number_available", "/status/numberAvailable"),
            ("kube_daemonset_status_number_misscheduled", "/status/numberMisscheduled"),
            ("kube_daemonset_status_number_ready", "/status/numberReady"),
            ("kube_daemonset_status_number_unavailable", "/status/numberUnavailable"),
            ("kube_daemonset_status_observed_generation", "/status/observedGeneration"),
            ("kube_daemonset_status_updated_number_scheduled", "/status/updatedNumberScheduled"),
        ],
        known: &[("kube_daemonset_created", "/metadata/creationTimestamp")],
        more: |_, _| {},
    },
    Told {
        group: "batch",
        version: "v1",
        plural: "jobs",
        label: "job_name",
        counts: &[("kube_job_status_active", "/status/active"), ("kube_job_status_succeeded", "/status/succeeded")],
        known: &[
            ("kube_job_created", "/metadata/creationTimestamp"),
            ("kube_job_spec_active_deadline_seconds", "/spec/activeDeadlineSeconds"),
            ("kube_job_spec_completions", "/spec/completions"),
            ("kube_job_spec_parallelism", "/spec/parallelism"),
            ("kube_job_status_completion_time", "/status/completionTime"),
            ("kube_job_status_start_time", "/status/startTime"),
        ],
        more: job,
    },
    Told {
        group: "batch",
        version: "v1",
        plural: "cronjobs",
        label: "cronjob",
        counts: &[("kube_cronjob_spec_suspend", "/spec/suspend")],
        known: &[
            ("kube_cronjob_created", "/metadata/creationTimestamp"),
            ("kube_cronjob_spec_starting_deadline_seconds", "/spec/startingDeadlineSeconds"),
            ("kube_cronjob_status_last_schedule_time", "/status/lastScheduleTime"),
            ("kube_cronjob_status_last_successful_time", "/status/lastSuccessfulTime"),
        ],
        more: |emitter, job| {
            let spec = &job["spec"];
            let labels = [
                ("schedule", text(spec, "schedule")),
                ("concurrency_policy", text(spec, "concurrencyPolicy")),
                ("timezone", text(spec, "timeZone")),
            ];
            emitter.fact("kube_cronjob_info", &labels);
            emitter.emit("kube_cronjob_status_active", &[], items(&job["status"]["active"]).len() as f64);
        },
    },
    Told {
        group: "autoscaling",
        version: "v2",
        plural: "horizontalpodautoscalers",
        label: "horizontalpodautoscaler",
        counts: &[
            ("kube_horizontalpodautoscaler_metadata_generation", "/metadata/generation"),
            ("kube_horizontalpodautoscaler_spec_max_replicas", "/spec/maxReplicas"),
            ("kube_horizontalpodautoscaler_status_current_replicas", "/status/currentReplicas"),
            ("kube_horizontalpodautoscaler_status_desired_replicas", "/status/desiredReplicas"),
        ],
        known: &[("kube_horizontalpodautoscaler_spec_min_replicas", "/spec/minReplicas")],
        more: |emitter, scaler| {
            let target = &scaler["spec"]["scaleTargetRef"];
            let labels = [
                ("scaletargetref_api_version", text(target, "apiVersion")),
                ("scaletargetref_kind", text(target, "kind")),
                ("scaletargetref_name", text(target, "name")),
            ];
            emitter.fact("kube_horizontalpodautoscaler_info", &labels);
            emitter.conditions("kube_horizontalpodautoscaler_status_condition", scaler);
        },
    },
    Told {
        group: "policy",
        version: "v1",
        plural: "poddisruptionbudgets",
        label: "poddisruptionbudget",
        counts: &[
            ("kube_poddisruptionbudget_status_current_healthy", "/status/currentHealthy"),
            ("kube_poddisruptionbudget_status_desired_healthy", "/status/desiredHealthy"),
            ("kube_poddisruptionbudget_status_expected_pods", "/status/expectedPods"),
            ("kube_poddisruptionbudget_status_observed_generation", "/status/observedGeneration"),
            ("kube_poddisruptionbudget_status_pod_disruptions_allowed", "/status/disruptionsAllowed"),
        ],
        known: &[("kube_poddisruptionbudget_created", "/metadata/creationTimestamp")],
        more: |_, _| {},
    },
];

fn node(emitter: &mut Emitter<'_>, node: &Object) {
    let (spec, status) = (&node["spec"], &node["status"]);
    let info = &status["nodeInfo"];
    let inner = items(&status["addresses"]).iter().find(|address| address["type"] == "InternalIP");
    let labels = [
        ("kernel_version", text(info, "kernelVersion")),
        ("os_image", text(info, "osImage")),
        ("container_runtime_version", text(info, "containerRuntimeVersion")),
        ("kubelet_version", text(info, "kubeletVersion")),
        ("kubeproxy_version", text(info, "kubeProxyVersion")),
        ("provider_id", text(spec, "providerID")),
        ("pod_cidr", text(spec, "podCIDR")),
        ("system_uuid", text(info, "systemUUID")),
        ("internal_ip", inner.map_or("", |address| text(address, "address"))),
    ];
    emitter.fact("kube_node_info", &labels);
    for role in meta::labels(node).into_iter().flat_map(|labels| labels.keys()) {
        if let Some(role) = role.strip_prefix(ROLE) {
            emitter.fact("kube_node_role", &[("role", role)]);
        }
    }
    for taint in items(&spec["taints"]) {
        let labels = ["key", "value", "effect"].map(|field| (field, text(taint, field)));
        emitter.fact("kube_node_spec_taint", &labels);
    }
    emitter.conditions("kube_node_status_condition", node);
    emitter.amounts("kube_node_status_allocatable", &[], &status["allocatable"]);
    emitter.amounts("kube_node_status_capacity", &[], &status["capacity"]);
}

fn claim(emitter: &mut Emitter<'_>, claim: &Object) {
    let (spec, phases) = (&claim["spec"], ["Pending", "Bound", "Lost"]);
    let labels = [
        ("storageclass", text(spec, "storageClassName")),
        ("volumename", text(spec, "volumeName")),
        ("volumemode", text(spec, "volumeMode")),
    ];
    emitter.fact("kube_persistentvolumeclaim_info", &labels);
    for mode in items(&spec["accessModes"]) {
        let mode = mode.as_str().unwrap_or_default();
        emitter.fact("kube_persistentvolumeclaim_access_mode", &[("access_mode", mode)]);
    }
    if let Ok(asked) = Quantity::from_value(&spec["resources"]["requests"]["storage"]) {
        emitter.emit("kube_persistentvolumeclaim_resource_requests_storage_bytes", &[], asked.value() as f64);
    }
    let phase = text(&claim["status"], "phase");
    emitter.one_of("kube_persistentvolumeclaim_status_phase", &[], "phase", &phases, phase);
    claim_data(emitter, claim);
}

/// A claim without a backup has the time 0, so that an alert on the age of backups also finds it.
fn claim_data(emitter: &mut Emitter<'_>, claim: &Object) {
    let annotation = |key: &str| meta::annotation(claim, key).unwrap_or_default();

    let backup: BackupStatus = serde_json::from_str(annotation(BACKUP_STATUS)).unwrap_or_default();
    emitter.emit("phalanx_volume_last_backup_timestamp_seconds", &[], backup.made_s as f64);
    emitter.emit("phalanx_volume_last_verified_timestamp_seconds", &[], backup.verified_s as f64);
    let has_failed = !backup.failure.is_empty() || !backup.broken.is_empty();
    emitter.emit("phalanx_volume_backup_failed", &[], number_of(has_failed));

    let data: Option<DataStatus> = serde_json::from_str(annotation(DATA_STATUS)).ok();
    let is_missing = data.is_some_and(|data| data.state == DataState::Missing);
    emitter.emit("phalanx_volume_data_missing", &[], number_of(is_missing));
}

fn volume(emitter: &mut Emitter<'_>, volume: &Object) {
    let (spec, phases) = (&volume["spec"], ["Pending", "Available", "Bound", "Released", "Failed"]);
    emitter.fact("kube_persistentvolume_info", &[("storageclass", text(spec, "storageClassName"))]);
    if let Ok(size) = Quantity::from_value(&spec["capacity"]["storage"]) {
        emitter.emit("kube_persistentvolume_capacity_bytes", &[], size.value() as f64);
    }
    let of = &spec["claimRef"];
    if of.is_object() {
        let labels = [("claim_namespace", text(of, "namespace")), ("name", text(of, "name"))];
        emitter.fact("kube_persistentvolume_claim_ref", &labels);
    }
    let phase = text(&volume["status"], "phase");
    emitter.one_of("kube_persistentvolume_status_phase", &[], "phase", &phases, phase);
    copies(emitter, volume);
}

/// The record does not know whether the primary's node is lost, so the label `node` lets an alert look that up.
fn copies(emitter: &mut Emitter<'_>, volume: &Object) {
    let Some(record) = Record::of_object(volume).filter(|record| !record.is_new() && !meta::is_terminating(volume))
    else {
        return;
    };
    let claim = &volume["spec"]["claimRef"];
    let labels = [
        ("namespace", text(claim, "namespace")),
        ("persistentvolumeclaim", text(claim, "name")),
        ("node", record.primary.node.as_str()),
    ];

    let primary = number_of(!record.is_in_doubt() && record.primary.problem.is_none());
    let standby = number_of(record.is_paired() && record.standby.problem.is_none());
    emitter.emit("phalanx_volume_current_copies", &labels, primary + standby);
    if let Some(since_s) = record.alone_since_s {
        emitter.emit("phalanx_volume_one_copy_since_timestamp_seconds", &labels, since_s as f64);
    }
}

fn job(emitter: &mut Emitter<'_>, job: &Object) {
    emitter.fact("kube_job_info", &[]);
    emitter.owners("kube_job_owner", job);
    let conditions = items(&job["status"]["conditions"]);
    let failed = conditions.iter().find(|condition| condition["type"] == "Failed");
    let reason = failed.map_or("", |condition| text(condition, "reason"));
    let count = job["status"]["failed"].as_f64().unwrap_or_default();
    emitter.emit("kube_job_status_failed", &[("reason", reason)], count);
    for condition in conditions {
        let name = match text(condition, "type") {
            "Complete" => "kube_job_complete",
            "Failed" => "kube_job_failed",
            _ => continue,
        };
        emitter.one_of(name, &[], "condition", &STATES, text(condition, "status"));
    }
}
