//! Parses static pod manifests, and plans which pods and mirror pods to start and stop. Pure.
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use crate::disk::Assignment;
pub use crate::references::api_reference;
use crate::sync::is_exclusive;
pub use phalanx_api::meta::MIRROR;
use phalanx_api::{
    FieldValidation, Kinds, NewObject, Object, conform_object, meta, prepare_create, validate_create, yaml,
};
use phalanx_sys::errors::in_one_line;

/// The annotation with a pod's source, which is `file` for a static pod.
pub const SOURCE: &str = "kubernetes.io/config.source";
/// The annotation with the hash of the manifest.
pub const HASH: &str = "kubernetes.io/config.hash";
const SEEN: &str = "kubernetes.io/config.seen";

/// The pods of each file, or the file's error.
pub type Files = BTreeMap<String, Result<Vec<Arc<Pod>>, String>>;

/// Returns the static pods that the manifest `file` describes.
///
/// # Errors
/// A one-line message that names the document and its problem.
pub fn pods(file: &str, text: &str, node: &str, now: Timestamp) -> Result<Vec<Arc<Pod>>, String> {
    read(file, text, node, now, &mut Vec::new())
}

/// Like [`pods`], and adds the fields that were ignored to `warnings`.
pub(super) fn read(
    file: &str,
    text: &str,
    node: &str,
    now: Timestamp,
    warnings: &mut Vec<String>,
) -> Result<Vec<Arc<Pod>>, String> {
    let documents = yaml::documents(text).map_err(|error| in_one_line(&error))?;
    if documents.is_empty() {
        return Err("the file is empty".to_owned());
    }
    let each = documents.into_iter().map(|(object, line)| {
        let mut problems = Vec::new();
        let pod = pod(file, object, node, now, &mut problems).map(Arc::new);
        // A misspelled field is both unknown and missing, so report both.
        problems.extend(pod.as_ref().err().cloned());
        let message = format!("the document at line {line}: {}", problems.join(", "));
        match pod {
            Err(_) => return Err(message),
            Ok(_) if problems.is_empty() => {}
            Ok(_) => warnings.push(message),
        }
        pod
    });
    each.collect()
}

fn pod(file: &str, object: Object, node: &str, now: Timestamp, warnings: &mut Vec<String>) -> Result<Pod, String> {
    let kinds = Kinds::builtin();
    let kind = kinds.of(&object).filter(|kind| kind.is("", "Pod"));
    let kind = kind.ok_or_else(|| match meta::kind(&object) {
        "" | "Pod" => "it is not declared as a Pod (apiVersion: v1, kind: Pod)".to_owned(),
        other => format!("a {other} cannot be a static manifest, only a Pod can"),
    })?;
    let decoded = conform_object(kind, object, FieldValidation::Warn).map_err(|status| status.message)?;
    warnings.extend(decoded.warnings);
    let mut pod = decoded.object;
    if let Some(what) = api_reference(&pod["spec"]) {
        return Err(format!("it uses {what}, which static pods cannot use"));
    }
    // A different file or different content makes a different pod.
    let identity = format!("{node}\n{file}\n{pod}");
    let digest = ring::digest::digest(&ring::digest::SHA256, identity.as_bytes());
    let hash = hex::encode(&digest.as_ref()[..16]);
    if meta::name(&pod).is_empty() {
        return Err("it has no name".to_owned());
    }
    let name = format!("{}-{node}", meta::name(&pod));
    meta::set_text(&mut pod, "name", &name);
    let namespace = Some(meta::namespace(&pod)).filter(|given| !given.is_empty()).unwrap_or("default").to_owned();
    let annotations = meta::metadata_mut(&mut pod).entry("annotations").or_insert_with(|| json!({}));
    for (name, value) in [(SOURCE, "file"), (HASH, hash.as_str()), (SEEN, now.to_string().as_str())] {
        annotations[name] = value.into();
    }
    pod["spec"]["nodeName"] = node.into();
    // A static pod cannot move to another node, so it tolerates all `NoExecute` taints.
    let all = json!({"operator": "Exists", "effect": "NoExecute"});
    match pod["spec"].get_mut("tolerations").and_then(Value::as_array_mut) {
        Some(tolerations) => tolerations.push(all),
        None => pod["spec"]["tolerations"] = json!([all]),
    }
    prepare_create(kind, &mut pod, &NewObject { now, uid: &hash, namespace: &namespace });
    if let Some(spec) = pod["spec"].as_object_mut() {
        // A static pod has no service account, and so no token.
        spec.retain(|field, _| !matches!(field.as_str(), "serviceAccount" | "serviceAccountName"));
    }
    let causes = validate_create(kind, &pod);
    if !causes.is_empty() {
        let causes: Vec<String> = causes.iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect();
        return Err(causes.join(", "));
    }
    let pod: Pod = phalanx_api::typed_of(&pod).map_err(|error| in_one_line(&error))?;
    match is_exclusive(&pod) {
        true => {
            Err("a static pod cannot be exclusive: only the control plane can ensure that a pod runs once".to_owned())
        }
        false => Ok(pod),
    }
}

/// The changes that make the running static pods match the manifests.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// By uid.
    pub stop: Vec<String>,
    /// Each with its file.
    pub start: Vec<(String, Arc<Pod>)>,
}

/// Plans the changes. The pods of an unreadable file keep running.
pub fn plan(known: &[Assignment], files: &Files) -> Plan {
    let mut names = BTreeSet::new();
    let mut wanted: BTreeMap<&str, (&String, &Arc<Pod>)> = BTreeMap::new();
    for (file, pods) in files {
        for pod in pods.iter().flatten() {
            let meta = &pod.metadata;
            // If two pods have the same name, the first file wins.
            if names.insert((&meta.namespace, &meta.name)) {
                wanted.insert(meta.uid.as_deref().unwrap_or_default(), (file, pod));
            }
        }
    }
    let mut plan = Plan::default();
    for known in known.iter().filter(|known| known.stop.is_none()) {
        let Some(file) = &known.manifest else { continue };
        if wanted.remove(known.uid()).is_none() && !matches!(files.get(file), Some(Err(_))) {
            plan.stop.push(known.uid().to_owned());
        }
    }
    plan.start = wanted.into_values().map(|(file, pod)| (file.clone(), pod.clone())).collect();
    plan
}

/// A mirror pod in the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen {
    pub uid: String,
    /// The hash of the static pod that it mirrors.
    pub hash: String,
    /// Whether the mirror pod is being deleted.
    pub deleted: bool,
}

/// Whether a pod in the API mirrors this static pod. The names must match: anyone who can create pods can annotate one
/// as the mirror of any other, and must not gain access to it that way.
pub fn shows((namespace, name): &(String, String), seen: &Seen, known: &Assignment) -> bool {
    let is_named = known.namespace() == namespace && known.name() == name;
    is_named && known.manifest.is_some() && known.uid() == seen.hash
}

/// An API request that brings the mirror pods up to date.
#[derive(Clone, Debug, PartialEq)]
pub enum MirrorStep {
    Create(Arc<Pod>),
    /// Namespace, name and uid.
    Delete(String, String, String),
}

/// Plans the requests that update the mirror pods. `seen` has the existing ones, by namespace and name.
pub fn mirror_steps(known: &[Assignment], seen: &BTreeMap<(String, String), Seen>) -> Vec<MirrorStep> {
    let running = known.iter().filter(|known| known.manifest.is_some() && known.stop.is_none());
    let running: BTreeMap<(String, String), &Assignment> =
        running.map(|known| ((known.namespace().to_owned(), known.name().to_owned()), known)).collect();
    let gone = seen
        .iter()
        .filter(|(key, seen)| seen.deleted || running.get(*key).is_none_or(|known| known.uid() != seen.hash));
    let delete =
        gone.map(|((namespace, name), seen)| MirrorStep::Delete(namespace.clone(), name.clone(), seen.uid.clone()));
    let missing = running.iter().filter(|(key, _)| !seen.contains_key(key));
    delete.chain(missing.map(|(_, known)| MirrorStep::Create(mirror(&known.pod)))).collect()
}

/// Builds the mirror pod of a static pod.
fn mirror(of: &Pod) -> Arc<Pod> {
    let mut pod = of.clone();
    let hash = pod.metadata.uid.take().unwrap_or_default();
    pod.metadata.annotations.get_or_insert_default().insert(MIRROR.to_owned(), hash);
    pod.metadata.creation_timestamp = None;
    pod.status = None;
    Arc::new(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::StopOrder;

    const WEB: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: web}\nspec: {containers: [{name: c, image: i}]}\n";

    fn read(text: &str) -> Result<Vec<Arc<Pod>>, String> {
        pods("web.yaml", text, "n1", Timestamp::UNIX_EPOCH)
    }

    fn assigned(file: &str, pod: &Arc<Pod>) -> Assignment {
        let accepted_at = Timestamp::UNIX_EPOCH;
        let manifest = Some(file.to_owned());
        Assignment {
            pod: pod.clone(),
            ip: None,
            plugin_ips: Vec::new(),
            accepted_at,
            stop: None,
            resize: None,
            manifest,
        }
    }

    #[test]
    fn a_manifest_becomes_a_pod_of_this_node() {
        let pod = read(WEB).unwrap().remove(0);
        let meta = &pod.metadata;
        assert_eq!((meta.name.as_deref(), meta.namespace.as_deref()), (Some("web-n1"), Some("default")));
        let annotations = meta.annotations.as_ref().unwrap();
        assert_eq!((annotations[SOURCE].as_str(), Some(&annotations[HASH])), ("file", meta.uid.as_ref()));
        let spec = pod.spec.as_ref().unwrap();
        assert_eq!(spec.node_name.as_deref(), Some("n1"));
        assert_eq!(spec.tolerations.as_ref().unwrap()[0].effect.as_deref(), Some("NoExecute"));
        assert_eq!(pod.status.as_ref().unwrap().qos_class.as_deref(), Some("BestEffort"));
        let json = r#"{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "namespace": "b"},
            "spec": {"containers": [{"name": "c", "image": "i"}]}}"#;
        assert_eq!(read(&format!("{WEB}---\n{json}")).unwrap().len(), 2);
        assert_ne!(read(&WEB.replace("image: i", "image: j")).unwrap()[0].metadata.uid, meta.uid);
        assert_eq!(read(WEB).unwrap()[0].metadata.uid, meta.uid);
    }

    #[test]
    fn unrunnable_manifest_is_reported_in_one_line() {
        let secret = WEB.replace("image: i", "image: i, envFrom: [{secretRef: {name: s}}]");
        for (text, expected) in [
            ("", "the file is empty"),
            ("a: [", "line 1"),
            ("a: b", "it is not declared as a Pod"),
            ("apiVersion: v1\nkind: Secret\nmetadata: {name: s}", "a Secret cannot be a static manifest"),
            (&WEB.replace("image: i", "image: ''"), "spec.containers[0].image: Required value"),
            (&secret, "it uses secretRef"),
            (&WEB.replace("name: web", "name: web, annotations: {phalanx.dev/exclusive: 'true'}"), "exclusive"),
        ] {
            let why = read(text).unwrap_err();
            assert!(why.contains(expected) && !why.contains('\n'), "{why:?} for {text}");
        }
    }

    #[test]
    fn unknown_field_is_reported_but_does_not_block_the_pod() {
        let mut warnings = Vec::new();
        let text = WEB.replace("image: i", "image: i, imagePolicy: Never");
        let found = super::read("web.yaml", &text, "n1", Timestamp::UNIX_EPOCH, &mut warnings);
        assert_eq!(found.unwrap().len(), 1);
        assert_eq!(warnings, ["the document at line 1: unknown field \"spec.containers[0].imagePolicy\""]);
        let why = read(&WEB.replace("image: i", "imag: i")).unwrap_err();
        assert!(why.contains("unknown field \"spec.containers[0].imag\", spec.containers[0].image: "), "{why}");
    }

    #[test]
    fn broken_file_keeps_its_pods_and_deleted_file_stops_them() {
        let (web, other) = (read(WEB).unwrap().remove(0), read(&WEB.replace("web", "other")).unwrap().remove(0));
        let known = [assigned("a", &web), assigned("b", &other)];
        let files = |a: Option<Result<Vec<Arc<Pod>>, String>>| -> Files {
            let b = Some(("b".to_owned(), Ok(vec![other.clone()])));
            a.map(|a| ("a".to_owned(), a)).into_iter().chain(b).collect()
        };
        assert_eq!(plan(&known, &files(Some(Ok(vec![web.clone()])))), Plan::default());
        assert_eq!(plan(&known, &files(Some(Err("broken".into())))), Plan::default());
        assert_eq!(plan(&known, &files(None)).stop, [web.metadata.uid.clone().unwrap()]);
        let changed = read(&WEB.replace("image: i", "image: j")).unwrap().remove(0);
        let plan = plan(&known, &files(Some(Ok(vec![changed.clone()]))));
        assert_eq!((plan.stop.len(), plan.start), (1, vec![("a".to_owned(), changed)]));
    }

    #[test]
    fn mirror_pods_match_running_static_pods() {
        let web = read(WEB).unwrap().remove(0);
        let key = ("default".to_owned(), "web-n1".to_owned());
        let hash = web.metadata.uid.clone().unwrap();
        let mut known = [assigned("a", &web)];
        let seen =
            |hash: &str, deleted| BTreeMap::from([(key.clone(), Seen { uid: "u".into(), hash: hash.into(), deleted })]);
        let [MirrorStep::Create(mirror)] = &mirror_steps(&known, &BTreeMap::new())[..] else { panic!("one to create") };
        assert_eq!((&mirror.metadata.annotations.as_ref().unwrap()[MIRROR], &mirror.metadata.uid), (&hash, &None));
        assert_eq!(mirror_steps(&known, &seen(&hash, false)), []);
        let shown = seen(&hash, false).remove(&key).unwrap();
        assert!(shows(&key, &shown, &known[0]));
        assert!(!shows(&("other".to_owned(), key.1.clone()), &shown, &known[0]), "a pod in another namespace");
        let ordinary = Assignment { manifest: None, ..assigned("a", &web) };
        assert!(!shows(&key, &shown, &ordinary), "the API has that one itself");
        let delete = [MirrorStep::Delete(key.0.clone(), key.1.clone(), "u".into())];
        assert_eq!(mirror_steps(&known, &seen("old", false)), delete);
        assert_eq!(mirror_steps(&known, &seen(&hash, true)), delete, "the next round creates a new one");
        known[0].stop = Some(StopOrder { grace_seconds: 0, removed: true, fenced: false });
        assert_eq!(mirror_steps(&known, &seen(&hash, false)), delete);
    }

    /// Another UID would replace the running pod.
    #[test]
    fn the_uid_of_a_static_pod_never_changes() {
        let pod = read(WEB).unwrap().remove(0);
        assert_eq!(pod.metadata.uid.as_deref(), Some("3d4ecef41f8cd2ef1ebc9a90ac663d78"));
    }
}
