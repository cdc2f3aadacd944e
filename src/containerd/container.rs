//! A container as the agent has it: a name for what containerd runs.
//!
//! Dropping it changes nothing. Must never report an end that containerd has not seen.
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use jiff::Timestamp;
use k8s_cri::v1::{
    AttachRequest, ContainerState, ContainerStatus, ExecRequest as CriExecRequest, ExecSyncRequest,
    ReopenContainerLogRequest, StopContainerRequest, UpdateContainerResourcesRequest,
};
use phalanx_runtime::container_log::{LogFile, Rotation};
use phalanx_runtime::oci::cgroup::Cgroup;
use phalanx_runtime::signal::SIGTERM;
use phalanx_runtime::{
    Container, ContainerSpec, EXEC_OUTPUT_BYTES_MAX, ExecRequest, ExecResult, ExitStatus, Resources, RuntimeError,
    SIGKILL_EXIT_CODE, Session, Stats, seen_end,
};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, interval_at};
use tonic::Code;

use super::service::{ANSWER, Service, ask};
use super::{NAME, convert, streams};

const SIGKILL: i32 = 9;
/// How long the processes of a container may take to die, and the pause between two looks.
const END_MAX: Duration = Duration::from_secs(5);
const END_LOOK: Duration = Duration::from_millis(2);
/// How often is looked whether a log is full.
const LOG_LOOK: Duration = Duration::from_secs(10);
/// How often is looked how much memory a container has had: with its end that is forgotten.
const MEMORY_LOOK: Duration = Duration::from_secs(1);
/// How long containerd waits before it kills what was asked to end: for ever, since the node decides that. (More than a year is too much for it.)
const PATIENCE_S: i64 = 365 * 24 * 3_600;

pub struct CriContainer {
    service: Arc<Service>,
    spec: ContainerSpec,
    /// containerd's name for it.
    id: String,
    group: Cgroup,
    started_at: Timestamp,
    exit: watch::Receiver<Option<ExitStatus>>,
}

impl CriContainer {
    /// One that was started, and how it stood a moment ago.
    pub fn watch(
        service: Arc<Service>,
        spec: ContainerSpec,
        group: Cgroup,
        id: String,
        status: Option<&ContainerStatus>,
    ) -> Arc<dyn Container> {
        let started_at = status.and_then(|status| convert::time(status.started_at)).unwrap_or_else(Timestamp::now);
        // Whoever finds it again wants to know at once.
        let (tell, exit) = watch::channel(ended(status));
        if exit.borrow().is_none() {
            let (service, id, log, group) = (service.clone(), id.clone(), spec.log_path.clone(), group.clone());
            tokio::spawn(async move {
                let mut running = service.running();
                let mut log_look = interval_at(tokio::time::Instant::now() + LOG_LOOK, LOG_LOOK);
                let mut memory_look = interval(MEMORY_LOOK);
                for look in [&mut log_look, &mut memory_look] {
                    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
                }
                let mut memory_peak_bytes = None;
                loop {
                    memory_peak_bytes = group.memory_peak_bytes().or(memory_peak_bytes);
                    if !running.borrow_and_update().contains(&id) {
                        match service.container(&id).await {
                            Ok(status) => {
                                if let Some(exit) = ended(status.as_ref()) {
                                    let exit = ExitStatus { memory_peak_bytes, ..exit };
                                    if status.is_none() {
                                        // It has lost its memory: what it ran may run on, and is nobody's now.
                                        bury(&group).await;
                                    }
                                    break drop(tell.send(Some(exit)));
                                }
                            }
                            Err(error) => tracing::debug!(%error, "it is not known whether a container runs"),
                        }
                    }
                    tokio::select! {
                        changed = running.changed() => if changed.is_err() { return },
                        _ = memory_look.tick() => {}
                        _ = log_look.tick() => {
                            if LogFile::open(&log, Rotation::default()).rotate_if_full() {
                                let reopen = ReopenContainerLogRequest { container_id: id.clone() };
                                if let Err(error) = service.runtime().reopen_container_log(ask(reopen, ANSWER)).await {
                                    tracing::warn!(%error, log = %log.display(), "containerd goes on writing to a full log");
                                }
                            }
                        }
                    }
                }
            });
        }
        Arc::new(Self { service, spec, id, group, started_at, exit })
    }

    fn has_ended(&self) -> bool {
        self.exit.borrow().is_some()
    }

    fn stop(&self, patience_s: i64) -> StopContainerRequest {
        StopContainerRequest { container_id: self.id.clone(), timeout: patience_s }
    }
}

/// Ends all processes of a container. True if there were any.
async fn bury(group: &Cgroup) -> bool {
    let group = group.clone();
    let killed = tokio::task::spawn_blocking(move || {
        let (found, since) = (group.kill(), Instant::now());
        while group.kill() && since.elapsed() < END_MAX {
            std::thread::sleep(END_LOOK);
        }
        found
    });
    killed.await.unwrap_or(false)
}

/// How a container ended; `None` while it runs. One that containerd does not have has ended, too.
fn ended(status: Option<&ContainerStatus>) -> Option<ExitStatus> {
    match status {
        Some(status) if status.state == ContainerState::ContainerExited as i32 => Some(convert::exit(status)),
        Some(_) => None,
        None => Some(
            ExitStatus::exited(SIGKILL_EXIT_CODE)
                .because("ContainerStatusUnknown", "containerd does not have the container any more"),
        ),
    }
}

#[async_trait]
impl Container for CriContainer {
    fn runtime(&self) -> &'static str {
        NAME
    }

    fn id(&self) -> &str {
        &self.spec.id
    }

    fn pid(&self) -> Option<u32> {
        None
    }

    fn started_at(&self) -> Timestamp {
        self.started_at
    }

    async fn wait(&self) -> ExitStatus {
        seen_end(&self.exit).await
    }

    async fn signal(&self, signal: i32) -> Result<(), RuntimeError> {
        match signal {
            _ if self.has_ended() => Ok(()),
            // The image may have another signal for it, which containerd knows. Its answer comes when the container has ended.
            SIGTERM => {
                let (mut runtime, request) = (self.service.runtime(), self.stop(PATIENCE_S));
                tokio::spawn(async move {
                    if let Err(error) = runtime.stop_container(request).await {
                        tracing::debug!(%error, "containerd was not there until a container had ended");
                    }
                });
                Ok(())
            }
            SIGKILL => self.kill().await,
            _ => Err(RuntimeError::Unsupported { runtime: NAME, what: "send other signals than SIGTERM and SIGKILL" }),
        }
    }

    async fn kill(&self) -> Result<(), RuntimeError> {
        // Without containerd, which may hang; it sees the end as any.
        if self.has_ended() || bury(&self.group).await {
            return Ok(());
        }
        match self.service.runtime().stop_container(ask(self.stop(0), ANSWER)).await {
            Err(status) if status.code() != Code::NotFound => Err(self.service.failed("kill the container")(status)),
            _ => Ok(()),
        }
    }

    async fn exec(&self, command: &[String], timeout: Duration) -> Result<ExecResult, RuntimeError> {
        if self.has_ended() {
            return Err(RuntimeError::NotRunning);
        }
        let late = || RuntimeError::Timeout { command: command.to_vec(), after: timeout };
        // containerd ends what takes longer; it counts in seconds.
        let seconds = i64::try_from(timeout.as_secs()).unwrap_or(PATIENCE_S).saturating_add(1).min(PATIENCE_S);
        let request = ExecSyncRequest { container_id: self.id.clone(), cmd: command.to_vec(), timeout: seconds };
        let mut runtime = self.service.runtime();
        let answer = match tokio::time::timeout(timeout, runtime.exec_sync(request)).await {
            // A command may take long; that containerd hangs says nothing of it.
            Err(_) => return Err(self.service.check().await.err().unwrap_or_else(late)),
            Ok(Err(status)) if status.code() == Code::DeadlineExceeded => return Err(late()),
            Ok(answer) => answer.map_err(self.service.failed("run a command in the container"))?.into_inner(),
        };
        let mut output = answer.stdout;
        output.extend_from_slice(&answer.stderr);
        output.truncate(EXEC_OUTPUT_BYTES_MAX);
        Ok(ExecResult { code: answer.exit_code, output })
    }

    async fn open_exec(&self, request: ExecRequest) -> Result<Session, RuntimeError> {
        if self.has_ended() {
            return Err(RuntimeError::NotRunning);
        }
        let (stdin, tty) = (request.stdin, request.tty);
        let exec = CriExecRequest {
            container_id: self.id.clone(),
            cmd: request.command,
            tty,
            stdin,
            stdout: true,
            stderr: !tty,
        };
        let answer = self.service.runtime().exec(ask(exec, ANSWER)).await;
        let url = answer.map_err(self.service.failed("run a command in the container"))?.into_inner().url;
        let opened = streams::open(&url, stdin, tty).await;
        let session = opened.map_err(RuntimeError::io("cannot run a command in the container of", &self.spec.dir))?;
        if let Some(size) = request.size {
            session.control.resize(size).await?;
        }
        Ok(session)
    }

    async fn attach(&self) -> Result<Session, RuntimeError> {
        if self.has_ended() {
            return Err(RuntimeError::NotRunning);
        }
        let (stdin, tty) = (self.spec.stdin, self.spec.tty);
        let attach = AttachRequest { container_id: self.id.clone(), stdin, tty, stdout: true, stderr: !tty };
        let answer = self.service.runtime().attach(ask(attach, ANSWER)).await;
        let url = answer.map_err(self.service.failed("attach to the container"))?.into_inner().url;
        let opened = streams::open(&url, stdin, tty).await;
        opened.map_err(RuntimeError::io("cannot attach to the container of", &self.spec.dir))
    }

    async fn stats(&self) -> Result<Stats, RuntimeError> {
        if self.has_ended() {
            return Err(RuntimeError::NotRunning);
        }
        let group = self.group.clone();
        let read = tokio::task::spawn_blocking(move || group.stats());
        read.await.map_err(|error| RuntimeError::Start(error.to_string()))
    }

    async fn oom_kills(&self) -> Option<u64> {
        (!self.has_ended()).then(|| self.group.oom_kills())
    }

    async fn update(&self, limits: &Resources) -> Result<(), RuntimeError> {
        let request = UpdateContainerResourcesRequest {
            container_id: self.id.clone(),
            linux: Some(convert::changed(limits)),
            ..UpdateContainerResourcesRequest::default()
        };
        let changed = self.service.runtime().update_container_resources(ask(request, ANSWER)).await;
        changed.map(drop).map_err(self.service.failed("change the container's limits"))
    }

    async fn cleanup(&self) -> Result<(), RuntimeError> {
        self.service.remove_container(&self.id).await?;
        match tokio::fs::remove_dir_all(&self.spec.dir).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(RuntimeError::io("cannot remove", &self.spec.dir)(error))
            }
            _ => Ok(()),
        }
    }
}
