//! A mock registry for tests. It implements the distribution protocol, and can omit optional features or misbehave on
//! demand.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, Response, StatusCode, header};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::{StreamExt, stream};
use oci_spec::image::Descriptor;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::AbortHandle;

use crate::fixture::Fixture;
use crate::remote::INDEX;
use crate::signature::signer::Signer;
use crate::{ImageError, ImageService, PullPolicy, PullRequest, ReadyImage, Settings};

/// The media type of a single-platform manifest.
pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Answers a request in place of the registry, or returns `None`.
type Quirk = Box<dyn FnMut(&Request) -> Option<Response<Body>> + Send>;

/// A registry that serves a layout until the test ends.
pub(super) struct Registry {
    pub address: SocketAddr,
    pub behavior: Arc<Behavior>,
    task: AbortHandle,
}

/// The registry's content and behavior.
#[derive(Default)]
pub(super) struct Behavior {
    pub blobs: PathBuf,
    /// Maps tags to digests. The repository is ignored.
    pub tags: Mutex<HashMap<String, String>>,
    /// The request log, with entries such as `GET blobs/sha256:... 100-`.
    pub asked: Mutex<Vec<String>>,
    /// The method and URI of every request, including those that are rejected or redirected.
    pub requests: Mutex<Vec<String>>,
    pub quirk: Mutex<Option<Quirk>>,
    /// Every `Authorization` header received.
    pub shown: Mutex<Vec<String>>,
    /// Closes the connection after this many bytes of a blob. 0 disables that.
    pub breaks_after: AtomicUsize,
    /// The required credentials, and whether they are exchanged for a token.
    pub login: Mutex<Option<(String, bool)>>,
    pub without_ranges: AtomicBool,
    /// Served one per page.
    pub referrers: Mutex<BTreeMap<String, Vec<serde_json::Value>>>,
    pub without_referrers: AtomicBool,
    /// Omits the digest header.
    pub without_digests: AtomicBool,
    /// The server to which blob requests are redirected.
    pub blobs_at: Mutex<Option<SocketAddr>>,
    /// `(text, URL)`: a request whose path contains the text is redirected to the URL plus that path. Each entry
    /// applies once.
    pub redirects: Mutex<Vec<(&'static str, String)>>,
    /// A separate token server, if any.
    pub tokens_at: Mutex<Option<SocketAddr>>,
    /// Overrides the token server's status code. 0 means normal behavior.
    pub tokens_answer: AtomicU16,
    /// Issues a token to every client, but accepts none.
    pub tokens_for_nothing: AtomicBool,
    /// Overrides the realm, which is otherwise the token server's absolute URL.
    pub realm: Mutex<Option<String>>,
    /// Overrides the token server's response body.
    pub granted: Mutex<Option<String>>,
    /// A token expires after this many requests. 0 means never.
    pub questions_a_token: AtomicUsize,
    /// The state of each token issued.
    pub tokens: Mutex<Vec<usize>>,
    /// Status codes and `Retry-After` values to return instead of the next manifests, used from last to first.
    pub busy: Mutex<Vec<(u16, &'static str)>>,
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Registry {
    pub async fn over(fixture: &Fixture, layout: &str) -> Self {
        let behavior = Arc::new(Behavior { blobs: fixture.path(layout).join("blobs/sha256"), ..Behavior::default() });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let router = Router::new().fallback(answer).with_state(behavior.clone());
        let task = tokio::spawn(async move { axum::serve(listener, router).await }).abort_handle();
        Self { address, behavior, task }
    }

    pub fn tag(&self, tag: &str, of: &Descriptor) {
        self.behavior.tags.lock().insert(tag.into(), of.digest().to_string());
    }

    pub fn name(&self, image: &str) -> String {
        format!("{}/{image}", self.address)
    }

    pub fn quirk(&self, quirk: impl FnMut(&Request) -> Option<Response<Body>> + Send + 'static) {
        *self.behavior.quirk.lock() = Some(Box::new(quirk));
    }

    /// Returns all requests since the last call.
    pub fn requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.behavior.requests.lock())
    }

    /// Returns the manifest and blob requests since the last call.
    pub fn asked(&self) -> Vec<String> {
        std::mem::take(&mut *self.behavior.asked.lock())
    }
}

fn status(code: StatusCode, error: &str) -> Response<Body> {
    let body = json!({"errors": [{"code": error, "message": format!("{error} it is")}]}).to_string();
    Response::builder().status(code).body(body.into()).expect("whole")
}

fn header_text(request: &Request, name: header::HeaderName) -> Option<String> {
    Some(request.headers().get(name)?.to_str().ok()?.to_owned())
}

/// Handles authentication. Returns a challenge, a rejection or a token, or `None` if the request may proceed.
async fn authenticate(behavior: &Behavior, request: &mut Request) -> Option<Response<Body>> {
    let (login, by_token) = behavior.login.lock().clone()?;
    let (shown, host) =
        (header_text(request, header::AUTHORIZATION), header_text(request, header::HOST).expect("a host"));
    let basic = format!("Basic {}", BASE64_STANDARD.encode(&login));
    if request.uri().path() == "/token" {
        let code = behavior.tokens_answer.load(Ordering::Relaxed);
        if code != 0 {
            return Some(status(StatusCode::from_u16(code).expect("a code"), "UNAVAILABLE"));
        }
        if behavior.tokens_for_nothing.load(Ordering::Relaxed) {
            return Some(Response::new(json!({"access_token": "nothing"}).to_string().into()));
        }
        let by_post = request.method() == Method::POST;
        let form = axum::body::to_bytes(std::mem::take(request.body_mut()), 10_000).await.expect("a form");
        let password = login.rsplit(':').next().unwrap_or_default();
        let granted = match by_post {
            true => {
                String::from_utf8_lossy(&form).contains(&format!("grant_type=refresh_token&refresh_token={password}&"))
            }
            false => shown == Some(basic),
        };
        if !granted {
            let refusal = if by_post { StatusCode::BAD_REQUEST } else { StatusCode::UNAUTHORIZED };
            return Some(status(refusal, "UNAUTHORIZED"));
        }
        if let Some(granted) = behavior.granted.lock().clone() {
            return Some(Response::new(granted.into()));
        }
        let mut tokens = behavior.tokens.lock();
        tokens.push(0);
        let token = if behavior.questions_a_token.load(Ordering::Relaxed) == 0 {
            "granted".into()
        } else {
            tokens.len().to_string()
        };
        return Some(Response::new(json!({"token": token, "expires_in": 60}).to_string().into()));
    }
    let (right, challenge) = match by_token {
        true => {
            let tokens_at = behavior.tokens_at.lock().map_or(host, |at| at.to_string());
            let realm = behavior.realm.lock().clone().unwrap_or_else(|| format!("http://{tokens_at}/token"));
            ("Bearer granted".to_owned(), format!(r#"Bearer realm="{realm}",service="test""#))
        }
        false => (basic, r#"Basic realm="test""#.to_owned()),
    };
    let most = behavior.questions_a_token.load(Ordering::Relaxed);
    let is_young =
        shown.as_deref().and_then(|shown| shown.strip_prefix("Bearer ")?.parse::<usize>().ok()).is_some_and(|n| {
            let mut tokens = behavior.tokens.lock();
            let questions = &mut tokens[n - 1];
            *questions += 1;
            *questions <= most
        });
    if shown != Some(right) && !is_young {
        let mut refused = status(StatusCode::UNAUTHORIZED, "UNAUTHORIZED");
        refused.headers_mut().insert(header::WWW_AUTHENTICATE, challenge.parse().expect("ASCII"));
        return Some(refused);
    }
    None
}

async fn answer(State(behavior): State<Arc<Behavior>>, mut request: Request) -> Response<Body> {
    behavior.shown.lock().extend(header_text(&request, header::AUTHORIZATION));
    behavior.requests.lock().push(format!("{} {}", request.method(), request.uri()));
    if let Some(answer) = behavior.quirk.lock().as_mut().and_then(|quirk| quirk(&request)) {
        return answer;
    }

    let redirect = behavior.redirects.lock().pop_if(|(part, _)| request.uri().path().contains(*part));
    if let Some((_, to)) = redirect {
        let answer = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
        return answer.header(header::LOCATION, format!("{to}{}", request.uri())).body(Body::empty()).expect("whole");
    }
    if let Some(answer) = authenticate(&behavior, &mut request).await {
        return answer;
    }
    let path = request.uri().path().to_owned();
    let mut parts = path.rsplitn(3, '/');
    let (asked, kind) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let range = request.headers().get(header::RANGE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let from = range.strip_prefix("bytes=").unwrap_or_default();
    behavior.asked.lock().push(format!("{} {kind}/{asked} {from}", request.method()).trim_end().to_owned());
    if kind == "manifests"
        && let Some((code, after)) = behavior.busy.lock().pop()
    {
        let mut busy = status(StatusCode::from_u16(code).expect("a code"), "UNKNOWN");
        busy.headers_mut().insert(header::RETRY_AFTER, after.parse().expect("ASCII"));
        return busy;
    }
    if kind == "referrers" {
        if behavior.without_referrers.load(Ordering::Relaxed) {
            return status(StatusCode::NOT_FOUND, "UNSUPPORTED");
        }
        let all = behavior.referrers.lock().get(asked).cloned().unwrap_or_default();
        let from: usize =
            request.uri().query().and_then(|query| query.strip_prefix("last=")?.parse().ok()).unwrap_or(0);
        // Some registries write an empty list as `null`.
        let page = all.get(from).map(|one| vec![one]);
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": page});
        let mut answer = Response::new(index.to_string().into());
        if from + 1 < all.len() {
            let next = format!("<{path}?last={}>; rel=\"next\"", from + 1);
            answer.headers_mut().insert(header::LINK, next.parse().expect("ASCII"));
        }
        return answer;
    }
    if let Some(at) = *behavior.blobs_at.lock()
        && kind == "blobs"
    {
        let answer = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
        return answer.header(header::LOCATION, format!("http://{at}{path}")).body(Body::empty()).expect("whole");
    }
    let digest = behavior.tags.lock().get(asked).cloned().unwrap_or_else(|| asked.to_owned());
    let Ok(content) = fs::read(behavior.blobs.join(digest.trim_start_matches("sha256:"))) else {
        let code = if kind == "manifests" { "MANIFEST_UNKNOWN" } else { "BLOB_UNKNOWN" };
        return status(StatusCode::NOT_FOUND, code);
    };
    let mut answer = Response::builder();
    if !behavior.without_digests.load(Ordering::Relaxed) {
        answer = answer.header("Docker-Content-Digest", &digest);
    }
    if kind == "manifests" {
        let body = if request.method() == Method::HEAD { Body::empty() } else { content.into() };
        return answer.body(body).expect("whole");
    }
    let ranges = !behavior.without_ranges.load(Ordering::Relaxed);
    let begin = from.trim_end_matches('-').parse().ok().filter(|_| ranges);
    let rest = content[begin.unwrap_or(0)..].to_vec();
    let answer = answer.status(if begin.is_some() { 206 } else { 200 }).header(header::CONTENT_LENGTH, rest.len());
    match behavior.breaks_after.load(Ordering::Relaxed) {
        after if after > 0 && after < rest.len() => {
            let pieces = [Ok(rest[..after].to_vec()), Err(io::Error::other("cut"))];
            // Send the bytes before the connection closes.
            let slow = stream::iter(pieces).then(async |piece| {
                if piece.is_err() {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                piece
            });
            answer.body(Body::from_stream(slow)).expect("whole")
        }
        _ => answer.body(rest.into()).expect("whole"),
    }
}

pub(super) fn service(fixture: &Fixture) -> ImageService {
    ImageService::open(fixture.store.root(), Settings::default()).expect("opens")
}

pub(super) async fn pull(fixture: &Fixture, image: &str, policy: PullPolicy) -> Result<ReadyImage, ImageError> {
    service(fixture).ensure(PullRequest { image: image.into(), policy, ..PullRequest::default() }).await
}

/// Asserts that the pull fails with a one-line message that contains `why`.
pub(super) async fn refused(fixture: &Fixture, image: &str, why: &str) -> ImageError {
    let error = pull(fixture, image, PullPolicy::Always).await.expect_err("refused");
    let error_text = error.to_string();
    assert!(error_text.contains(why) && !error_text.contains('\n'), "{error_text}");
    error
}

/// Writes a policy that allows only images signed by `signer`.
pub(super) fn wants_signature_of(fixture: &Fixture, signer: &Signer) {
    let key = signer.pem().replace('\n', "\n        ");
    let policy = format!("rules:\n  - images: ['*']\n    signedBy:\n      - |\n        {key}\n");
    fs::write(fixture.store.root().join("policy.yaml"), policy).expect("writable");
}
