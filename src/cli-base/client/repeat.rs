//! What may be asked again when a server was lost before it answered. Pure.
//!
//! What was not carried out is asked elsewhere: no connection came about, or the server says so. Of all else nobody knows, and then it depends on
//! what a second time would do. Must never let a write do twice what was wanted once.

use axum::http::{HeaderValue, Method, Request, header};
use bytes::Bytes;
use jiff::Timestamp;
use jiff::fmt::rfc2822;
use serde_json::{Value, json};

use super::{JSON, JSON_PATCH};

/// A server that wants to be left alone for longer has a reason that others have, too, such as a full disk. In seconds.
const RETRY_AFTER_MAX_S: u64 = 1;
/// An object that is older than the question by this much was there before it, by the clocks of any two servers.
const CERTAIN_AGE_S: i64 = 5;

/// What an answer says of whether the request was carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Carried {
    /// This is the answer, whatever it says.
    Answered,
    /// It was not, and another server may do it.
    No,
    /// The server does not know.
    Perhaps,
}

/// By the answer's code, its `Retry-After`, and its text, which may say the same where there is no such header.
pub fn carried(path: &str, code: u16, retry_after: Option<&str>, text: &[u8]) -> Carried {
    let in_text = || serde_json::from_slice::<Value>(text).ok()?["details"]["retryAfterSeconds"].as_u64();
    let after_s = retry_after.map_or_else(in_text, |after| after.parse().ok());
    let soon = after_s.is_some_and(|after_s| after_s <= RETRY_AFTER_MAX_S);
    // Behind a proxied path others speak for themselves, and a version of the future stays one at every server.
    let is_final =
        !soon || path.contains("/proxy") || String::from_utf8_lossy(text).contains("ResourceVersionTooLarge");
    match code {
        503 if !is_final => Carried::No,
        504 if !is_final => Carried::Perhaps,
        _ => Carried::Answered,
    }
}

/// What it would do to carry a request out a second time.
#[derive(Debug, PartialEq, Eq)]
pub enum Again {
    /// Nothing, or what was wanted.
    Harmless,
    /// It would be refused: the object of this path is there by then.
    Made { path: String },
    /// It might delete another object that has the name of the first by now. The first one's uid, where it is known.
    Deleted { path: String, uid: String },
    /// Harm, or nobody knows.
    Harmful,
}

/// What it would do to carry this request out a second time.
pub fn again(request: &Request<Bytes>) -> Again {
    let (path, parameters) = (request.uri().path(), request.uri().query().unwrap_or_default());
    let reads = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    if reads || parameters.split('&').any(|parameter| parameter.starts_with("dryRun=")) {
        return Again::Harmless;
    }
    let media_type = request.headers().get(header::CONTENT_TYPE).map_or(b"".as_slice(), HeaderValue::as_bytes);
    let body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    match *request.method() {
        // It says how things are to be. Where it names the version that it is made for, the second time is refused as a conflict, which whoever
        // names one has to expect.
        Method::PUT => Again::Harmless,
        Method::PATCH if media_type != JSON_PATCH.as_bytes() => Again::Harmless,
        Method::PATCH if body.as_array().is_some_and(|steps| steps.iter().all(sets)) => Again::Harmless,
        Method::POST => made_again(path, media_type, &body),
        // All objects of a selector may have become others.
        Method::DELETE if is_object(path) => {
            let uid = body["preconditions"]["uid"].as_str().unwrap_or_default().to_owned();
            Again::Deleted { path: path.to_owned(), uid }
        }
        _ => Again::Harmful,
    }
}

/// Whether a step of a JSON patch leaves the same when it is done twice: a place in a list may be another one by then.
fn sets(step: &Value) -> bool {
    let place = step["path"].as_str().and_then(|path| path.rsplit('/').next()).unwrap_or("-");
    let in_list = place == "-" || place.parse::<u64>().is_ok();
    step["op"] == "replace" || (step["op"] == "add" && !in_list)
}

fn made_again(path: &str, media_type: &[u8], body: &Value) -> Again {
    let last = path.rsplit('/').next().unwrap_or_default();
    // Questions in the form of objects, and tokens, of which one more does no harm. Others may have objects that are called reviews, too.
    let asks =
        ["/apis/authentication.k8s.io/", "/apis/authorization.k8s.io/"].iter().any(|group| path.starts_with(group));
    if asks || matches!(place(path).as_slice(), ["namespaces", _, "serviceaccounts", _, "token"]) {
        return Again::Harmless;
    }
    if last == "eviction" {
        // A pod that ends already counts for no budget.
        let named = body["deleteOptions"]["preconditions"]["uid"].is_string();
        return if named { Again::Harmless } else { Again::Harmful };
    }
    match body["metadata"]["name"].as_str() {
        Some(name) if !name.is_empty() && media_type == JSON.as_bytes() && is_list(path) => {
            Again::Made { path: format!("{path}/{}", phalanx_sys::percent::encode(name)) }
        }
        _ => Again::Harmful,
    }
}

/// What of a path stands behind the group and the version; nothing where it is none of an API's.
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

/// Whether an object is what was to be made.
pub fn is_made(found: &Value, sent: &[u8]) -> bool {
    serde_json::from_slice(sent).is_ok_and(|sent: Value| has_all(found, &sent))
}

/// Whether an object has all that was sent. The server adds to that, and leaves out what says nothing.
fn has_all(found: &Value, sent: &Value) -> bool {
    match (found, sent) {
        (Value::Object(found), Value::Object(sent)) => sent
            .iter()
            // The server keeps it as `data`.
            .filter(|(name, _)| *name != "stringData")
            .all(|(name, sent)| found.get(name).map_or_else(|| says_nothing(sent), |found| has_all(found, sent))),
        (Value::Array(found), Value::Array(sent)) => {
            found.len() >= sent.len() && sent.iter().zip(found).all(|(sent, found)| has_all(found, sent))
        }
        _ => found == sent,
    }
}

fn says_nothing(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Bool(true) => false,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(says_nothing),
    }
}

/// What to do about a deletion whose answer was lost.
#[derive(Debug, PartialEq)]
pub enum Deletion {
    /// It was carried out; this is what the server says then.
    Done(Value),
    /// It was not: once more, of this uid alone.
    Again(String),
    /// The object of that name is too young to be told from one that came after it.
    Unclear,
}

/// By what has the name now, if anything, how old it is in seconds, and the uid that was to be deleted, if that is known.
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

/// How old an object was when a request began, by the `Date` of an answer that came so many seconds after that.
pub fn age_s(object: &Value, date: Option<&str>, since_s: i64) -> Option<i64> {
    let now = rfc2822::DateTimeParser::new().parse_timestamp(date?).ok()?;
    let made: Timestamp = object["metadata"]["creationTimestamp"].as_str()?.parse().ok()?;
    Some(now.as_second() - made.as_second() - since_s)
}

#[cfg(test)]
mod tests {
    use super::super::{APPLY_PATCH, MERGE_PATCH};
    use super::*;

    fn asked(method: &str, path: &str, media_type: &str, body: &Value) -> Again {
        let request = Request::builder().method(method).uri(path).header("content-type", media_type);
        again(&request.body(Bytes::from(body.to_string())).expect("a request"))
    }

    #[test]
    fn what_is_only_read_or_only_set_may_be_asked_again() {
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
            assert_eq!(asked(method, path, media_type, body), Again::Harmless, "{method} {path} {body}");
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
            assert_eq!(asked(method, path, media_type, body), Again::Harmful, "{method} {path} {body}");
        }
    }

    #[test]
    fn what_was_made_or_deleted_is_looked_at_under_its_own_path() {
        let named = json!({"metadata": {"name": "b:c"}});
        let made = |path: &str| asked("POST", path, JSON, &named);
        let path = "/apis/apps/v1/namespaces/a/deployments/b%3Ac".to_owned();
        assert_eq!(made("/apis/apps/v1/namespaces/a/deployments?fieldManager=x"), Again::Made { path });
        assert_eq!(made("/api/v1/nodes"), Again::Made { path: "/api/v1/nodes/b%3Ac".to_owned() });
        let deleted = |path: &str, uid: &str| Again::Deleted { path: path.to_owned(), uid: uid.to_owned() };
        for path in ["/api/v1/namespaces/a", "/api/v1/namespaces/a/pods/b", "/apis/apps/v1/namespaces/a/deployments/b"]
        {
            assert_eq!(asked("DELETE", path, JSON, &json!({})), deleted(path, ""));
            assert_eq!(asked("DELETE", path, JSON, &json!({"preconditions": {"uid": "1"}})), deleted(path, "1"));
        }
    }

    #[test]
    fn an_answer_says_whether_another_server_may_be_asked() {
        let of = |code, after, text: &str| carried("/api/v1/pods", code, after, text.as_bytes());
        assert_eq!((of(503, Some("1"), ""), of(504, Some("1"), "")), (Carried::No, Carried::Perhaps));
        let said = r#"{"details":{"retryAfterSeconds":1}}"#;
        assert_eq!((of(503, None, said), of(504, None, said)), (Carried::No, Carried::Perhaps));
        for (code, after, text) in [
            (200, None, ""),
            (404, None, ""),
            (429, Some("1"), ""),
            (503, None, ""),
            (503, Some("10"), "the disk is full"),
            (503, None, r#"{"details":{"retryAfterSeconds":10}}"#),
        ] {
            assert_eq!(of(code, after, text), Carried::Answered, "{code} {after:?}");
        }
        assert_eq!(of(504, Some("1"), r#"{"reason":"ResourceVersionTooLarge"}"#), Carried::Answered);
        assert_eq!(carried("/api/v1/namespaces/a/services/b/proxy/", 503, Some("1"), b""), Carried::Answered);
    }

    #[test]
    fn an_object_is_what_was_sent_though_the_server_added_to_it() {
        let sent = json!({"metadata": {"name": "a", "labels": {"x": "1"}, "creationTimestamp": null}, "stringData": {"k": "v"},
            "spec": {"hostNetwork": false, "containers": [{"name": "c"}]}, "status": {}});
        let mut found = json!({"metadata": {"name": "a", "labels": {"x": "1"}, "uid": "1"},
            "spec": {"containers": [{"name": "c", "imagePullPolicy": "Always"}]}});
        assert!(is_made(&found, sent.to_string().as_bytes()));
        found["metadata"]["labels"]["x"] = "2".into();
        assert!(!has_all(&found, &sent));
    }

    #[test]
    fn a_deletion_is_repeated_only_for_the_object_that_was_meant() {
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
