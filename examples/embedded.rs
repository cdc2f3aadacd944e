//! Runs a three-node cluster in this process, and shows that writes and watches continue after the leader is killed.
//!
//!     cargo run --example embedded

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx::k8s_openapi::api::core::v1::ConfigMap;
use phalanx::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx::{Cluster, Watch, WatchEvent};

fn settings(colour: &str) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta { name: Some("settings".into()), ..ObjectMeta::default() },
        data: Some(BTreeMap::from([("colour".into(), colour.into())])),
        ..ConfigMap::default()
    }
}

fn colour(map: &ConfigMap) -> Option<&str> {
    map.data.as_ref()?.get("colour").map(String::as_str)
}

/// Returns the next color from the watch, skipping the namespace's other ConfigMaps.
async fn next_colour(changes: &mut Watch<ConfigMap>) -> Result<String, Box<dyn std::error::Error>> {
    while let Some(event) = changes.next().await.transpose()? {
        if let WatchEvent::Added(map) | WatchEvent::Modified(map) = event
            && let Some(colour) = colour(&map)
        {
            return Ok(colour.to_owned());
        }
    }
    Err("the watch has ended".into())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::builder().nodes(3).start().await?;
    for node in cluster.nodes() {
        println!("{} serves {}", node.name, node.api_url.unwrap_or_default());
    }
    let mut changes = cluster.watch::<ConfigMap>("default").await?;
    cluster.apply(&settings("red")).await?;
    println!("watch event: {}", next_colour(&mut changes).await?);
    let leader = cluster.leader().await?;
    cluster.kill_node(&leader).await?;
    println!("{leader} was killed");

    // The other two nodes elect a new leader. The watch and the requests fail over automatically.
    cluster.apply(&settings("green")).await?;
    println!("{} is the new leader", cluster.leader().await?);
    println!("watch event: {}", next_colour(&mut changes).await?);
    cluster.start_node(&leader).await?;
    let is_green = |map: &ConfigMap| colour(map) == Some("green");
    let map = cluster.wait_for("default", "settings", is_green, Duration::from_secs(10)).await?;
    println!("stored: {:?}", map.data.unwrap_or_default());
    cluster.shutdown().await?;
    Ok(())
}
