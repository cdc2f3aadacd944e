//! Decides whether a request can be retried after its server was lost. Does no I/O.
//!
//! A request that was certainly not executed (no connection, or the server says so) is always retried. Otherwise the
//! decision depends on the effect of executing it twice. A retry must never apply a write twice.

use axum::http::{HeaderValue, Method, Request, header};
use bytes::Bytes;
use jiff::Timestamp;
use jiff::fmt::rfc2822;
use serde_json::{Value, json};

use super::{JSON, JSON_PATCH};

/// A longer `Retry-After` indicates a cause that other servers share, such as a full disk. In seconds.
const RETRY_AFTER_MAX_S: u64 = 1;
/// An object this much older than a request existed before it, despite clock skew between servers.
const CERTAIN_AGE_S: i64 = 5;

/// Whether a request was executed, according to its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The response is final, whatever its status.
    Answered,
    /// The request was not executed and can go to another server.
    No,
    /// The server does not know.
    Perhaps,
}

/// Classifies a response by its status code and `Retry-After`, or by the equivalent field in its body.
pub fn executed(path: &str, code: u16, retry_after: Option<&str>, text: &[u8]) -> Executed {
    let in_text = || serde_json::from_slice::<Value>(text).ok()?["details"]["retryAfterSeconds"].as_u64();
    let after_s = retry_after.map_or_else(in_text, |after| after.parse().ok());
    let soon = after_s.is_some_and(|after_s| after_s <= RETRY_AFTER_MAX_S);
    // Responses from proxied backends are final, and so is the rejection of a future resource version.
    let is_final =
        !soon || path.contains("/proxy") || String::from_utf8_lossy(text).contains("ResourceVersionTooLarge");
    match code {
        503 if !is_final => Executed::No,
        504 if !is_final => Executed::Perhaps,
        _ => Executed::Answered,
    }
}

/// The effect of executing a request twice.
#[derive(Debug, PartialEq, Eq)]
pub enum RetryEffect {
    /// The request is idempotent.
    Harmless,
    /// The retry would fail, because the object at this path already exists.
    Made { path: String },
    /// The retry might delete a new object with the same name. Holds the original UID, if known.
    Deleted { path: String, uid: String },
    /// The retry is unsafe, or its effect is unknown.
    Harmful,
}

/// Returns the effect of executing this request twice.
pub fn again(request: &Request<Bytes>) -> RetryEffect {
    let (path, parameters) = (request.uri().path(), request.uri().query().unwrap_or_default());
    let reads = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    if reads || parameters.split('&').any(|parameter| parameter.starts_with("dryRun=")) {
        return RetryEffect::Harmless;
    }
    let media_type = request.headers().get(header::CONTENT_TYPE).map_or(b"".as_slice(), HeaderValue::as_bytes);
    let body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    match *request.method() {
        // A PUT is idempotent. With a resource version, the retry fails with a conflict, which such a caller must
        // handle anyway.
        Method::PUT => RetryEffect::Harmless,
        Method::PATCH if media_type != JSON_PATCH.as_bytes() => RetryEffect::Harmless,
        Method::PATCH if body.as_array().is_some_and(|steps| steps.iter().all(sets)) => RetryEffect::Harmless,
        Method::POST => made_again(path, media_type, &body),
        // A selector might match different objects the second time.
        Method::DELETE if is_object(path) => {
            let uid = body["preconditions"]["uid"].as_str().unwrap_or_default().to_owned();
            RetryEffect::Deleted { path: path.to_owned(), uid }
        }
        _ => RetryEffect::Harmful,
    }
}

/// Returns whether a JSON patch operation is idempotent. One with a list index is not.
fn sets(step: &Value) -> bool {
    let place = step["path"].as_str().and_then(|path| path.rsplit('/').next()).unwrap_or("-");
    let in_list = place == "-" || place.parse::<u64>().is_ok();
    step["op"] == "replace" || (step["op"] == "add" && !in_list)
}

fn made_again(path: &str, media_type: &[u8], body: &Value) -> RetryEffect {
    let last = path.rsplit('/').next().unwrap_or_default();
    // Reviews change nothing, and an extra token is harmless. Custom resources may also be named "reviews".
    let asks =
        ["/apis/authentication.k8s.io/", "/apis/authorization.k8s.io/"].iter().any(|group| path.starts_with(group));
    if asks || matches!(place(path).as_slice(), ["namespaces", _, "serviceaccounts", _, "token"]) {
        return RetryEffect::Harmless;
    }
    if last == "eviction" {
        // A terminating pod does not count against a disruption budget.
        let named = body["deleteOptions"]["preconditions"]["uid"].is_string();
        return if named { RetryEffect::Harmless } else { RetryEffect::Harmful };
    }
    match body["metadata"]["name"].as_str() {
        Some(name) if !name.is_empty() && media_type == JSON.as_bytes() && is_list(path) => {
            RetryEffect::Made { path: format!("{path}/{}", phalanx_sys::percent::encode(name)) }
        }
        _ => RetryEffect::Harmful,
    }
}

/// Returns the path segments after the group and version, or none for other paths.
fn place(path: &str) -> Vec<&str> {
    let mut parts = path.split('/').skip(1);
    match parts.next() {
        Some("api") => parts.skip(1).collect(),
        Some("apis") => parts.skip(2).collect(),
        _ => Vec::new(),
    }
}

fn is_object(path: &str) -> bool {
    matches!(place(path).as_slice(), ["namespaces", _, _, _] | [_, _])
}

fn is_list(path: &str) -> bool {
    matches!(place(path).as_slice(), ["namespaces", _, _] | [_])
}

/// Returns whether `found` is the object that `sent` would have created.
pub fn is_made(found: &Value, sent: &[u8]) -> bool {
    serde_json::from_slice(sent).is_ok_and(|sent: Value| has_all(found, &sent))
}

/// Returns whether an object contains everything that was sent. The server adds defaults and drops empty values.
fn has_all(found: &Value, sent: &Value) -> bool {
    match (found, sent) {
        (Value::Object(found), Value::Object(sent)) => sent
            .iter()
            // The server keeps it as `data`.
            .filter(|(name, _)| *name != "stringData")
            .all(|(name, sent)| found.get(name).map_or_else(|| is_empty_value(sent), |found| has_all(found, sent))),
        (Value::Array(found), Value::Array(sent)) => {
            found.len() >= sent.len() && sent.iter().zip(found).all(|(sent, found)| has_all(found, sent))
        }
        _ => found == sent,
    }
}

fn is_empty_value(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty_value),
    }
}

/// How to handle a deletion whose response was lost.
#[derive(Debug, PartialEq)]
pub enum Deletion {
    /// The deletion succeeded. Holds the response to report.
    Done(Value),
    /// The deletion did not happen. Retry it for this UID only.
    Again(String),
    /// The object is too new to distinguish it from a replacement.
    Unclear,
}

/// Decides from the current object of that name, its age in seconds, and the UID to delete (empty if unknown).
pub fn deletion(found: Option<Value>, age_s: Option<i64>, wanted: &str) -> Deletion {
    let Some(found) = found else { return Deletion::Done(json!({"kind": "Status", "status": "Success"})) };
    let uid = found["metadata"]["uid"].as_str().unwrap_or_default().to_owned();
    if !found["metadata"]["deletionTimestamp"].is_null() {
        return Deletion::Done(found);
    }
    match wanted {
        "" if age_s.is_some_and(|age_s| age_s >= CERTAIN_AGE_S) => Deletion::Again(uid),
        "" => Deletion::Unclear,
        wanted if wanted == uid => Deletion::Again(uid),
        wanted => Deletion::Done(json!({"kind": "Status", "status": "Success", "details": {"uid": wanted}})),
    }
}

/// Returns an object's age at the start of a request, from the `Date` of a response received `since_s` seconds later.
pub fn age_s(object: &Value, date: Option<&str>, since_s: i64) -> Option<i64> {
    let now = rfc2822::DateTimeParser::new().parse_timestamp(date?).ok()?;
    let made: Timestamp = object["metadata"]["creationTimestamp"].as_str()?.parse().ok()?;
    Some(now.as_second() - made.as_second() - since_s)
}

#[cfg(test)]
mod tests {
    use super::super::{APPLY_PATCH, MERGE_PATCH};
    use super::*;

    fn asked(method: &str, path: &str, media_type: &str, body: &Value) -> RetryEffect {
        let request = Request::builder().method(method).uri(path).header("content-type", media_type);
        again(&request.body(Bytes::from(body.to_string())).expect("a request"))
    }

    #[test]
    fn reads_and_idempotent_writes_can_be_retried() {
        let nothing = json!(null);
        let pod = "/api/v1/namespaces/a/pods/b";
        for (method, path, media_type, body) in [
            ("GET", pod, JSON, &nothing),
            ("PATCH", pod, MERGE_PATCH, &json!({"spec": {"replicas": 3}})),
            ("PATCH", pod, APPLY_PATCH, &nothing),
            (
                "PATCH",
                pod,
                JSON_PATCH,
                &json!([{"op": "replace", "path": "/spec/template"}, {"op": "add", "path": "/metadata/labels"}]),
            ),
            ("PUT", pod, JSON, &nothing),
            ("POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", JSON, &nothing),
            ("POST", "/api/v1/namespaces/a/serviceaccounts/b/token", JSON, &nothing),
            ("POST", "/api/v1/namespaces/a/pods?fieldManager=x&dryRun=All", JSON, &nothing),
            (
                "POST",
                "/api/v1/namespaces/a/pods/b/eviction",
                JSON,
                &json!({"deleteOptions": {"preconditions": {"uid": "1"}}}),
            ),
        ] {
            assert_eq!(asked(method, path, media_type, body), RetryEffect::Harmless, "{method} {path} {body}");
        }
        for (method, path, media_type, body) in [
            ("PATCH", pod, JSON_PATCH, &json!([{"op": "add", "path": "/spec/containers/-"}])),
            ("PATCH", pod, JSON_PATCH, &json!([{"op": "add", "path": "/spec/containers/0"}])),
            ("PATCH", pod, JSON_PATCH, &json!([{"op": "remove", "path": "/spec/x"}])),
            ("POST", "/api/v1/namespaces/a/pods", JSON, &json!({"metadata": {"generateName": "b-"}})),
            ("POST", "/apis/shop.example/v1/namespaces/a/reviews", JSON, &json!({"metadata": {"generateName": "b-"}})),
            ("POST", "/api/v1/namespaces/a/pods/b/eviction", JSON, &json!({"metadata": {"name": "b"}})),
            ("POST", "/api/v1/namespaces/a/pods/b/exec?command=sh", "", &nothing),
            ("POST", "/api/v1/namespaces/a/pods/b/binding", JSON, &json!({"metadata": {"name": "b"}})),
            ("DELETE", "/api/v1/namespaces/a/pods?labelSelector=x", JSON, &nothing),
            ("DELETE", "/phalanx/v1/history/api/v1/namespaces/a/pods/b", JSON, &nothing),
        ] {
            assert_eq!(asked(method, path, media_type, body), RetryEffect::Harmful, "{method} {path} {body}");
        }
    }

    #[test]
    fn creates_and_deletes_are_verified_at_the_object_path() {
        let named = json!({"metadata": {"name": "b:c"}});
        let made = |path: &str| asked("POST", path, JSON, &named);
        let path = "/apis/apps/v1/namespaces/a/deployments/b%3Ac".to_owned();
        assert_eq!(made("/apis/apps/v1/namespaces/a/deployments?fieldManager=x"), RetryEffect::Made { path });
        assert_eq!(made("/api/v1/nodes"), RetryEffect::Made { path: "/api/v1/nodes/b%3Ac".to_owned() });
        let deleted = |path: &str, uid: &str| RetryEffect::Deleted { path: path.to_owned(), uid: uid.to_owned() };
        for path in ["/api/v1/namespaces/a", "/api/v1/namespaces/a/pods/b", "/apis/apps/v1/namespaces/a/deployments/b"]
        {
            assert_eq!(asked("DELETE", path, JSON, &json!({})), deleted(path, ""));
            assert_eq!(asked("DELETE", path, JSON, &json!({"preconditions": {"uid": "1"}})), deleted(path, "1"));
        }
    }

    #[test]
    fn the_response_determines_whether_to_try_another_server() {
        let of = |code, after, text: &str| executed("/api/v1/pods", code, after, text.as_bytes());
        assert_eq!((of(503, Some("1"), ""), of(504, Some("1"), "")), (Executed::No, Executed::Perhaps));
        let said = r#"{"details":{"retryAfterSeconds":1}}"#;
        assert_eq!((of(503, None, said), of(504, None, said)), (Executed::No, Executed::Perhaps));
        for (code, after, text) in [
            (200, None, ""),
            (404, None, ""),
            (429, Some("1"), ""),
            (503, None, ""),
            (503, Some("10"), "the disk is full"),
            (503, None, r#"{"details":{"retryAfterSeconds":10}}"#),
        ] {
            assert_eq!(of(code, after, text), Executed::Answered, "{code} {after:?}");
        }
        assert_eq!(of(504, Some("1"), r#"{"reason":"ResourceVersionTooLarge"}"#), Executed::Answered);
        assert_eq!(executed("/api/v1/namespaces/a/services/b/proxy/", 503, Some("1"), b""), Executed::Answered);
    }

    #[test]
    fn an_object_matches_the_request_despite_server_added_fields() {
        let sent = json!({"metadata": {"name": "a", "labels": {"x": "1"}, "creationTimestamp": null}, "stringData": {"k": "v"},
            "spec": {"hostNetwork": false, "containers": [{"name": "c"}]}, "status": {}});
        let mut found = json!({"metadata": {"name": "a", "labels": {"x": "1"}, "uid": "1"},
            "spec": {"containers": [{"name": "c", "imagePullPolicy": "Always"}]}});
        assert!(is_made(&found, sent.to_string().as_bytes()));
        found["metadata"]["labels"]["x"] = "2".into();
        assert!(!has_all(&found, &sent));
    }

    #[test]
    fn a_delete_is_retried_only_for_the_same_object() {
        let there = || json!({"metadata": {"uid": "1"}});
        assert!(matches!(deletion(None, None, ""), Deletion::Done(_)));
        assert_eq!(deletion(Some(there()), None, "1"), Deletion::Again("1".to_owned()));
        assert!(matches!(deletion(Some(there()), Some(60), "0"), Deletion::Done(_)));
        assert_eq!(deletion(Some(there()), Some(60), ""), Deletion::Again("1".to_owned()));
        assert_eq!(deletion(Some(there()), Some(1), ""), Deletion::Unclear);
        let ends = json!({"metadata": {"uid": "1", "deletionTimestamp": "2026-01-01T00:00:00Z"}});
        assert_eq!(deletion(Some(ends.clone()), Some(1), ""), Deletion::Done(ends));
    }

    #[test]
    fn an_objects_age_is_counted_by_the_servers_clock() {
        let made = json!({"metadata": {"creationTimestamp": "1994-11-06T08:49:07Z"}});
        assert_eq!(age_s(&made, Some("Sun, 06 Nov 1994 08:50:07 GMT"), 2), Some(58));
        assert_eq!((age_s(&made, None, 2), age_s(&json!({}), Some("Sun, 06 Nov 1994 08:50:07 GMT"), 2)), (None, None));
    }
}
