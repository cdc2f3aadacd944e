//! The connection to containerd: CRI calls with timeouts and readable errors, and polling for running containers.
//!
//! Only this agent's containers are visible. containerd may restart at any time. The connection then recovers by
//! itself, and a failed call returns [`RuntimeError::Waiting`] and is never treated as a container exit. Meanwhile
//! probes wait, and containers that must die are killed through their cgroup.
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use hyper_util::rt::TokioIo;
use k8s_cri::v1::image_service_client::ImageServiceClient;
use k8s_cri::v1::runtime_service_client::RuntimeServiceClient;
use k8s_cri::v1::{
    ContainerFilter, ContainerState, ContainerStateValue, ContainerStatus, ContainerStatusRequest,
    CreateContainerRequest, ListContainersRequest, ListPodSandboxRequest, PodSandbox, PodSandboxFilter,
    PodSandboxStatusRequest, RemoveContainerRequest, RemovePodSandboxRequest, RunPodSandboxRequest,
    StartContainerRequest, StatusRequest, StopPodSandboxRequest, VersionRequest,
};
use phalanx_runtime::RuntimeError;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Code, Request, Status};

use super::convert::{AGENT_LABEL, ATTEMPT_LABEL, POD_UID_LABEL};

/// The timeout for a simple request.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for creating a sandbox, as in the kubelet. containerd may have to pull the sandbox image first.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(240);
/// The timeout for a health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);
/// The error that containerd returns for every request until it has recovered its state.
const NOT_INITIALIZED: &str = "server is not initialized yet";
/// The maximum response size, as in the kubelet.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// The poll interval for running containers. One request covers all of this agent's containers. (The kubelet polls
/// every second.)
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// One agent's client for containerd.
pub struct Service {
    socket: PathBuf,
    /// The agent's directory, with which its pods are labeled.
    agent: String,
    channel: Channel,
    running: watch::Sender<BTreeSet<String>>,
    /// The last known reason why containerd is unavailable.
    trouble: watch::Sender<Option<String>>,
}

/// A container that exists in containerd.
#[derive(Debug)]
pub struct Found {
    pub id: String,
    pub attempt: u32,
    pub state: i32,
}

/// Whether containerd failed to respond, so that the outcome of the request is unknown. An error sent by containerd
/// itself has no source.
pub fn is_no_response(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Cancelled)
        || std::error::Error::source(status).is_some()
        || status.message().contains(NOT_INITIALIZED)
}

/// Creates a request with a timeout.
pub fn ask<T>(message: T, within: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(within);
    request
}

/// Awaits a health check with an overall timeout. The timeout of [`ask`] covers only the response headers, and a server
/// that freezes after them never sends the body.
async fn health_check<T>(answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(HEALTH_TIMEOUT, answer).await {
        Ok(answer) => answer,
        Err(_) => Err(Status::cancelled("Timeout expired")),
    }
}

impl Service {
    pub fn new(socket: PathBuf, agent: PathBuf) -> Arc<Self> {
        let at = socket.clone();
        let connect = tower::service_fn(move |_: Uri| {
            let at = at.clone();
            async move { UnixStream::connect(at).await.map(TokioIo::new) }
        });
        let channel = Endpoint::from_static("http://containerd").connect_with_connector_lazy(connect);
        let agent = agent.to_string_lossy().into_owned();
        let service = Arc::new(Self {
            socket,
            agent,
            channel,
            running: watch::Sender::default(),
            trouble: watch::Sender::default(),
        });
        let of = Arc::downgrade(&service);
        phalanx_sys::spawn(async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let Some(service) = of.upgrade() else { return };
                // Keep polling while containerd is unavailable, to report when it recovers.
                let needed = service.running.receiver_count() > 0 || service.trouble.borrow().is_some();
                if needed && AssertUnwindSafe(service.refresh()).catch_unwind().await.is_err() {
                    tracing::error!("polling containerd panicked; retrying");
                }
            }
        });
        service
    }

    /// Returns the agent's directory, which identifies its pods.
    pub fn agent(&self) -> &str {
        &self.agent
    }

    pub fn runtime(&self) -> RuntimeServiceClient<Channel> {
        RuntimeServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    pub fn image_service(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Returns a function that converts a failed call to an error naming the operation `what`.
    pub fn failed(&self, what: &str) -> impl FnOnce(Status) -> RuntimeError {
        let (what, socket) = (what.to_owned(), self.socket.display().to_string());
        move |status| match is_no_response(&status) {
            true => RuntimeError::Waiting {
                reason: "ContainerCreating",
                message: format!("cannot {what}: containerd does not respond at {socket}: {}", status.message()),
            },
            false => RuntimeError::Start(format!("cannot {what}: {}", status.message())),
        }
    }

    /// Checks that containerd responds.
    pub async fn check(&self) -> Result<(), RuntimeError> {
        let mut runtime = self.runtime();
        let answer = health_check(runtime.version(ask(VersionRequest::default(), HEALTH_TIMEOUT))).await;
        answer.map(drop).map_err(self.failed("check containerd's health"))
    }

    /// Subscribes to the reason why containerd is unavailable. The value is `None` unless a check has failed.
    pub fn trouble(&self) -> watch::Receiver<Option<String>> {
        self.trouble.subscribe()
    }

    /// Subscribes to the set of this agent's running containers, as of the last poll.
    pub fn running(&self) -> watch::Receiver<BTreeSet<String>> {
        self.running.subscribe()
    }

    async fn refresh(&self) {
        let state = Some(ContainerStateValue { state: ContainerState::ContainerRunning as i32 });
        let filter = ContainerFilter { state, label_selector: self.labels(&[]), ..ContainerFilter::default() };
        let request = ask(ListContainersRequest { filter: Some(filter) }, HEALTH_TIMEOUT);
        let listed = health_check(self.runtime().list_containers(request)).await;
        let why = listed
            .as_ref()
            .err()
            .map(|status| format!("containerd does not respond at {}: {}", self.socket.display(), status.message()));
        // Keep the first message, because the text changes with each attempt.
        self.trouble.send_if_modified(|known| {
            let changed = known.is_some() != why.is_some();
            if changed {
                *known = why;
            }
            changed
        });
        match listed {
            Ok(listed) => {
                let now: BTreeSet<String> = listed.into_inner().containers.into_iter().map(|of| of.id).collect();
                self.running.send_if_modified(|known| {
                    let changed = *known != now;
                    *known = now;
                    changed
                });
            }
            Err(error) => tracing::debug!(%error, "cannot list containerd's running containers"),
        }
    }

    fn labels(&self, more: &[(&str, &str)]) -> HashMap<String, String> {
        let own = [(AGENT_LABEL, &*self.agent)];
        own.iter().chain(more).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// Lists the current and past sandboxes of a pod, or of all this agent's pods if `uid` is `None`.
    pub async fn sandboxes(&self, uid: Option<&str>) -> Result<Vec<PodSandbox>, RuntimeError> {
        let of: Vec<(&str, &str)> = uid.into_iter().map(|uid| (POD_UID_LABEL, uid)).collect();
        let filter = PodSandboxFilter { label_selector: self.labels(&of), ..PodSandboxFilter::default() };
        let request = ask(ListPodSandboxRequest { filter: Some(filter) }, ANSWER_TIMEOUT);
        let listed = self.runtime().list_pod_sandbox(request).await;
        Ok(listed.map_err(self.failed("list the pod's sandboxes"))?.into_inner().items)
    }

    pub async fn run_sandbox(&self, request: RunPodSandboxRequest) -> Result<String, RuntimeError> {
        let made = self.runtime().run_pod_sandbox(ask(request, SANDBOX_TIMEOUT)).await;
        Ok(made.map_err(self.failed("create the sandbox"))?.into_inner().pod_sandbox_id)
    }

    /// Returns a sandbox's address and the path of its network namespace. Both are `None` on the host network.
    pub async fn sandbox_network(&self, id: &str) -> Result<(Option<IpAddr>, Option<PathBuf>), RuntimeError> {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
        let status = self.runtime().pod_sandbox_status(ask(request, ANSWER_TIMEOUT)).await;
        let answer = status.map_err(self.failed("get the status of the pod's sandbox"))?.into_inner();
        let address = answer.status.and_then(|status| status.network?.ip.parse().ok());
        let info: Value = answer.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let mut namespaces = info["runtimeSpec"]["linux"]["namespaces"].as_array().into_iter().flatten();
        let network = namespaces.find(|of| of["type"] == "network");
        let path = network.and_then(|of| of["path"].as_str()).filter(|path| !path.is_empty());
        Ok((address, path.map(PathBuf::from)))
    }

    /// Stops and removes a sandbox. Succeeds if it does not exist.
    pub async fn remove_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        let stop = StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let stopped = self.runtime().stop_pod_sandbox(ask(stop, ANSWER_TIMEOUT)).await;
        if let Some(error) = stopped.err().filter(|status| status.code() != Code::NotFound) {
            return Err(self.failed("stop the pod's sandbox")(error));
        }
        let remove = RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        match self.runtime().remove_pod_sandbox(ask(remove, ANSWER_TIMEOUT)).await {
            Err(status) if status.code() != Code::NotFound => Err(self.failed("remove the pod's sandbox")(status)),
            _ => Ok(()),
        }
    }

    /// Whether containerd supports user namespaces. Versions that do not report this lack them.
    pub async fn has_user_namespaces(&self) -> Result<bool, RuntimeError> {
        let answer = self.runtime().status(ask(StatusRequest::default(), ANSWER_TIMEOUT)).await;
        let handlers = answer.map_err(self.failed("get containerd's features"))?.into_inner().runtime_handlers;
        // The handler without a name is the default.
        let own = handlers.into_iter().find(|handler| handler.name.is_empty());
        Ok(own.and_then(|handler| handler.features).is_some_and(|features| features.user_namespaces))
    }

    /// The containers with these labels.
    pub async fn containers(&self, of: &[(&str, &str)]) -> Result<Vec<Found>, RuntimeError> {
        let filter = ContainerFilter { label_selector: self.labels(of), ..ContainerFilter::default() };
        let listed =
            self.runtime().list_containers(ask(ListContainersRequest { filter: Some(filter) }, ANSWER_TIMEOUT)).await;
        let listed = listed.map_err(self.failed("list the pod's containers"))?.into_inner().containers;
        let found = listed.into_iter().map(|of| {
            let attempt = of.labels.get(ATTEMPT_LABEL).and_then(|text| text.parse().ok()).unwrap_or(0);
            Found { id: of.id, attempt, state: of.state }
        });
        Ok(found.collect())
    }

    pub async fn create_container(&self, request: CreateContainerRequest) -> Result<String, RuntimeError> {
        let made = self.runtime().create_container(ask(request, ANSWER_TIMEOUT)).await;
        // Nothing has run yet, so this is retried, as in the kubelet.
        let failed = |error: RuntimeError| match error {
            RuntimeError::Start(message) => RuntimeError::Waiting { reason: "CreateContainerError", message },
            error => error,
        };
        Ok(made.map_err(self.failed("create the container")).map_err(failed)?.into_inner().container_id)
    }

    pub async fn start_container(&self, request: StartContainerRequest) -> Result<(), RuntimeError> {
        let started = self.runtime().start_container(ask(request, ANSWER_TIMEOUT)).await;
        started.map(drop).map_err(self.failed("start the container"))
    }

    /// Returns a container's status, or `None` if it does not exist.
    pub async fn container(&self, id: &str) -> Result<Option<ContainerStatus>, RuntimeError> {
        let request = ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        match self.runtime().container_status(ask(request, ANSWER_TIMEOUT)).await {
            Ok(answer) => Ok(answer.into_inner().status),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(self.failed("get the status of the container")(status)),
        }
    }

    /// Kills and removes a container. Succeeds if it does not exist.
    pub async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        let request = RemoveContainerRequest { container_id: id.to_owned() };
        match self.runtime().remove_container(ask(request, ANSWER_TIMEOUT)).await {
            Err(status) if status.code() != Code::NotFound => Err(self.failed("remove the container")(status)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_health_check_that_never_completes_counts_as_no_response() {
        let begun = std::future::pending::<Result<(), Status>>();
        assert!(is_no_response(&health_check(begun).await.expect_err("it never ends")));
        assert!(health_check(std::future::ready(Ok(()))).await.is_ok());
    }
}
