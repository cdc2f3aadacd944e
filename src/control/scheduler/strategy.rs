//! Scores nodes by their utilization: the `scoringStrategy` of Kubernetes' plugin `NodeResourcesFit`.
//!
//! ```text
//!   each weighted resource: its utilization with the pod ──curve──▶ 0 to 100 ──mean──▶ the node's score
//! ```
//! Pure. CPU and memory count if a profile names no resources. Others, such as `nvidia.com/gpu`, count only for pods
//! that request them, so that those pods can fill such nodes one at a time. Used by [`super::plugins::node_resources`].

use std::sync::Arc;

use serde_json::Value;

use super::config_validation::{list, only};
use super::requests::PodInfo;
use super::state::{NodeIndex, Snapshot};

/// The maximum score of a curve's point, as in Kubernetes.
const POINT_SCORE_MAX: i64 = 10;
const WEIGHT_MAX: i64 = 100;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Strategy {
    curve: Curve,
    /// The scored resources and their weights.
    resources: Vec<(Arc<str>, i64)>,
}

/// A node's score as a function of a resource's utilization.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Curve {
    /// Lower utilization is better.
    LeastAllocated,
    /// Higher utilization is better, so nodes are filled one at a time.
    MostAllocated,
    /// Linear between these points: a utilization in percent, and its score from 0 to 100.
    Points(Vec<(i64, i64)>),
}

impl Default for Strategy {
    fn default() -> Strategy {
        let resources = ["cpu", "memory"].into_iter().map(|name| (Arc::<str>::from(name), 1));
        Strategy { curve: Curve::LeastAllocated, resources: resources.collect() }
    }
}

impl Strategy {
    /// # Errors
    /// A message that describes what is invalid.
    pub fn read(config: &Value) -> Result<Strategy, String> {
        only(config, &["type", "resources", "requestedToCapacityRatio"])?;
        let curve = match config["type"].as_str() {
            Some("LeastAllocated") => Curve::LeastAllocated,
            Some("MostAllocated") => Curve::MostAllocated,
            Some("RequestedToCapacityRatio") => Curve::Points(points(&config["requestedToCapacityRatio"]["shape"])?),
            _ => {
                let known = "LeastAllocated, MostAllocated or RequestedToCapacityRatio";
                return Err(format!("the type of a scoringStrategy must be {known}"));
            }
        };
        let named = list(config, "resources")?;
        if named.is_empty() {
            return Ok(Strategy { curve, ..Strategy::default() });
        }
        let resources = named.iter().map(|resource| {
            only(resource, &["name", "weight"])?;
            let name = resource["name"].as_str().filter(|name| !name.is_empty());
            let weight = if resource["weight"].is_null() { Some(1) } else { resource["weight"].as_i64() };
            match (name, weight) {
                (Some(name), Some(weight @ 1..=WEIGHT_MAX)) => Ok((Arc::<str>::from(name), weight)),
                _ => Err(format!("each resource must have a name and a weight of 1 to {WEIGHT_MAX}: {resource}")),
            }
        });
        Ok(Strategy { curve, resources: resources.collect::<Result<_, String>>()? })
    }

    /// A node's score, from 0 to 100.
    pub fn score(&self, snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex) -> i64 {
        let (mut sum, mut weights) = (0, 0);
        for (name, weight) in &self.resources {
            let Some((taken, all)) = share(snapshot, pod, node, name).filter(|(_, all)| *all > 0) else { continue };
            let score = self.curve.at(taken, all);
            // As in Kubernetes, a resource that scores 0 on a custom curve is left out of the mean.
            if score > 0 || !matches!(self.curve, Curve::Points(_)) {
                sum += score * weight;
                weights += weight;
            }
        }
        if weights == 0 { 0 } else { sum / weights }
    }
}

/// A resource's usage with the pod on that node, and its capacity. `None` for a resource that the pod does not request.
fn share(snapshot: &Snapshot, pod: &PodInfo, node: NodeIndex, resource: &str) -> Option<(i64, i64)> {
    let (room, asks) = (&snapshot.room[node as usize], &pod.requests);
    match resource {
        "cpu" => Some((room.scored_cpu_used_milli + asks.scored_cpu_milli, room.cpu_milli)),
        "memory" => Some((room.scored_memory_used_bytes + asks.scored_memory_bytes, room.memory_bytes)),
        _ => {
            let (_, asked) = asks.extended.iter().find(|(name, _)| &**name == resource)?;
            let (used, all) = snapshot.special[node as usize].amount(resource)?;
            Some((used + asked, all))
        }
    }
}

impl Curve {
    /// `all` is above 0.
    fn at(&self, taken: i64, all: i64) -> i64 {
        match self {
            Curve::LeastAllocated if taken >= all => 0,
            Curve::LeastAllocated => (all - taken) * 100 / all,
            // Pods without requests count with default values, so usage may exceed capacity.
            Curve::MostAllocated => taken.min(all) * 100 / all,
            Curve::Points(points) => between(points, taken.min(all) * 100 / all),
        }
    }
}

/// The score at a utilization in percent. It is constant before the first point and after the last.
fn between(points: &[(i64, i64)], percent: i64) -> i64 {
    let next = points.partition_point(|(share, _)| *share < percent);
    match (next.checked_sub(1).and_then(|before| points.get(before)), points.get(next)) {
        (Some((from, low)), Some((to, high))) => low + (high - low) * (percent - from) / (to - from),
        (Some((_, score)), None) | (None, Some((_, score))) => *score,
        (None, None) => 0,
    }
}

fn points(shape: &Value) -> Result<Vec<(i64, i64)>, String> {
    let listed = shape.as_array().map(Vec::as_slice).unwrap_or_default();
    let point = |point: &Value| {
        let share = point["utilization"].as_i64().filter(|share| (0..=100).contains(share))?;
        let score = point["score"].as_i64().filter(|score| (0..=POINT_SCORE_MAX).contains(score))?;
        Some((share, score * 100 / POINT_SCORE_MAX))
    };
    let points: Option<Vec<(i64, i64)>> = listed.iter().map(point).collect();
    let points = points.filter(|points| !points.is_empty() && points.is_sorted_by(|(one, _), (next, _)| one < next));
    points.ok_or_else(|| {
        let what = "requestedToCapacityRatio.shape must have points with a utilization that rises from 0 to 100";
        format!("{what}, and a score of 0 to {POINT_SCORE_MAX}")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::tests::{cluster, info, node, pod};

    #[test]
    fn curve_interpolates_linearly() {
        let shape =
            json!([{"utilization": 0, "score": 0}, {"utilization": 50, "score": 10}, {"utilization": 100, "score": 5}]);
        let points = points(&shape).unwrap();
        assert_eq!([0, 25, 50, 75, 100].map(|percent| between(&points, percent)), [0, 50, 100, 75, 50]);
        assert_eq!([0, 40, 100].map(|percent| between(&points[1..2], percent)), [100; 3]);
        assert_eq!([Curve::LeastAllocated, Curve::MostAllocated].map(|curve| curve.at(5, 4)), [0, 100]);
    }

    #[test]
    fn devices_count_for_pods_that_ask_for_them() {
        let with_gpus = |name: &str| {
            let mut node = node(name, "8", 9);
            node["status"]["allocatable"]["example.com/gpu"] = json!("4");
            node
        };
        let asking = |name: &str, gpus: &str| {
            let requests = json!({"requests": {"example.com/gpu": gpus, "cpu": "1"}});
            info(&pod(name, json!({"containers": [{"name": "c", "resources": requests}]})))
        };
        let mut snapshot = cluster(&[with_gpus("a"), with_gpus("b")]);
        snapshot.assume(&asking("first", "2"), 0);
        let strategy = |kind: &str| {
            let resources = json!([{"name": "example.com/gpu", "weight": 3}, {"name": "absent"}]);
            Strategy::read(&json!({"type": kind, "resources": resources})).unwrap()
        };
        let scores = |kind: &str, pod: &PodInfo| [0, 1].map(|node| strategy(kind).score(&snapshot, pod, node));
        assert_eq!(scores("MostAllocated", &asking("p", "1")), [75, 25]);
        assert_eq!(scores("LeastAllocated", &asking("p", "1")), [25, 75]);
        assert_eq!(scores("MostAllocated", &info(&pod("q", json!({})))), [0, 0], "nothing of it counts");
    }

    #[test]
    fn node_with_unbounded_devices_is_scored_like_others() {
        let mut endless = node("a", "8", 9);
        endless["status"]["allocatable"]["example.com/gpu"] = json!("7E");
        let requests = json!({"requests": {"example.com/gpu": "1"}});
        let pod = info(&pod("p", json!({"containers": [{"name": "c", "resources": requests}]})));
        let strategy = json!({"type": "LeastAllocated", "resources": [{"name": "example.com/gpu"}]});
        assert_eq!(Strategy::read(&strategy).unwrap().score(&cluster(&[endless]), &pod, 0), 99);
    }

    #[test]
    fn invalid_strategy_is_rejected() {
        for bad in [
            json!({"type": "Best"}),
            json!({"type": "MostAllocated", "resources": [{"weight": 1}]}),
            json!({"type": "MostAllocated", "resources": [{"name": "cpu", "weight": 101}]}),
            json!({"type": "MostAllocated", "resources": [{"name": "cpu", "wieght": 5}]}),
            json!({"type": "MostAllocated", "resources": {"cpu": 5}}),
            json!({"type": "MostAllocated", "resource": []}),
            json!("MostAllocated"),
            json!({"type": "RequestedToCapacityRatio"}),
            json!({"type": "RequestedToCapacityRatio", "requestedToCapacityRatio": {"shape": [
                {"utilization": 50, "score": 1}, {"utilization": 50, "score": 2},
            ]}}),
        ] {
            assert!(Strategy::read(&bad).is_err(), "{bad}");
        }
    }
}
