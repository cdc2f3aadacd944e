//! The lifecycle of Jobs and CronJobs, with all controllers.

use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::Pod;
use phalanx_api::Patch;
use phalanx_objects::WriteOptions;
use serde_json::json;

use super::Cluster;
use crate::job::facts::{index_of, is_tracked, over};

impl Cluster {
    /// Marks a pod as succeeded.
    async fn succeed(&self, pod: &Pod) {
        let (name, status) = (pod.metadata.name.as_deref().unwrap(), json!({"status": {"phase": "Succeeded"}}));
        let (api, options) = (self.registry.api::<Pod>(), WriteOptions::default());
        api.patch(Some("default"), name, Some("status"), &Patch::Merge(status), &options).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_indexed_job_that_loses_a_pod_completes_each_index_once_and_is_deleted_in_time() {
    let cluster = Cluster::start(2).await;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "busybox"}]});
    let spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed", "template": {"spec": pod}});
    cluster.create::<Job>(json!({"metadata": {"name": "sum"}, "spec": spec})).await;
    let first = cluster.ready_pods(3).await;
    assert!(first.iter().all(is_tracked));
    let lost = first.iter().find(|pod| index_of(pod) == Some(1)).unwrap();
    cluster.delete::<Pod>(lost.metadata.name.as_deref().unwrap(), None).await;
    let replaced = |pods: &[Pod]| {
        pods.iter().any(|pod| index_of(pod) == Some(1) && pod.metadata.uid != lost.metadata.uid)
            && pods.iter().all(|pod| pod.metadata.uid != lost.metadata.uid)
    };
    cluster.until::<Pod>("the lost pod is replaced, and gone", replaced).await;
    for pod in cluster.ready_pods(3).await {
        cluster.succeed(&pod).await;
    }
    let jobs = cluster.until::<Job>("the job is complete", |jobs| jobs.iter().all(|job| over(job).is_some())).await;
    let status = jobs[0].status.clone().unwrap();
    assert_eq!((status.succeeded, status.failed, status.completed_indexes.as_deref()), (Some(3), Some(1), Some("0-2")));
    cluster.event("Completed", "Job completed").await;
    cluster.patch::<Job>("sum", json!({"spec": {"ttlSecondsAfterFinished": 0}})).await;
    cluster.until::<Job>("the job is gone", <[Job]>::is_empty).await;
    cluster.until::<Pod>("its pods are gone", <[Pod]>::is_empty).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cron_job_creates_a_job_on_schedule_and_tracks_it() {
    let cluster = Cluster::start(1).await;
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "busybox"}]});
    let spec = json!({"schedule": "@every 1s", "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": {"template": {"spec": pod}}}});
    cluster.create::<CronJob>(json!({"metadata": {"name": "tick"}, "spec": spec})).await;
    cluster.ready_pods(1).await;
    let knows = |crons: &[CronJob]| {
        let status = crons[0].status.as_ref();
        status.is_some_and(|status| status.active.is_some() && status.last_schedule_time.is_some())
    };
    cluster.until::<CronJob>("it knows its job", knows).await;
    cluster.event("SuccessfulCreate", "Created job tick-").await;
    cluster.stop().await;
}
