//! Token reviews and access reviews, which are answered immediately and never stored. Called by `routes`.
//!
//! `kubectl auth can-i` and `whoami` review the caller. Extension API servers and proxies review other users, which
//! requires permission to create such a review (ClusterRole `system:auth-delegator`).

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use serde_json::{Value, json};

use super::authorize::{Authorizer, Decision};
use super::bearer;
use super::negotiate::{View, accept, clauses, form};
use super::request::{self, Query, ResourceRequest};
use super::respond;
use super::routes::Gate;
use super::user::User;
use phalanx_api::rbac::{Ask, PolicyRule};
use phalanx_api::{Cause, Kind, Object, Status, decode, meta};
use phalanx_objects::Registry;

/// Whether requests for this kind are answered here.
pub fn is_review(kind: &Kind) -> bool {
    matches!(kind.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
}

pub async fn serve(
    gate: &Gate,
    registry: &Registry,
    user: &User,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
) -> Result<Response, Status> {
    let authorizer = &gate.authorizer;
    let mut form = form(headers, query)?;
    if matches!(form.view, View::Table { .. }) {
        // Reviews have no table form. Most clients that request a table also accept the object.
        if !clauses(accept(headers)).any(|clause| clause.kind.is_empty()) {
            return Err(Status::not_acceptable());
        }
        form.view = View::Whole;
    }
    let options = request::write_options(query, headers)?;
    let body = request::body(body).await?;
    let media_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let asked = decode(registry.kinds(), media_type, &body, Some(&wanted.kind), options.field_validation)?;
    let mut review = asked.object;
    let status = match wanted.kind.kind.as_str() {
        "SelfSubjectReview" => json!({"userInfo": user.to_value()}),
        "TokenReview" => token(gate, &review["spec"]).await?,
        "SelfSubjectRulesReview" => rules(authorizer, user, &review["spec"]).await?,
        "SelfSubjectAccessReview" => {
            refuse(&wanted.kind, access_causes(&review["spec"], None))?;
            access(authorizer, user, &review["spec"]).await?
        }
        _ => {
            let namespace = wanted.namespace.as_deref();
            registry.namespace_of(&wanted.kind, namespace, &review)?;
            let mut causes = access_causes(&review["spec"], namespace);
            causes.extend(subject_causes(&review["spec"]));
            refuse(&wanted.kind, causes)?;
            access(authorizer, &subject(&review["spec"]), &review["spec"]).await?
        }
    };
    review["status"] = status;
    if let Some(namespace) = &wanted.namespace {
        meta::set_text(&mut review, "namespace", namespace);
    }
    if wanted.kind.kind == "SelfSubjectReview" {
        meta::set_text(&mut review, "creationTimestamp", &meta::time(form.now));
    }
    Ok(respond::warn(respond::value(201, form.encoding, &form.object(&wanted.kind, review)), &asked.warnings))
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

fn texts(value: &Value) -> Vec<String> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

// ---- access reviews ----

fn refuse(kind: &Kind, causes: Vec<Cause>) -> Result<(), Status> {
    if causes.is_empty() { Ok(()) } else { Err(Status::invalid(kind, "", causes)) }
}

fn invalid(field: &str, value: &Value, why: &str) -> Cause {
    let shown = if value.is_null() { "null".to_owned() } else { value.to_string() };
    Cause {
        reason: "FieldValueInvalid".to_owned(),
        message: format!("Invalid value: {shown}: {why}"),
        field: field.to_owned(),
    }
}

/// Validates an access review. `namespace` is the request's, for a namespaced review.
fn access_causes(spec: &Value, namespace: Option<&str>) -> Vec<Cause> {
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let mut causes = Vec::new();
    match (resource.is_null(), path.is_null()) {
        (false, false) => {
            let why = "cannot be specified in combination with resourceAttributes";
            causes.push(invalid("spec.nonResourceAttributes", path, why));
        }
        (true, true) => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            causes.push(invalid("spec.resourceAttributes", resource, why));
        }
        _ => {}
    }
    if let Some(namespace) = namespace {
        if !path.is_null() {
            causes.push(invalid("spec.nonResourceAttributes", path, "disallowed on this kind of request"));
        }
        if !resource.is_null() && text(resource, "namespace") != namespace {
            let given = Value::from(text(resource, "namespace"));
            causes.push(invalid("spec.resourceAttributes.namespace", &given, "must match metadata.namespace"));
        }
    }
    causes
}

fn subject_causes(spec: &Value) -> Option<Cause> {
    let has_no_subject = text(spec, "user").is_empty() && texts(&spec["groups"]).is_empty();
    has_no_subject.then(|| invalid("spec.user", &"".into(), "at least one of user or group must be specified"))
}

/// The user under review. No groups are added, because the caller supplies them.
fn subject(spec: &Value) -> User {
    let extra = spec["extra"].as_object().into_iter().flatten();
    User {
        name: text(spec, "user").to_owned(),
        uid: text(spec, "uid").to_owned(),
        groups: texts(&spec["groups"]),
        extra: extra.map(|(key, values)| (key.clone(), texts(values))).collect(),
    }
}

async fn access(authorizer: &Authorizer, user: &User, spec: &Value) -> Result<Object, Status> {
    let (resource, path) = (&spec["resourceAttributes"], &spec["nonResourceAttributes"]);
    let ask = match path.is_null() {
        true => Ask::Resource {
            verb: text(resource, "verb"),
            group: text(resource, "group"),
            resource: text(resource, "resource"),
            subresource: text(resource, "subresource"),
            namespace: text(resource, "namespace"),
            name: text(resource, "name"),
        },
        false => Ask::Path { verb: text(path, "verb"), path: text(path, "path") },
    };
    let Decision { allowed, reason } = authorizer.decide(user, &ask).await?;
    let mut status = json!({ "allowed": allowed });
    if !reason.is_empty() {
        status["reason"] = reason.into();
    }
    Ok(status)
}

async fn rules(authorizer: &Authorizer, user: &User, spec: &Value) -> Result<Object, Status> {
    let namespace = text(spec, "namespace");
    if namespace.is_empty() {
        return Err(Status::bad_request("no namespace on request"));
    }
    let rules = authorizer.rules(user, namespace).await?;
    let (paths, resources): (Vec<_>, Vec<_>) = rules.iter().partition(|rule| !rule.non_resource_urls.is_empty());
    let values = |rules: Vec<&PolicyRule>| -> Value { rules.into_iter().map(PolicyRule::to_value).collect() };
    let mut status =
        json!({"resourceRules": values(resources), "nonResourceRules": values(paths), "incomplete": false});
    if user.node().is_some() {
        // A node's permissions depend on its pods.
        status["incomplete"] = true.into();
        status["evaluationError"] = "node authorizer does not support user rule resolution".into();
    }
    Ok(status)
}

// ---- token reviews ----

async fn token(gate: &Gate, spec: &Value) -> Result<Object, Status> {
    let token = text(spec, "token");
    if token.is_empty() {
        return Err(Status::bad_request("token is required for TokenReview in authentication"));
    }
    match bearer::of(&gate.registry, gate.issuers.as_deref(), token, &texts(&spec["audiences"])).await {
        Ok(bearer) => {
            let user = bearer.user.to_value();
            Ok(json!({"authenticated": true, "user": user, "audiences": bearer.audiences}))
        }
        Err(status) if status.http_code() == 401 => Ok(json!({"error": "invalid bearer token"})),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn review_without_subject_or_with_two_attribute_sets_is_invalid() {
        let fields = |spec: Value, namespace: Option<&str>| -> Vec<String> {
            let causes = access_causes(&spec, namespace).into_iter().chain(subject_causes(&spec));
            causes.map(|cause| cause.field).collect()
        };
        let (pods, path) = (json!({"verb": "get", "resource": "pods", "namespace": "a"}), json!({"path": "/"}));
        assert_eq!(fields(json!({"user": "eve", "resourceAttributes": pods}), Some("a")), Vec::<String>::new());
        assert_eq!(fields(json!({"groups": ["devs"], "nonResourceAttributes": path}), None), Vec::<String>::new());
        assert_eq!(fields(json!({}), None), ["spec.resourceAttributes", "spec.user"]);
        let both = json!({"user": "eve", "resourceAttributes": pods, "nonResourceAttributes": path});
        assert_eq!(fields(both, None), ["spec.nonResourceAttributes"]);
        let elsewhere = json!({"user": "eve", "resourceAttributes": pods});
        assert_eq!(fields(elsewhere, Some("b")), ["spec.resourceAttributes.namespace"]);
    }
}
