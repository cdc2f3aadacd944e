//! Reading and writing objects of any kind.

use axum::body::Body;
use axum::http::{HeaderMap, header};
use axum::response::Response;
use jiff::Timestamp;
use serde_json::Value;

use super::lists::Listing;
use super::negotiate::{Encoding, Form, form};
use super::request::{self, Query, ResourceRequest, Verb};
use super::{connect_admission, protobuf, respond};
use phalanx_api::decode::{decode_as, decode_delete_options};
use phalanx_api::release::Membership;
use phalanx_api::validate::not_supported;
use phalanx_api::{
    Cause, Decoded, FieldValidation, Kind, Object, Patch, Reason, Status, check_patch_type, decode, meta, parse_patch,
};
use phalanx_objects::{
    Binding, DeleteOptions, Deleted, Propagation, Registry, VersionMatch, check_continue_age, continue_now,
    parse_resource_version,
};

/// The options type whose `dryRun` applies to a POST to a subresource.
const CREATE: &str = "CreateOptions";

/// The media types of all patch formats, whether or not a given resource supports them.
const PATCHES: &[&str] = &[
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
    "application/apply-patch+yaml",
    "application/apply-patch+cbor",
];

/// A 415 with the message of the Kubernetes patch handler.
fn unsupported_patch() -> Status {
    Status {
        success: false,
        message: "415: Unsupported Media Type".to_owned(),
        reason: Some(Reason::UnsupportedMediaType),
        details: Some(Box::default()),
        code: 415,
        cause: None,
    }
}

/// `registry` is restricted to what the user may do. Lists above `whole_bytes_max` are streamed.
pub async fn serve(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    whole_bytes_max: usize,
) -> Result<Response, Status> {
    let membership = Membership::parse(query.text("release"), query.text("releaseReplaces"))?;
    let releasing = membership.map(|membership| Box::new(registry.in_release(membership)));
    let registry = releasing.as_deref().unwrap_or(registry);

    let form = form(headers, query)?;
    let listing =
        || Listing { kind: wanted.kind.clone(), form, as_protobuf: protobuf::is_wanted(headers), whole_bytes_max };
    match wanted.verb {
        Verb::Get => get(registry, wanted, query, &form).await,
        Verb::List | Verb::Watch => Box::pin(list(registry, wanted, query, listing())).await,
        Verb::Create if wanted.subresource == "binding" || wanted.kind.is("", "Binding") => {
            Box::pin(bind(registry, wanted, headers, query, body)).await
        }
        Verb::Create if wanted.subresource == "eviction" => {
            Box::pin(evict(registry, wanted, headers, query, body)).await
        }
        Verb::Create if wanted.subresource == "token" => {
            Box::pin(token(registry, wanted, headers, query, body, &form)).await
        }
        Verb::Create => Box::pin(create(registry, wanted, headers, query, body, &form)).await,
        Verb::Update => Box::pin(update(registry, wanted, headers, query, body, &form)).await,
        Verb::Patch => Box::pin(patch(registry, wanted, headers, query, body, &form)).await,
        Verb::Delete => Box::pin(delete(registry, wanted, headers, query, body, &form)).await,
        Verb::DeleteCollection => Box::pin(delete_collection(registry, wanted, headers, query, body, listing())).await,
    }
}

fn object(code: u16, form: &Form, wanted: &ResourceRequest, object: Object) -> Response {
    let shown = match wanted.subresource.as_str() {
        "scale" => form.scale(object),
        _ => form.object(&wanted.kind, object),
    };
    respond::value(code, form.encoding, &shown)
}

/// The response to a write. `text` is the stored form of the object, or empty.
fn written(code: u16, form: &Form, wanted: &ResourceRequest, made: Object, text: &[u8]) -> Response {
    let revision = meta::resource_version(&made).filter(|_| form.is_as_stored(&wanted.kind));
    let from_text = revision.and_then(|revision| respond::stored(code, text, revision));
    from_text.unwrap_or_else(|| object(code, form, wanted, made))
}

fn subresource(wanted: &ResourceRequest) -> Option<&str> {
    Some(wanted.subresource.as_str()).filter(|sub| !sub.is_empty())
}

async fn get(registry: &Registry, wanted: &ResourceRequest, query: &Query, form: &Form) -> Result<Response, Status> {
    let (kind, namespace) = (&wanted.kind, wanted.namespace.as_deref());
    let version = query.text("resourceVersion");
    if !version.is_empty() {
        Box::pin(registry.reach(parse_resource_version(version)?)).await?;
    }
    if wanted.subresource == "scale" {
        return Ok(object(200, form, wanted, Box::pin(registry.scale(kind, namespace, &wanted.name)).await?));
    }
    if form.is_text(kind) {
        return Ok(respond::of(200, respond::JSON, registry.get_json(kind, namespace, &wanted.name).await?));
    }
    Ok(object(200, form, wanted, registry.get(kind, namespace, &wanted.name).await?))
}

async fn list(
    registry: &Registry,
    wanted: &ResourceRequest,
    query: &Query,
    listing: Listing,
) -> Result<Response, Status> {
    let mut options = request::list_options(&wanted.kind, query)?;
    // In Kubernetes, a version together with a limit means exactly that version.
    if options.limit > 0 && options.resource_version.parse::<u64>().is_ok_and(|version| version != 0) {
        options.version_match.get_or_insert(VersionMatch::Exact);
    }
    let answer = match check_continue_age(&options.continue_token, Timestamp::now()) {
        Ok(()) => listing.read(registry, wanted.namespace.as_deref(), &options).await,
        Err(status) => Err(status),
    };
    if let Err(status) = &answer
        && status.reason == Some(Reason::Expired)
        && let Some(token) = continue_now(&options.continue_token)
    {
        let mut status = serde_json::to_value(status).map_err(Status::internal)?;
        status["metadata"]["continue"] = token.into();
        return Ok(respond::value(410, Encoding::Json, &status));
    }
    answer
}

fn media_type(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).filter(|text| !text.is_empty())
}

/// Decodes a body as the kind that this resource or subresource takes.
fn decoded(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    body: &[u8],
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    let kind = &wanted.kind;
    match kind.subresource(&wanted.subresource) {
        Some(sub) if sub.kind != kind.kind => {
            decode_as(&sub.group, &sub.version, &sub.kind, media_type(headers), body, validation)
        }
        _ => decode(registry.kinds(), media_type(headers), body, Some(kind), validation),
    }
}

/// Decodes the body of a `POST` to an object, such as an Eviction. It may omit the object's name, but must not name
/// another object.
fn ordered(registry: &Registry, wanted: &ResourceRequest, headers: &HeaderMap, body: &[u8]) -> Result<Object, Status> {
    let order = decoded(registry, wanted, headers, body, FieldValidation::Ignore)?.object;
    registry.namespace_of(&wanted.kind, wanted.namespace.as_deref(), &order)?;
    let (kind, name) = (meta::kind(&order), meta::name(&order));
    if name.is_empty() || wanted.name.is_empty() || name == wanted.name {
        return Ok(order);
    }
    if kind != "TokenRequest" {
        return Err(Status::bad_request(format!("name in URL does not match name in {kind} object")));
    }
    let cause = Cause {
        reason: "FieldValueInvalid".to_owned(),
        message: format!("Invalid value: {name:?}: must match the service account name if specified"),
        field: "metadata.name".to_owned(),
    };
    Err(Status::invalid_kind("authentication.k8s.io", kind, &wanted.name, vec![cause]))
}

/// Decodes a request body of any media type, for the audit log.
pub fn sent(registry: &Registry, wanted: &ResourceRequest, headers: &HeaderMap, body: &[u8]) -> Option<Object> {
    match wanted.verb {
        Verb::Delete | Verb::DeleteCollection => decode_delete_options(media_type(headers), body).ok(),
        _ => decoded(registry, wanted, headers, body, FieldValidation::Ignore).ok().map(|sent| sent.object),
    }
}

async fn create(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    form: &Form,
) -> Result<Response, Status> {
    let options = request::write_options(query, headers)?;
    let body = request::body(body).await?;
    if !wanted.subresource.is_empty() {
        return Err(Status::method_not_allowed());
    }
    let Decoded { object: new, warnings } = decoded(registry, wanted, headers, &body, options.field_validation)?;
    let (kind, namespace) = (&wanted.kind, wanted.namespace.as_deref());
    let (created, text) = registry.create_with_text(kind, namespace, new, &options).await?;
    Ok(respond::warn(written(201, form, wanted, created, &text), &warnings))
}

async fn update(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    form: &Form,
) -> Result<Response, Status> {
    let options = request::write_options(query, headers)?;
    let body = request::body(body).await?;
    let Decoded { object: new, warnings } = decoded(registry, wanted, headers, &body, options.field_validation)?;
    let namespace = wanted.namespace.as_deref();
    let sub = subresource(wanted);
    let (kind, name) = (&wanted.kind, wanted.name.as_str());
    if meta::name(&new).is_empty() {
        let why = format!("the name of the object ({name} based on URL) was undeterminable: name must be provided");
        return Err(Status::bad_request(why));
    }
    let (code, (stored, text)) = match registry.update_with_text(kind, namespace, name, sub, new, &options).await {
        Err(status) if sub.is_none() && is_created_by_update(kind) && status == Status::not_found(kind, name) => {
            // Decoding again saves every other update a copy.
            let new = decoded(registry, wanted, headers, &body, options.field_validation)?.object;
            (201, registry.create_with_text(kind, namespace, as_new(kind, name, new)?, &options).await?)
        }
        updated => (200, updated?),
    };
    Ok(respond::warn(written(code, form, wanted, stored, &text), &warnings))
}

/// Whether a PUT creates a missing object of this kind, as in Kubernetes.
fn is_created_by_update(kind: &Kind) -> bool {
    matches!(
        (kind.group.as_str(), kind.kind.as_str()),
        ("", "Endpoints" | "Event" | "LimitRange" | "Service")
            | ("coordination.k8s.io", "Lease")
            | ("events.k8s.io", "Event")
            | ("node.k8s.io", "RuntimeClass")
            | ("rbac.authorization.k8s.io", _)
    )
}

/// Prepares the body of a PUT for creation. Its UID is a precondition, so a deleted object is not written back.
fn as_new(kind: &Kind, name: &str, mut object: Object) -> Result<Object, Status> {
    let uid = meta::uid(&object);
    if !uid.is_empty() {
        let why = format!("Precondition failed: UID in precondition: {uid}, UID in object meta: ");
        return Err(Status::conflict(kind, name, &why));
    }
    meta::metadata_mut(&mut object).remove("resourceVersion");
    Ok(object)
}

async fn patch(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    form: &Form,
) -> Result<Response, Status> {
    let options = request::write_options(query, headers)?;
    let body = request::body(body).await?;
    let media_type = media_type(headers).unwrap_or_default().split(';').next().unwrap_or_default().trim();
    check_patch_type(&wanted.kind, media_type)?;
    if !PATCHES.contains(&media_type) {
        return Err(unsupported_patch());
    }
    let patch = parse_patch(media_type, &body)?;
    let (namespace, sub) = (wanted.namespace.as_deref(), subresource(wanted));
    let patched = match &patch {
        Patch::Apply(_) if query.text("fieldManager").is_empty() => {
            return Err(request::wrong_option(
                "fieldManager",
                "Required",
                "Required value: is required for apply patch",
            ));
        }
        Patch::Apply(config) => {
            let force = query.flag("force");
            registry.apply(&wanted.kind, namespace, &wanted.name, sub, config, force, &options).await?
        }
        _ if query.has("force") => {
            return Err(request::wrong_option(
                "force",
                "Forbidden",
                "Forbidden: may not be specified for non-apply patch",
            ));
        }
        _ => registry.patch_or_create(&wanted.kind, namespace, &wanted.name, sub, &patch, &options).await?,
    };
    let code = if patched.created { 201 } else { 200 };
    Ok(respond::warn(written(code, form, wanted, patched.object, &patched.text), &patched.warnings))
}

/// `POST pods/NAME/binding` or `POST bindings`, which external schedulers send.
async fn bind(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
) -> Result<Response, Status> {
    let dry_run = request::dry_run(CREATE, query.all("dryRun"))?;
    let body = request::body(body).await?;
    let sent = ordered(registry, wanted, headers, &body)?;
    let name = if wanted.name.is_empty() { meta::name(&sent) } else { wanted.name.as_str() };
    if name.is_empty() {
        return Err(Status::bad_request("the Binding must name its pod in metadata.name"));
    }
    let wanted = &ResourceRequest { name: name.to_owned(), ..wanted.clone() };
    let node = sent["target"]["name"].as_str().unwrap_or_default();
    if node.is_empty() {
        let cause = Cause {
            reason: "FieldValueRequired".to_owned(),
            message: "Required value".to_owned(),
            field: "target.name".to_owned(),
        };
        return Err(Status::invalid_kind("", "Binding", &wanted.name, vec![cause]));
    }
    let mut binding = Binding {
        namespace: wanted.namespace.clone().unwrap_or_default(),
        name: wanted.name.clone(),
        uid: meta::uid(&sent).to_owned(),
        node: node.to_owned(),
        metadata: sent["metadata"].clone(),
    };
    connect_admission::created(registry, wanted, &sent, dry_run).await?;
    Box::pin(registry.admit_binding(&mut binding)).await?;
    match dry_run {
        true => registry.can_bind(&binding).await?,
        false => drop(registry.bind_many(vec![binding]).await.into_iter().collect::<Result<Vec<_>, _>>()?),
    }
    let mut done = Status::success_deleted(&wanted.kind, "", "");
    done.details = None;
    done.code = 201;
    Ok(respond::status(&done))
}

/// `POST pods/NAME/eviction`, which `kubectl drain` sends: a deletion that respects the pod's PodDisruptionBudget.
async fn evict(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
) -> Result<Response, Status> {
    let dry_run = request::dry_run(CREATE, query.all("dryRun"))?;
    let body = request::body(body).await?;
    let converted = eviction_as_v1(&body);
    let eviction = ordered(registry, wanted, headers, converted.as_deref().unwrap_or(&body))?;
    let mut options = options_of(&eviction["deleteOptions"], &Query::default())?;
    // kubectl sets it in the delete options, other clients in the URL.
    options.dry_run |= dry_run;
    registry.evict(&wanted.kind, wanted.namespace.as_deref().unwrap_or_default(), &wanted.name, &options).await?;
    let mut done = Status::success_deleted(&wanted.kind, "", "");
    done.details = None;
    done.code = 201;
    Ok(respond::status(&done))
}

/// Converts a `policy/v1beta1` Eviction in JSON, which Kubernetes still accepts. It has the same fields as in `v1`.
fn eviction_as_v1(body: &[u8]) -> Option<Vec<u8>> {
    let mut sent = serde_json::from_slice::<Value>(body).ok().filter(|sent| sent["apiVersion"] == "policy/v1beta1")?;
    sent["apiVersion"] = "policy/v1".into();
    Some(sent.to_string().into_bytes())
}

/// `POST serviceaccounts/NAME/token`. Tokens are not stored, so a dry run also returns one, as in Kubernetes. Webhooks
/// see the dry-run flag.
async fn token(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    form: &Form,
) -> Result<Response, Status> {
    let dry_run = request::dry_run(CREATE, query.all("dryRun"))?;
    let body = request::body(body).await?;
    let order = ordered(registry, wanted, headers, &body)?;
    let namespace = wanted.namespace.as_deref().unwrap_or_default();
    connect_admission::created(registry, wanted, &order, dry_run).await?;
    let given = registry.token_request(namespace, &wanted.name, &order).await?;
    Ok(respond::value(201, form.encoding, &given))
}

async fn delete_options(headers: &HeaderMap, query: &Query, body: Body) -> Result<DeleteOptions, Status> {
    let body = request::body(body).await?;
    // Some clients serialize absent options.
    let body: &[u8] = if body.trim_ascii() == b"null" { &[] } else { &body };
    options_of(&decode_delete_options(media_type(headers), body)?, query)
}

fn options_of(given: &Object, query: &Query) -> Result<DeleteOptions, Status> {
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let propagation = text(&given["propagationPolicy"])
        .or_else(|| Some(query.text("propagationPolicy").to_owned()).filter(|text| !text.is_empty()));
    let orphan = given["orphanDependents"].as_bool();
    let orphan = orphan.or_else(|| query.has("orphanDependents").then(|| query.flag("orphanDependents")));
    let grace = match given["gracePeriodSeconds"].as_i64() {
        Some(seconds) => Some(seconds),
        None => query.number("gracePeriodSeconds")?,
    };
    Ok(DeleteOptions {
        grace_period_seconds: grace,
        uid: text(&given["preconditions"]["uid"]),
        resource_version: text(&given["preconditions"]["resourceVersion"]),
        decided_by: None,
        propagation: match (propagation.as_deref(), orphan) {
            (None, None) => None,
            (Some(policy), Some(_)) => {
                let cause = Cause {
                    reason: "FieldValueInvalid".to_owned(),
                    message: format!("Invalid value: {policy:?}: cannot be set together with orphanDependents"),
                    field: "propagationPolicy".to_owned(),
                };
                return Err(Status::invalid_kind("meta.k8s.io", "DeleteOptions", "", vec![cause]));
            }
            (None, Some(true)) | (Some("Orphan"), _) => Some(Propagation::Orphan),
            (None, Some(false)) | (Some("Background"), _) => Some(Propagation::Background),
            (Some("Foreground"), _) => Some(Propagation::Foreground),
            (Some(other), _) => {
                let cause = not_supported("propagationPolicy", other, &["Foreground", "Background", "Orphan", "nil"]);
                return Err(Status::invalid_kind("meta.k8s.io", "DeleteOptions", "", vec![cause]));
            }
        },
        dry_run: is_dry(given, query)?,
    })
}

/// Whether a deletion is a dry run, by its options or by the URL. An unknown value is rejected, because ignoring it
/// would delete the object.
fn is_dry(given: &Object, query: &Query) -> Result<bool, Status> {
    let in_body = given["dryRun"].as_array().into_iter().flatten().filter_map(Value::as_str);
    request::dry_run("DeleteOptions", query.all("dryRun").chain(in_body))
}

async fn delete(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    form: &Form,
) -> Result<Response, Status> {
    let mut options = delete_options(headers, query, body).await?;
    let precondition = |name: &str| Some(query.text(name).to_owned()).filter(|text| !text.is_empty());
    options.uid = options.uid.or(precondition("uid"));
    options.resource_version = options.resource_version.or(precondition("resourceVersion"));
    let kind = &wanted.kind;
    let deleted = registry.delete(kind, wanted.namespace.as_deref(), &wanted.name, &options).await?;
    Ok(match deleted {
        Deleted::Removed(object) if !kind.is_returned_by_delete() => {
            respond::status(&Status::success_deleted(kind, meta::name(&object), meta::uid(&object)))
        }
        Deleted::Removed(last) | Deleted::Terminating(last) => object(200, form, wanted, last),
    })
}

async fn delete_collection(
    registry: &Registry,
    wanted: &ResourceRequest,
    headers: &HeaderMap,
    query: &Query,
    body: Body,
    listing: Listing,
) -> Result<Response, Status> {
    let list = request::list_options(&wanted.kind, query)?;
    let options = delete_options(headers, query, body).await?;
    let (mut page, deleted) =
        registry.delete_selected(&wanted.kind, wanted.namespace.as_deref(), &list, &options).await?;
    page.resource_version = registry.store().revision();
    listing.send(page, deleted).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn query_parameter_can_orphan_dependents() {
        let propagation = |query| options_of(&Value::Null, &Query::parse(Some(query))).unwrap().propagation;
        assert_eq!(propagation("orphanDependents=true"), Some(Propagation::Orphan));
        assert_eq!(propagation("orphanDependents=false"), Some(Propagation::Background));
        assert_eq!(propagation(""), None);
        let both = Query::parse(Some("orphanDependents=true&propagationPolicy=Background"));
        assert_eq!(options_of(&Value::Null, &both).unwrap_err().code, 422);
    }

    #[test]
    fn delete_is_dry_run_only_if_body_or_query_requests_it() {
        let all = Query::parse(Some("dryRun=All"));
        let dry = |given: &Value, query: &Query| {
            options_of(given, query).map(|options| options.dry_run).map_err(|status| status.message)
        };
        assert_eq!(dry(&json!({"gracePeriodSeconds": 0}), &Query::default()), Ok(false));
        for (given, query) in [
            (json!({"dryRun": ["All"]}), &Query::default()),
            (json!({"dryRun": []}), &all),
            (json!({"gracePeriodSeconds": 0}), &all),
            (Value::Null, &all),
            (Value::Null, &Query::parse(Some("dryRun=&dryRun=All"))),
        ] {
            assert_eq!(dry(&given, query), Ok(true), "{given}");
        }
        let why =
            "DeleteOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: \"all\": supported values: \"All\"";
        assert_eq!(dry(&json!({"dryRun": ["all"]}), &Query::default()), Err(why.to_owned()));
    }
}
