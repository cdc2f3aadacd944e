//! What the verbs that make or change objects have in common: `--dry-run`, who owns the fields, what is printed, and what a failure means for the
//! objects behind it.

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

/// Whether it is done, or only said.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Trial {
    /// With -o json or yaml: also who owns which fields
    #[arg(long)]
    pub show_managed_fields: bool,

    /// Only say what would be done: `server` asks the server, `client` sends nothing
    #[arg(long, value_enum, value_name = "WHERE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,

    /// Who owns the fields from now on [default: phalanx- and the command]
    #[arg(long, value_name = "NAME", value_parser = manager)]
    pub field_manager: Option<&'static str>,

    /// Whether fields that a kind does not have are refused, and not left out with a warning.
    #[arg(skip)]
    pub is_strict: bool,
}

/// One for each process, as what is to be done is copied about.
pub fn manager(name: &str) -> Result<&'static str, Infallible> {
    Ok(Box::leak(name.to_owned().into_boxed_str()))
}

impl Trial {
    /// Who owns the fields that this command writes.
    pub fn manager(self, verb: &str) -> String {
        self.field_manager.map_or_else(|| format!("phalanx-{verb}"), str::to_owned)
    }

    /// The parameters of a request that writes.
    pub fn parameters(self, verb: &str) -> String {
        let validation = if self.is_strict { "Strict" } else { "" };
        let (manager, dry_run) = (self.manager(verb), self.dry_run.parameter());
        query(&[("fieldManager", &manager), ("fieldValidation", validation), ("dryRun", dry_run)])
    }

    /// Makes the object, or only gives it back.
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

    /// Changes the object by a patch, given with its media type. A dry run that asks nobody carries it out here.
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

    /// The same by nobody, where there is no client: for `--local`.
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

    /// The object in the form asked for; for people that it is `done`, such as `created`.
    pub fn shown(self, resource: &Resource, object: Value, done: &str, form: Output) -> Result<String, CliError> {
        // Reviews have no name, and what the server is to name has none before.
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

/// A server that is sent a value of a wrong type blames the patch, and does not say which object it was for.
fn unfit(error: CliError, object: &Value) -> CliError {
    match error {
        CliError::Server { code, reason, message } if refusal::of_patch(&message).is_some() => {
            let what = format!("{} \"{}\"", text::str_at(object, "/kind"), text::name(object));
            CliError::Server { code, reason, message: refusal::of(&what, &message) }
        }
        other => other,
    }
}

/// What has become of the objects that a verb goes through. Each is printed, and one that fails keeps no other from its turn.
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

    /// Prints an object as [`Trial::shown`] has it.
    pub fn done(&mut self, resource: &Resource, object: Value, done: &str) -> Result<(), CliError> {
        match self.trial.shown(resource, object, done, self.form) {
            Ok(shown) => print(&self.apart(shown)),
            // It is done all the same, and the others are to be.
            Err(error) => self.failed(error),
        }
    }

    /// What is printed of an object, apart from those before it: as a document of its own, or on lines of its own.
    fn apart(&mut self, mut shown: String) -> String {
        if std::mem::replace(&mut self.has_printed, true) && self.form == Output::Yaml {
            shown.insert_str(0, "---\n");
        }
        if !shown.ends_with('\n') {
            shown.push('\n');
        }
        shown
    }

    /// Says why an object has failed.
    ///
    /// # Errors
    /// The same error, if it [ends all](CliError::ends_all).
    pub fn failed(&mut self, error: CliError) -> Result<(), CliError> {
        if error.ends_all() {
            return Err(error);
        }
        complain(&error);
        self.has_failed = true;
        Ok(())
    }

    /// An object that could be had; of one that could not, it says why.
    ///
    /// # Errors
    /// As [`Outcomes::failed`].
    pub fn had<T>(&mut self, found: Result<T, CliError>) -> Result<Option<T>, CliError> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error) => self.failed(error).map(|()| None),
        }
    }

    /// Whether all went well so far.
    pub fn are_good(&self) -> bool {
        !self.has_failed
    }

    /// The end of the command.
    pub fn end(self) -> Result<(), CliError> {
        if self.has_failed { Err(CliError::Reported) } else { Ok(()) }
    }

    /// Goes through manifests. `work` gives the object as it is then, and what was done.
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

/// Where an object has the specification of its pods: fields from the object down.
pub fn pod_spec_path(object: &Value) -> Result<&'static [&'static str], CliError> {
    let paths: [&[&str]; 3] =
        [&["spec", "jobTemplate", "spec", "template", "spec"], &["spec", "template", "spec"], &["spec"]];
    let has_containers =
        |path: &&[&str]| path.iter().fold(object, |value, name| &value[*name])["containers"].is_array();
    paths.into_iter().find(has_containers).ok_or_else(|| {
        CliError::new(format!("{} \"{}\" has no containers", text::str_at(object, "/kind"), text::name(object)))
    })
}

/// A value with these fields around it.
pub fn within(path: &[&str], value: Value) -> Value {
    path.iter().rev().fold(value, |value, name| serde_json::json!({*name: value}))
}

/// Says in which namespace an object belongs that flags make, if one is named. Else `apply` may put what a dry run prints into any.
pub fn place(object: &mut Value, global: &Global) {
    if let Some(namespace) = &global.namespace {
        object["metadata"]["namespace"] = namespace.as_str().into();
    }
}

/// What `--overrides` says, over what the flags made (RFC 7386).
pub fn override_with(object: &mut Value, by: &Overrides) -> Result<(), CliError> {
    let patch = yaml::value(by.overrides.as_deref().unwrap_or_default());
    let patch = patch.map_err(|e| CliError::new(format!("--overrides: {e}")))?;
    let form = by.override_type.unwrap_or(Form::Merge);
    if !patch.is_object() && form != Form::Json {
        return Err(CliError::new("--overrides must have fields, such as {\"spec\": {\"hostNetwork\": true}}"));
    }
    *object = patched(object, &Payload { media_type: form.media_type(), body: serde_json::to_vec(&patch)? })?;
    Ok(())
}

/// What no flag has.
#[derive(Args, Clone, Debug)]
pub struct Overrides {
    /// Fields that no flag has, as JSON or YAML
    #[arg(long, value_name = "PATCH")]
    pub overrides: Option<String>,

    /// The form of --overrides [default: merge]
    #[arg(long, value_enum, value_name = "FORM", requires = "overrides")]
    pub override_type: Option<Form>,
}

/// The order that a list which is merged by name has after these changes, for `$setElementOrder`: what is new comes last. A server that is not told
/// so puts it first.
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

/// What a server would make of a patch, before defaults and checks.
pub fn patched(object: &Value, payload: &Payload<'_>) -> Result<Value, CliError> {
    let refused = |status: Status| CliError::new(status.to_string());
    let patch = parse_patch(payload.media_type, &payload.body).map_err(refused)?;
    let kinds = Kinds::builtin();
    let kind = match kinds.of(object) {
        None if matches!(patch, Patch::Strategic(_)) => None,
        // The other patches are the same for every kind.
        known => known.or(kinds.iter().next()),
    };
    let kind = kind.ok_or_else(|| {
        let kind = text::str_at(object, "/kind");
        CliError::new(format!("only a server knows how to merge the lists of a {kind}: --dry-run=server asks it"))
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
    fn who_owns_the_fields_may_be_said() {
        let named = Trial { field_manager: Some("me"), ..Trial::default() };
        assert_eq!(named.parameters("edit"), "?fieldManager=me");
        assert_eq!(Trial::default().parameters("edit"), "?fieldManager=phalanx-edit");
        let strict = Trial { is_strict: true, ..named };
        assert_eq!(strict.parameters("edit"), "?fieldManager=me&fieldValidation=Strict");
    }

    #[test]
    fn what_has_no_name_is_shown_as_kubectl_shows_it() {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview"});
        let shown = |form| Trial::default().shown(&Resource::of(&review), review.clone(), "created", form);
        let display = "selfsubjectaccessreview.authorization.k8s.io/<unknown>";
        assert_eq!(shown(Output::Text).expect("text"), format!("{display} created\n"));
        assert_eq!(shown(Output::Name).expect("a name"), format!("{display}\n"));
    }

    #[test]
    fn objects_are_printed_apart() {
        for (form, second) in [(Output::Yaml, "---\na: b\n"), (Output::Json, "a: b\n")] {
            let mut outcomes = Outcomes::new(Trial::default(), form);
            assert_eq!(outcomes.apart("a: b\n".to_owned()), "a: b\n");
            assert_eq!(outcomes.apart("a: b".to_owned()), second);
        }
    }

    #[test]
    fn one_that_fails_keeps_no_other_from_its_turn_unless_all_would_fail() {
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
