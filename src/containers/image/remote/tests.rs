//! The requests of a pull, and the quirks of registries that containerd copes with.

use std::fs;
use std::io::Write;
use std::sync::atomic::Ordering;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Response;
use flate2::write::DeflateEncoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use serde_json::{Value, json};

use super::*;
use crate::fixture::{Fixture, digest, layer_with, packed};
use crate::mock::{Registry, service};
use crate::{PullPolicy, PullRequest};

/// A registry with the image `web:1`, which has one layer.
struct World {
    fixture: Fixture,
    registry: Registry,
    image: Descriptor,
    layer: Vec<u8>,
}

impl World {
    async fn new() -> Self {
        let fixture = Fixture::new();
        let registry = Registry::over(&fixture, "r").await;
        let layer = layer_with("a", "a");
        let image = fixture.image("r", std::slice::from_ref(&layer));
        registry.tag("1", &image);
        Self { fixture, registry, image, layer: packed(&layer) }
    }

    /// Pulls with a login for each password, and returns the kind and message of a failure.
    async fn pull(&self, passwords: &[&str]) -> Result<(), (Option<PullFailure>, String)> {
        let login = |password: &&str| Credentials {
            registry: self.registry.address.to_string(),
            username: "me".into(),
            password: (*password).into(),
        };
        let request = PullRequest {
            image: self.registry.name("web:1"),
            policy: PullPolicy::Always,
            credentials: passwords.iter().map(login).collect(),
            ..PullRequest::default()
        };

        match service(&self.fixture).ensure(request).await {
            Ok(_) => Ok(()),
            Err(ImageError::Pull { kind, why, .. }) => Err((kind, why)),
            Err(error) => panic!("{error}"),
        }
    }

    fn require_token(&self) {
        *self.registry.behavior.login.lock() = Some(("me:right".into(), true));
    }

    /// Answers the requests that start with `start`, such as `HEAD /v2/`, with this status.
    fn fail(&self, start: &'static str, status: u16) {
        self.registry.quirk(move |request| is(request, start).then(|| answer(status, &[("retry-after", "99")], "")));
    }

    fn manifest(&self) -> Value {
        serde_json::from_slice(&fs::read(self.fixture.blob("r", self.image.digest())).expect("there")).expect("JSON")
    }

    fn tag(&self, document: &Value) {
        self.registry.tag("1", &self.fixture.put("r", MediaType::ImageManifest, document.to_string().as_bytes()));
    }
}

fn is(request: &Request, start: &str) -> bool {
    format!("{} {}", request.method(), request.uri()).starts_with(start)
}

fn answer(status: u16, headers: &[(&str, &str)], body: impl Into<Body>) -> Response<Body> {
    let start = Response::builder().status(status);
    headers.iter().fold(start, |answer, (name, value)| answer.header(*name, *value)).body(body.into()).expect("valid")
}

#[tokio::test]
async fn the_requests_are_those_of_containerd_with_the_scopes_of_their_own_challenge() {
    let world = World::new().await;
    world.require_token();
    world.registry.quirk(|request| {
        let challenge = [("www-authenticate", r#"Bearer realm="/token",scope="repository:web:pull aws""#)];
        let is_anonymous = !request.headers().contains_key("authorization");
        (is(request, "HEAD /v2/") && is_anonymous).then(|| answer(401, &challenge, ""))
    });

    assert_eq!(world.pull(&["right"]).await, Ok(()));
    let expected = [
        "HEAD /v2/web/manifests/1".to_owned(),
        "POST /token".to_owned(),
        "GET /token?scope=aws&scope=repository%3Aweb%3Apull".to_owned(),
        "HEAD /v2/web/manifests/1".to_owned(),
        format!("GET /v2/web/manifests/{}", world.image.digest()),
        format!("GET /v2/web/blobs/{}", world.manifest()["config"]["digest"].as_str().expect("text")),
        format!("GET /v2/web/blobs/{}", digest(&world.layer)),
    ];
    assert_eq!(world.registry.requests(), expected);
}

#[tokio::test]
async fn a_token_is_requested_with_get_unless_post_yields_one() {
    let world = World::new().await;
    world.require_token();

    for (status, body, needs_get) in [
        (200, r#"{"access_token": "granted"}"#, false),
        (200, r#"{"token": "anonymous"}"#, true),
        (401, "", true),
        (404, "<html>", true),
        (405, "", true),
        (501, "", true),
    ] {
        world.registry.quirk(move |request| is(request, "POST /token").then(|| answer(status, &[], body)));
        assert_eq!(world.pull(&["right"]).await, Ok(()), "{status} {body}");
        assert_eq!(world.registry.requests().iter().any(|one| one.starts_with("GET /token")), needs_get, "{status}");
    }
}

#[tokio::test]
async fn a_registry_without_head_is_asked_with_get() {
    for status in [400, 403, 405, 501] {
        let world = World::new().await;
        world.fail("HEAD", status);

        assert_eq!(world.pull(&[]).await, Ok(()), "{status}");
        assert_eq!(world.registry.requests()[..2], ["HEAD /v2/web/manifests/1", "GET /v2/web/manifests/1"]);
    }
}

#[tokio::test]
async fn head_grants_access_to_a_cached_image_unless_a_login_page_answers() {
    let world = World::new().await;
    let pinned = world.registry.name(&format!("web@{}", world.image.digest()));
    crate::mock::pull(&world.fixture, &pinned, PullPolicy::Always).await.expect("pulled");

    world.registry.requests();
    world.registry.quirk(|_| Some(answer(200, &[("content-type", INDEX)], "")));
    crate::mock::pull(&world.fixture, &pinned, PullPolicy::Always).await.expect("confirmed");
    assert_eq!(world.registry.requests().len(), 1);

    world.registry.quirk(|_| Some(answer(200, &[("content-type", "text/html")], "<html>")));
    crate::mock::refused(&world.fixture, &pinned, "its content has the digest").await;
}

#[tokio::test]
async fn the_kind_of_a_failure_depends_on_the_request() {
    use PullFailure::{Denied, NotFound, Outage, RateLimit};

    let world = World::new().await;
    world.require_token();
    for (request, status, kind, why) in [
        ("HEAD", 404, Some(NotFound), "no such image"),
        ("HEAD", 401, Some(Denied), "did not ask for a login"),
        ("GET /v2/web/manifests", 403, Some(Denied), "me has no access"),
        ("HEAD", 503, Some(Outage), "it returned 503"),
        ("GET /v2/web/manifests", 429, Some(RateLimit), "rate limit"),
        ("GET /v2/web/manifests", 404, None, "the image is incomplete"),
        ("GET /v2/web/blobs", 404, None, "the image is incomplete"),
        ("GET /token", 403, Some(Denied), "(token server): no such image, or me"),
        ("GET /token", 404, None, "(token server): it returned 404"),
        ("POST /token", 429, Some(RateLimit), "(token server): the pull rate limit"),
    ] {
        world.fail(request, status);
        let (found, message) = world.pull(&["right"]).await.expect_err(request);
        assert!(found == kind && message.contains(why), "{request} {status}: {found:?}, {message}");
    }

    world.fail("GET /v2/web/manifests", 429);
    for passwords in [["wrong", "right"], ["right", "wrong"]] {
        assert_eq!(world.pull(&passwords).await.expect_err("limited").0, Some(RateLimit));
    }
}

#[tokio::test]
async fn a_failure_of_the_storage_names_its_host_without_the_query() {
    let world = World::new().await;
    let storage = Registry::over(&world.fixture, "r").await;
    storage.quirk(|request| Some(answer(403, &[], format!("bad {}", request.uri().query()?))));
    // A port with no listener.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("a port");

    for (host, kind) in [(storage.address, None), (gone, Some(PullFailure::Unreachable))] {
        let location = format!("http://{host}/blob?signature=hunter2");
        world.registry.quirk(move |request| {
            is(request, "GET /v2/web/blobs").then(|| answer(307, &[("location", &location)], ""))
        });

        let (found, why) = world.pull(&[]).await.expect_err("no blob");
        assert!(why.starts_with(&format!("{host} (referred by {}): ", world.registry.address)), "{why}");
        assert!(found == kind && !why.contains("hunter2"), "{found:?}, {why}");
    }
}

#[tokio::test]
async fn a_content_encoding_is_removed() {
    fn deflated(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = DeflateEncoder::new(vec![], flate2::Compression::none());
        encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("memory")
    }
    type Encode = fn(&[u8]) -> Vec<u8>;
    let cases: [(&str, Encode); 6] = [
        ("gzip", packed),
        ("zstd", |bytes| compress_to_vec(bytes, CompressionLevel::Uncompressed)),
        ("deflate", deflated),
        ("deflate, gzip", |bytes| packed(&deflated(bytes))),
        // Labels that are wrong.
        ("gzip", <[u8]>::to_vec),
        ("aws-chunked", <[u8]>::to_vec),
    ];

    for (encoding, encode) in cases {
        let world = World::new().await;
        let blobs = world.registry.behavior.blobs.clone();
        world.registry.quirk(move |request| {
            let content = fs::read(blobs.join(request.uri().path().split_once("sha256:")?.1)).ok()?;
            Some(answer(200, &[("content-encoding", encoding)], encode(&content)))
        });
        assert_eq!(world.pull(&[]).await, Ok(()), "{encoding}");
    }
}

#[tokio::test]
async fn a_download_starts_over_if_its_range_is_refused_or_wrong() {
    for (status, range) in [(416, "bytes */1"), (206, "bytes 3-4/5")] {
        let world = World::new().await;
        let path = format!("GET /v2/web/blobs/{}", digest(&world.layer));
        let mut answers = vec![answer(status, &[("content-range", range)], "no"), answer(200, &[], "the start")];
        world.registry.quirk(move |request| answers.pop_if(|_| is(request, &path)));

        assert_eq!(world.pull(&[]).await, Ok(()), "{status}");
    }
}

#[tokio::test]
async fn a_download_goes_on_while_it_makes_progress() {
    let world = World::new().await;
    let layer = world.layer.clone();
    let path = format!("GET /v2/web/blobs/{}", digest(&layer));
    let mut pieces = layer.chunks(layer.len() / 10).map(<[u8]>::to_vec).collect::<Vec<_>>().into_iter();
    world.registry.quirk(move |request| if is(request, &path) { Some(answer(206, &[], pieces.next()?)) } else { None });

    assert_eq!(world.pull(&[]).await, Ok(()));
}

#[tokio::test]
async fn a_foreign_layer_comes_from_its_url_and_a_configuration_from_its_descriptor() {
    let world = World::new().await;
    let storage = Registry::over(&world.fixture, "r").await;
    let mut manifest = world.manifest();
    let config: Digest = serde_json::from_value(manifest["config"]["digest"].clone()).expect("a digest");
    let config = fs::read(world.fixture.blob("r", &config)).expect("there");
    let urls = ["gone", digest(&world.layer).as_ref()].map(|name| format!("http://{}/blobs/{name}", storage.address));

    manifest["config"]["data"] = BASE64_STANDARD.encode(config).into();
    manifest["layers"][0]["urls"] = json!(urls);
    world.tag(&manifest);
    world.require_token();
    world.fail("GET /v2/web/blobs", 404);

    assert_eq!(world.pull(&["right"]).await, Ok(()));
    assert_eq!(*storage.behavior.shown.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn a_malformed_entry_does_not_spoil_an_index() {
    let world = World::new().await;
    let mut odd = json!(world.image);
    odd["platform"] = json!({});
    world.tag(&json!({"schemaVersion": 2, "manifests": [odd, world.image]}));
    world.registry.behavior.without_digests.store(true, Ordering::Relaxed);

    assert_eq!(world.pull(&[]).await, Ok(()));
}

#[tokio::test]
async fn an_entry_that_cannot_be_read_is_not_taken_for_another_platform() {
    let world = World::new().await;
    world.tag(&json!({"schemaVersion": 2, "manifests": [world.image]}));
    world.fail("GET /v2/web/blobs", 404);

    let (kind, why) = world.pull(&[]).await.expect_err("no configuration");
    assert!(kind.is_none() && why.contains("the image is incomplete"), "{kind:?}, {why}");
}
