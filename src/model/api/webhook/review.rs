//! `AdmissionReview`: builds the request to a webhook and parses its response.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::{Asked, Hook};
use crate::cause::Cause;
use crate::fields::{entries, items, text};
use crate::patch::{JSON_PATCH, Patch, parse_patch};
use crate::{Kind, Object, Reason, Status};

const GROUP: &str = "admission.k8s.io";
const KIND: &str = "AdmissionReview";
/// The maximum length of a forwarded warning in characters, as in Kubernetes.
const WARNING_CHARS_MAX: usize = 256;
/// The maximum number of warnings forwarded from one webhook.
const WARNINGS_MAX: usize = 32;
/// The maximum number of audit annotations kept from one webhook.
const NOTES_MAX: usize = 32;

/// A webhook's response.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    /// `Ok` if the request is allowed, else the status for the client.
    pub verdict: Result<(), Status>,
    /// The patch from a mutating webhook.
    pub patch: Option<Patch>,
    pub warnings: Vec<String>,
    /// Audit annotations, whose keys start with the webhook's name.
    pub notes: Vec<(String, String)>,
}

/// The group, version and kind of a request's body.
fn kind_of(kind: &Kind, subresource: &str) -> Value {
    match kind.subresource(subresource) {
        Some(sub) => json!({"group": sub.group, "version": sub.version, "kind": sub.kind}),
        None => json!({"group": kind.group, "version": kind.version, "kind": kind.kind}),
    }
}

fn resource_of(kind: &Kind) -> Value {
    json!({"group": kind.group, "version": kind.version, "resource": kind.plural})
}

/// The request without its objects, which is the variable `request` in conditions. `seen` is the version that the
/// webhook matches.
pub fn request(asked: &Asked<'_>, seen: &Kind) -> Value {
    let mut request = json!({
        "kind": kind_of(seen, asked.subresource),
        "resource": resource_of(seen),
        "requestKind": kind_of(asked.kind, asked.subresource),
        "requestResource": resource_of(asked.kind),
        "operation": asked.operation.as_str(),
        "userInfo": asked.user,
        "dryRun": asked.dry_run,
        "options": null,
    });
    let named = [
        ("name", asked.name),
        ("namespace", asked.place()),
        ("subResource", asked.subresource),
        ("requestSubResource", asked.subresource),
    ];
    for (field, text) in named.into_iter().filter(|(_, text)| !text.is_empty()) {
        request[field] = text.into();
    }
    if let Some(kind) = asked.operation.options() {
        let mut options = json!({"apiVersion": "meta.k8s.io/v1", "kind": kind});
        if !asked.manager.is_empty() && kind != "DeleteOptions" {
            options["fieldManager"] = asked.manager.into();
        }
        if asked.dry_run {
            options["dryRun"] = json!(["All"]);
        }
        request["options"] = options;
    }
    request
}

/// Builds the AdmissionReview for a request. `new` and `old` are in the version that the webhook matches.
pub fn question(
    hook: &Hook,
    asked: &Asked<'_>,
    seen: &Kind,
    (new, old): (Option<&Object>, Option<&Object>),
    uid: &str,
) -> Value {
    let mut request = request(asked, seen);
    request["uid"] = uid.into();
    request["object"] = new.cloned().unwrap_or_default();
    request["oldObject"] = old.cloned().unwrap_or_default();
    json!({"apiVersion": format!("{GROUP}/{}", hook.version), "kind": KIND, "request": request})
}

/// Parses a webhook's response to the request `uid`. `changes` means that it is a mutating webhook.
///
/// # Errors
/// A description of why the response is invalid.
pub fn answer(hook: &Hook, uid: &str, changes: bool, body: &[u8]) -> Result<Answer, String> {
    let review: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let wanted = format!("{GROUP}/{}, Kind={KIND}", hook.version);
    let got = format!("{}, Kind={}", text(&review, "apiVersion"), text(&review, "kind"));
    // v1beta1 responses need not state their kind.
    if hook.version == "v1" && got != wanted {
        return Err(format!("expected webhook response of {wanted}, got {got}"));
    }
    let response = &review["response"];
    if !response.is_object() {
        return Err("webhook response was absent".to_owned());
    }
    if hook.version == "v1" && text(response, "uid") != uid {
        return Err(format!("expected response.uid={uid:?}, got {:?}", text(response, "uid")));
    }
    let warnings = items(&response["warnings"]).iter().filter_map(Value::as_str).filter(|text| !text.is_empty());
    let short = |text: &str| text.chars().take(WARNING_CHARS_MAX).collect::<String>();
    let warnings: Vec<String> = warnings.take(WARNINGS_MAX).map(short).collect();
    let note = |(key, value): (&String, &Value)| Some((format!("{}/{key}", hook.name), value.as_str()?.to_owned()));
    let notes = entries(&response["auditAnnotations"]).iter().filter_map(note).take(NOTES_MAX).collect();
    let patch = patch(hook, response, changes)?;
    let verdict = match response["allowed"] == Value::Bool(true) {
        true => Ok(()),
        false => Err(refusal(&hook.name, &response["status"])?),
    };
    Ok(Answer { patch: patch.filter(|_| verdict.is_ok()), verdict, warnings, notes })
}

fn patch(hook: &Hook, response: &Value, changes: bool) -> Result<Option<Patch>, String> {
    let (given, kind) = (text(response, "patch"), response["patchType"].as_str());
    let is_v1 = hook.version == "v1";
    if !changes {
        return match (given, kind) {
            _ if !is_v1 => Ok(None),
            ("", None) => Ok(None),
            ("", Some(_)) => Err("validating webhook may not return response.patchType".to_owned()),
            _ => Err("validating webhook may not return response.patch".to_owned()),
        };
    }
    match (given, kind) {
        ("", None) => return Ok(None),
        ("", Some(_)) if is_v1 => {
            return Err("webhook returned response.patchType but not response.patch".to_owned());
        }
        ("", Some(_)) => return Ok(None),
        (_, None) if is_v1 => return Err("webhook returned response.patch but not response.patchType".to_owned()),
        (_, Some("JSONPatch") | None) => {}
        (_, Some("")) => return Err("webhook returned invalid response.patchType of \"\"".to_owned()),
        (_, Some(other)) => return Err(format!("unsupported patch type {other:?}")),
    }
    let bytes = STANDARD.decode(given).map_err(|error| format!("response.patch is not base64: {error}"))?;
    let patch = parse_patch(JSON_PATCH, &bytes).map_err(|status| status.message)?;
    Ok(Some(patch).filter(|patch| !matches!(patch, Patch::Json(operations) if operations.0.is_empty())))
}

/// The status for the client when a webhook denies a request.
///
/// # Errors
/// The webhook's status is malformed.
fn refusal(name: &str, status: &Value) -> Result<Status, String> {
    let mut refusal = match status {
        Value::Null => Status::server_error(""),
        status => serde_json::from_value(status.clone()).map_err(|error| format!("response.status: {error}"))?,
    };
    refusal.success = false;
    refusal.code = refusal.code.max(400);
    if status.is_null() {
        refusal.code = 400;
    }
    let denied = format!("admission webhook {name:?} denied the request");
    refusal.message = match (refusal.message.as_str(), text(status, "reason")) {
        ("", "") => format!("{denied} without explanation"),
        ("", why) | (why, _) => format!("{denied}: {why}"),
    };
    // Drop a reason that this program does not know.
    refusal.reason = refusal.reason.filter(|reason| *reason != Reason::Unknown);
    Ok(refusal.caused_by(Cause::WebhookDenied))
}

/// 500 for a webhook that could not be called or returned an invalid response.
pub fn failed(name: &str, why: &str) -> Status {
    Status::internal(format!("failed calling webhook {name:?}: {why}")).caused_by(Cause::WebhookFailed)
}

/// 400 for a dry run that matches a webhook with side effects.
pub fn not_dry(name: &str) -> Status {
    Status::bad_request(format!("admission webhook {name:?} does not support dry run"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kinds;
    use crate::webhook::Operation;

    fn hook(version: &str) -> Hook {
        let configuration = json!({"webhooks": [{"name": "a.example.org", "admissionReviewVersions": [version]}]});
        (*Hook::all(&configuration)[0]).clone()
    }

    fn read(version: &str, changes: bool, response: Value) -> Result<Answer, String> {
        let review = json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response});
        answer(&hook(version), "u1", changes, review.to_string().as_bytes())
    }

    #[test]
    fn an_admission_review_has_the_fields_webhooks_read() {
        let kinds = Kinds::builtin();
        let kind = kinds.by_kind("apps", "v1", "Deployment").expect("served");
        let (new, user) = (json!({"spec": {"replicas": 2}}), json!({"username": "jane"}));
        let asked = Asked {
            kind,
            subresource: "scale",
            operation: Operation::Update,
            namespace: "default",
            name: "web",
            old: None,
            manager: "kubectl",
            dry_run: true,
            user: &user,
        };
        let question = question(&hook("v1"), &asked, kind, (Some(&new), None), "u1");
        assert_eq!(question["apiVersion"], "admission.k8s.io/v1");
        let request = &question["request"];
        assert_eq!(request["kind"], json!({"group": "autoscaling", "version": "v1", "kind": "Scale"}));
        assert_eq!(request["resource"], json!({"group": "apps", "version": "v1", "resource": "deployments"}));
        assert_eq!((&request["object"], &request["oldObject"]), (&new, &Value::Null));
        assert_eq!((&request["subResource"], &request["dryRun"]), (&json!("scale"), &json!(true)));
        let options = json!({
            "apiVersion": "meta.k8s.io/v1", "kind": "UpdateOptions", "fieldManager": "kubectl", "dryRun": ["All"],
        });
        assert_eq!(request["options"], options);
        assert_eq!(request["userInfo"]["username"], "jane");
    }

    #[test]
    fn denials_use_kubernetes_messages() {
        let refused = |response: Value| read("v1", false, response).expect("an answer").verdict.expect_err("refused");
        let status = refused(json!({"uid": "u1", "allowed": false, "status": {"message": "no latest", "code": 422}}));
        assert_eq!(status.message, "admission webhook \"a.example.org\" denied the request: no latest");
        assert_eq!(status.code, 422);
        let status = refused(json!({"uid": "u1", "allowed": false}));
        assert_eq!(status.message, "admission webhook \"a.example.org\" denied the request without explanation");
        assert_eq!((status.code, status.success), (400, false));
        let status = refused(json!({"uid": "u1", "allowed": false, "status": {"reason": "TooOld", "code": 200}}));
        assert_eq!(status.message, "admission webhook \"a.example.org\" denied the request: TooOld");
        assert_eq!((status.code, status.reason), (400, None));
    }

    #[test]
    fn only_mutating_webhooks_may_return_patches() {
        let add = STANDARD.encode(r#"[{"op": "add", "path": "/data/a", "value": "1"}]"#);
        let given =
            json!({"uid": "u1", "allowed": true, "patchType": "JSONPatch", "patch": add, "warnings": ["old", ""]});
        let answer = read("v1", true, given.clone()).expect("an answer");
        assert!(matches!(&answer.patch, Some(Patch::Json(operations)) if operations.0.len() == 1));
        assert_eq!(answer.warnings, ["old"]);
        let noted = json!({"uid": "u1", "allowed": true, "auditAnnotations": {"image": "signed", "odd": 1}});
        let notes = read("v1", false, noted).expect("an answer").notes;
        assert_eq!(notes, [("a.example.org/image".to_owned(), "signed".to_owned())]);
        assert_eq!(read("v1", false, given), Err("validating webhook may not return response.patch".to_owned()));
        let empty = json!({"uid": "u1", "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode("[]")});
        assert_eq!(read("v1", true, empty).expect("an answer").patch, None);
    }

    #[test]
    fn a_malformed_response_is_an_error() {
        let allowed = |uid: &str| json!({"uid": uid, "allowed": true});
        assert_eq!(read("v1", true, allowed("u2")), Err("expected response.uid=\"u1\", got \"u2\"".to_owned()));
        assert!(read("v1beta1", true, allowed("u2")).is_ok(), "the older version did not ask for it");
        assert_eq!(read("v1", true, Value::Null), Err("webhook response was absent".to_owned()));
        assert!(answer(&hook("v1"), "u1", true, b"<html>").is_err());
        let wrong = answer(&hook("v1"), "u1", true, br#"{"apiVersion": "v1", "kind": "Pod"}"#).expect_err("a pod");
        let wanted = "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got v1, Kind=Pod";
        assert_eq!(wrong, wanted);
        for patch in [
            json!({"patch": "eA=="}),
            json!({"patchType": "JSONPatch"}),
            json!({"patch": "%", "patchType": "JSONPatch"}),
        ] {
            let mut response = allowed("u1");
            for (field, value) in patch.as_object().expect("a map") {
                response[field] = value.clone();
            }
            assert!(read("v1", true, response).is_err(), "{patch}");
        }
    }
}
