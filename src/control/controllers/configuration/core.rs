//! Decides when a workload is rolled out again because a ConfigMap or Secret that its template references has changed.
//!
//! Pure. The workload stores a digest of each, so a change is noticed even if no controller was running. Only a change
//! from one content to another counts: pods that wait for a missing object are not recreated when it appears.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::deployment::template::{annotation, digest};
use phalanx_agent_api::references::{Referred, references};
use phalanx_api::{Object, meta};

/// The annotation by which a workload opts in, with the value `"true"`.
const FOLLOW_CONFIG: &str = "phalanx.dev/follow-config";
/// On a workload: the digests of its configuration at the last pass. In its template: the configuration of the last
/// rollout.
pub const CONFIG: &str = "phalanx.dev/config";

/// The digest of each object, by kind and name, such as `ConfigMap/web`.
pub type Contents = BTreeMap<String, String>;

pub fn follows(workload: &ObjectMeta) -> bool {
    annotation(workload, FOLLOW_CONFIG) == Some("true")
}

/// The ConfigMaps and Secrets that the template's containers use, by kind and name.
pub fn named(template: &PodTemplateSpec) -> Vec<(&'static str, String)> {
    let mut pod = Pod { spec: template.spec.clone(), ..Pod::default() };
    if let Some(spec) = &mut pod.spec {
        // Running pods do not need pull secrets.
        spec.image_pull_secrets = None;
    }
    let configures = |(kind, name): (Referred, String)| match kind {
        Referred::ConfigMap => Some(("ConfigMap", name)),
        Referred::Secret => Some(("Secret", name)),
        Referred::Claim | Referred::Account => None,
    };
    references(&pod).into_iter().filter_map(configures).collect()
}

/// A digest of a ConfigMap's or Secret's data. A Secret's digest includes its UID, so it reveals nothing to users who
/// can only read workloads.
pub fn content(kind: &str, object: &Object) -> String {
    let salt = if kind == "Secret" { meta::uid(object) } else { "" };
    digest(&json!([object["data"], object["binaryData"], salt]))
}

/// The update to write on a workload.
#[derive(Debug, PartialEq)]
pub struct Note {
    pub patch: Value,
    /// The objects that have changed, which cause a rollout.
    pub changed: Vec<String>,
}

/// The update that a workload needs, if any. `found` has the digests of the [`named`] objects that exist.
pub fn note(workload: &ObjectMeta, template: &PodTemplateSpec, found: &Contents) -> Option<Note> {
    let known = annotation(workload, CONFIG).and_then(|text| serde_json::from_str::<Contents>(text).ok());
    let known = known.unwrap_or_default();
    let mut contents = Contents::new();
    let mut changed = Vec::new();
    for name in named(template).into_iter().map(|(kind, name)| format!("{kind}/{name}")) {
        let (before, now) = (known.get(&name), found.get(&name));
        let Some(content) = now.or(before) else { continue };
        if before.is_some_and(|before| before != content) {
            changed.push(name.clone());
        }
        contents.insert(name, content.clone());
    }
    if contents == known {
        return None;
    }
    let contents = json!(contents);
    let mut patch = json!({"metadata": {
        "uid": workload.uid,
        "resourceVersion": workload.resource_version,
        "annotations": {CONFIG: contents.to_string()},
    }});
    if !changed.is_empty() {
        patch["spec"] = json!({"template": {"metadata": {"annotations": {CONFIG: digest(&contents)}}}});
    }
    Some(Note { patch, changed })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;

    use super::*;

    fn note(web: &Deployment, found: &Contents) -> Option<Note> {
        super::note(&web.metadata, &web.spec.as_ref().unwrap().template, found)
    }

    fn deployment(image: &str, volume: &str) -> Deployment {
        let from = json!([{"configMapRef": {"name": "env"}}, {"secretRef": {"name": "key"}}]);
        let spec = json!({
            "containers": [{"name": "c", "image": image, "envFrom": from}],
            "imagePullSecrets": [{"name": "pull"}],
            "volumes": [{"name": "v", "configMap": {"name": volume}}],
        });
        let metadata = json!({"name": "web", "annotations": {FOLLOW_CONFIG: "true"}});
        let selector = json!({"matchLabels": {"app": "x"}});
        serde_json::from_value(
            json!({"metadata": metadata, "spec": {"selector": selector, "template": {"spec": spec}}}),
        )
        .unwrap()
    }

    fn noted(mut deployment: Deployment, note: &Note) -> Deployment {
        let text = note.patch["metadata"]["annotations"][CONFIG].as_str().unwrap().to_owned();
        deployment.metadata.annotations.as_mut().unwrap().insert(CONFIG.to_owned(), text);
        deployment
    }

    fn contents(of: &[(&str, &str)]) -> Contents {
        of.iter().map(|(name, content)| ((*name).to_owned(), (*content).to_owned())).collect()
    }

    #[test]
    fn only_a_content_change_in_referenced_config_triggers_a_rollout() {
        let web = deployment("a", "files");
        assert!(follows(&web.metadata));
        assert_eq!(
            named(&web.spec.as_ref().unwrap().template).iter().map(|(_, name)| name.as_str()).collect::<Vec<_>>(),
            ["env", "files", "key"]
        );
        let first = note(&web, &contents(&[("ConfigMap/env", "1")])).unwrap();
        assert!(first.changed.is_empty() && first.patch["spec"].is_null(), "nothing was known");
        let web = noted(web, &first);
        assert_eq!(note(&web, &contents(&[("ConfigMap/env", "1"), ("ConfigMap/other", "1")])), None);
        let came = note(&web, &contents(&[("ConfigMap/env", "1"), ("Secret/key", "1")])).unwrap();
        assert!(came.changed.is_empty(), "pods have waited for it");
        let web = noted(web, &came);
        assert_eq!(note(&web, &contents(&[("Secret/key", "1")])), None, "what is gone may come back as it was");
        let changed = note(&web, &contents(&[("ConfigMap/env", "2"), ("Secret/key", "1")])).unwrap();
        assert_eq!(changed.changed, ["ConfigMap/env"]);
        assert!(changed.patch["spec"]["template"]["metadata"]["annotations"][CONFIG].is_string());
        let web = noted(web, &changed);
        assert_eq!(note(&web, &contents(&[("ConfigMap/env", "2"), ("Secret/key", "1")])), None);
    }

    #[test]
    fn secrets_with_equal_content_have_different_hashes() {
        let object = |uid: &str| json!({"metadata": {"uid": uid}, "data": {"a": "MQ=="}});
        assert_eq!(content("ConfigMap", &object("1")), content("ConfigMap", &object("2")));
        assert_ne!(content("Secret", &object("1")), content("Secret", &object("2")));
    }

    /// Workloads store it, so another digest would restart their pods.
    #[test]
    fn the_digest_of_a_content_never_changes() {
        let object = json!({"metadata": {"uid": "u"}, "data": {"a": "MQ=="}});
        assert_eq!(content("ConfigMap", &object), "e96607db");
        assert_eq!(content("Secret", &object), "9fbe6717");
    }
}
