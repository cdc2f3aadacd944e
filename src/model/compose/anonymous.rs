//! The anonymous volumes that a file lists. Pure.
//!
//! They are converted to `emptyDir` volumes, which [`crate::image_volumes`] replaces by a claim for each replica. The
//! exception is the single claim of a service with one replica: up to 0.1.11 it was the only form, and `convert` still
//! uses it, because its output must keep data without `apply`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::image_volumes::{Volume, mounts};
use crate::live::{self, items};
use crate::mounts::EMPTY;
use crate::project::{Project, Service, name};

/// The writable anonymous volumes of a workload that have no claim yet.
pub fn unclaimed(workload: &Value) -> BTreeSet<Volume> {
    let is_anonymous = |mount: &Value| {
        let is_plain = source(workload, mount)["emptyDir"].as_object().is_some_and(|options| options.is_empty());
        is_plain && mount["readOnly"] != true && mount["name"] != EMPTY
    };
    mounts(workload).into_iter().filter(|(_, mount)| is_anonymous(mount)).map(|(place, _)| place).collect()
}

/// The path and the name of a single claim that `live` mounts, and that scaling to `wanted` would hide.
pub fn hidden_by_scaling(live: &Value, wanted: &Value) -> Option<(String, String)> {
    let volume = unclaimed(wanted).into_iter().find(|volume| has_single_claim(live, volume))?;
    let claim = claim_name(live::project(live)?, &volume);
    Some((volume.path, claim))
}

/// The single claim for the volume at `target`, if a service with one replica is to mount that.
pub(crate) fn single_claim(project: &Project, service: &Service, target: &str) -> Option<String> {
    let volume = Volume { container: name(service.written), path: target.to_owned() };
    let claim = claim_name(&project.name, &volume);

    let existing = &project.sources.live;
    let exists = |claim: &str| existing.iter().any(|old| live::is_volume(old) && old["metadata"]["name"] == claim);
    let is_mounted = existing.iter().any(|old| live::claims(old).any(|own| own == claim));
    let has_data = is_mounted || exists(&claim) && !exists(&volume.first_claim(&project.name, &service.name));
    (has_data || !project.knows_cluster).then_some(claim)
}

/// Whether a workload mounts a single claim there.
pub(crate) fn has_single_claim(workload: &Value, volume: &Volume) -> bool {
    let claim = claim_name(live::project(workload).unwrap_or_default(), volume);
    let is_it = |mount: &Value| source(workload, mount)["persistentVolumeClaim"]["claimName"] == claim;
    mounts(workload).into_iter().any(|(place, mount)| place == *volume && is_it(mount))
}

/// The pod's volume for a mount. That of a claim template is null.
pub(crate) fn source<'a>(workload: &'a Value, mount: &Value) -> &'a Value {
    let mut volumes = items(&workload["spec"]["template"]["spec"]["volumes"]);
    volumes.find(|volume| volume["name"] == mount["name"]).unwrap_or(&Value::Null)
}

fn claim_name(project: &str, volume: &Volume) -> String {
    name(&format!("{project}-{}{}", volume.container, volume.path))
}
