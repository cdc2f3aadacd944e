//! What a person reads when a registry does not let him in.

use std::sync::atomic::Ordering;

use super::*;
use crate::fixture::{Scene, layer_with};
use crate::mock::{Registry, pull, refused, service};
use crate::{Credentials, PullPolicy, PullRequest};

#[test]
fn a_challenge_names_the_token_server() {
    let challenge = |realm: &str, service: Option<&str>| {
        Some(Challenge { realm: realm.to_owned(), service: service.map(str::to_owned), scope: None })
    };
    for (header, expected) in [
        (
            r#"Bearer realm="https://a.example/t",service="r.example""#,
            challenge("https://a.example/t", Some("r.example")),
        ),
        (
            r#"bearer service="r", scope="a:b:pull,push c:d:*", realm="https://a.example/t?x=y""#,
            challenge("https://a.example/t?x=y", Some("r"))
                .map(|one| Challenge { scope: Some("a:b:pull,push c:d:*".into()), ..one }),
        ),
        ("Bearer realm=https://a.example/t, service=r", challenge("https://a.example/t", Some("r"))),
        (r#"Basic realm="r", Bearer realm="https://a.example/t""#, challenge("https://a.example/t", None)),
        (
            r#"Bearer realm="https://a.example/t", Basic realm="r", service="s""#,
            challenge("https://a.example/t", Some("s")),
        ),
        (r#"Basic realm="r""#, None),
        (r#"Bearer error="invalid_token""#, None),
        (r#"Bearer realm="https"#, None),
    ] {
        assert_eq!(Challenge::parse(header), expected, "{header}");
    }
}

#[tokio::test]
async fn a_refusal_says_who_refuses_and_what_may_be_wrong() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    let refused_as = async |password: &str, why: &str| {
        let login =
            Credentials { registry: registry.address.to_string(), username: "me".into(), password: password.into() };
        let request = PullRequest {
            image: name.clone(),
            policy: PullPolicy::Always,
            credentials: vec![login],
            ..PullRequest::default()
        };
        let said = service(&scene).ensure(request).await.expect_err("refused").to_string();
        assert!(said.contains(why) && !said.contains(password) && !said.contains('\n'), "{said}");
    };
    for by_token in [false, true] {
        *registry.acts.login.lock() = Some(("me:right".into(), by_token));
        refused(&scene, &name, "it has no such image, or not for everybody: check the name, or name a pull secret")
            .await;
        refused_as("forgotten", "it does not accept the password of me").await;
    }
    // As registries for everybody do: a token for whoever asks, and a refusal for whatever he may not see.
    registry.acts.tokens_for_nothing.store(true, Ordering::Relaxed);
    refused(&scene, &name, "it has no such image, or not for everybody").await;
    refused_as("right", "it has no such image, or not for me").await;
    registry.acts.tokens_answer.store(503, Ordering::Relaxed);
    let why = format!("its token server {} is out of order: it answers 503", registry.address);
    refused(&scene, &name, &why).await;
    // Nobody listens there.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("a port");
    *registry.acts.tokens_at.lock() = Some(gone);
    refused(&scene, &name, &format!("its token server {gone} does not answer: ")).await;
}

/// Whatever a token server may answer, whoever wants the image reads a line of it.
#[tokio::test]
async fn tokens_are_had_in_every_way_that_registries_have() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    *registry.acts.login.lock() = Some(("me:right".into(), true));
    let ensure = async |username: &str, password: &str| {
        let registry = registry.address.to_string();
        let login = Credentials { registry, username: username.into(), password: password.into() };
        let (policy, credentials) = (PullPolicy::Always, vec![login]);
        let request = PullRequest { image: name.clone(), policy, credentials, ..PullRequest::default() };
        service(&scene).ensure(request).await.map(drop).map_err(|error| error.to_string())
    };
    // Where the server is counts from where the registry is.
    *registry.acts.realm.lock() = Some("/token".into());
    assert_eq!(ensure("me", "right").await, Ok(()));
    *registry.acts.realm.lock() = Some("ftp://r.example".into());
    let why = ensure("me", "right").await.expect_err("no address");
    assert!(why.contains("it names `ftp://r.example` as its token server, which is no address"), "{why}");
    *registry.acts.realm.lock() = None;
    // What `docker login` keeps in place of a password, and what it keeps in place of that.
    assert_eq!(ensure(IDENTITY_TOKEN, "right").await, Ok(()));
    assert!(ensure(IDENTITY_TOKEN, "old").await.is_err_and(|why| why.contains("it does not accept the token")));
    assert_eq!(ensure(REGISTRY_TOKEN, "granted").await, Ok(()));
    assert!(ensure(REGISTRY_TOKEN, "old").await.is_err_and(|why| why.contains("whoever has this token")));
    for (granted, opens) in [
        (r#"{"token": "", "access_token": "granted", "expires_in": "soon"}"#, true),
        (r#"{"token": null, "access_token": " granted\n"}"#, true),
        (r#"{"token": "gran\u0007ted"}"#, false),
        (r#"{"expires_in": 60}"#, false),
        ("<html>", false),
    ] {
        *registry.acts.granted.lock() = Some(granted.into());
        match ensure("me", "right").await {
            Ok(()) => assert!(opens, "{granted}"),
            Err(why) => assert!(!opens && why.contains("gives no token") && !why.contains('\n'), "{why}"),
        }
    }
}

#[tokio::test]
async fn who_a_registry_leads_to_is_shown_no_password() {
    let scene = Scene::new();
    let (registry, storage) = (Registry::over(&scene, "r").await, Registry::over(&scene, "r").await);
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    *registry.acts.blobs_at.lock() = Some(storage.address);
    for one in [&registry, &storage] {
        *one.acts.login.lock() = Some(("me:right".into(), true));
    }
    let login = Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
    let request = PullRequest { image: registry.name("web:1"), credentials: vec![login], ..PullRequest::default() };
    service(&scene).ensure(request).await.expect_err("the storage asks for a token of its own");
    assert_eq!(*storage.acts.shown.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn credentials_follow_redirects_only_within_their_origin() {
    let scene = Scene::new();
    let (registry, storage) = (Registry::over(&scene, "r").await, Registry::over(&scene, "r").await);
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    *registry.acts.login.lock() = Some(("me:right".into(), true));
    let ensure = async |username: &str| {
        let login =
            Credentials { registry: registry.address.to_string(), username: username.into(), password: "right".into() };
        let (image, policy) = (registry.name("web:1"), PullPolicy::Always);
        let request = PullRequest { image, policy, credentials: vec![login], ..PullRequest::default() };
        service(&scene).ensure(request).await.map(drop).map_err(|error| error.to_string())
    };
    // Registry, the same registry, storage, the same storage.
    *registry.acts.blobs_at.lock() = Some(storage.address);
    *registry.acts.redirects.lock() = vec![("/blobs/", String::new())];
    *storage.acts.redirects.lock() = vec![("/blobs/", String::new())];
    assert_eq!(ensure("me").await, Ok(()));
    assert!(storage.acts.redirects.lock().is_empty());

    for (username, why) in [("me", "its token server"), (IDENTITY_TOKEN, "must not get the token")] {
        // A known image is looked up twice: with HEAD, then with GET.
        *registry.acts.redirects.lock() = vec![("/token", format!("http://{}", storage.address)); 2];
        *storage.acts.redirects.lock() = vec![("/token", String::new())];
        let error = ensure(username).await.expect_err("the storage has no tokens");
        assert!(error.contains(why), "{error}");
        assert_eq!(storage.acts.redirects.lock().is_empty(), username == "me", "whether the storage was asked");
    }
    assert_eq!(*storage.acts.shown.lock(), Vec::<String>::new());

    *registry.acts.redirects.lock() = vec![("/v2/", String::new()); 2 * 11];
    assert!(ensure("me").await.is_err_and(|why| why.contains("more than 10 redirects")));
}

/// Tokens are made for minutes, and images may take longer.
#[tokio::test]
async fn a_token_that_grows_old_on_the_way_is_renewed() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let layers: Vec<Vec<u8>> = (0..4).map(|n| layer_with(&format!("f{n}"), "a")).collect();
    registry.tag("1", &scene.image("r", &layers));
    *registry.acts.login.lock() = Some(("me:right".into(), true));
    registry.acts.questions_a_token.store(3, Ordering::Relaxed);
    let login = Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
    let request = PullRequest { image: registry.name("web:1"), credentials: vec![login], ..PullRequest::default() };
    assert_eq!(service(&scene).ensure(request).await.expect("pulled").layers.len(), 4);
}

#[tokio::test]
async fn a_registry_that_wants_to_be_left_alone_is() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    *registry.acts.busy.lock() = vec![(503, "1"), (429, "0")];
    let begun = std::time::Instant::now();
    pull(&scene, &name, PullPolicy::Always).await.expect("in the end");
    assert!(begun.elapsed() >= std::time::Duration::from_secs(1), "asked too early");
    registry.asked();
    *registry.acts.busy.lock() = vec![(429, "3600")];
    refused(&scene, &name, "it allows no more pulls for now: ask again in 3600 s").await;
    assert_eq!(registry.asked().len(), 1, "asked once, and not waited for");
}
