//! Prefers nodes that already have a pod's images.
//!
//! [`Images`] is the plugin's part of the snapshot: the largest images of each node, as it reports them. As in
//! Kubernetes, an image's score depends on its size and on how many nodes have it, so an image on a single node
//! attracts few pods. A node that keeps an image warm for such a pod gets a fixed bonus.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ContainerImage;
use phalanx_api::meta::WARM_PREFIX;

use super::{Bearing, NodeIndex, Plugin, PodInfo, Snapshot};

/// The bonus for a warm image. It outweighs small differences in load, but not the spreading of replicas.
const WARM_SCORE: i64 = 20;

const MIB: i64 = 1 << 20;
/// Smaller images are quick to pull anywhere, and do not count.
const LEAST_BYTES: i64 = 23 * MIB;
/// The size per container above which the score no longer grows.
const MOST_BYTES: i64 = 1000 * MIB;
/// The upper limit of a reported image size, so that no sum overflows.
const SIZE_MAX: i64 = 1 << 40;

pub const PLUGIN: Plugin = Plugin {
    name: "ImageLocality",
    prepare: Some(prepare),
    score: Some(score),
    bearing: |_, _| Bearing::Alone,
    ..Plugin::SILENT
};

/// Which node has which images.
#[derive(Debug, Default)]
pub struct Images {
    /// The size in bytes, by full image name and node.
    nodes: HashMap<Arc<str>, HashMap<NodeIndex, i64>>,
    on_node: HashMap<NodeIndex, Vec<(Arc<str>, i64)>>,
    /// The images of the last pod, for which the scores are cached. Pods of one template arrive consecutively.
    shown: Option<Arc<[String]>>,
    scores: Vec<i64>,
    /// The scores differ between nodes.
    is_drawn: bool,
}

/// Each name of each image, with its size in bytes.
fn listed(images: &[ContainerImage]) -> impl Iterator<Item = (&str, i64)> {
    images.iter().flat_map(|image| {
        let bytes = image.size_bytes.unwrap_or(0).clamp(0, SIZE_MAX);
        image.names.iter().flatten().map(move |name| (name.as_str(), bytes))
    })
}

impl Images {
    /// Sets a node's images. Returns whether they changed.
    pub fn set(&mut self, node: NodeIndex, images: &[ContainerImage]) -> bool {
        let known = self.on_node.entry(node).or_default();
        if known.iter().map(|(name, bytes)| (&**name, *bytes)).eq(listed(images)) {
            return false;
        }
        for (name, _) in known.drain(..) {
            if let Some(nodes) = self.nodes.get_mut(&name) {
                nodes.remove(&node);
                if nodes.is_empty() {
                    self.nodes.remove(&name);
                }
            }
        }
        for (name, bytes) in listed(images) {
            let name = self.nodes.get_key_value(name).map_or_else(|| Arc::from(name), |(name, _)| Arc::clone(name));
            self.nodes.entry(Arc::clone(&name)).or_default().insert(node, bytes);
            known.push((name, bytes));
        }
        self.shown = None;
        true
    }

    fn show(&mut self, images: &Arc<[String]>, nodes: usize, present: usize) {
        if self.scores.len() == nodes && self.shown.as_ref() == Some(images) {
            return;
        }
        self.scores.clear();
        self.scores.resize(nodes, 0);
        for on in images.iter().filter_map(|image| self.nodes.get(&*full_name(image))) {
            for (&node, bytes) in on {
                self.scores[node as usize] += bytes * on.len() as i64 / present.max(1) as i64;
            }
        }
        let most = MOST_BYTES * images.len().max(1) as i64;
        for score in &mut self.scores {
            *score = ((*score).clamp(LEAST_BYTES, most) - LEAST_BYTES) * 100 / (most - LEAST_BYTES);
        }
        for on in images.iter().filter_map(|image| self.nodes.get(&*format!("{WARM_PREFIX}{}", full_name(image)))) {
            for &node in on.keys() {
                let score = &mut self.scores[node as usize];
                *score = (*score + WARM_SCORE).min(100);
            }
        }
        self.is_drawn = self.scores.iter().any(|score| *score > 0);
        self.shown = Some(Arc::clone(images));
    }
}

fn prepare(snapshot: &mut Snapshot, pod: &PodInfo) {
    snapshot.images.show(&pod.images, snapshot.room.len(), snapshot.present);
}

fn score(snapshot: &Snapshot, _: &PodInfo, weight: i64, left: &[NodeIndex], scores: &mut [i64]) {
    if !snapshot.images.is_drawn {
        return;
    }
    for (score, &node) in scores.iter_mut().zip(left) {
        *score += weight * snapshot.images.scores[node as usize];
    }
}

/// An image's name as nodes report it: `busybox` is `docker.io/library/busybox:latest`.
pub(crate) fn full_name(image: &str) -> String {
    let is_host = |part: &str| part.contains(['.', ':']) || part == "localhost";
    let whole = match image.split_once('/') {
        Some((host, _)) if is_host(host) => image.to_owned(),
        Some(_) => format!("docker.io/{image}"),
        None => format!("docker.io/library/{image}"),
    };
    let name = whole.rsplit('/').next().unwrap_or_default();
    match (name.find(':'), name.find('@')) {
        // The digest replaces the tag.
        (Some(tag), Some(digest)) if tag < digest => {
            format!("{}{}", &whole[..whole.len() - name.len() + tag], &name[digest..])
        }
        (None, None) => format!("{whole}:latest"),
        _ => whole.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::tests::{cluster, node, place, pod, with};

    #[test]
    fn image_names_are_normalized_as_nodes_report_them() {
        for (short, full) in [
            ("busybox", "docker.io/library/busybox:latest"),
            ("grafana/loki:3", "docker.io/grafana/loki:3"),
            ("quay.io/a/b", "quay.io/a/b:latest"),
            ("localhost:5000/a:1", "localhost:5000/a:1"),
            ("a@sha256:0", "docker.io/library/a@sha256:0"),
            ("a:1@sha256:0", "docker.io/library/a@sha256:0"),
        ] {
            assert_eq!(full_name(short), full);
        }
    }

    #[test]
    fn pod_prefers_node_with_its_large_image() {
        let image = json!([{"names": ["docker.io/library/model:1"], "sizeBytes": 900 * MIB}]);
        let mut snapshot = cluster(&[node("a", "4", 9), with(node("b", "4", 9), "/status/images", image)]);
        let using = |name: &str, image: &str| pod(name, json!({"containers": [{"name": "c", "image": image}]}));
        assert_eq!(place(&mut snapshot, &using("p", "model:2")), "a");
        snapshot.remove_pod("p");
        assert_eq!(place(&mut snapshot, &using("q", "model:1")), "b");
        snapshot.remove_pod("q");
        snapshot.upsert_node(&serde_json::from_value(node("b", "4", 9)).unwrap());
        assert_eq!(place(&mut snapshot, &using("r", "model:1")), "a", "it was removed there");
    }
}
