//! Credentials from a program that a kubeconfig names (`users[].user.exec`): Kubernetes' credential plugins.
//!
//! A command line runs it once, for all connections to all servers, and again only when what it gave has ended or a server does not take it (401).
//! The library would run it three times for each server, and it may ask a person for a password. Must never show to anybody but servers what it gives.

use std::fmt;
use std::io::{self, ErrorKind, IsTerminal};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response, StatusCode};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use kube::client::Body;
use kube::config::{AuthInfo, Config, ExecConfig, ExecInteractiveMode};
use phalanx_api::yaml;
use phalanx_network::ingress::certified;
use phalanx_security::certificate_life;
use phalanx_security::renewal::{now_s, system_clock};
use phalanx_sys::errors::Cause;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::CliError;

/// The form in which it is asked, where the kubeconfig names none.
const VERSION: &str = "client.authentication.k8s.io/v1";
/// It is left alone for so long after each run: where a server refuses what is so new, more of it would not help.
const PAUSE: Duration = Duration::from_secs(10);

/// What one command line was given last.
#[derive(Clone, Default)]
pub struct Logins(Arc<Mutex<Option<Kept>>>);

struct Kept {
    /// For which context, and which server: what one knows is no other's to know.
    whose: String,
    given: Arc<Given>,
    rests_until: Instant,
}

struct Given {
    identity: AuthInfo,
    ends: Option<Timestamp>,
}

impl fmt::Debug for Logins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Logins")
    }
}

impl Logins {
    /// Takes the plugin out of a configuration, if it needs one, and has it say who asks, unless it has done so before.
    pub async fn begin(&self, context: &str, config: &mut Config) -> Result<Option<Arc<Login>>, CliError> {
        let user = &mut config.auth_info;
        let has_password = user.username.is_some() && user.password.is_some();
        let is_known =
            has_password || user.token.is_some() || user.token_file.is_some() || user.auth_provider.is_some();
        let Some(exec) = user.exec.take().filter(|_| !is_known) else { return Ok(None) };
        let login = Login { exec, whose: format!("{context} {}", config.cluster_url), last: self.clone() };
        login.given(None).await?;
        Ok(Some(Arc::new(login)))
    }
}

/// A plugin that says who asks.
pub struct Login {
    exec: ExecConfig,
    whose: String,
    last: Logins,
}

impl Login {
    /// What counts now, or what comes after that which a server has refused.
    async fn given(&self, refused: Option<&Arc<Given>>) -> Result<Arc<Given>, CliError> {
        // Who comes while it runs waits for the same answer.
        let mut kept = Arc::clone(&self.last.0).lock_owned().await;
        if let Some(known) = &*kept
            && known.whose == self.whose
        {
            let has_ended = known.given.ends.is_some_and(|ends| ends <= Timestamp::now());
            let is_refused = refused.is_some_and(|refused| Arc::ptr_eq(refused, &known.given));
            if !(has_ended || is_refused) || Instant::now() < known.rests_until {
                return Ok(Arc::clone(&known.given));
            }
        }
        let (exec, whose) = (self.exec.clone(), self.whose.clone());
        // It goes on when who asked gives up, as after a deadline: somebody may be typing a password.
        let work = tokio::task::spawn_blocking(move || {
            let given = match (run(&exec), kept.take()) {
                (Ok(given), _) => Arc::new(given),
                // With what has ended the server says why it refuses.
                (Err(error), Some(known)) if known.whose == whose => {
                    tracing::warn!(%error, "there are no new credentials");
                    known.given
                }
                (Err(error), _) => return Err(error),
            };
            *kept = Some(Kept { whose, given: Arc::clone(&given), rests_until: Instant::now() + PAUSE });
            Ok(given)
        });
        work.await.map_err(CliError::new)?
    }
}

/// A client that shows a server what the plugin gave last.
pub fn client(config: Config, login: Arc<Login>) -> kube::Client {
    let namespace = config.default_namespace.clone();
    let door = Arc::new(Door { config, login, open: parking_lot::Mutex::default() });
    let service = tower::service_fn(move |request: Request<Body>| {
        let door = Arc::clone(&door);
        async move { door.send(request).await }
    });
    kube::Client::new(service, namespace)
}

/// The way to one server.
struct Door {
    config: Config,
    login: Arc<Login>,
    /// Connections are made for certain credentials: a certificate is shown as they begin.
    open: parking_lot::Mutex<Option<(Arc<Given>, kube::Client)>>,
}

impl Door {
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, Cause> {
        let given = self.login.given(None).await?;
        let (head, body) = request.into_parts();
        let again = body.try_clone().map(|body| Request::from_parts(head.clone(), body));
        let answer = self.client(&given)?.send(Request::from_parts(head, body)).await?;
        // For whom it does not know a server has done nothing.
        let Some(again) = again.filter(|_| answer.status() == StatusCode::UNAUTHORIZED) else { return Ok(answer) };
        let next = self.login.given(Some(&given)).await?;
        if Arc::ptr_eq(&given, &next) {
            return Ok(answer);
        }
        Ok(self.client(&next)?.send(again).await?)
    }

    fn client(&self, given: &Arc<Given>) -> Result<kube::Client, Cause> {
        let mut open = self.open.lock();
        if let Some((of, client)) = &*open
            && Arc::ptr_eq(of, given)
        {
            return Ok(client.clone());
        }
        let mut config = self.config.clone();
        let (user, identity) = (&mut config.auth_info, &given.identity);
        user.token = identity.token.clone();
        if identity.client_key_data.is_some() {
            user.client_certificate_data = identity.client_certificate_data.clone();
            user.client_key_data = identity.client_key_data.clone();
        }
        let client = kube::Client::try_from(config)?;
        *open = Some((Arc::clone(given), client.clone()));
        Ok(client)
    }
}

/// Runs it, and waits for its answer.
fn run(exec: &ExecConfig) -> Result<Given, CliError> {
    let program = exec.command.as_deref().unwrap_or_default();
    let failed = |why: String| CliError::new(format!("the credential plugin {program} {why}"));
    let asks = match exec.interactive_mode {
        Some(ExecInteractiveMode::Never) => false,
        Some(ExecInteractiveMode::Always) => true,
        // What comes from elsewhere is for the command, such as `apply -f -`.
        Some(ExecInteractiveMode::IfAvailable) | None => io::stdin().is_terminal(),
    };
    let version = Value::from(exec.api_version.as_deref().unwrap_or(VERSION));
    let cluster = match &exec.cluster {
        Some(cluster) if exec.provide_cluster_info => format!(r#","cluster":{}"#, serde_json::to_string(cluster)?),
        _ => String::new(),
    };
    let info =
        format!(r#"{{"apiVersion":{version},"kind":"ExecCredential","spec":{{"interactive":{asks}{cluster}}}}}"#);
    let mut command = Command::new(program);
    command.args(exec.args.iter().flatten());
    for variable in exec.env.iter().flatten() {
        if let (Some(name), Some(value)) = (variable.get("name"), variable.get("value")) {
            command.env(name, value);
        }
    }
    command.env("KUBERNETES_EXEC_INFO", info).stderr(Stdio::inherit());
    command.stdin(if asks { Stdio::inherit() } else { Stdio::null() });
    let output = command.output().map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            let hint = exec.install_hint.as_deref().unwrap_or("install it, or have the kubeconfig say where it is");
            failed(format!("is not there: {hint}"))
        }
        _ => failed(format!("does not start: {error}")),
    })?;
    if !output.status.success() {
        return Err(failed(format!("has failed ({})", output.status)));
    }
    read(&String::from_utf8_lossy(&output.stdout)).map_err(|why| failed(why.to_owned()))
}

/// What it has printed, in whichever version: all say it alike. Nothing of that may stand in an error.
fn read(text: &str) -> Result<Given, &'static str> {
    if text.trim().is_empty() {
        return Err("has printed nothing");
    }
    let answer = yaml::value(text).unwrap_or_default();
    if !answer.is_object() {
        return Err("has printed something else than an ExecCredential in JSON");
    }
    let field = |name: &str| answer["status"][name].as_str().filter(|text| !text.is_empty());
    let (token, certificate) = (field("token"), field("clientCertificateData").zip(field("clientKeyData")));
    if token.is_none() && certificate.is_none() {
        return Err("has given neither a token nor a certificate with its key");
    }
    if let Some((certificate, key)) = certificate {
        // What cannot be shown to a server would look like a fault of the server's.
        let certified = certified(certificate.as_bytes(), key.as_bytes());
        let certified = certified.map_err(|_| "has given a certificate that is none, or not that of its key")?;
        let life = certified.cert.first().and_then(|leaf| certificate_life(leaf).ok());
        if life.is_some_and(|life| life.has_ended(now_s(&system_clock()))) {
            return Err("has given a certificate that has ended");
        }
    }
    let ends = field("expirationTimestamp").map(str::parse::<Timestamp>).transpose();
    let ends = ends.map_err(|_| "has given an expirationTimestamp that is no time")?;
    let (certificate, key) = certificate.unzip();
    let [certificate, key] = [certificate, key].map(|pem| pem.map(|pem| STANDARD.encode(pem)));
    let identity = json!({"token": token, "client-certificate-data": certificate, "client-key-data": key});
    let identity = phalanx_yaml::of_value(identity).map_err(|_| "has given what no kubeconfig can have")?;
    Ok(Given { identity, ends })
}

#[cfg(test)]
mod tests;
