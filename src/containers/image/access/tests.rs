//! Registry authentication, and the messages that users see when it fails.

use std::sync::atomic::Ordering;

use super::*;
use crate::fixture::{Fixture, layer_with};
use crate::mock::{Registry, pull, refused, service};
use crate::{IDENTITY_TOKEN, PullPolicy, PullRequest};

#[tokio::test]
async fn auth_failure_names_the_registry_and_likely_cause() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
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
        let error_text = service(&fixture).ensure(request).await.expect_err("refused").to_string();
        assert!(
            error_text.contains(why) && !error_text.contains(password) && !error_text.contains('\n'),
            "{error_text}"
        );
    };
    for by_token in [false, true] {
        *registry.behavior.login.lock() = Some(("me:right".into(), by_token));
        refused(&fixture, &name, "no such image, or it is private: check the name, or add a pull secret").await;
        refused_as("forgotten", "the password of me was rejected").await;
    }
    // Like a public registry: anyone gets a token, and private repositories are rejected later.
    registry.behavior.tokens_for_nothing.store(true, Ordering::Relaxed);
    refused(&fixture, &name, "no such image, or it is private").await;
    refused_as("right", "no such image, or me has no access to it").await;
    registry.behavior.tokens_answer.store(503, Ordering::Relaxed);
    let why = format!("{} (token server): it returned 503", registry.address);
    refused(&fixture, &name, &why).await;
    // A port with no listener.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("a port");
    *registry.behavior.tokens_at.lock() = Some(gone);
    refused(&fixture, &name, &format!("{gone} (token server of {}): ", registry.address)).await;
}

/// Any response from a token server results in a one-line message.
#[tokio::test]
async fn all_registry_token_flows_are_supported() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    *registry.behavior.login.lock() = Some(("me:right".into(), true));
    let ensure = async |username: &str, password: &str| {
        let registry = registry.address.to_string();
        let login = Credentials { registry, username: username.into(), password: password.into() };
        let (policy, credentials) = (PullPolicy::Always, vec![login]);
        let request = PullRequest { image: name.clone(), policy, credentials, ..PullRequest::default() };
        service(&fixture).ensure(request).await.map(drop).map_err(|error| error.to_string())
    };
    // A relative realm is resolved against the registry's URL.
    *registry.behavior.realm.lock() = Some("/token".into());
    assert_eq!(ensure("me", "right").await, Ok(()));
    *registry.behavior.realm.lock() = Some("ftp://r.example".into());
    let why = ensure("me", "right").await.expect_err("no address");
    assert!(why.contains("its token server `ftp://r.example` is not a valid URL"), "{why}");
    *registry.behavior.realm.lock() = None;
    // The identity token that `docker login` stores instead of a password, then a registry token.
    assert_eq!(ensure(IDENTITY_TOKEN, "right").await, Ok(()));
    assert!(ensure(IDENTITY_TOKEN, "old").await.is_err_and(|why| why.contains("the token was rejected")));
    assert_eq!(ensure(REGISTRY_TOKEN, "granted").await, Ok(()));
    assert!(ensure(REGISTRY_TOKEN, "old").await.is_err_and(|why| why.contains("this token has no access")));
    for (granted, opens) in [
        (r#"{"token": "", "access_token": "granted", "expires_in": "soon"}"#, true),
        (r#"{"token": null, "access_token": " granted\n"}"#, true),
        (r#"{"token": "gran\u0007ted"}"#, false),
        (r#"{"expires_in": 60}"#, false),
        ("<html>", false),
    ] {
        *registry.behavior.granted.lock() = Some(granted.into());
        match ensure("me", "right").await {
            Ok(()) => assert!(opens, "{granted}"),
            Err(why) => assert!(!opens && why.contains("returned no token") && !why.contains('\n'), "{why}"),
        }
    }
}

#[tokio::test]
async fn password_is_not_sent_to_hosts_a_registry_refers_to() {
    let fixture = Fixture::new();
    let (registry, storage) = (Registry::over(&fixture, "r").await, Registry::over(&fixture, "r").await);
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    *registry.behavior.blobs_at.lock() = Some(storage.address);
    for one in [&registry, &storage] {
        *one.behavior.login.lock() = Some(("me:right".into(), true));
    }
    let login = Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
    let request = PullRequest { image: registry.name("web:1"), credentials: vec![login], ..PullRequest::default() };
    service(&fixture).ensure(request).await.expect_err("the storage asks for a token of its own");
    assert_eq!(*storage.behavior.shown.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn credentials_follow_redirects_only_within_their_origin() {
    let fixture = Fixture::new();
    let (registry, storage) = (Registry::over(&fixture, "r").await, Registry::over(&fixture, "r").await);
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    *registry.behavior.login.lock() = Some(("me:right".into(), true));
    let ensure = async |username: &str| {
        let login =
            Credentials { registry: registry.address.to_string(), username: username.into(), password: "right".into() };
        let (image, policy) = (registry.name("web:1"), PullPolicy::Always);
        let request = PullRequest { image, policy, credentials: vec![login], ..PullRequest::default() };
        service(&fixture).ensure(request).await.map(drop).map_err(|error| error.to_string())
    };
    // Registry, the same registry, storage, the same storage.
    *registry.behavior.blobs_at.lock() = Some(storage.address);
    *registry.behavior.redirects.lock() = vec![("/blobs/", String::new())];
    *storage.behavior.redirects.lock() = vec![("/blobs/", String::new())];
    assert_eq!(ensure("me").await, Ok(()));
    assert!(storage.behavior.redirects.lock().is_empty());

    for (username, why) in [("me", "(token server of "), (IDENTITY_TOKEN, "must not receive the token")] {
        // A password is tried twice: with POST, then with GET.
        *registry.behavior.redirects.lock() = vec![("/token", format!("http://{}", storage.address)); 2];
        *storage.behavior.redirects.lock() = vec![("/token", String::new())];
        let error = ensure(username).await.expect_err("the storage has no tokens");
        assert!(error.contains(why), "{error}");
        assert_eq!(storage.behavior.redirects.lock().is_empty(), username == "me", "whether the storage was asked");
    }
    assert_eq!(*storage.behavior.shown.lock(), Vec::<String>::new());

    *registry.behavior.redirects.lock() = vec![("/v2/", String::new()); 11];
    assert!(ensure("me").await.is_err_and(|why| why.contains("more than 10 redirects")));
}

/// Tokens last for minutes, and a pull may take longer.
#[tokio::test]
async fn token_that_expires_during_pull_is_renewed() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let layers: Vec<Vec<u8>> = (0..4).map(|n| layer_with(&format!("f{n}"), "a")).collect();
    registry.tag("1", &fixture.image("r", &layers));
    *registry.behavior.login.lock() = Some(("me:right".into(), true));
    registry.behavior.questions_a_token.store(3, Ordering::Relaxed);
    let login = Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
    let request = PullRequest { image: registry.name("web:1"), credentials: vec![login], ..PullRequest::default() };
    assert_eq!(service(&fixture).ensure(request).await.expect("pulled").layers.len(), 4);
}

#[tokio::test]
async fn registry_rate_limit_is_respected() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    *registry.behavior.busy.lock() = vec![(503, "1"), (429, "0")];
    let begun = std::time::Instant::now();
    pull(&fixture, &name, PullPolicy::Always).await.expect("in the end");
    assert!(begun.elapsed() >= std::time::Duration::from_secs(1), "asked too early");
    registry.asked();
    *registry.behavior.busy.lock() = vec![(429, "3600")];
    refused(&fixture, &name, "the pull rate limit is exceeded: retry in 3600 s").await;
    assert_eq!(registry.asked().len(), 1, "asked once, and not waited for");
}

#[tokio::test]
async fn challenge_after_a_redirect_is_answered_with_the_credentials_of_that_host() {
    let fixture = Fixture::new();
    let (front, back) = (Registry::over(&fixture, "r").await, Registry::over(&fixture, "r").await);
    back.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    *front.behavior.redirects.lock() = vec![("/v2/", format!("http://{}", back.address)); 20];
    *back.behavior.login.lock() = Some(("me:right".into(), true));
    let login = Credentials { registry: back.address.to_string(), username: "me".into(), password: "right".into() };
    let request = PullRequest { image: front.name("web:1"), credentials: vec![login], ..PullRequest::default() };
    service(&fixture).ensure(request).await.expect("pulled");
    assert_eq!(*front.behavior.shown.lock(), Vec::<String>::new());
}

#[test]
fn redirect_gets_credentials_only_for_a_pull_over_a_private_connection() {
    let _ = phalanx_sys::tls::provider().install_default();
    let http = reqwest::Client::builder().tls_certs_only([]).build().expect("a client");
    let login = Credentials { registry: "corp.test".into(), username: "me".into(), password: "right".into() };
    let access =
        super::Access::new(http, "http://localhost:5000".parse().expect("a URL"), "web".into(), None, vec![login]);
    let has_login = |url: &str| access.party(&url.parse().expect("a URL"), true).login.is_some();
    assert!(has_login("https://corp.test/v2/web/manifests/1"));
    assert!(!has_login("http://corp.test/v2/web/manifests/1"));
    assert!(!has_login("https://corp.test/api/v2.0/users"));
    assert!(!has_login("https://corp.test:8443/v2/web/manifests/1"));
}
