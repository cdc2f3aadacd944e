//! A user who sets an admission policy's parameters must be allowed to read them, because a policy can print them in
//! its messages.
//!
//! As in Kubernetes, a policy's `paramKind` needs `get` on all objects of that kind, and a binding's `paramRef` needs
//! `get` on the object that it names, or `list` for a selector. If the kind is not known yet, the permission is
//! required for every resource that it could turn out to be. An update that keeps these fields is not checked.

use serde_json::Value;

use super::Request;
use crate::{Guard, Registry};
use phalanx_api::kinds::parse_group_version;
use phalanx_api::{Cause, Object, Status, meta};
use phalanx_cel::Question;

/// # Errors
/// 422 for parameters that the user may not read.
pub(super) async fn check(
    registry: &Registry,
    request: &Request<'_>,
    old: Option<&Object>,
    new: &Object,
) -> Result<(), Status> {
    let Some(guard) = registry.guard.as_deref() else { return Ok(()) };
    let spec = &new["spec"];
    let changed = |field: &str| old.is_none_or(|old| old["spec"][field] != spec[field]);
    let (field, refusal) = match request.kind.kind.strip_suffix("Binding") {
        None if spec["paramKind"].is_object() && changed("paramKind") => {
            ("spec.paramKind", of_policy(registry, guard, &spec["paramKind"]))
        }
        Some(policy_kind) if spec["paramRef"].is_object() && (changed("paramRef") || changed("policyName")) => {
            let kind = registry.kinds.by_kind(&request.kind.group, "v1", policy_kind);
            let kind = kind.ok_or_else(Status::unknown_resource)?;
            let policy = match text(spec, "policyName") {
                "" => None,
                name => Status::found(registry.get(kind, None, name).await)?,
            };
            ("spec.paramRef", of_binding(registry, guard, spec, policy.as_ref()))
        }
        _ => return Ok(()),
    };
    let Some(refusal) = refusal else { return Ok(()) };
    let user = registry.user.as_deref().map_or("", |user| text(user, "username"));
    let message = format!("Forbidden: user {user:?} {refusal}");
    let cause = Cause { reason: "FieldValueForbidden".to_owned(), message, field: field.to_owned() };
    Err(Status::invalid(request.kind, meta::name(new), vec![cause]))
}

fn of_policy(registry: &Registry, guard: &dyn Guard, param_kind: &Value) -> Option<String> {
    let (kind, version) = (text(param_kind, "kind"), text(param_kind, "apiVersion"));
    (!guard.decide(&question(registry, "get", param_kind)).allowed).then(|| {
        format!(
            "must have \"get\" permission on all objects of the referenced paramKind (kind={kind}, apiVersion={version})"
        )
    })
}

fn of_binding(registry: &Registry, guard: &dyn Guard, spec: &Value, policy: Option<&Object>) -> Option<String> {
    let (name, namespace) = (text(&spec["paramRef"], "name"), text(&spec["paramRef"], "namespace"));
    let verb = if name.is_empty() { "list" } else { "get" };
    let param_kind = policy.map_or(&Value::Null, |policy| &policy["spec"]["paramKind"]);
    let question =
        Question { name: name.to_owned(), namespace: namespace.to_owned(), ..question(registry, verb, param_kind) };
    if guard.decide(&question).allowed {
        return None;
    }
    Some(match question.resource.as_str() {
        "*" => format!(
            "does not have {verb:?} permission for all resources, which is required while policy {:?} is missing or has no known paramKind",
            text(spec, "policyName")
        ),
        _ => format!("does not have {verb:?} permission on the object referenced by paramRef"),
    })
}

/// The authorization check for all objects of a `paramKind`, which may be null.
fn question(registry: &Registry, verb: &str, param_kind: &Value) -> Question {
    let version = text(param_kind, "apiVersion");
    let group = if version.is_empty() { "*" } else { parse_group_version(version).0 };
    let kind = registry.parameter_kind(version, text(param_kind, "kind"));
    let resource = kind.map_or_else(|| "*".to_owned(), |kind| kind.plural.clone());
    Question { verb: verb.to_owned(), group: group.to_owned(), resource, ..Question::default() }
}

fn text<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}
