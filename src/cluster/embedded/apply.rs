//! Client-side apply, as in kubectl, performed directly on a server's registry.
//!
//! The object is created, or patched with the three-way diff of the last applied, the desired and the live state
//! (`api::patch::three_way`). Apply is idempotent, so it can be retried if the server is killed.

use std::sync::Arc;

use serde_json::{Value, json};

use super::ClusterError;
use super::calls::CALL_TIMEOUT;
use phalanx_api::custom::{self, Source};
use phalanx_api::patch::three_way;
use phalanx_api::{FieldValidation, Kind, Kinds, Object, Patch, Status, conform_object, meta, yaml};
use phalanx_objects::{Registry, WriteOptions};
use phalanx_security::fingerprint;

/// The field manager of applied fields.
const FIELD_MANAGER: &str = "phalanx-embedded";
/// The annotation with the digest of an object as an app has declared it.
const DECLARATION: &str = "phalanx.dev/declaration";
/// The namespace of objects that specify none.
pub(super) const DEFAULT_NAMESPACE: &str = "default";

/// A validated object that is ready to be applied.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Intent {
    pub kind: Arc<Kind>,
    /// `None` for cluster-scoped kinds.
    pub namespace: Option<String>,
    pub name: String,
    /// The object, with its namespace and the last-applied annotation.
    pub wanted: Object,
}

impl Intent {
    /// Validates an object from a program or a manifest.
    ///
    /// # Errors
    /// Returns Kubernetes' error for an unknown kind, an unknown or mistyped field, or a missing name.
    pub fn of(kinds: &Kinds, object: Object) -> Result<Intent, Status> {
        let (api_version, kind) = (meta::api_version(&object), meta::kind(&object));
        if kind.is_empty() || api_version.is_empty() {
            let missing = if kind.is_empty() { "kind" } else { "apiVersion" };
            return Err(Status::bad_request(format!("{missing} not set")));
        }
        let Some(kind) = kinds.of(&object).cloned() else {
            return Err(no_matches(kind, api_version));
        };
        let mut object = conform_object(&kind, object, FieldValidation::Strict)?.object;
        let name = meta::name(&object).to_owned();
        if name.is_empty() {
            return Err(Status::bad_request("metadata.name is needed to apply"));
        }
        let namespace = kind.namespaced.then(|| match meta::namespace(&object) {
            "" => DEFAULT_NAMESPACE.to_owned(),
            own => own.to_owned(),
        });
        if let Some(namespace) = &namespace {
            meta::set_text(&mut object, "namespace", namespace);
        }
        // The program may have read this object from the API. Server-managed fields are not desired state.
        let metadata = meta::metadata_mut(&mut object);
        for field in ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"] {
            metadata.remove(field);
        }
        if let Some(object) = object.as_object_mut() {
            object.remove("status");
        }
        Ok(Intent { kind, namespace, name, wanted: three_way::with_last_applied(&object) })
    }

    /// Adds the digest that [`Intent::declare`] compares.
    pub fn into_declared(mut self) -> Intent {
        let digest = fingerprint(self.wanted.to_string().as_bytes());
        self.wanted["metadata"]["annotations"][DECLARATION] = json!(digest);
        self
    }

    /// Applies the object unless this declaration has been applied before, so that later edits are kept.
    pub async fn declare(&self, registry: &Registry) -> Result<(), Status> {
        let kind = self.served_kind(registry).await?;
        let live = Status::found(registry.get(&kind, self.namespace.as_deref(), &self.name).await)?;
        if live.is_some_and(|live| meta::annotation(&live, DECLARATION) == meta::annotation(&self.wanted, DECLARATION))
        {
            return Ok(());
        }
        self.apply(registry).await.map(drop)
    }

    async fn served_kind(&self, registry: &Registry) -> Result<Arc<Kind>, Status> {
        match self.kind.custom {
            Some(_) => served(registry, &self.kind).await,
            None => Ok(Arc::clone(&self.kind)),
        }
    }

    /// Creates or patches the object and returns the result.
    pub async fn apply(&self, registry: &Registry) -> Result<Object, Status> {
        let kind = self.served_kind(registry).await?;
        let (kind, namespace) = (&*kind, self.namespace.as_deref());
        let options = WriteOptions { field_manager: Some(FIELD_MANAGER.into()), ..WriteOptions::default() };
        let live = match registry.get(kind, namespace, &self.name).await {
            Ok(live) => live,
            Err(status) if status.http_code() == 404 => {
                match registry.create(kind, namespace, self.wanted.clone(), &options).await {
                    // Created concurrently, or by an earlier attempt on a server that died. Patch it.
                    Err(status) if status.http_code() == 409 => registry.get(kind, namespace, &self.name).await?,
                    created => return created,
                }
            }
            Err(status) => return Err(status),
        };
        let last = three_way::last_applied(&live);
        let change = match kind.custom {
            Some(_) => three_way::merge(last.as_ref(), &self.wanted, &live).map(Patch::Merge),
            None => three_way::strategic(last.as_ref(), &self.wanted, &live).map(Patch::Strategic),
        };
        let Some(change) = change else { return Ok(live) };
        registry.patch(kind, namespace, &self.name, None, &change, &options).await
    }
}

fn no_matches(kind: &str, api_version: &str) -> Status {
    Status::bad_request(format!("no matches for kind {kind:?} in version {api_version:?}"))
}

/// Returns a custom kind as this server serves it. Waits if its definition was applied only just before.
async fn served(registry: &Registry, kind: &Kind) -> Result<Arc<Kind>, Status> {
    let found = async {
        let mut kinds = registry.served();
        loop {
            if let Some(found) = kinds.by_kind(&kind.group, &kind.version, &kind.kind) {
                return Arc::clone(found);
            }
            kinds = registry.served_after(&kinds).await;
        }
    };
    let found = tokio::time::timeout(CALL_TIMEOUT, found).await;
    found.map_err(|_| no_matches(&kind.kind, &kind.api_version()))
}

/// If `object` is a CustomResourceDefinition, returns the kinds that it will define once its names are accepted.
fn defined(kinds: &Kinds, object: &Object) -> Vec<Arc<Kind>> {
    if meta::kind(object) != "CustomResourceDefinition" {
        return Vec::new();
    }
    let mut definition = object.clone();
    let established = json!([{"type": "Established", "status": "True"}]);
    definition["status"] = json!({"acceptedNames": object["spec"]["names"], "conditions": established});
    let source: Source = Arc::new(definition.to_string().into_bytes());
    let mut defined = custom::kinds_of(&definition, &source);
    // A definition cannot override a built-in kind.
    defined.retain(|kind| {
        kinds.by_kind(&kind.group, &kind.version, &kind.kind).is_none_or(|known| known.custom.is_some())
    });
    defined
}

/// Parses and validates all objects of a manifest, and returns each with its document number and first line. A
/// CustomResourceDefinition may precede the objects of its kind.
pub(super) fn manifest(kinds: &Kinds, text: &str) -> Result<Vec<(usize, usize, Intent)>, ClusterError> {
    let (mut kinds, mut intents) = (kinds.clone(), Vec::new());
    for (i, (object, line)) in yaml::documents(text)?.into_iter().enumerate() {
        let document = i + 1;
        for object in items(object) {
            kinds = defined(&kinds, &object).into_iter().fold(kinds, Kinds::with_shared);
            let intent = Intent::of(&kinds, object);
            let intent = intent.map_err(|e| ClusterError::Manifest { document, line, why: e.to_string() })?;
            intents.push((document, line, intent));
        }
    }
    Ok(intents)
}

/// Returns the items of a list, or else the object itself.
fn items(object: Object) -> Vec<Object> {
    match object.get("items").and_then(Value::as_array) {
        Some(items) if meta::kind(&object).ends_with("List") => items.clone(),
        _ => vec![object],
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn refused(text: &str) -> String {
        manifest(&Kinds::builtin(), text).expect_err("refused").to_string()
    }

    #[test]
    fn a_manifest_is_fully_validated_before_anything_is_applied() {
        let good = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";
        assert_eq!(manifest(&Kinds::builtin(), &format!("{good}---\n{good}")).expect("good").len(), 2);
        let unknown = "apiVersion: v1\nkind: Pot\nmetadata: {name: a}\n";
        let says = "document 2 (line 5): no matches for kind \"Pot\" in version \"v1\"";
        assert_eq!(refused(&format!("{good}---\n{unknown}")), says);
        let field = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\nbata: {x: y}\n";
        assert!(refused(&format!("{good}---\n{field}")).contains("unknown field \"bata\""));
        assert!(refused("kind: [Pod\nx: y\n").starts_with("document 1, line "));
        assert!(refused("apiVersion: v1\nmetadata: {name: a}\n").ends_with("kind not set"));
        assert!(
            refused("apiVersion: v1\nkind: ConfigMap\nmetadata: {}\n").ends_with("metadata.name is needed to apply")
        );
    }

    #[test]
    fn a_crd_is_applied_before_its_custom_objects() {
        let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": "pots.example.org"}, "spec": {"group": "example.org", "scope": "Namespaced",
            "names": {"plural": "pots", "kind": "Pot"}, "versions": [{"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}}]}});
        let pot = "{apiVersion: example.org/v1, kind: Pot, metadata: {name: a}, size: 3}";
        let intents = manifest(&Kinds::builtin(), &format!("{definition}\n---\n{pot}\n")).expect("good");
        assert_eq!(intents.last().map(|(_, _, intent)| intent.kind.plural.as_str()), Some("pots"));
        let why = "no matches for kind \"Pot\" in version \"example.org/v1\"";
        assert!(refused(&format!("{pot}\n---\n{definition}\n")).ends_with(why));
        let another = pot.replace("size", "colour");
        assert!(refused(&format!("{definition}\n---\n{another}\n")).contains("unknown field \"colour\""));
    }

    #[test]
    fn server_managed_fields_are_not_part_of_the_desired_state() {
        let read = json!({"apiVersion": "v1", "kind": "Pod", "status": {"phase": "Running"},
            "metadata": {"name": "a", "uid": "u", "resourceVersion": "7", "labels": {"x": "y"}}});
        let intent = Intent::of(&Kinds::builtin(), read).expect("good");
        assert_eq!(intent.namespace.as_deref(), Some("default"));
        assert!(intent.wanted.get("status").is_none());
        let metadata = &intent.wanted["metadata"];
        assert_eq!((&metadata["uid"], &metadata["resourceVersion"]), (&Value::Null, &Value::Null));
        assert_eq!(metadata["labels"]["x"], "y");
    }

    #[test]
    fn the_items_of_a_list_are_objects_of_their_own() {
        let list = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Namespace, metadata: {name: a}}\n\
                    - {apiVersion: v1, kind: ConfigMap, metadata: {name: b, namespace: a}}\n";
        let intents = manifest(&Kinds::builtin(), list).expect("good");
        let namespaces: Vec<_> = intents.iter().map(|(_, _, i)| i.namespace.as_deref()).collect();
        assert_eq!(namespaces, [None, Some("a")]);
    }
}
