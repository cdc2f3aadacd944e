//! The runtime `task`: a container is an async Rust function that the embedding program registered by name.
//!
//! The name is `command[0]`, or the part of the image after `task/`. A function that returns an error exits with 1, and
//! one that panics exits with 101. In both cases the termination message gives the cause. Tasks end with their process,
//! so none are adopted. As with all async code, a task that never awaits cannot be killed.
mod client;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::future::Future;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::FutureExt;
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::client::ClientError;
use self::client::Endpoints;
use super::blocking::blocking;
use super::container_log::{Lines, LogFile, Rotation, Stream, record_time};
use super::{Container, ContainerSpec, ExecResult, ExitStatus, Mount, Runtime, RuntimeError};

/// A pod with this annotation set to `"true"` is not Ready until its tasks call [`TaskContext::set_ready`].
pub const REPORTS_READINESS: &str = "phalanx.dev/task-reports-readiness";

/// The exit code of a Rust program that panicked.
const PANIC_EXIT_CODE: i32 = 101;
const SIGKILL: i32 = 9;

type Task = Arc<dyn Fn(TaskContext) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The functions that pods can run. Clones share the same registry, and functions can be added at any time.
#[derive(Clone, Default)]
pub struct TaskRegistry(Arc<RwLock<Registered>>);

#[derive(Default)]
struct Registered {
    tasks: BTreeMap<String, Task>,
    version: Option<String>,
}

impl TaskRegistry {
    /// Creates a registry without tasks.
    pub fn new() -> Self {
        Self::default()
    }

    /// Registers a function, replacing any earlier one with the same name.
    pub fn register<F, Fut, E>(&self, name: impl Into<String>, task: F)
    where
        F: Fn(TaskContext) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let task: Task = Arc::new(move |context| {
            let running = task(context);
            async move { running.await.map_err(|error| error.to_string()) }.boxed()
        });
        self.0.write().tasks.insert(name.into(), task);
    }

    /// Sets the version that the node advertises. A pod whose image has another tag, except `latest`, does not run
    /// there. An empty version is the same as none, which matches every tag.
    pub fn set_version(&self, version: impl Into<String>) {
        let version: String = version.into();
        self.0.write().version = (!version.is_empty()).then_some(version);
    }

    /// Returns the version, if one was set.
    pub fn version(&self) -> Option<String> {
        self.0.read().version.clone()
    }

    /// Returns the names of the registered functions, sorted.
    pub fn names(&self) -> Vec<String> {
        self.0.read().tasks.keys().cloned().collect()
    }

    fn find(&self, name: &str) -> Option<Task> {
        self.0.read().tasks.get(name).cloned()
    }
}

/// A task's view of its container.
#[derive(Clone)]
pub struct TaskContext {
    spec: Arc<ContainerSpec>,
    stop: CancellationToken,
    log: Arc<Mutex<(LogFile, Lines, Lines)>>,
    ready: watch::Sender<Option<bool>>,
    api: watch::Receiver<Option<Endpoints>>,
}

impl TaskContext {
    /// Returns the name of the pod that runs this task.
    pub fn pod(&self) -> &str {
        &self.spec.pod
    }

    /// Returns the pod's namespace.
    pub fn namespace(&self) -> &str {
        &self.spec.namespace
    }

    /// Returns the container's restart count.
    pub fn restarts(&self) -> u32 {
        self.spec.attempt
    }

    /// Returns the arguments after the task's name.
    pub fn args(&self) -> impl Iterator<Item = &str> {
        self.spec.command.iter().skip(1).chain(&self.spec.args).map(String::as_str)
    }

    /// Returns an environment variable. A value that is not UTF-8 is encoded as described in
    /// [`env_text`](crate::env_text).
    pub fn env(&self, name: &str) -> Option<&str> {
        self.spec.env.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Maps a path in one of the container's `volumeMounts` to the file or directory on this node. Returns `None` if
    /// nothing is mounted there, or if the path contains `..`.
    ///
    /// The result stays valid when the ConfigMap or Secret changes: read the file again to get the new content.
    pub fn path(&self, path: impl AsRef<Path>) -> Option<PathBuf> {
        host_path(&self.spec.isolation.as_ref()?.mounts, path.as_ref())
    }

    /// Creates an API client with the permissions of the pod's service account, and the pod's namespace as its default.
    /// It follows token rotation, and uses another API server if one is down. Clone it to share its connections.
    ///
    /// # Errors
    /// The pod does not mount its service account token.
    ///
    /// # Panics
    /// If it is called outside a tokio runtime.
    pub fn client(&self) -> Result<kube::Client, ClientError> {
        let account = self.path(client::ACCOUNT_DIR);
        let account = account.ok_or_else(|| ClientError::NoToken { pod: self.pod().to_owned() })?;
        Ok(client::new(account, self.namespace(), self.api.clone()))
    }

    /// Reports whether the task is ready, which changes the pod's status at once. A readiness probe, if there is one,
    /// must succeed as well. Before the first call a task counts as ready, unless its pod has the annotation
    /// [`REPORTS_READINESS`].
    pub fn set_ready(&self, ready: bool) {
        self.ready.send_if_modified(|reported| reported.replace(ready) != Some(ready));
    }

    /// The address that this pod may listen on.
    pub fn pod_ip(&self) -> Option<std::net::IpAddr> {
        self.spec.pod_ip
    }

    /// Resolves when the container is asked to stop (SIGTERM). The task is aborted if it outlasts the grace period.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    /// Cancelled when the container is asked to stop.
    pub fn cancellation(&self) -> &CancellationToken {
        &self.stop
    }

    /// Writes a line to the container's log as stdout.
    pub fn log(&self, line: impl Display) {
        self.write(Stream::Stdout, &line.to_string());
    }

    /// Writes a line to the container's log as stderr.
    pub fn log_error(&self, line: impl Display) {
        self.write(Stream::Stderr, &line.to_string());
    }

    fn write(&self, stream: Stream, text: &str) {
        let mut log = self.log.lock();
        let (file, stdout, stderr) = &mut *log;
        let lines = if stream == Stream::Stdout { stdout } else { stderr };
        let mut records = Vec::with_capacity(text.len() + 64);
        let now = record_time(Timestamp::now());
        lines.push(&now, text.as_bytes(), &mut records);
        lines.push(&now, b"\n", &mut records);
        file.write(&records);
    }
}

/// Runs registered functions as containers.
pub struct TaskRuntime {
    registry: TaskRegistry,
    /// The tokio runtime that runs the tasks.
    on: Handle,
    running: TaskTracker,
    /// The parent tokens of each task's cancellation tokens.
    stop: CancellationToken,
    kill: CancellationToken,
    only_tasks: bool,
    api: watch::Sender<Option<Endpoints>>,
}

impl TaskRuntime {
    /// Tasks run on the tokio runtime `on`. It should not be the actors' runtime, because a task may be slow to yield.
    pub fn new(registry: TaskRegistry, on: Handle) -> Self {
        Self {
            registry,
            on,
            running: TaskTracker::new(),
            stop: CancellationToken::new(),
            kill: CancellationToken::new(),
            only_tasks: false,
            api: watch::Sender::new(None),
        }
    }

    /// Marks the node as one that can run nothing but its tasks, so that no other pod is scheduled to it.
    #[must_use]
    pub fn only_tasks(self) -> Self {
        Self { only_tasks: true, ..self }
    }

    /// Sets the API servers for [`TaskContext::client`], best first. Tasks that are already running use them too.
    pub fn set_api(&self, endpoints: watch::Receiver<Vec<SocketAddr>>) {
        self.api.send_replace(Some(endpoints));
    }

    /// Returns the functions that it runs.
    pub fn registry(&self) -> &TaskRegistry {
        &self.registry
    }

    /// Whether [`only_tasks`](Self::only_tasks) was called.
    pub fn runs_only_tasks(&self) -> bool {
        self.only_tasks
    }

    /// Asks every task to stop, waits up to `grace`, and aborts the rest. Tasks that start later are aborted too,
    /// because the node is shutting down.
    pub async fn shutdown(&self, grace: Duration) {
        self.stop.cancel();
        self.running.close();
        let _ = tokio::time::timeout(grace, self.running.wait()).await;
        self.kill();
    }

    /// Aborts every task, including those that start later, as if the node had died.
    pub fn kill(&self) {
        self.kill.cancel();
    }
}

/// Returns the name of the function that a container runs.
fn task_name(spec: &ContainerSpec) -> Option<&str> {
    let from_image = || spec.image.strip_prefix("task/").map(|name| name.split(':').next().unwrap_or(name));
    spec.command.first().map(String::as_str).or_else(from_image)
}

/// Maps a path in a container to the host, through the innermost mount that contains it.
fn host_path(mounts: &[Mount], path: &Path) -> Option<PathBuf> {
    if path.components().any(|part| part == Component::ParentDir) {
        return None;
    }
    let containing = mounts.iter().filter_map(|mount| Some((mount, path.strip_prefix(&mount.destination).ok()?)));
    let (mount, rest) = containing.min_by_key(|(_, rest)| rest.components().count())?;
    let sub_path = mount.sub_path.iter().flat_map(|sub_path| sub_path.components());
    Some(mount.source.components().chain(sub_path).chain(rest.components()).collect())
}

#[async_trait]
impl Runtime for TaskRuntime {
    fn name(&self) -> &'static str {
        "task"
    }

    fn tasks(&self) -> Option<&TaskRuntime> {
        Some(self)
    }

    async fn start(&self, spec: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError> {
        let Some(name) = task_name(&spec).map(str::to_owned) else {
            return Err(RuntimeError::Config(format!(
                "container {:?} names no task: set command: [NAME] or image: task/NAME",
                spec.container
            )));
        };
        let Some(task) = self.registry.find(&name) else {
            return Err(RuntimeError::Start(format!("no task is registered under the name {name:?}")));
        };
        let log_path = spec.log_path.clone();
        let log = blocking(move || open_log(&log_path)).await?;
        let spec = Arc::new(spec);
        let stop = self.stop.child_token();
        let (ready, readiness) = watch::channel(None);
        let context = TaskContext {
            spec: spec.clone(),
            stop: stop.clone(),
            log: Arc::new(Mutex::new((log, Lines::new(Stream::Stdout), Lines::new(Stream::Stderr)))),
            ready,
            api: self.api.subscribe(),
        };
        let (exit_tx, exit) = watch::channel(None);
        let kill = self.kill.child_token();
        let killed = kill.clone();
        let logged = context.clone();
        let life = async move {
            let run = AssertUnwindSafe(async move { task(context).await }).catch_unwind();
            let status = tokio::select! {
                biased;
                () = killed.cancelled() => ExitStatus::signalled(SIGKILL),
                outcome = run => match outcome {
                    Ok(Ok(())) => ExitStatus::exited(0),
                    Ok(Err(error)) => ExitStatus::exited(1).because("Error", error),
                    Err(panic) => {
                        let message = format!("panicked: {}", panic_message(&*panic));
                        logged.log_error(&message);
                        ExitStatus::exited(PANIC_EXIT_CODE).because("Error", message)
                    }
                },
            };
            let _ = exit_tx.send(Some(status));
        };
        self.running.spawn_on(life, &self.on);
        Ok(Arc::new(TaskContainer { spec, started_at: Timestamp::now(), stop, kill, exit, readiness }))
    }

    async fn adopt(&self, _dir: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        Ok(None)
    }
}

/// Creates a task's log and its directory. Blocks.
fn open_log(path: &Path) -> Result<LogFile, RuntimeError> {
    if let Some(logs) = path.parent() {
        std::fs::create_dir_all(logs).map_err(RuntimeError::io("cannot create", logs))?;
    }
    Ok(LogFile::open(path, Rotation::default()))
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("the panic payload is not a string")
}

struct TaskContainer {
    spec: Arc<ContainerSpec>,
    started_at: Timestamp,
    stop: CancellationToken,
    kill: CancellationToken,
    exit: watch::Receiver<Option<ExitStatus>>,
    readiness: watch::Receiver<Option<bool>>,
}

#[async_trait]
impl Container for TaskContainer {
    fn runtime(&self) -> &'static str {
        "task"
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
        match self.exit.clone().wait_for(Option::is_some).await {
            Ok(status) => status.clone().unwrap_or_else(|| ExitStatus::exited(0)),
            Err(_) => ExitStatus::signalled(SIGKILL).because("Error", "the runtime that ran the task was shut down"),
        }
    }

    fn reported_readiness(&self) -> Option<watch::Receiver<Option<bool>>> {
        Some(self.readiness.clone())
    }

    /// Every signal except SIGKILL asks the task to stop.
    async fn signal(&self, signal: i32) -> Result<(), RuntimeError> {
        if signal == SIGKILL {
            self.kill.cancel();
        } else {
            self.stop.cancel();
        }
        Ok(())
    }

    async fn kill(&self) -> Result<(), RuntimeError> {
        self.kill.cancel();
        Ok(())
    }

    async fn exec(&self, _command: &[String], _timeout: Duration) -> Result<ExecResult, RuntimeError> {
        Err(RuntimeError::Unsupported { runtime: "task", what: "run a command inside a container" })
    }

    async fn cleanup(&self) -> Result<(), RuntimeError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(dir: &Path, command: &[&str], image: &str) -> ContainerSpec {
        ContainerSpec {
            id: "uid_c_0".into(),
            namespace: "default".into(),
            pod: "web".into(),
            pod_uid: "uid".into(),
            container: "c".into(),
            attempt: 2,
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            args: vec!["--fast".into()],
            env: vec![("NAME".into(), "value".into())],
            working_dir: None,
            dir: dir.join("state"),
            log_path: dir.join("logs").join("2.log"),
            image: image.into(),
            pod_ip: None,
            port: None,
            bound_to: None,
            ..ContainerSpec::default()
        }
    }

    #[tokio::test]
    async fn a_task_ends_as_a_process_would() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = TaskRegistry::new();
        tasks.register("hello", |context: TaskContext| async move {
            context.log(format!(
                "{} {:?} {:?}",
                context.restarts(),
                context.args().collect::<Vec<_>>(),
                context.env("NAME")
            ));
            Ok::<(), String>(())
        });
        tasks.register("fails", |_| async { Err("no disk") });
        tasks.register("panics", |_| async { if true { panic!("boom {}", 7) } else { Ok::<(), String>(()) } });
        tasks.register("serves", |context: TaskContext| async move {
            context.stopped().await;
            Ok::<(), String>(())
        });
        tasks.register("deaf", |_| async { std::future::pending::<Result<(), String>>().await });
        let runtime = TaskRuntime::new(tasks, Handle::current());
        let start = |command: &'static [&'static str], image: &'static str| {
            let spec = spec(dir.path(), command, image);
            let runtime = &runtime;
            async move { runtime.start(spec).await }
        };

        assert_eq!(start(&["hello", "a"], "x").await.unwrap().wait().await.code, 0);
        let log = std::fs::read_to_string(dir.path().join("logs/2.log")).unwrap();
        assert!(log.ends_with("stdout F 2 [\"a\", \"--fast\"] Some(\"value\")\n"), "{log}");
        let failed = start(&[], "task/fails:v1").await.unwrap().wait().await;
        assert_eq!((failed.code, failed.message.as_deref()), (1, Some("no disk")));
        let panicked = start(&["panics"], "x").await.unwrap().wait().await;
        assert_eq!((panicked.code, panicked.message.as_deref()), (101, Some("panicked: boom 7")));
        let served = start(&["serves"], "x").await.unwrap();
        served.signal(15).await.unwrap();
        assert_eq!(served.wait().await.code, 0);
        let deaf = start(&["deaf"], "x").await.unwrap();
        deaf.signal(15).await.unwrap();
        deaf.kill().await.unwrap();
        assert_eq!(deaf.wait().await.code, 137);
        assert!(matches!(start(&["nobody"], "x").await, Err(RuntimeError::Start(_))));
        assert!(matches!(start(&[], "nginx").await, Err(RuntimeError::Config(_))));
    }

    #[test]
    fn path_maps_through_the_innermost_mount() {
        let mount = |source: &str, sub_path: Option<&str>, destination: &str| Mount {
            source: source.into(),
            sub_path: sub_path.map(PathBuf::from),
            destination: destination.into(),
            ..Mount::default()
        };
        let mounts = [mount("/v/config", None, "/etc/app"), mount("/v/secret", Some("key"), "/etc/app/tls.key")];
        for (path, expected) in [
            ("/etc/app", Some("/v/config")),
            ("/etc/app/a/b", Some("/v/config/a/b")),
            ("/etc/app/tls.key", Some("/v/secret/key")),
            ("/etc/application", None),
            ("/etc/app/../other", None),
        ] {
            let found = host_path(&mounts, Path::new(path));
            assert_eq!(found.as_deref().and_then(Path::to_str), expected, "{path}");
        }
    }

    #[tokio::test]
    async fn no_task_outlives_its_node() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = TaskRegistry::new();
        tasks.register("serves", |context: TaskContext| async move {
            context.stopped().await;
            Ok::<(), String>(())
        });
        tasks.register("deaf", |_| async { std::future::pending::<Result<(), String>>().await });
        let runtime = TaskRuntime::new(tasks, Handle::current());
        let serves = runtime.start(spec(dir.path(), &["serves"], "x")).await.unwrap();
        let deaf = runtime.start(spec(dir.path(), &["deaf"], "x")).await.unwrap();
        runtime.shutdown(Duration::from_millis(200)).await;
        assert_eq!((serves.wait().await.code, deaf.wait().await.code), (0, 137));
        let late = runtime.start(spec(dir.path(), &["deaf"], "x")).await.unwrap();
        assert_eq!(late.wait().await.code, 137);
    }
}
