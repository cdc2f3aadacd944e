//! Audit logging: records requests as `audit.k8s.io/v1` events, one per line, according to a policy file.
//!
//! ```text
//! routes ── begin ──▶ policy: which level? ──▶ Record ── request and response objects ──▶ log, on its own thread
//! ```
//! Must never delay a request: events that the log cannot accept are dropped and counted. Credentials in headers are
//! never written, but object contents are if the policy requires them. Unauthenticated requests are not recorded,
//! because they could push other entries out of the log. A request whose client disconnects early still gets its final
//! event, because it may have been carried out.

mod log;
mod policy;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Uri, header};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use rand::RngExt;
use serde_json::{Value, json};

use self::log::Log;
use self::policy::{Level, Policy, Stage, Verdict};
use super::request;
use super::user::User;
use phalanx_api::rbac::Ask;
use phalanx_api::{Status, meta};

/// The header that identifies a request in the log. A client may set it.
pub const ID: HeaderName = HeaderName::from_static("audit-id");
const ID_BYTES_MAX: usize = 64;

/// The body of a larger response is not recorded.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// Why audit logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error("{file} is not a valid audit policy: {why}")]
    Policy { file: String, why: String },
    #[error("cannot read {file}")]
    Read { file: String, source: io::Error },
    #[error("cannot write an audit log in {dir}")]
    Log { dir: String, source: io::Error },
}

/// Records requests according to a policy.
pub struct Audit {
    policy: Policy,
    log: Log,
}

impl Audit {
    /// Returns a token that is cancelled when the thread that writes the log has ended. While this `Audit` exists, only a panic ends it.
    pub fn writer_ended(&self) -> tokio_util::sync::CancellationToken {
        self.log.ended.child_token()
    }

    /// Returns whether the policy has a rule that records requests.
    pub fn records_anything(&self) -> bool {
        self.policy.records_anything()
    }

    /// Returns the sensitive resources, such as `pods/exec`, that can be used without a record.
    pub fn omissions(&self) -> Vec<&'static str> {
        self.policy.omissions()
    }

    /// Reads the policy file and opens a log in `dir`. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The policy is invalid, or the log cannot be written. The server must not run as if it were auditing.
    pub fn open(policy: &Path, dir: &Path) -> Result<Option<Audit>, AuditError> {
        let file = policy.display().to_string();
        let text = match phalanx_yaml::file(policy) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !policy.is_symlink() => return Ok(None),
            Err(source) => return Err(AuditError::Read { file, source }),
        };
        let policy = Policy::parse(&text).map_err(|why| AuditError::Policy { file, why })?;
        let log = Log::open(dir).map_err(|source| AuditError::Log { dir: dir.display().to_string(), source })?;
        Ok(Some(Audit { policy, log }))
    }

    /// Checks the text of a policy. Errors call it `file`.
    ///
    /// # Errors
    /// It is invalid.
    pub fn check(file: &str, text: &str) -> Result<(), AuditError> {
        Policy::parse(text).map(drop).map_err(|why| AuditError::Policy { file: file.to_owned(), why })
    }
}

/// The request's audit ID: the client's, or a random one.
pub fn id_of(headers: &HeaderMap) -> String {
    let given = headers.get(ID).and_then(|id| id.to_str().ok());
    let given = given.filter(|id| !id.is_empty() && id.len() <= ID_BYTES_MAX);
    given.map_or_else(|| uuid::Uuid::from_u128(rand::rng().random()).to_string(), str::to_owned)
}

/// An incoming request.
pub struct Came<'a> {
    pub id: &'a str,
    /// The authenticated user.
    pub by: &'a User,
    /// The effective user, after impersonation.
    pub user: &'a User,
    pub ask: Ask<'a>,
    /// The API version of the resource; empty for a non-resource URL.
    pub version: &'a str,
    pub uri: &'a Uri,
    pub headers: &'a HeaderMap,
    pub client: SocketAddr,
}

/// The audit record of one request.
pub struct Record {
    audit: Arc<Audit>,
    verdict: Verdict,
    streams: bool,
    allowed: bool,
    /// Whether its last stage has been written.
    ended: bool,
    event: Value,
}

impl Record {
    /// The size up to which the body of a successful response is recorded, if it is at all.
    pub fn response_bytes_max(&self) -> Option<usize> {
        (self.verdict.level >= Level::RequestResponse).then_some(ANSWER_BYTES_MAX as usize)
    }

    /// Returns `None` if the policy excludes the request.
    pub fn begin(audit: &Arc<Audit>, came: &Came<'_>) -> Option<Record> {
        let verdict = audit.policy.evaluate(came.by, &came.ask);
        if verdict.level == Level::None {
            return None;
        }
        let streams = match came.ask {
            Ask::Resource { verb, subresource, .. } => verb == "watch" || request::CONNECTS.contains(&subresource),
            Ask::Path { .. } => false,
        };
        let event = event(came, verdict.level, jiff::Timestamp::now());
        let mut record = Record { audit: Arc::clone(audit), verdict, streams, allowed: false, ended: false, event };
        record.write(Stage::RequestReceived);
        Some(record)
    }

    /// Marks the request as authorized.
    pub fn allow(&mut self) {
        self.allowed = true;
    }

    /// Records the object in the request body, and returns the body unchanged. `read` decodes a body that is not JSON,
    /// such as the protobuf of Go clients.
    ///
    /// # Errors
    /// The body cannot be read.
    pub async fn keep_request(
        &mut self,
        body: Body,
        read: impl FnOnce(&[u8]) -> Option<Value>,
    ) -> Result<Body, Status> {
        if self.verdict.level < Level::Request {
            return Ok(body);
        }
        let bytes = request::body(body).await?;
        let sent = serde_json::from_slice::<Value>(&bytes).ok();
        // A body that cannot be decoded is omitted.
        if let Some(object) = sent.or_else(|| read(&bytes).filter(|_| !bytes.is_empty())) {
            self.event["requestObject"] = self.shown(object);
        }
        Ok(Body::from(bytes))
    }

    /// Adds the audit annotations of admission policies.
    pub fn annotate(&mut self, notes: BTreeMap<String, String>) {
        for (key, note) in notes {
            self.event["annotations"][key] = note.into();
        }
    }

    /// Completes the record and returns the response unchanged.
    pub async fn end(mut self, response: Response) -> Response {
        let code = response.status().as_u16();
        self.event["responseStatus"] = json!({"metadata": {}, "code": code});
        let decision = if self.allowed || code != 403 { "allow" } else { "forbid" };
        self.event["annotations"]["authorization.k8s.io/decision"] = decision.into();
        let failed = code >= 400;
        // A proxied response may be large or endless.
        let in_memory = response.body().size_hint().exact().is_some_and(|size| size <= ANSWER_BYTES_MAX);
        if self.streams && !(failed && in_memory) {
            self.write(Stage::ResponseStarted);
            return response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    let _until_the_end = &self;
                    frame
                }))
            });
        }
        if !in_memory || !failed && self.verdict.level < Level::RequestResponse {
            self.write(Stage::ResponseComplete);
            return response;
        }
        let (head, body) = response.into_parts();
        let bytes = body.collect().await.map_or_else(|_| Bytes::new(), |whole| whole.to_bytes());
        if let Ok(object) = serde_json::from_slice::<Value>(&bytes) {
            if failed && object["kind"] == "Status" {
                for field in ["status", "reason", "message"] {
                    self.event["responseStatus"][field] = object[field].clone();
                }
            }
            if self.verdict.level == Level::RequestResponse {
                self.event["responseObject"] = self.shown(object);
            }
        }
        self.write(Stage::ResponseComplete);
        Response::from_parts(head, Body::from(bytes))
    }

    /// Removes the parts of an object that the policy omits.
    fn shown(&self, mut object: Value) -> Value {
        if self.verdict.omit_managed_fields {
            let items = object.get_mut("items").and_then(Value::as_array_mut).into_iter().flatten();
            for item in items {
                without_managers(item);
            }
            without_managers(&mut object);
        }
        object
    }

    fn write(&mut self, stage: Stage) {
        self.ended |= stage == Stage::ResponseComplete;
        if self.verdict.omit_stages.contains(&stage) {
            return;
        }
        self.event["stage"] = stage.name().into();
        self.event["stageTimestamp"] = meta::micro_time(jiff::Timestamp::now()).into();
        let mut line = self.event.to_string().into_bytes();
        line.push(b'\n');
        self.audit.log.write(line);
    }
}

/// Writes the final event of a long-running request, or of one whose client disconnected.
impl Drop for Record {
    fn drop(&mut self) {
        if !self.ended {
            self.write(Stage::ResponseComplete);
        }
    }
}

fn without_managers(object: &mut Value) {
    if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("managedFields");
    }
}

/// The fields that all stages share.
fn event(came: &Came<'_>, level: Level, now: jiff::Timestamp) -> Value {
    let agent = came.headers.get(header::USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
    // Over HTTP/2 the URI also contains the authority.
    let asked = came.uri.path_and_query().map_or("/", |path| path.as_str());
    let mut event = json!({
        "kind": "Event", "apiVersion": "audit.k8s.io/v1", "level": level.name(), "auditID": came.id,
        "requestURI": asked, "user": came.by.to_value(),
        "sourceIPs": [came.client.ip().to_canonical().to_string()], "userAgent": agent.unwrap_or_default(),
        "requestReceivedTimestamp": meta::micro_time(now),
    });
    if came.by != came.user {
        event["impersonatedUser"] = came.user.to_value();
    }
    match came.ask {
        Ask::Path { verb, .. } => event["verb"] = verb.into(),
        Ask::Resource { verb, group, resource, subresource, namespace, name } => {
            event["verb"] = verb.into();
            let parts = [
                ("resource", resource),
                ("namespace", namespace),
                ("name", name),
                ("apiGroup", group),
                ("apiVersion", came.version),
                ("subresource", subresource),
            ];
            let non_empty = parts.into_iter().filter(|(_, value)| !value.is_empty());
            event["objectRef"] =
                Value::Object(non_empty.map(|(part, value)| (part.to_owned(), value.into())).collect());
        }
    }
    event
}

#[cfg(test)]
mod tests {
    use phalanx_sys::metrics::Metrics;

    use super::*;

    fn user(name: &str) -> User {
        User { name: name.to_owned(), ..User::default() }.known()
    }

    /// The events for a request with a body and this response. Code 0 means that the client disconnects first.
    async fn recorded(policy: &str, code: u16, answer: Value) -> Vec<Value> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("policy.yaml");
        std::fs::write(&file, format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{policy}]")).unwrap();
        let audit = Arc::new(Audit::open(&file, dir.path()).unwrap().unwrap());
        let ask = Ask::Resource {
            verb: "create",
            group: "",
            resource: "configmaps",
            subresource: "",
            namespace: "default",
            name: "",
        };
        let (by, user) = (user("admin"), user("jane"));
        let (uri, headers) =
            (Uri::from_static("https://h:1/api/v1/namespaces/default/configmaps?a=b"), HeaderMap::new());
        let client = "127.0.0.1:7".parse().unwrap();
        let came = Came { id: "r-1", by: &by, user: &user, ask, version: "v1", uri: &uri, headers: &headers, client };
        if let Some(mut record) = Record::begin(&audit, &came) {
            let sent = json!({"metadata": {"name": "m", "managedFields": []}}).to_string();
            let body = record.keep_request(Body::from(sent.clone()), |_| None).await.unwrap();
            assert_eq!(body.collect().await.unwrap().to_bytes(), sent);
            record.annotate(BTreeMap::from([("p/a".to_owned(), "b".to_owned())]));
            if code > 0 {
                let response = super::super::respond::of(code, "application/json", answer.to_string());
                let response = record.end(response).await;
                assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), answer.to_string());
            }
        }
        // The writer thread drains its queue before it exits.
        let wanted = usize::from(!policy.contains("None")) * 2;
        loop {
            let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
            if text.lines().count() == wanted && (text.is_empty() || text.ends_with('\n')) {
                return text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            }
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn request_is_logged_at_the_audit_policy_level() {
        assert!(recorded("{level: None}", 201, json!({})).await.is_empty());

        let events = recorded("{level: Metadata}", 201, json!({})).await;
        let stages: Vec<_> = events.iter().map(|event| event["stage"].as_str().unwrap()).collect();
        assert_eq!(stages, ["RequestReceived", "ResponseComplete"]);
        let last = &events[1];
        assert_eq!((&last["auditID"], &last["verb"]), (&json!("r-1"), &json!("create")));
        assert_eq!(last["requestURI"], "/api/v1/namespaces/default/configmaps?a=b");
        let about = json!({"resource": "configmaps", "namespace": "default", "apiVersion": "v1"});
        assert_eq!((&last["objectRef"], &last["responseStatus"]["code"]), (&about, &json!(201)));
        let who = (&last["user"]["username"], &last["impersonatedUser"]["username"]);
        assert_eq!(who, (&json!("admin"), &json!("jane")));
        assert!(last["requestObject"].is_null() && last["responseObject"].is_null());
        assert_eq!(last["annotations"], json!({"authorization.k8s.io/decision": "allow", "p/a": "b"}));

        let events =
            recorded("{level: RequestResponse, omitManagedFields: true}", 201, json!({"kind": "ConfigMap"})).await;
        assert_eq!(events[1]["requestObject"], json!({"metadata": {"name": "m"}}));
        assert_eq!(events[1]["responseObject"], json!({"kind": "ConfigMap"}));

        let events = recorded("{level: Metadata}", 0, json!({})).await;
        let last = (&events[1]["stage"], &events[1]["responseStatus"]);
        assert_eq!(last, (&json!("ResponseComplete"), &Value::Null));

        let refusal = Status::bad_request("no").to_value();
        let events = recorded("{level: Metadata}", 400, refusal).await;
        assert_eq!(events[1]["responseStatus"]["message"], "no");
    }

    #[test]
    fn client_may_set_the_audit_id() {
        let of = |id: &str| id_of(&HeaderMap::from_iter([(ID, id.parse().unwrap())]));
        assert_eq!(of("mine"), "mine");
        assert_eq!(id_of(&HeaderMap::new()).len(), 36);
        assert!(id_of(&HeaderMap::new()).parse::<uuid::Uuid>().is_ok());
        assert_eq!(of(&"x".repeat(65)).len(), 36, "a name is no place for a text");
    }

    #[test]
    fn dropped_events_metric_starts_at_zero_only_when_auditing_is_enabled() {
        let (dir, metrics) = (tempfile::tempdir().unwrap(), Metrics::default());
        let file = dir.path().join("policy.yaml");
        let open = || metrics.record(|| Audit::open(&file, dir.path())).unwrap();
        assert!(open().is_none() && !metrics.text().contains("phalanx_audit"));
        std::fs::write(&file, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: None}]").unwrap();
        assert!(open().is_some() && metrics.says("phalanx_audit_events_dropped_total 0"));
    }

    #[test]
    fn invalid_policy_file_is_an_error_and_missing_file_disables_auditing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("policy.yaml");
        assert!(Audit::open(&file, dir.path()).unwrap().is_none());
        std::fs::write(&file, "rules: 7").unwrap();
        let error = Audit::open(&file, dir.path()).err().unwrap().to_string();
        assert!(error.contains("policy.yaml is not a valid audit policy: "), "{error}");
        assert!(!error.contains("error:") && error.lines().count() == 1, "whoever shows it calls it an error: {error}");
    }
}
