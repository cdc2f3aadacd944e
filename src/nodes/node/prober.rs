//! Executes one probe: a command, an HTTP request, a TCP connection or a gRPC health check.
//!
//! Classifies the response like the kubelet's `pkg/probe`. It is stateless; `probe` makes the decisions. It also runs
//! lifecycle hooks, which use the same actions but succeed as soon as the call was made.
mod http;
mod lenient;
pub(crate) mod remote;

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ContainerV1, HTTPGetAction, LifecycleHandler, Probe, TCPSocketAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use tokio::net::TcpStream;

use super::{env, grpc};
use phalanx_network::pods::PodReach;
use phalanx_runtime::{Container, ExecResult, RuntimeError};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::open_files;

/// The delay before retrying an unavailable runtime.
const RUNTIME_RETRY: Duration = Duration::from_secs(1);
/// The number of attempts for a probe that cannot be executed (the kubelet's `maxProbeRetries`).
const TRIES_MAX: usize = 3;
/// The maximum length of a response in a message.
const ANSWER_BYTES_MAX: usize = 256;

/// The action of a probe or hook, with named ports resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeAction {
    Exec {
        command: Vec<String>,
    },
    Http {
        tls: bool,
        host: String,
        port: u16,
        /// Path and query.
        path: String,
        headers: Vec<(String, String)>,
    },
    Grpc {
        host: String,
        port: u16,
        service: String,
    },
    Tcp {
        host: String,
        port: u16,
    },
    Sleep(Duration),
    /// An invalid action, with the reason.
    Impossible(String),
}

/// The result of a probe, in the kubelet's terms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Success,
    /// Counts as a success, but is reported as an event.
    Warning(String),
    Failure(String),
    /// The probe could not be executed, so the container's health is unknown.
    Unknown(String),
}

impl From<Result<(), String>> for Found {
    fn from(result: Result<(), String>) -> Self {
        result.map_or_else(Self::Failure, |()| Self::Success)
    }
}

impl ProbeAction {
    pub fn of_probe(probe: &Probe, container: &ContainerV1, pod_ip: Option<IpAddr>) -> Self {
        if let Some(exec) = &probe.exec {
            // Variables from `valueFrom` expand to nothing (kubelet's `ExpandContainerCommandOnlyStatic`).
            let written = container.env.iter().flatten();
            let written: Vec<_> =
                written.map(|var| (var.name.clone(), var.value.clone().unwrap_or_default())).collect();
            Self::Exec { command: env::expand_all(exec.command.as_ref(), &written) }
        } else if let Some(http) = &probe.http_get {
            Self::http(http, container, pod_ip)
        } else if let Some(tcp) = &probe.tcp_socket {
            Self::tcp(tcp, container, pod_ip)
        } else if let Some(grpc) = &probe.grpc {
            match u16::try_from(grpc.port) {
                Ok(port) => {
                    Self::Grpc { host: host(None, pod_ip), port, service: grpc.service.clone().unwrap_or_default() }
                }
                Err(_) => Self::Impossible(format!("invalid port number: {}", grpc.port)),
            }
        } else {
            Self::Impossible(format!("missing probe handler for container {}", container.name))
        }
    }

    pub fn of_hook(hook: &LifecycleHandler, container: &ContainerV1, pod_ip: Option<IpAddr>) -> Self {
        if let Some(exec) = &hook.exec {
            Self::Exec { command: exec.command.clone().unwrap_or_default() }
        } else if let Some(http) = &hook.http_get {
            Self::http(http, container, pod_ip)
        } else if let Some(sleep) = &hook.sleep {
            Self::Sleep(Duration::from_secs(sleep.seconds.max(0).unsigned_abs()))
        } else {
            // The API accepts `tcpSocket` for hooks, but the kubelet does not implement it.
            Self::Impossible("invalid handler: a hook has exec, httpGet or sleep".to_owned())
        }
    }

    fn http(http: &HTTPGetAction, container: &ContainerV1, pod_ip: Option<IpAddr>) -> Self {
        match port(&http.port, container) {
            Ok(port) => Self::Http {
                tls: http.scheme.as_deref().is_some_and(|scheme| scheme.eq_ignore_ascii_case("https")),
                host: host(http.host.as_ref(), pod_ip),
                port,
                path: http::request_target(http.path.as_deref().unwrap_or_default()),
                headers: http.http_headers.iter().flatten().map(|of| (of.name.clone(), of.value.clone())).collect(),
            },
            Err(why) => Self::Impossible(why),
        }
    }

    fn tcp(tcp: &TCPSocketAction, container: &ContainerV1, pod_ip: Option<IpAddr>) -> Self {
        match port(&tcp.port, container) {
            Ok(port) => Self::Tcp { host: host(tcp.host.as_ref(), pod_ip), port },
            Err(why) => Self::Impossible(why),
        }
    }

    /// Probes a container, connecting through `pods`. Messages are the kubelet's where it has one. A probe that could
    /// not be executed is retried at once.
    pub async fn probe(&self, container: &Arc<dyn Container>, timeout: Duration, pods: &PodReach) -> Found {
        let mut found = self.probe_once(container, timeout, pods).await;
        for _ in 1..TRIES_MAX {
            if !matches!(found, Found::Unknown(_)) {
                break;
            }
            found = self.probe_once(container, timeout, pods).await;
        }
        found
    }

    async fn probe_once(&self, container: &Arc<dyn Container>, timeout: Duration, pods: &PodReach) -> Found {
        let dialer = Dialer::new(pods);
        match self.attempt(Some(container), timeout, &dialer).await {
            Found::Failure(why) if dialer.exhausted.into_inner() => Found::Unknown(why),
            found => found,
        }
    }

    async fn attempt(&self, container: Option<&Arc<dyn Container>>, timeout: Duration, dialer: &Dialer<'_>) -> Found {
        match self {
            Self::Exec { command } => {
                let Some(container) = container else { return Found::Unknown("the container is elsewhere".to_owned()) };
                match exec(container, command, timeout).await {
                    Ok(result) => classify_exit(&result),
                    Err(found) => found,
                }
            }
            Self::Http { .. } => {
                let answered = AtomicBool::new(false);
                match self.get(false, timeout, dialer, &answered).await {
                    Ok(answer) => match answer.status {
                        200..300 => Found::Success,
                        300..400 => {
                            let body = truncated_text(answer.body.as_bytes());
                            Found::Warning(format!("Probe terminated redirects, Response body: {body}"))
                        }
                        status => Found::Failure(format!("HTTP probe failed with statuscode: {status}")),
                    },
                    // A truncated response is neither a success nor a failure.
                    Err(why) if answered.into_inner() => Found::Unknown(why),
                    Err(why) => Found::Failure(why),
                }
            }
            Self::Grpc { host, port, service } => {
                let asked = async {
                    let stream = dialer.connect(host, *port).await?;
                    grpc::health::check(stream, &format!("{}:{port}", in_url(host)), service).await
                };
                let late =
                    || format!("timeout: failed to connect service \"{}:{port}\" within {timeout:?}", in_url(host));
                within(timeout, asked, late).await.into()
            }
            Self::Tcp { host, port } => {
                let connect = async { dialer.connect(host, *port).await.map(drop) };
                within(timeout, connect, || format!("dial tcp {host}:{port}: i/o timeout")).await.into()
            }
            Self::Sleep(duration) => {
                tokio::time::sleep((*duration).min(timeout)).await;
                Found::Success
            }
            Self::Impossible(why) => Found::Unknown(why.clone()),
        }
    }

    /// Runs a hook with a timeout. Any HTTP response counts as a success.
    ///
    /// # Errors
    /// A message that describes the failure.
    pub async fn run(&self, container: &Arc<dyn Container>, longest: Duration, pods: &PodReach) -> Result<(), String> {
        if let Self::Http { .. } = self {
            let answered = AtomicBool::new(false);
            let called = self.get(true, longest, &Dialer::new(pods), &answered).await.map(drop);
            return called.or_else(|why| if answered.into_inner() { Ok(()) } else { Err(why) });
        }
        let found = match self {
            Self::Exec { command } => match exec(container, command, longest).await {
                Ok(result) if result.code == 0 => Found::Success,
                Ok(ExecResult { code, output }) => Found::Failure(format!(
                    "command '{}' exited with {code}: {}",
                    command.join(" "),
                    truncated_text(&output)
                )),
                Err(found) => found,
            },
            _ => self.probe_once(container, longest, pods).await,
        };
        match found {
            Found::Success | Found::Warning(_) => Ok(()),
            // Drop the trailing colon if the command printed nothing.
            Found::Failure(why) | Found::Unknown(why) => Err(why.trim_end().trim_end_matches(':').to_owned()),
        }
    }

    /// The kubelet's description of this action as a hook.
    pub fn as_hook(&self) -> String {
        match self {
            Self::Exec { command } => format!("Exec lifecycle hook ([{}])", command.join(" ")),
            Self::Http { path, .. } => format!("HTTP lifecycle hook ({path})"),
            Self::Sleep(duration) => format!("Sleep lifecycle hook ({})", duration.as_secs()),
            Self::Grpc { .. } | Self::Tcp { .. } | Self::Impossible(_) => "Lifecycle hook".to_owned(),
        }
    }

    async fn get(
        &self,
        is_hook: bool,
        timeout: Duration,
        dialer: &Dialer<'_>,
        answered: &AtomicBool,
    ) -> Result<http::Answer, String> {
        let Self::Http { tls, host, port, path, headers } = self else { return Err("no HTTP request".to_owned()) };
        let (path, headers) = (path.clone(), headers.clone());
        let target = http::Target { tls: *tls, host: host.clone(), port: *port, path, headers, is_hook };
        let url = target.url();
        let late = || match answered.load(Ordering::Relaxed) {
            true => format!("Get {url:?}: context deadline exceeded while reading body"),
            false => format!("Get {url:?}: context deadline exceeded"),
        };
        within(timeout, target.get(dialer, answered), late).await
    }
}

/// Opens the connections of one probe or hook.
struct Dialer<'a> {
    pods: &'a PodReach,
    /// The node lacked a descriptor, a port or memory for a connection, which is not the container's fault.
    exhausted: AtomicBool,
}

impl<'a> Dialer<'a> {
    fn new(pods: &'a PodReach) -> Self {
        Self { pods, exhausted: AtomicBool::new(false) }
    }

    async fn connect(&self, host: &str, port: u16) -> Result<TcpStream, String> {
        self.pods.connect(host, port).await.map_err(|error| {
            // The resolver reports an unknown name when it has no file descriptor left to read its configuration.
            let resolver_starved = || {
                error.raw_os_error().is_none()
                    && std::fs::File::open("/dev/null").is_err_and(|error| open_files::is_exhausted(&error))
            };
            self.exhausted.store(open_files::is_exhausted(&error) || resolver_starved(), Ordering::Relaxed);
            dial_failed(host, port, &error)
        })
    }
}

/// # Errors
/// The probe result for a command that did not exit by itself.
async fn exec(container: &Arc<dyn Container>, command: &[String], timeout: Duration) -> Result<ExecResult, Found> {
    loop {
        return match container.exec(command, timeout).await {
            Ok(result) => Ok(result),
            // An unavailable runtime does not mean that the container is unhealthy.
            Err(RuntimeError::Waiting { .. }) => {
                tokio::time::sleep(RUNTIME_RETRY).await;
                continue;
            }
            Err(RuntimeError::Timeout { .. }) => {
                let what = format!("command timed out: {:?} timed out after {timeout:?}", command.join(" "));
                Err(Found::Failure(what))
            }
            Err(error) => Err(Found::Unknown(error_text(error))),
        };
    }
}

/// Classifies the exit of a probe command. If it printed nothing, the exit code is reported; the kubelet would give no
/// reason.
fn classify_exit(result: &ExecResult) -> Found {
    match result.code {
        0 => Found::Success,
        code if result.output.trim_ascii().is_empty() => Found::Failure(format!("command exited with code {code}")),
        _ => Found::Failure(truncated_text(&result.output)),
    }
}

/// Resolves a port number or name, like the kubelet's `ResolveContainerPort`.
fn port(port: &IntOrString, container: &ContainerV1) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => *number,
        IntOrString::String(name) => match name.parse() {
            Ok(number) => number,
            Err(_) => {
                let named = container.ports.iter().flatten().find(|port| port.name.as_ref() == Some(name));
                named.ok_or_else(|| format!("port {name:?} not found"))?.container_port
            }
        },
    };
    let valid = u16::try_from(number).ok().filter(|number| *number > 0);
    valid.ok_or_else(|| format!("invalid port number: {number}"))
}

fn host(asked: Option<&String>, pod_ip: Option<IpAddr>) -> String {
    match (asked.filter(|host| !host.is_empty()), pod_ip) {
        (Some(host), _) => host.clone(),
        (None, Some(ip)) => ip.to_string(),
        (None, None) => "127.0.0.1".to_owned(),
    }
}

fn error_text(error: impl Error + 'static) -> String {
    in_one_line(&error)
}

/// Formats a connection error in Go's words, which users search for.
fn dial_failed(host: &str, port: u16, error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => format!("dial tcp {host}:{port}: connect: connection refused"),
        _ => format!("dial tcp {host}:{port}: {error}"),
    }
}

async fn within<T>(
    timeout: Duration,
    action: impl Future<Output = Result<T, String>>,
    late: impl FnOnce() -> String,
) -> Result<T, String> {
    tokio::time::timeout(timeout, action).await.unwrap_or_else(|_| Err(late()))
}

/// Puts an IPv6 address in brackets.
fn in_url(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

fn truncated_text(output: &[u8]) -> String {
    String::from_utf8_lossy(&output[..output.len().min(ANSWER_BYTES_MAX)]).into_owned()
}

#[cfg(test)]
mod tests;
