//! A registry for tests: it speaks the distribution protocol and does, on demand, everything that a registry must not, or need not.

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

use crate::fixture::Scene;
use crate::remote::INDEX;
use crate::signature::signer::Signer;
use crate::{ImageError, ImageService, PullPolicy, PullRequest, ReadyImage, Settings};

/// A registry in front of a layout. It ends with the test.
pub(super) struct Registry {
    pub address: SocketAddr,
    pub acts: Arc<Acts>,
    task: AbortHandle,
}

/// What it has and how it behaves.
#[derive(Default)]
pub(super) struct Acts {
    pub blobs: PathBuf,
    /// Digest by tag; repositories make no difference.
    pub tags: Mutex<HashMap<String, String>>,
    /// What was asked, such as `GET blobs/sha256:... 100-`.
    pub asked: Mutex<Vec<String>>,
    /// `Authorization` of all that had it.
    pub shown: Mutex<Vec<String>>,
    /// A blob breaks off after so many bytes; 0: it does not.
    pub breaks_after: AtomicUsize,
    /// User and password, asked for directly or through a token.
    pub login: Mutex<Option<(String, bool)>>,
    pub without_ranges: AtomicBool,
    /// Given one by one, each on a page of its own.
    pub referrers: Mutex<BTreeMap<String, Vec<serde_json::Value>>>,
    pub without_referrers: AtomicBool,
    /// It does not say the digest of what it gives.
    pub without_digests: AtomicBool,
    /// Who has its blobs.
    pub blobs_at: Mutex<Option<SocketAddr>>,
    /// Requests whose path contains the first text are redirected to the URL that is the second, followed by their path; once for each entry.
    pub redirects: Mutex<Vec<(&'static str, String)>>,
    /// Where tokens are had, if not here.
    pub tokens_at: Mutex<Option<SocketAddr>>,
    /// What its token server answers; 0: what it should.
    pub tokens_answer: AtomicU16,
    /// Everybody gets a token, and it opens nothing.
    pub tokens_for_nothing: AtomicBool,
    /// What it calls its token server, if not by its whole address.
    pub realm: Mutex<Option<String>>,
    /// What the token server gives, if not what it should.
    pub granted: Mutex<Option<String>>,
    /// After so many questions a token is too old; 0: it is good for ever.
    pub questions_a_token: AtomicUsize,
    /// Which tokens there have been.
    pub tokens: Mutex<Vec<usize>>,
    /// What it answers in place of the next manifests, and its `Retry-After`; the last first.
    pub busy: Mutex<Vec<(u16, &'static str)>>,
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Registry {
    pub async fn over(scene: &Scene, layout: &str) -> Self {
        let acts = Arc::new(Acts { blobs: scene.path(layout).join("blobs/sha256"), ..Acts::default() });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let router = Router::new().fallback(answer).with_state(acts.clone());
        let task = tokio::spawn(async move { axum::serve(listener, router).await }).abort_handle();
        Self { address, acts, task }
    }

    pub fn tag(&self, tag: &str, of: &Descriptor) {
        self.acts.tags.lock().insert(tag.into(), of.digest().to_string());
    }

    pub fn name(&self, image: &str) -> String {
        format!("{}/{image}", self.address)
    }

    /// What was asked since the last time, of manifests and blobs.
    pub fn asked(&self) -> Vec<String> {
        std::mem::take(&mut *self.acts.asked.lock())
    }
}

fn status(code: StatusCode, error: &str) -> Response<Body> {
    let body = json!({"errors": [{"code": error, "message": format!("{error} it is")}]}).to_string();
    Response::builder().status(code).body(body.into()).expect("whole")
}

fn said(request: &Request, name: header::HeaderName) -> Option<String> {
    Some(request.headers().get(name)?.to_str().ok()?.to_owned())
}

/// What whoever asks must be told first: where tokens are had, that he is not let in, or a token.
async fn at_the_door(acts: &Acts, request: &mut Request) -> Option<Response<Body>> {
    let (login, by_token) = acts.login.lock().clone()?;
    let (shown, host) = (said(request, header::AUTHORIZATION), said(request, header::HOST).expect("a host"));
    let basic = format!("Basic {}", BASE64_STANDARD.encode(&login));
    if request.uri().path() == "/token" {
        let code = acts.tokens_answer.load(Ordering::Relaxed);
        if code != 0 {
            return Some(status(StatusCode::from_u16(code).expect("a code"), "UNAVAILABLE"));
        }
        if acts.tokens_for_nothing.load(Ordering::Relaxed) {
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
        if let Some(granted) = acts.granted.lock().clone() {
            return Some(Response::new(granted.into()));
        }
        let mut tokens = acts.tokens.lock();
        tokens.push(0);
        let token = if acts.questions_a_token.load(Ordering::Relaxed) == 0 {
            "granted".into()
        } else {
            tokens.len().to_string()
        };
        return Some(Response::new(json!({"token": token, "expires_in": 60}).to_string().into()));
    }
    let (right, challenge) = match by_token {
        true => {
            let tokens_at = acts.tokens_at.lock().map_or(host, |at| at.to_string());
            let realm = acts.realm.lock().clone().unwrap_or_else(|| format!("http://{tokens_at}/token"));
            ("Bearer granted".to_owned(), format!(r#"Bearer realm="{realm}",service="test""#))
        }
        false => (basic, r#"Basic realm="test""#.to_owned()),
    };
    let most = acts.questions_a_token.load(Ordering::Relaxed);
    let is_young =
        shown.as_deref().and_then(|shown| shown.strip_prefix("Bearer ")?.parse::<usize>().ok()).is_some_and(|n| {
            let mut tokens = acts.tokens.lock();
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

async fn answer(State(acts): State<Arc<Acts>>, mut request: Request) -> Response<Body> {
    acts.shown.lock().extend(said(&request, header::AUTHORIZATION));
    let redirect = acts.redirects.lock().pop_if(|(part, _)| request.uri().path().contains(*part));
    if let Some((_, to)) = redirect {
        let answer = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
        return answer.header(header::LOCATION, format!("{to}{}", request.uri())).body(Body::empty()).expect("whole");
    }
    if let Some(answer) = at_the_door(&acts, &mut request).await {
        return answer;
    }
    let path = request.uri().path().to_owned();
    if path == "/v2/" {
        return Response::new(Body::empty());
    }
    let mut parts = path.rsplitn(3, '/');
    let (asked, kind) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let range = request.headers().get(header::RANGE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let from = range.strip_prefix("bytes=").unwrap_or_default();
    acts.asked.lock().push(format!("{} {kind}/{asked} {from}", request.method()).trim_end().to_owned());
    if kind == "manifests"
        && let Some((code, after)) = acts.busy.lock().pop()
    {
        let mut busy = status(StatusCode::from_u16(code).expect("a code"), "UNKNOWN");
        busy.headers_mut().insert(header::RETRY_AFTER, after.parse().expect("ASCII"));
        return busy;
    }
    if kind == "referrers" {
        if acts.without_referrers.load(Ordering::Relaxed) {
            return status(StatusCode::NOT_FOUND, "UNSUPPORTED");
        }
        let all = acts.referrers.lock().get(asked).cloned().unwrap_or_default();
        let from: usize =
            request.uri().query().and_then(|query| query.strip_prefix("last=")?.parse().ok()).unwrap_or(0);
        // An empty list as some write it.
        let page = all.get(from).map(|one| vec![one]);
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": page});
        let mut answer = Response::new(index.to_string().into());
        if from + 1 < all.len() {
            let next = format!("<{path}?last={}>; rel=\"next\"", from + 1);
            answer.headers_mut().insert(header::LINK, next.parse().expect("ASCII"));
        }
        return answer;
    }
    if let Some(at) = *acts.blobs_at.lock()
        && kind == "blobs"
    {
        let answer = Response::builder().status(StatusCode::TEMPORARY_REDIRECT);
        return answer.header(header::LOCATION, format!("http://{at}{path}")).body(Body::empty()).expect("whole");
    }
    let digest = acts.tags.lock().get(asked).cloned().unwrap_or_else(|| asked.to_owned());
    let Ok(content) = fs::read(acts.blobs.join(digest.trim_start_matches("sha256:"))) else {
        let code = if kind == "manifests" { "MANIFEST_UNKNOWN" } else { "BLOB_UNKNOWN" };
        return status(StatusCode::NOT_FOUND, code);
    };
    let mut answer = Response::builder();
    if !acts.without_digests.load(Ordering::Relaxed) {
        answer = answer.header("Docker-Content-Digest", &digest);
    }
    if kind == "manifests" {
        let body = if request.method() == Method::HEAD { Body::empty() } else { content.into() };
        return answer.body(body).expect("whole");
    }
    let ranges = !acts.without_ranges.load(Ordering::Relaxed);
    let begin = from.trim_end_matches('-').parse().ok().filter(|_| ranges);
    let rest = content[begin.unwrap_or(0)..].to_vec();
    let answer = answer.status(if begin.is_some() { 206 } else { 200 }).header(header::CONTENT_LENGTH, rest.len());
    match acts.breaks_after.load(Ordering::Relaxed) {
        after if after > 0 && after < rest.len() => {
            let pieces = [Ok(rest[..after].to_vec()), Err(io::Error::other("cut"))];
            // The bytes must be out before the end is seen.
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

pub(super) fn service(scene: &Scene) -> ImageService {
    ImageService::open(scene.store.root(), Settings::default()).expect("opens")
}

pub(super) async fn pull(scene: &Scene, image: &str, policy: PullPolicy) -> Result<ReadyImage, ImageError> {
    service(scene).ensure(PullRequest { image: image.into(), policy, ..PullRequest::default() }).await
}

/// It cannot be had, for this reason, in one line.
pub(super) async fn refused(scene: &Scene, image: &str, why: &str) -> ImageError {
    let error = pull(scene, image, PullPolicy::Always).await.expect_err("refused");
    let said = error.to_string();
    assert!(said.contains(why) && !said.contains('\n'), "{said}");
    error
}

/// Lets only images run that this one has signed.
pub(super) fn wants_signature_of(scene: &Scene, signer: &Signer) {
    let key = signer.pem().replace('\n', "\n        ");
    let policy = format!("rules:\n  - images: ['*']\n    signedBy:\n      - |\n        {key}\n");
    fs::write(scene.store.root().join("policy.yaml"), policy).expect("writable");
}
