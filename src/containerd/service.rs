//! The connection to containerd: its calls, each with a time limit and an error for people, and which of its containers run.
//!
//! Must never see a container of another agent. containerd may be started anew at any time: the connection mends itself, and what cannot be
//! asked is [`RuntimeError::Waiting`], never an end of a container. Meanwhile probes wait, and what must die is killed through its control group.
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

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

/// How long a simple question may take.
pub const ANSWER: Duration = Duration::from_secs(30);
/// How long a sandbox may take: containerd may have to fetch its image first (kubelet waits as long).
const SANDBOX: Duration = Duration::from_secs(240);
/// How long containerd may take to say that it is there.
const SIGN_OF_LIFE: Duration = Duration::from_secs(5);
/// What containerd refuses everything with until it has read what it ran before.
const NOT_YET: &str = "server is not initialized yet";
/// A kubelet's limit for answers, too.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// How often containerd is asked who runs, in one question for all containers of this agent. (A kubelet asks each second.)
const LOOK: Duration = Duration::from_millis(200);

/// A containerd, as one agent uses it.
pub struct Service {
    socket: PathBuf,
    /// The agent's directory, by which its pods are known.
    agent: String,
    channel: Channel,
    running: watch::Sender<BTreeSet<String>>,
    /// What keeps containerd from answering, as it was last seen.
    trouble: watch::Sender<Option<String>>,
}

/// A container that containerd has.
#[derive(Debug)]
pub struct Found {
    pub id: String,
    pub attempt: u32,
    pub state: i32,
}

/// Whether containerd has said nothing, which says nothing of what was asked. An answer of its own has no source here.
pub fn is_silence(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Cancelled)
        || std::error::Error::source(status).is_some()
        || status.message().contains(NOT_YET)
}

/// A question with its time limit.
pub fn ask<T>(message: T, within: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(within);
    request
}

/// The answer to a sign of life that was asked for. The limit of [`ask`] ends with the head of an answer, and who is stopped right after that
/// never sends the rest.
async fn sign_of_life<T>(answer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(SIGN_OF_LIFE, answer).await {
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
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(LOOK).await;
                let Some(service) = of.upgrade() else { return };
                // Whoever has heard of trouble wants to hear that it is over.
                if service.running.receiver_count() > 0 || service.trouble.borrow().is_some() {
                    service.look().await;
                }
            }
        });
        service
    }

    /// Whose pods these are.
    pub fn agent(&self) -> &str {
        &self.agent
    }

    pub fn runtime(&self) -> RuntimeServiceClient<Channel> {
        RuntimeServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    pub fn image_service(&self) -> ImageServiceClient<Channel> {
        ImageServiceClient::new(self.channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Says what was being done when containerd refused, or did not answer.
    pub fn failed(&self, what: &str) -> impl FnOnce(Status) -> RuntimeError {
        let (what, socket) = (what.to_owned(), self.socket.display().to_string());
        move |status| match is_silence(&status) {
            true => RuntimeError::Waiting {
                reason: "ContainerCreating",
                message: format!("cannot {what}: containerd does not answer at {socket}: {}", status.message()),
            },
            false => RuntimeError::Start(format!("cannot {what}: {}", status.message())),
        }
    }

    /// Whether containerd answers at all.
    pub async fn check(&self) -> Result<(), RuntimeError> {
        let mut runtime = self.runtime();
        let answer = sign_of_life(runtime.version(ask(VersionRequest::default(), SIGN_OF_LIFE))).await;
        answer.map(drop).map_err(self.failed("ask for a sign of life"))
    }

    /// What keeps containerd from answering; `None` in it while it does, as far as somebody has asked.
    pub fn trouble(&self) -> watch::Receiver<Option<String>> {
        self.trouble.subscribe()
    }

    /// The containers of this agent that run, as they were last seen. Changes when they do.
    pub fn running(&self) -> watch::Receiver<BTreeSet<String>> {
        self.running.subscribe()
    }

    async fn look(&self) {
        let state = Some(ContainerStateValue { state: ContainerState::ContainerRunning as i32 });
        let filter = ContainerFilter { state, label_selector: self.labels(&[]), ..ContainerFilter::default() };
        let request = ask(ListContainersRequest { filter: Some(filter) }, SIGN_OF_LIFE);
        let listed = sign_of_life(self.runtime().list_containers(request)).await;
        let why = listed
            .as_ref()
            .err()
            .map(|status| format!("containerd does not answer at {}: {}", self.socket.display(), status.message()));
        // Its first words count: they change with each try.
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
            Err(error) => tracing::debug!(%error, "containerd does not say who runs"),
        }
    }

    fn labels(&self, more: &[(&str, &str)]) -> HashMap<String, String> {
        let own = [(AGENT_LABEL, &*self.agent)];
        own.iter().chain(more).map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    /// All sandboxes that a pod has or had; `None`: that any pod of the agent has.
    pub async fn sandboxes(&self, uid: Option<&str>) -> Result<Vec<PodSandbox>, RuntimeError> {
        let of: Vec<(&str, &str)> = uid.into_iter().map(|uid| (POD_UID_LABEL, uid)).collect();
        let filter = PodSandboxFilter { label_selector: self.labels(&of), ..PodSandboxFilter::default() };
        let request = ask(ListPodSandboxRequest { filter: Some(filter) }, ANSWER);
        let listed = self.runtime().list_pod_sandbox(request).await;
        Ok(listed.map_err(self.failed("list the pod's sandboxes"))?.into_inner().items)
    }

    pub async fn run_sandbox(&self, request: RunPodSandboxRequest) -> Result<String, RuntimeError> {
        let made = self.runtime().run_pod_sandbox(ask(request, SANDBOX)).await;
        Ok(made.map_err(self.failed("make the sandbox"))?.into_inner().pod_sandbox_id)
    }

    /// The address of a sandbox and where its network namespace can be opened; none on the machine's network.
    pub async fn sandbox_network(&self, id: &str) -> Result<(Option<IpAddr>, Option<PathBuf>), RuntimeError> {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
        let status = self.runtime().pod_sandbox_status(ask(request, ANSWER)).await;
        let answer = status.map_err(self.failed("look at the pod's sandbox"))?.into_inner();
        let address = answer.status.and_then(|status| status.network?.ip.parse().ok());
        let info: Value = answer.info.get("info").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let mut namespaces = info["runtimeSpec"]["linux"]["namespaces"].as_array().into_iter().flatten();
        let network = namespaces.find(|of| of["type"] == "network");
        let path = network.and_then(|of| of["path"].as_str()).filter(|path| !path.is_empty());
        Ok((address, path.map(PathBuf::from)))
    }

    /// Ends all that runs in a sandbox, and removes it. Not an error when it is gone.
    pub async fn remove_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        let stop = StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let stopped = self.runtime().stop_pod_sandbox(ask(stop, ANSWER)).await;
        if let Some(error) = stopped.err().filter(|status| status.code() != Code::NotFound) {
            return Err(self.failed("stop the pod's sandbox")(error));
        }
        let remove = RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        match self.runtime().remove_pod_sandbox(ask(remove, ANSWER)).await {
            Err(status) if status.code() != Code::NotFound => Err(self.failed("remove the pod's sandbox")(status)),
            _ => Ok(()),
        }
    }

    /// Whether it can give pods users of their own. Versions that do not say cannot.
    pub async fn has_user_namespaces(&self) -> Result<bool, RuntimeError> {
        let answer = self.runtime().status(ask(StatusRequest::default(), ANSWER)).await;
        let handlers = answer.map_err(self.failed("ask what containerd can do"))?.into_inner().runtime_handlers;
        // That without a name serves whoever names none.
        let own = handlers.into_iter().find(|handler| handler.name.is_empty());
        Ok(own.and_then(|handler| handler.features).is_some_and(|features| features.user_namespaces))
    }

    /// The containers with these labels.
    pub async fn containers(&self, of: &[(&str, &str)]) -> Result<Vec<Found>, RuntimeError> {
        let filter = ContainerFilter { label_selector: self.labels(of), ..ContainerFilter::default() };
        let listed = self.runtime().list_containers(ask(ListContainersRequest { filter: Some(filter) }, ANSWER)).await;
        let listed = listed.map_err(self.failed("list the pod's containers"))?.into_inner().containers;
        let found = listed.into_iter().map(|of| {
            let attempt = of.labels.get(ATTEMPT_LABEL).and_then(|text| text.parse().ok()).unwrap_or(0);
            Found { id: of.id, attempt, state: of.state }
        });
        Ok(found.collect())
    }

    pub async fn create_container(&self, request: CreateContainerRequest) -> Result<String, RuntimeError> {
        let made = self.runtime().create_container(ask(request, ANSWER)).await;
        // Nothing has run yet: a kubelet tries again, too.
        let failed = |error: RuntimeError| match error {
            RuntimeError::Start(message) => RuntimeError::Waiting { reason: "CreateContainerError", message },
            error => error,
        };
        Ok(made.map_err(self.failed("create the container")).map_err(failed)?.into_inner().container_id)
    }

    pub async fn start_container(&self, request: StartContainerRequest) -> Result<(), RuntimeError> {
        let started = self.runtime().start_container(ask(request, ANSWER)).await;
        started.map(drop).map_err(self.failed("start the container"))
    }

    /// How a container stands; `None`: there is no such container.
    pub async fn container(&self, id: &str) -> Result<Option<ContainerStatus>, RuntimeError> {
        let request = ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        match self.runtime().container_status(ask(request, ANSWER)).await {
            Ok(answer) => Ok(answer.into_inner().status),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => Err(self.failed("look at the container")(status)),
        }
    }

    /// Removes a container, and ends it first. Not an error when it is gone.
    pub async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        let request = RemoveContainerRequest { container_id: id.to_owned() };
        match self.runtime().remove_container(ask(request, ANSWER)).await {
            Err(status) if status.code() != Code::NotFound => Err(self.failed("remove the container")(status)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_breaks_off_is_silence() {
        let begun = std::future::pending::<Result<(), Status>>();
        assert!(is_silence(&sign_of_life(begun).await.expect_err("it never ends")));
        assert!(sign_of_life(std::future::ready(Ok(()))).await.is_ok());
    }
}
