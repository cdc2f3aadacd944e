//! Shared by the commands that create or change objects: `--dry-run`, the field manager, printing results, and
//! continuing after a failure.

use std::convert::Infallible;

use clap::Args;
use phalanx_api::{Kinds, Patch, Status, apply_patch, parse_patch, yaml};
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::error::{complain, print};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::Value;

use crate::discovery::Resource;
use crate::manifest::{Document, DryRun, ManifestError};
use crate::patch::Form;
use crate::refusal;

/// The flags shared by commands that write objects.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Trial {
    /// Keep managedFields in JSON and YAML output
    #[arg(long)]
    pub show_managed_fields: bool,

    /// Show what would happen without changing anything: `server` submits the request, `client` does not
    #[arg(long, value_enum, value_name = "MODE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,

    /// Name of the field manager [default: phalanx-COMMAND]
    #[arg(long, value_name = "NAME", value_parser = manager)]
    pub field_manager: Option<&'static str>,

    /// Whether unknown fields are rejected rather than dropped with a warning.
    #[arg(skip)]
    pub is_strict: bool,
}

/// Parses `--field-manager`. The name is leaked once per process, so that [`Trial`] can be `Copy`.
pub fn manager(name: &str) -> Result<&'static str, Infallible> {
    Ok(Box::leak(name.to_owned().into_boxed_str()))
}

impl Trial {
    /// Returns the field manager for this command.
    pub fn manager(self, verb: &str) -> String {
        self.field_manager.map_or_else(|| format!("phalanx-{verb}"), str::to_owned)
    }

    /// Returns the query parameters of a write request.
    pub fn parameters(self, verb: &str) -> String {
        let validation = if self.is_strict { "Strict" } else { "" };
        let (manager, dry_run) = (self.manager(verb), self.dry_run.parameter());
        query(&[("fieldManager", &manager), ("fieldValidation", validation), ("dryRun", dry_run)])
    }

    /// Creates the object. A client dry run returns it unchanged.
    pub async fn create(
        self,
        client: &ApiClient,
        resource: &Resource,
        object: Value,
        verb: &str,
    ) -> Result<Value, CliError> {
        if self.dry_run == DryRun::Client {
            return Ok(object);
        }
        let namespace = match text::namespace(&object) {
            "" => client.namespace.as_str(),
            own => own,
        };
        client.post(&format!("{}{}", resource.list_path(Some(namespace)), self.parameters(verb)), &object).await
    }

    /// Patches the object. A client dry run applies the patch locally.
    pub async fn patch(
        self,
        client: &ApiClient,
        path: &str,
        object: &Value,
        patch: (&str, &Value),
        verb: &str,
    ) -> Result<Value, CliError> {
        let payload = Payload { media_type: patch.0, body: serde_json::to_vec(patch.1)? };
        if self.dry_run == DryRun::Client {
            return patched(object, &payload);
        }
        let changed = client.request("PATCH", &format!("{path}{}", self.parameters(verb)), JSON, payload).await;
        changed.map_err(|error| unfit(error, object))
    }

    /// Like [`Self::patch`], but works without a client, for `--local`.
    pub async fn patch_by(
        self,
        client: Option<&ApiClient>,
        path: &str,
        object: &Value,
        patch: (&str, &Value),
        verb: &str,
    ) -> Result<Value, CliError> {
        match client {
            Some(client) => self.patch(client, path, object, patch, verb).await,
            None => patched(object, &Payload { media_type: patch.0, body: serde_json::to_vec(patch.1)? }),
        }
    }

    /// Formats the object in the requested format. Text output reports the action `done`, such as `created`.
    pub fn shown(self, resource: &Resource, object: Value, done: &str, form: Output) -> Result<String, CliError> {
        // Reviews have no name, and a generated name is unknown in a dry run.
        let name = Some(text::name(&object)).filter(|name| !name.is_empty());
        let display = resource.display(name.unwrap_or(text::UNKNOWN));
        let object = if self.show_managed_fields { object } else { text::without_managed_fields(object) };
        match form {
            Output::Json => text::json(&object),
            Output::Yaml => text::yaml(&object),
            Output::Name => Ok(format!("{display}\n")),
            Output::Template(template) => template.render(&object, true),
            Output::Text | Output::Wide => Ok(format!("{display} {done}{}\n", self.dry_run.remark())),
        }
    }
}

/// Rewords the error for a value of the wrong type, in which the server blames the patch without naming the object.
fn unfit(error: CliError, object: &Value) -> CliError {
    match error {
        CliError::Server { code, reason, message } if refusal::of_patch(&message).is_some() => {
            let what = format!("{} \"{}\"", text::str_at(object, "/kind"), text::name(object));
            CliError::Server { code, reason, message: refusal::of(&what, &message) }
        }
        other => other,
    }
}

/// Collects the results of a command that processes several objects. Each is printed, and a failure does not stop the
/// rest.
pub struct Outcomes {
    trial: Trial,
    form: Output,
    has_printed: bool,
    has_failed: bool,
}

impl Outcomes {
    pub fn new(trial: Trial, form: Output) -> Outcomes {
        Outcomes { trial, form, has_printed: false, has_failed: false }
    }

    /// Prints an object as formatted by [`Trial::shown`].
    pub fn done(&mut self, resource: &Resource, object: Value, done: &str) -> Result<(), CliError> {
        match self.trial.shown(resource, object, done, self.form) {
            Ok(shown) => print(&self.apart(shown)),
            // The change itself succeeded, so continue with the others.
            Err(error) => self.failed(error),
        }
    }

    /// Separates an object's output from the previous one, as a new document or on a new line.
    fn apart(&mut self, mut shown: String) -> String {
        if std::mem::replace(&mut self.has_printed, true) && self.form == Output::Yaml {
            shown.insert_str(0, "---\n");
        }
        if !shown.ends_with('\n') {
            shown.push('\n');
        }
        shown
    }

    /// Reports the failure of one object.
    ///
    /// # Errors
    /// Returns the error if it [affects all objects](CliError::ends_all).
    pub fn failed(&mut self, error: CliError) -> Result<(), CliError> {
        if error.ends_all() {
            return Err(error);
        }
        complain(&error);
        self.has_failed = true;
        Ok(())
    }

    /// Returns a successful result, or reports its error and returns `None`.
    ///
    /// # Errors
    /// See [`Outcomes::failed`].
    pub fn had<T>(&mut self, found: Result<T, CliError>) -> Result<Option<T>, CliError> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error) => self.failed(error).map(|()| None),
        }
    }

    /// Returns whether nothing has failed so far.
    pub fn are_good(&self) -> bool {
        !self.has_failed
    }

    /// Returns the overall result of the command.
    pub fn end(self) -> Result<(), CliError> {
        if self.has_failed { Err(CliError::Reported) } else { Ok(()) }
    }

    /// Runs `work` on each document. It returns the resulting object and the action taken.
    pub async fn of_documents(
        mut self,
        documents: Vec<Result<Document, ManifestError>>,
        progress: &Progress,
        work: impl AsyncFn(&Document) -> Result<(Resource, Value, &'static str), CliError>,
    ) -> Result<(), CliError> {
        for document in documents {
            let outcome = match document {
                Ok(document) => work(&document).await,
                Err(error) => Err(CliError::new(error)),
            };
            progress.suspend(|| match outcome {
                Ok((resource, object, done)) => self.done(&resource, object, done),
                Err(error) => self.failed(error),
            })?;
        }
        self.end()
    }
}

/// Returns the field path of an object's pod spec.
pub fn pod_spec_path(object: &Value) -> Result<&'static [&'static str], CliError> {
    let paths: [&[&str]; 3] =
        [&["spec", "jobTemplate", "spec", "template", "spec"], &["spec", "template", "spec"], &["spec"]];
    let has_containers =
        |path: &&[&str]| path.iter().fold(object, |value, name| &value[*name])["containers"].is_array();
    paths.into_iter().find(has_containers).ok_or_else(|| {
        CliError::new(format!("{} \"{}\" has no containers", text::str_at(object, "/kind"), text::name(object)))
    })
}

/// Nests a value within these fields.
pub fn within(path: &[&str], value: Value) -> Value {
    path.iter().rev().fold(value, |value, name| serde_json::json!({*name: value}))
}

/// Sets the namespace of an object built from flags, only if `-n` was given. Otherwise dry run output can be applied to
/// any namespace.
pub fn place(object: &mut Value, global: &Global) {
    if let Some(namespace) = &global.namespace {
        object["metadata"]["namespace"] = namespace.as_str().into();
    }
}

/// Applies `--overrides` to an object built from flags.
pub fn override_with(object: &mut Value, by: &Overrides) -> Result<(), CliError> {
    let patch = yaml::value(by.overrides.as_deref().unwrap_or_default());
    let patch = patch.map_err(|e| CliError::new(format!("--overrides: {e}")))?;
    let form = by.override_type.unwrap_or(Form::Merge);
    if !patch.is_object() && form != Form::Json {
        return Err(CliError::new("--overrides must be an object, such as {\"spec\": {\"hostNetwork\": true}}"));
    }
    *object = patched(object, &Payload { media_type: form.media_type(), body: serde_json::to_vec(&patch)? })?;
    Ok(())
}

/// The flags that set fields without a flag of their own.
#[derive(Args, Clone, Debug)]
pub struct Overrides {
    /// JSON or YAML patch to apply to the generated object
    #[arg(long, value_name = "PATCH")]
    pub overrides: Option<String>,

    /// Patch type of --overrides [default: merge]
    #[arg(long, value_enum, value_name = "TYPE", requires = "overrides")]
    pub override_type: Option<Form>,
}

/// Returns the `$setElementOrder` of a list merged by name, with new items last. Without it, the server puts them
/// first.
pub fn order_after(known: &[Value], changes: &[Value]) -> Vec<Value> {
    let is_removed = |name: &Value| changes.iter().any(|of| of["name"] == *name && of["$patch"] == "delete");
    let mut order: Vec<Value> = Vec::new();
    for name in known.iter().chain(changes).map(|of| &of["name"]) {
        if !is_removed(name) && order.iter().all(|of| of["name"] != *name) {
            order.push(serde_json::json!({"name": name}));
        }
    }
    order
}

/// Applies a patch locally, without defaulting or validation.
pub fn patched(object: &Value, payload: &Payload<'_>) -> Result<Value, CliError> {
    let refused = |status: Status| CliError::new(status.to_string());
    let patch = parse_patch(payload.media_type, &payload.body).map_err(refused)?;
    let kinds = Kinds::builtin();
    let kind = match kinds.of(object) {
        None if matches!(patch, Patch::Strategic(_)) => None,
        // The other patch types are independent of the kind.
        known => known.or(kinds.iter().next()),
    };
    let kind = kind.ok_or_else(|| {
        let kind = text::str_at(object, "/kind");
        CliError::new(format!("cannot merge the lists of a {kind} locally: use --dry-run=server"))
    })?;
    apply_patch(kind, object, &patch).map_err(refused)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use phalanx_cli_base::client::{MERGE_PATCH, STRATEGIC_PATCH};

    #[test]
    fn overrides_are_merged_field_by_field() {
        let mut object = json!({"spec": {"a": 1, "b": [1]}});
        let by = |overrides: &str, override_type| Overrides { overrides: Some(overrides.to_owned()), override_type };
        override_with(&mut object, &by("{spec: {a: null, b: [2], c: {d: 1}}}", None)).expect("merged");
        assert_eq!(object, json!({"spec": {"b": [2], "c": {"d": 1}}}));
        assert!(override_with(&mut object, &by("word", None)).is_err());
        let removal = "[{op: remove, path: /spec/b}]";
        assert!(override_with(&mut object, &by(removal, None)).is_err());
        override_with(&mut object, &by(removal, Some(Form::Json))).expect("removed");
        assert_eq!(object, json!({"spec": {"c": {"d": 1}}}));
    }

    #[test]
    fn a_dry_run_shows_what_a_patch_would_do() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
            "spec": {"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "y:1"}]}});
        let body = |patch: Value| serde_json::to_vec(&patch).expect("JSON");
        let images = body(json!({"spec": {"containers": [{"name": "b", "image": "y:2"}]}}));
        let strategic = Payload { media_type: STRATEGIC_PATCH, body: images };
        let after = patched(&pod, &strategic).expect("patched");
        assert_eq!(after["spec"]["containers"], json!([{"name": "a", "image": "x:1"}, {"name": "b", "image": "y:2"}]));
        let custom = json!({"apiVersion": "example.org/v1", "kind": "Widget", "metadata": {"name": "w"}});
        assert!(patched(&custom, &strategic).is_err());
        let merge = Payload { media_type: MERGE_PATCH, body: body(json!({"spec": {"a": 1}})) };
        assert_eq!(patched(&custom, &merge).expect("patched")["spec"]["a"], 1);
    }

    #[test]
    fn the_field_manager_can_be_specified() {
        let named = Trial { field_manager: Some("me"), ..Trial::default() };
        assert_eq!(named.parameters("edit"), "?fieldManager=me");
        assert_eq!(Trial::default().parameters("edit"), "?fieldManager=phalanx-edit");
        let strict = Trial { is_strict: true, ..named };
        assert_eq!(strict.parameters("edit"), "?fieldManager=me&fieldValidation=Strict");
    }

    #[test]
    fn an_unnamed_object_is_printed_as_in_kubectl() {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview"});
        let shown = |form| Trial::default().shown(&Resource::of(&review), review.clone(), "created", form);
        let display = "selfsubjectaccessreview.authorization.k8s.io/<unknown>";
        assert_eq!(shown(Output::Text).expect("text"), format!("{display} created\n"));
        assert_eq!(shown(Output::Name).expect("a name"), format!("{display}\n"));
    }

    #[test]
    fn multiple_objects_are_printed_with_separators() {
        for (form, second) in [(Output::Yaml, "---\na: b\n"), (Output::Json, "a: b\n")] {
            let mut outcomes = Outcomes::new(Trial::default(), form);
            assert_eq!(outcomes.apart("a: b\n".to_owned()), "a: b\n");
            assert_eq!(outcomes.apart("a: b".to_owned()), second);
        }
    }

    #[test]
    fn one_failure_does_not_stop_other_objects_unless_all_would_fail() {
        let mut outcomes = Outcomes::new(Trial::default(), Output::Text);
        assert_eq!(outcomes.had(Ok(1)).expect("had"), Some(1));
        assert!(outcomes.are_good());
        assert_eq!(outcomes.had::<u8>(Err(CliError::new("not found"))).expect("said"), None);
        assert!(outcomes.failed(CliError::new("refused")).is_ok() && !outcomes.are_good());
        assert!(matches!(outcomes.failed(CliError::BrokenPipe), Err(CliError::BrokenPipe)));
        assert!(matches!(outcomes.end(), Err(CliError::Reported)));
    }

    #[test]
    fn the_containers_of_a_workload_are_found() {
        let spec = json!({"containers": []});
        for path in
            [&["spec"][..], &["spec", "template", "spec"][..], &["spec", "jobTemplate", "spec", "template", "spec"][..]]
        {
            assert_eq!(pod_spec_path(&within(path, spec.clone())).expect("found"), path);
        }
        assert!(pod_spec_path(&json!({"data": {}})).is_err());
    }
}
