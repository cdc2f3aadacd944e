//! Tests with a plugin that counts its runs and a server that accepts one token.

use std::path::Path;

use axum::Router;
use axum::http::{HeaderMap, header};

use super::*;
use crate::client::ApiClient;

/// Its n-th run gives the token `n`.
const COUNTS: &str = r#"echo >> "$RUNS"; printf '{"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential", "status": {"token": "%s"%s}}' $(wc -l < "$RUNS") "$MORE""#;

fn plugin(runs: &Path, more: &str) -> ExecConfig {
    let exec = json!({
        "apiVersion": VERSION, "command": "sh", "args": ["-c", COUNTS], "interactiveMode": "Never",
        "env": [{"name": "RUNS", "value": runs}, {"name": "MORE", "value": more}],
    });
    phalanx_yaml::of_value(exec).expect("a plugin")
}

fn runs(file: &Path) -> usize {
    std::fs::read_to_string(file).unwrap_or_default().lines().count()
}

/// Starts a local server that accepts this token, and returns its configuration.
async fn server(token: &Arc<parking_lot::Mutex<&'static str>>, exec: ExecConfig) -> Config {
    let token = Arc::clone(token);
    let router = Router::new().fallback(move |headers: HeaderMap| {
        let shown = headers.get(header::AUTHORIZATION).and_then(|shown| shown.to_str().ok()).unwrap_or_default();
        let is_known = shown.strip_prefix("Bearer ") == Some(*token.lock());
        std::future::ready((if is_known { StatusCode::OK } else { StatusCode::UNAUTHORIZED }, "{}"))
    });
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move { axum::serve(listener, router).await });
    let _ = phalanx_sys::tls::provider().install_default();
    let mut config = Config::new(format!("http://{address}").parse().expect("a URL"));
    // The server uses no TLS, and the host may have no CA certificates.
    config.root_cert = Some(Vec::new());
    config.auth_info.exec = Some(exec);
    config
}

/// Advances the clock until the plugin may run again.
async fn rest() {
    tokio::time::pause();
    tokio::time::advance(PAUSE).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_plugin_runs_once_for_a_command_and_again_when_its_token_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let (file, token) = (dir.path().join("runs"), Arc::new(parking_lot::Mutex::new("1")));
    let config = server(&token, plugin(&file, "")).await;
    let logins = Logins::default();
    // One command may connect several times, and to several servers.
    let mut clients = Vec::new();
    for _ in 0..3 {
        let mut config = config.clone();
        let login = logins.begin("shop", &mut config).await.expect("it runs");
        clients.push(ApiClient::known_by(config, login.as_ref()).expect("a client"));
    }
    for client in &clients {
        assert_eq!(client.get("/api").await.expect("known"), json!({}));
    }
    assert_eq!(runs(&file), 1);

    *token.lock() = "2";
    rest().await;
    for client in &clients {
        client.get("/api").await.expect("known by the next token");
    }
    assert_eq!(runs(&file), 2);

    *token.lock() = "nobody's";
    for client in &clients {
        let refused = client.get("/api").await.expect_err("nobody knows it");
        assert!(matches!(refused, CliError::Server { code: 401, .. }), "{refused}");
    }
    assert_eq!(runs(&file), 2, "it has nothing better, and may ask a person");

    logins.begin("other", &mut config.clone()).await.expect("it runs");
    assert_eq!(runs(&file), 3, "what is of one context is shown to no other");
}

#[tokio::test]
async fn a_token_is_used_until_it_expires() {
    let dir = tempfile::tempdir().expect("a directory");
    for (ends, expected) in [("2000-01-01T00:00:00Z", 2), ("2999-01-01T00:00:00Z", 1)] {
        let file = dir.path().join(ends);
        let exec = plugin(&file, &format!(r#", "expirationTimestamp": "{ends}""#));
        let login = Login { exec, scope: String::new(), last: Logins::default() };
        for _ in 0..2 {
            login.given(None).await.expect("given");
            rest().await;
        }
        assert_eq!(runs(&file), expected, "{ends}");
    }
}

#[test]
fn a_plugin_gets_its_inputs_and_its_failures_are_reported() {
    let exec = |changes: Value| -> ExecConfig {
        let mut exec = json!({"command": "sh", "interactiveMode": "Never"});
        exec.as_object_mut().expect("an object").extend(changes.as_object().expect("changes").clone());
        phalanx_yaml::of_value(exec).expect("a plugin")
    };
    // Many plugins reply in their own API version, whichever one was requested.
    let answer =
        r#"{"apiVersion": "client.authentication.k8s.io/v1beta1", "kind": "ExecCredential", "status": {"token": "t"}}"#;
    let told = tempfile::NamedTempFile::new().expect("a file");
    let script = format!(r#"printf %s "$KUBERNETES_EXEC_INFO" > '{}'; echo '{answer}'"#, told.path().display());
    let mut with_cluster = exec(json!({"args": ["-c", script], "provideClusterInfo": true}));
    with_cluster.cluster = Some(phalanx_yaml::of_value(json!({"server": "https://h:1"})).expect("a cluster"));
    assert!(run(&with_cluster).expect("it answers").identity.token.is_some());
    let expected = r#"{"apiVersion":"client.authentication.k8s.io/v1","kind":"ExecCredential","spec":{"interactive":false,"cluster":{"server":"https://h:1"}}}"#;
    assert_eq!(std::fs::read_to_string(told.path()).expect("a text"), expected);

    for (changes, why) in [
        (
            json!({"command": "no-such-plugin", "installHint": "get it\nfrom us"}),
            "no-such-plugin was not found: get it from us",
        ),
        (json!({"args": ["-c", "exit 3"]}), "sh failed (exit status: 3)"),
        (json!({"args": ["-c", "echo"]}), "sh printed nothing"),
        (json!({"args": ["-c", "echo log in"]}), "sh did not print an ExecCredential in JSON"),
        (json!({"args": ["-c", "echo token: secret"]}), "sh returned neither a token nor a certificate with its key"),
    ] {
        let said = run(&exec(changes)).err().expect("it fails").to_string();
        assert!(said.ends_with(why), "{said}");
    }
}

#[test]
fn an_unusable_certificate_is_reported_as_a_plugin_error() {
    let ca = phalanx_security::Authority::create("c").expect("an authority");
    let [eve, bob] = ["eve", "bob"].map(|user| ca.issue_client(user, &[]).expect("a client"));
    let given = |certificate: &str, key: &str| {
        let answer = json!({"status": {"clientCertificateData": certificate, "clientKeyData": key}});
        read(&answer.to_string()).map(|given| given.identity.client_certificate_data.is_some())
    };
    assert_eq!(given(&eve.chain_pem, &eve.key_pem), Ok(true));
    let none = Err("returned a certificate that is invalid or does not match its key");
    assert_eq!((given("x", &eve.key_pem), given(&eve.chain_pem, &bob.key_pem)), (none, none));
}

#[tokio::test]
async fn a_plugin_runs_only_when_no_other_credentials_are_set() {
    for (user, is_run) in [
        (json!({}), true),
        (json!({"username": "u"}), true),
        (json!({"username": "u", "password": "p"}), false),
        (json!({"token": "t"}), false),
    ] {
        let mut config = Config::new("https://h:1".parse().expect("a URL"));
        config.auth_info = phalanx_yaml::of_value(user.clone()).expect("a user");
        config.auth_info.exec =
            Some(ExecConfig { command: Some("no-such-plugin".to_owned()), ..ExecConfig::default() });
        let login = Logins::default().begin("shop", &mut config).await;
        assert_eq!(login.is_err(), is_run, "{user}");
        assert!(config.auth_info.exec.is_none(), "the library would run it");
    }
}
