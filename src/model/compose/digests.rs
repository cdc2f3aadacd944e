//! Records the digests of loaded images in a workload, so that a revision always means the same code. Pure: the caller
//! reads the cluster.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::REVISION;
use crate::live::{must_rerun, service, statuses};
use crate::project::digest;
use crate::workload::containers;

/// The digests of a loaded image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digests {
    /// That of its manifest, which is recorded.
    pub manifest: String,
    /// That of its index, which a container's status reports instead.
    pub index: Option<String>,
}

/// Loaded images, by their names as a workload writes them.
pub type Loaded = BTreeMap<String, Digests>;

/// The images of a workload that have no digest, each with whether it is always pulled.
pub fn tags(workload: &Value) -> impl Iterator<Item = (&str, bool)> {
    let all = containers(&workload["spec"]["template"]["spec"]);
    let all = all.filter_map(|of| Some((of["image"].as_str()?, of["imagePullPolicy"] == "Always")));
    all.filter(|(image, _)| !image.contains('@'))
}

/// The images of a workload that have a digest, each with that digest.
pub fn recorded_in(workload: &Value) -> impl Iterator<Item = (&str, &str)> {
    containers(&workload["spec"]["template"]["spec"]).filter_map(|of| of["image"].as_str()?.split_once('@'))
}

/// Adds the digests to a workload's images, and to its revision.
pub fn record(workload: &mut Value, loaded: &Loaded) {
    let Some(before) = revision(workload).map(str::to_owned) else { return };

    let mut recorded = String::new();
    for list in ["initContainers", "containers"] {
        let list = workload.pointer_mut(&format!("/spec/template/spec/{list}")).and_then(Value::as_array_mut);
        for container in list.into_iter().flatten() {
            if let Some(Value::String(image)) = container.get_mut("image")
                && let Some(digests) = loaded.get(image.as_str())
            {
                *image = format!("{image}@{}", digests.manifest);
                recorded.push_str(image);
            }
        }
    }

    if !recorded.is_empty() {
        let after = digest(&format!("{before}{recorded}"));
        for metadata in ["/metadata", "/spec/template/metadata"] {
            if let Some(Value::Object(annotations)) = workload.pointer_mut(&format!("{metadata}/annotations")) {
                annotations.insert(REVISION.to_owned(), after.as_str().into());
            }
        }
    }
}

/// The digests in `live`, if nothing else tells it from `wanted`.
pub fn recorded(live: &Value, wanted: &Value) -> Loaded {
    let images = recorded_in(live).filter(|(image, _)| tags(wanted).any(|(tag, _)| tag == *image));
    let loaded = images.map(|(image, digest)| (image.to_owned(), Digests { manifest: digest.to_owned(), index: None }));
    let loaded: Loaded = loaded.collect();

    let mut wanted = wanted.clone();
    record(&mut wanted, &loaded);
    if revision(&wanted) == revision(live) { loaded } else { Loaded::new() }
}

/// Whether `live` is `wanted` without digests, as after an upgrade, and already runs these images. Recording them would
/// restart it for nothing. `pods` are those of the project.
pub fn runs_already(live: &Value, wanted: &Value, loaded: &Loaded, pods: &[Value]) -> bool {
    if revision(live) != revision(wanted) || must_rerun(live, wanted) {
        return false;
    }

    let own = pods.iter().filter(|pod| service(pod) == service(wanted));
    let own: Vec<bool> = own.flat_map(|pod| are_current(pod, loaded)).collect();
    if own.is_empty() {
        // A Job's pod may be gone or about to start. The other services then show whether the image has changed.
        return live["kind"] == "Job" && !are_outdated(pods, loaded);
    }
    !own.contains(&false)
}

/// Whether one of these pods has started an earlier version of a loaded image.
pub fn are_outdated(pods: &[Value], loaded: &Loaded) -> bool {
    pods.iter().flat_map(|pod| are_current(pod, loaded)).any(|is_current| !is_current)
}

/// For each started container of a pod whose image is loaded, whether it has the current version.
fn are_current<'a>(pod: &'a Value, loaded: &'a Loaded) -> impl Iterator<Item = bool> + 'a {
    containers(&pod["spec"]).filter_map(move |container| {
        let digests = loaded.get(container["image"].as_str()?.split('@').next()?)?;
        let status = statuses(pod).find(|status| status["name"] == container["name"])?;
        let (_, running) = status["imageID"].as_str()?.split_once('@')?;
        Some(running == digests.manifest || Some(running) == digests.index.as_deref())
    })
}

/// The revision of the pod template. Unlike that of the workload, it follows every rollback.
pub(crate) fn revision(workload: &Value) -> Option<&str> {
    workload["spec"]["template"]["metadata"]["annotations"][REVISION].as_str()
}
