//! The calls of a `Cluster` with three nodes.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use phalanx::k8s_openapi::api::apps::v1::Deployment;
use phalanx::k8s_openapi::api::core::v1::{ConfigMap, Pod};
use phalanx::kube::ResourceExt;
use phalanx::{Cluster, LogOptions};

use crate::inputs::{Inputs, SELECTOR};
use crate::timings::Timings;
use crate::timings::Work::{All, One, Timers};
use crate::{Result, app, entities};

const NAMESPACE: &str = "default";
const TIMEOUT: Duration = Duration::from_secs(120);

pub async fn measure(inputs: &Inputs, timings: &mut Timings) -> Result {
    let start = Cluster::builder().nodes(3).app(app::app(inputs)).start();
    let cluster = timings.once("ClusterBuilder::start", Timers, start).await?;
    timings.once("Cluster::wait_for, all tasks", All, until_ready(&cluster, inputs)).await?;

    measure_writes(&cluster, inputs, timings).await?;
    measure_reads(&cluster, inputs, timings).await?;
    measure_deletions(&cluster, inputs, timings).await?;
    measure_logs(&cluster, timings).await?;
    entities::measure_calls(&cluster.actors("n1")?, inputs, timings).await?;
    entities::measure_operator(&cluster.operator(), inputs, timings).await?;
    entities::measure_backup(&cluster.operator(), "n1", timings).await?;

    timings.once("Cluster::advance_clock, all alarms", All, cluster.advance_clock(app::ALARM_DELAY)).await?;
    measure_faults(&cluster, inputs, timings).await?;
    timings.once("Cluster::shutdown", All, cluster.shutdown()).await
}

async fn until_ready(cluster: &Cluster, inputs: &Inputs) -> Result {
    let wanted = Some(inputs.replicas.cast_signed());
    let is_ready = |found: &Deployment| found.status.as_ref().is_some_and(|status| status.ready_replicas == wanted);
    cluster.wait_for(NAMESPACE, app::WORKER, is_ready, TIMEOUT).await?;
    Ok(())
}

async fn measure_writes(cluster: &Cluster, inputs: &Inputs, timings: &mut Timings) -> Result {
    let manifest = inputs.manifest()?;
    timings.once("Cluster::apply_yaml", All, cluster.apply_yaml(&manifest)).await?;
    timings.once("Cluster::apply_yaml, unchanged", All, cluster.apply_yaml(&manifest)).await?;

    let change = async |run: usize| cluster.apply(&ConfigMap { data: None, ..inputs.config_maps[run].clone() }).await;
    timings.repeat("Cluster::apply", One, change).await
}

async fn measure_reads(cluster: &Cluster, inputs: &Inputs, timings: &mut Timings) -> Result {
    let name = |run: usize| inputs.config_maps[run].name_any();
    timings.repeat("Cluster::get", One, async |run| cluster.get::<ConfigMap>(NAMESPACE, &name(run)).await).await?;
    timings.repeat("Cluster::list", All, async |_| cluster.list::<ConfigMap>(NAMESPACE).await).await?;
    timings.repeat("Cluster::select", All, async |_| cluster.select::<ConfigMap>(NAMESPACE, SELECTOR).await).await?;

    let watch = async |_| {
        let events = cluster.watch::<ConfigMap>(NAMESPACE).await?;
        events.take(inputs.config_maps.len()).try_collect::<Vec<_>>().await
    };
    timings.repeat("Cluster::watch, all objects", All, watch).await?;
    let watch_selected = async |_| cluster.watch_selected::<ConfigMap>(NAMESPACE, SELECTOR).await?.try_next().await;
    timings.repeat("Cluster::watch_selected", All, watch_selected).await?;
    let exists = async |run| cluster.wait_for(NAMESPACE, &name(run), |_: &ConfigMap| true, TIMEOUT).await;
    timings.repeat("Cluster::wait_for", One, exists).await?;

    timings.repeat("Cluster::client", One, async |_| cluster.client().await).await?;
    timings.repeat("Cluster::tree", All, async |_| Result::Ok(cluster.tree())).await
}

async fn measure_logs(cluster: &Cluster, timings: &mut Timings) -> Result {
    let name = app::WRITER;
    let spec = format!("{{restartPolicy: Never, containers: [{{name: {name}, image: task/{name}}}]}}");
    cluster.apply_yaml(&format!("{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {spec}}}")).await?;
    let has_ended = |pod: &Pod| pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Succeeded"));
    cluster.wait_for(NAMESPACE, name, has_ended, TIMEOUT).await?;

    timings.repeat("Cluster::logs", All, async |_| cluster.logs(NAMESPACE, name, &LogOptions::default()).await).await
}

async fn measure_faults(cluster: &Cluster, inputs: &Inputs, timings: &mut Timings) -> Result {
    let leader = cluster.leader().await?;
    timings.once("Cluster::stop_node", All, cluster.stop_node(&leader)).await?;
    timings.once("Cluster::start_node", All, cluster.start_node(&leader)).await?;
    until_ready(cluster, inputs).await?;

    let leader = cluster.leader().await?;
    timings.once("Cluster::unplug_node", All, cluster.unplug_node(&leader)).await?;
    timings.once("Cluster::leader, after that", Timers, cluster.leader()).await?;
    timings.once("Cluster::kill_node", All, cluster.kill_node(&leader)).await?;
    cluster.start_node(&leader).await?;
    until_ready(cluster, inputs).await
}

async fn measure_deletions(cluster: &Cluster, inputs: &Inputs, timings: &mut Timings) -> Result {
    let name = |run: usize| inputs.config_maps[run].name_any();
    timings
        .repeat("Cluster::delete", One, async |run| cluster.delete::<ConfigMap>(NAMESPACE, &name(run)).await)
        .await?;

    let is_gone = async |run| cluster.wait_gone::<ConfigMap>(NAMESPACE, &name(run), TIMEOUT).await;
    timings.repeat("Cluster::wait_gone", One, is_gone).await
}
