//! Credential providers and helpers, played by shell scripts.

use std::fs::{self, Permissions};

use super::*;
use crate::PullPolicy;
use crate::fixture::{Fixture, layer_with};
use crate::mock::{Registry, pull, refused};

const VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

/// Configures a provider that appends each request to the file `requests`, and then runs `script`.
fn provide(fixture: &Fixture, pattern: &str, script: &str) {
    let dir = fixture.store.root().join(PROVIDERS);
    fs::create_dir_all(dir.join("bin")).expect("writable");
    let _ = std::os::unix::fs::symlink("/bin/sh", dir.join("bin/sh"));
    let config = json!({"kind": "CredentialProviderConfig", "providers": [{"name": "sh", "apiVersion": VERSION,
        "matchImages": [pattern], "defaultCacheDuration": "12h0m0s",
        "args": ["-c", format!("cat >> \"$LOG\"; {script}")],
        "env": [{"name": "LOG", "value": fixture.path("requests")}]}]});
    fs::write(dir.join("config.yaml"), config.to_string()).expect("writable");
    fs::write(fixture.path("requests"), "").expect("writable");
}

fn responds(registry: &str, scope: &str, lifetime: Option<&str>) -> String {
    let response = json!({"kind": "CredentialProviderResponse", "apiVersion": VERSION, "cacheKeyType": scope,
        "cacheDuration": lifetime, "auth": {registry: {"username": "me", "password": "right"}}});
    format!("echo '{response}'")
}

fn requests(fixture: &Fixture) -> usize {
    fs::read_to_string(fixture.path("requests")).expect("readable").lines().count()
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]);
    command
}

#[tokio::test]
async fn provider_runs_for_matching_images_and_is_cached_as_it_asks() {
    let fixture = Fixture::new();
    for (scope, lifetime, runs) in
        [("Image", None, 3), ("Registry", Some("1h"), 2), ("Global", None, 1), ("Global", Some("0s"), 4)]
    {
        provide(&fixture, "*.test", &responds("*.test", scope, lifetime));
        for (host, repository) in [("a.test", "x"), ("a.test", "x"), ("a.test", "y"), ("b.test", "x")] {
            let (found, failures) = credentials(&fixture.store, host, repository).await;
            assert_eq!((found.len(), failures), (1, vec![]));
        }
        assert_eq!(credentials(&fixture.store, "a.test:5000", "x").await, (vec![], vec![]));
        assert_eq!(requests(&fixture), runs, "{scope} {lifetime:?}");
    }
}

#[tokio::test]
async fn pull_uses_the_credentials_of_the_machine() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let (host, name) = (registry.address.to_string(), registry.name("web:1"));
    provide(&fixture, &host, "echo secret; echo secret >&2; exit 3");
    pull(&fixture, &name, PullPolicy::Always).await.expect("a public image needs no provider");
    *registry.behavior.login.lock() = Some(("me:right".into(), true));
    let error = refused(&fixture, &name, "credential provider sh: it failed (exit status: 3)").await.to_string();
    assert!(!error.replace("pull secret", "").contains("secret"), "{error}");
    provide(&fixture, &host, &responds(&host, "Registry", None));
    pull(&fixture, &name, PullPolicy::Always).await.expect("provided");

    let config = fixture.store.root().join(PROVIDERS).join("config.yaml");
    fs::set_permissions(config, Permissions::from_mode(0o666)).expect("ours");
    refused(&fixture, &name, "every user can write it").await;
    assert_eq!(requests(&fixture), 1);

    let saved = json!({"auths": {&*host: {"username": "me", "password": "right"}}});
    fs::write(fixture.store.root().join(DOCKER_CONFIG), saved.to_string()).expect("writable");
    pull(&fixture, &name, PullPolicy::Always).await.expect("saved");
}

#[tokio::test]
async fn helper_is_chosen_and_asked_as_by_docker() {
    let config = br#"{"credsStore": "all", "credHelpers": {"https://a.test": "own", "b.test": "", "c.test": "../x"}}"#;
    assert_eq!(helper(config, "a.test"), Some(("own".into(), "a.test".into())));
    assert_eq!(helper(config, "docker.io"), Some(("all".into(), "https://index.docker.io/v1/".into())));
    assert_eq!(helper(config, "b.test"), None);
    assert!(of_helper(config, "c.test").await.is_err_and(|why| why.contains("without a path")));
    let ask = |script: &str| ask_helper(shell(script), "a.test".into(), "a.test");
    let found = ask(r#"printf '{"Username": "me", "Secret": "%s"}' "$(cat)""#).await.expect("found");
    assert_eq!((&*found[0].username, &*found[0].password), ("me", "a.test"));
    assert_eq!(ask("echo credentials not found in native keychain; exit 1").await, Ok(vec![]));
    let hung = run(shell("exec sleep 60"), String::new(), Duration::from_millis(10)).await;
    assert!(hung.is_err_and(|why| why.contains("did not finish")));
}
