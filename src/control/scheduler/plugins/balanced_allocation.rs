//! Prefers nodes where CPU and memory would be used in similar proportions, so that neither is stranded.
//!
//! Applies only to pods whose profile enables it and that request CPU or memory. Other pods change no node's score, and
//! would all go to the same node.

use super::{Bearing, NodeIndex, Plugin, PodInfo, Snapshot};

pub const PLUGIN: Plugin = Plugin {
    name: "NodeResourcesBalancedAllocation",
    score: Some(score),
    weight: 0,
    bearing: |_, _| Bearing::Alone,
    ..Plugin::SILENT
};

fn score(snapshot: &Snapshot, pod: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    let asks = &pod.requests;
    if weight == 0 || (asks.cpu_milli, asks.memory_bytes) == (0, 0) {
        return;
    }
    let share = |taken: i64, all: i64| if taken >= all { 1.0 } else { taken as f64 / all as f64 };
    for (score, &node) in scores.iter_mut().zip(left) {
        let room = &snapshot.room[node as usize];
        let cpu = share(room.cpu_used_milli + asks.cpu_milli, room.cpu_milli);
        let memory = share(room.memory_used_bytes + asks.memory_bytes, room.memory_bytes);
        // Half of the difference is the distance of each from their mean.
        *score += weight * (100.0 - (cpu - memory).abs() * 50.0) as i64;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::tests::{cluster, info, node, pod};

    #[test]
    fn memory_heavy_pod_prefers_cpu_heavy_node() {
        let asking = |name: &str, cpu: &str, memory: &str| {
            let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
            info(&pod(name, json!({"containers": [{"name": "c", "resources": resources}]})))
        };
        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        snapshot.assume(&asking("computes", "3", "0"), 0);
        snapshot.assume(&asking("remembers", "0", "6Gi"), 1);
        let scores = |memory: &str, weight: i64| {
            let mut scores = [0, 0];
            score(&snapshot, &asking("p", "0", memory), weight, &[0, 1], &mut scores);
            scores
        };
        assert_eq!((scores("2Gi", 1), scores("2Gi", 0)), ([75, 50], [0, 0]));
        assert_eq!(scores("0", 1), [0, 0], "it asks for nothing");
    }
}
