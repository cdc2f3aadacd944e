//! Tests the agent with real processes and shims against an in-memory control plane.
mod back_off;
mod completion;
mod control;
mod ends;
mod exclusive;
mod lives;
mod manifests;
mod pauses;
mod power_loss;
mod resize;
mod returns;
mod short;
mod shutdown;
mod traces;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use k8s_openapi::api::core::v1::ContainerStatus;
use phalanx_actors::System;
use phalanx_node::logs::LogRequest;
use phalanx_node::volumes::memory;
use phalanx_node::{Agent, AgentConfig, CrashLoopTimes, Fence, PodActor, PodNetwork, SyncActor, Unfence, eviction};
use phalanx_runtime::process::{ProcessRuntime, kill_node_processes, procfs, protocol};
use phalanx_runtime::task::{TaskContext, TaskRegistry, TaskRuntime};
use phalanx_runtime::{Runtimes, sim::SimRuntime};
use phalanx_test_support::Poller;
use serde_json::{Value, json};

use control::{Control, is_ready};

const POLLER: Poller = Poller::new(Duration::from_secs(30), 5);

/// A test node. Dropping it cleans up everything, even after a panic.
struct Node {
    dir: tempfile::TempDir,
    control: Arc<Control>,
    tasks: TaskRegistry,
    running: Option<(System, Arc<Agent>)>,
    crash_loop: CrashLoopTimes,
    tune: fn(&mut AgentConfig),
}

impl Node {
    async fn start() -> Self {
        let mut node = Self::stopped();
        node.boot().await;
        node
    }

    fn stopped() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            control: Arc::new(Control::default()),
            tasks: TaskRegistry::new(),
            running: None,
            crash_loop: CrashLoopTimes::default(),
            tune: |_| {},
        }
    }

    async fn boot(&mut self) {
        let runtimes = Runtimes::new(Arc::new(ProcessRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into())))
            .with(Arc::new(TaskRuntime::new(self.tasks.clone(), tokio::runtime::Handle::current())))
            .with(Arc::new(SimRuntime::default()));
        let mut config = AgentConfig {
            crash_loop: self.crash_loop,
            manifests: Some(self.dir.path().join("manifests")),
            pod_network: PodNetwork::loopback(77),
            eviction: eviction::Settings::local(),
            ..AgentConfig::new("n1", self.dir.path())
        };
        (self.tune)(&mut config);
        self.begin(Agent::new(config, runtimes, self.control.clone()).unwrap()).await;
    }

    /// Starts the agent the way a cluster member does.
    async fn begin(&mut self, agent: Arc<Agent>) {
        agent.remove_leftovers();
        let system = System::builder("n1").build().unwrap();
        system.start(agent.tree()).await.unwrap();
        self.running = Some((system, agent));
    }

    /// Simulates `kill -9` of the agent: no hooks run and the containers keep running.
    fn kill_agent(&mut self) {
        self.running.take().unwrap().0.kill();
    }

    fn system(&self) -> &System {
        &self.running.as_ref().unwrap().0
    }

    fn agent(&self) -> &Arc<Agent> {
        &self.running.as_ref().unwrap().1
    }

    fn containers(&self) -> PathBuf {
        self.dir.path().join("containers")
    }

    fn state(&self, uid: &str, container: &str, attempt: u32) -> Option<protocol::State> {
        let dir = self.containers().join(uid).join(container).join(attempt.to_string());
        protocol::read_json(&dir.join(protocol::STATE_FILE)).unwrap()
    }

    fn pid(&self, uid: &str, attempt: u32) -> i32 {
        self.state(uid, "c", attempt).unwrap().pid
    }

    async fn log(&self, pod: &str, request: LogRequest) -> String {
        let mut stream = Box::pin(self.agent().open_logs("default", pod, request).unwrap());
        let mut text = Vec::new();
        while let Some(chunk) = stream.next().await {
            text.extend_from_slice(&chunk.unwrap());
        }
        String::from_utf8(text).unwrap()
    }

    /// Waits for a line that contains `word` in the log of the pod's only container, and returns it.
    async fn printed(&self, pod: &str, word: &str) -> String {
        let printed = async || {
            let known = self.agent().open_logs("default", pod, LogRequest::default()).is_ok();
            let log = if known { self.log(pod, LogRequest::default()).await } else { String::new() };
            let line = log.lines().find(|line| line.contains(word)).map(str::to_owned);
            line.ok_or(log)
        };
        POLLER.until_async(&format!("{pod} prints {word}"), printed).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some((system, _)) = self.running.take() {
            system.kill();
        }
        kill_node_processes(&self.containers());
        memory::forget(self.dir.path());
    }
}

fn sh(script: &str) -> Value {
    // Kubernetes reads `$$` in a command as an escaped `$`.
    json!({"containers": [{"command": ["sh", "-c", script.replace("$$", "$$$$")]}]})
}

fn sh_with(script: &str, more: Value) -> Value {
    let mut spec = sh(script);
    for (key, value) in more.as_object().unwrap() {
        spec["containers"][0][key] = value.clone();
    }
    spec
}

fn policy(mut spec: Value, policy: &str) -> Value {
    spec["restartPolicy"] = policy.into();
    spec
}

fn alive(pid: i32) -> bool {
    procfs::stat(pid).is_some_and(|stat| stat.state != 'Z')
}

fn kill(pid: i32) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
}

async fn dies(pid: i32) {
    POLLER.until(&format!("{pid} dies"), || !alive(pid)).await;
}

const SLEEP: &str = "exec sleep 1000";

/// Returns a probe that runs `script` every second, with a generous timeout for busy machines.
fn probe(script: &str, failures: u32) -> Value {
    let exec = json!({"command": ["sh", "-c", script]});
    json!({"exec": exec, "periodSeconds": 1, "timeoutSeconds": 30, "failureThreshold": failures})
}

#[tokio::test]
async fn a_pod_becomes_ready_and_a_killed_container_is_restarted_at_once() {
    let node = Node::start().await;
    node.control.apply("web", "u1", sh(SLEEP));
    let status = node.control.ready("u1").await;
    assert_eq!(status.phase.as_deref(), Some("Running"));
    assert_eq!(status.pod_ip.as_deref(), Some("127.1.77.1"));
    assert_eq!(status.qos_class.as_deref(), Some("BestEffort"));
    let container = &status.container_statuses.unwrap()[0];
    let id = "process://b6816c733916386f951ab22ca1dcc4ea7bfc1984e28cb1fe9980d41300000000";
    assert_eq!((container.restart_count, container.container_id.as_deref()), (0, Some(id)));
    assert_eq!(node.control.event("u1", "Started").await, "Started container c");

    let before = Instant::now();
    kill(node.pid("u1", 0));
    let again = node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    println!("killed to Ready again: {:?}", before.elapsed());
    let last = again.last_state.unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.signal, last.reason.as_deref()), (137, Some(9), Some("Error")));
    assert!(alive(node.pid("u1", 1)));
    let tree: Vec<String> = node.system().tree().into_iter().map(|info| info.path).collect();
    assert!(tree.contains(&"agent/pods/default_web/containers/c".to_owned()), "{tree:#?}");
}

#[tokio::test]
async fn node_registers_its_properties() {
    let node = Node::start().await;
    let registered = node.control.until("registered", Control::node).await;
    let labels = registered.metadata.labels.unwrap();
    assert_eq!(labels["kubernetes.io/hostname"], "n1");
    assert_eq!(labels["phalanx.dev/runtime"], "process");
    let status = registered.status.unwrap();
    let capacity = status.capacity.unwrap();
    assert!(capacity["cpu"].0.parse::<u32>().unwrap() >= 1);
    assert_eq!(capacity["pods"].0, "110");
    assert!(capacity["memory"].0.ends_with("Ki"));
    assert!(status.node_info.unwrap().kubelet_version.starts_with("v1.36"));
    assert!(status.conditions.unwrap().iter().any(|of| of.type_ == "Ready" && of.status == "True"));
}

#[tokio::test]
async fn restart_policies_decide_whether_containers_restart() {
    let node = Node::start().await;
    node.control.apply("ok", "ok", policy(sh("exit 0"), "Never"));
    node.control.apply("bad", "bad", policy(sh("exit 3"), "Never"));
    node.control.apply("retry", "retry", policy(sh("[ -e done ] && exit 0; touch done; exit 5"), "OnFailure"));
    let status = node.control.phase("ok", "Succeeded").await;
    let ended = status.container_statuses.unwrap()[0].state.clone().unwrap().terminated.unwrap();
    assert_eq!((ended.exit_code, ended.reason.as_deref()), (0, Some("Completed")));
    let status = node.control.phase("bad", "Failed").await;
    let ended = status.container_statuses.unwrap()[0].state.clone().unwrap().terminated.unwrap();
    assert_eq!((ended.exit_code, ended.reason.as_deref()), (3, Some("Error")));
    let status = node.control.phase("retry", "Succeeded").await;
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 1);
}

#[tokio::test]
async fn environment_resolves_all_sources_and_waits_for_missing_ones() {
    let node = Node::start().await;
    node.control.secret("sec", json!({"TOKEN": "aHVzaA=="}));
    node.control.apply(
        "env",
        "u1",
        sh_with(
            "echo \"$GREETING|$TOKEN|$IP|$NODE|$1\"; exec sleep 1000",
            json!({
                "args": ["sh", "arg-$(GREETING)"],
                "env": [
                    {"name": "GREETING", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "greeting"}}},
                    {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                    {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
                ],
                "envFrom": [{"secretRef": {"name": "sec"}}],
                // The control plane adds this mount. A runtime without mount support skips it.
                "volumeMounts": [{"name": "kube-api-access-x", "readOnly": true,
                                  "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}],
            }),
        ),
    );
    let waiting = node
        .control
        .container("u1", "CreateContainerConfigError", |of| {
            let waiting = of.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some("CreateContainerConfigError"))
        })
        .await;
    assert_eq!(
        waiting.state.unwrap().waiting.unwrap().message.as_deref(),
        Some("configmap \"cm\" not found [MissingObject]")
    );
    assert_eq!(node.control.event("u1", "Failed").await, "Error: configmap \"cm\" not found [MissingObject]");
    node.control.config_map("cm", json!({"greeting": "hello"}));
    let status = node.control.ready("u1").await;
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 0);
    assert_eq!(node.printed("env", "|").await, "hello|hush|127.1.77.1|n1|arg-hello");

    // The container may print its own secret, but the agent must never write the secret to disk.
    let mut dirs = vec![node.containers()];
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap().flatten() {
            match entry.file_type().unwrap() {
                kind if kind.is_dir() => dirs.push(entry.path()),
                kind if kind.is_file() => files.push(entry.path()),
                _ => {}
            }
        }
    }
    assert!(files.iter().any(|file| file.ends_with(protocol::SPEC_FILE)), "{files:?}");
    for file in files {
        let text = std::fs::read(&file).unwrap_or_default();
        let has = |word: &[u8]| text.windows(word.len()).any(|part| part == word);
        assert!(!has(b"hush") && !has(b"aHVzaA"), "{}", file.display());
    }
}

#[tokio::test]
async fn pod_that_cannot_run_reports_the_reason() {
    let node = Node::start().await;
    node.control.apply("empty", "u1", json!({"containers": [{"image": "nginx"}]}));
    node.control.apply("alien", "u2", json!({"runtimeClassName": "gvisor", "containers": [{"command": ["true"]}]}));
    node.control.apply("missing", "u3", json!({"containers": [{"command": ["/no/such/program"]}]}));
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    node.control.apply("files", "u4", json!({"containers": [{"command": ["true"], "volumeMounts": mounts}]}));
    let message = node.control.event("u4", "Failed").await;
    assert!(
        message.ends_with("mounts volume \"data\" at /data, but the runtime \"process\" does not support volumes"),
        "{message}"
    );
    let confined = json!({"landlock.phalanx.dev/c": "write=/tmp"});
    node.control.apply_with("confined", "u5", json!({"containers": [{"command": ["true"]}]}), confined);
    let message = node.control.event("u5", "Failed").await;
    assert!(message.contains("Landlock, which the runtime \"process\" does not support"), "{message}");
    assert!(node.control.event("u1", "Failed").await.contains("needs a command"));
    assert!(node.control.event("u2", "FailedCreatePodSandBox").await.contains("no runtime for \"gvisor\""));
    let message = node.control.event("u3", "Failed").await;
    assert!(message.contains("/no/such/program") && message.contains("no such file"), "{message}");
    let waits = |why: &'static str| {
        move |of: &k8s_openapi::api::core::v1::ContainerStatus| {
            let waiting = of.state.as_ref().and_then(|state| state.waiting.as_ref());
            waiting.is_some_and(|waiting| waiting.reason.as_deref() == Some(why))
        }
    };
    let failed = node.control.container("u3", "RunContainerError", waits("RunContainerError")).await;
    let last = failed.last_state.unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.reason.as_deref()), (128, Some("StartError")));
    assert!(failed.state.unwrap().waiting.unwrap().message.unwrap().contains("/no/such/program"));
    let hook = json!({"lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", "echo no; exit 3"]}}}});
    node.control.apply("hooked", "u6", sh_with(SLEEP, hook));
    let failed = node.control.container("u6", "PostStartHookError", waits("PostStartHookError")).await;
    assert!(failed.last_state.unwrap().terminated.is_some());
    assert_eq!(
        failed.state.unwrap().waiting.unwrap().message.as_deref(),
        Some(
            "Exec lifecycle hook ([sh -c echo no; exit 3]) for Container \"c\" in Pod \"hooked_default(u6)\" failed - \
            error: command 'sh -c echo no; exit 3' exited with 3: no"
        )
    );
    for uid in ["u1", "u2", "u3", "u4", "u5", "u6"] {
        node.control.delete(uid, 30);
        node.control.gone(uid).await;
    }
}

#[tokio::test]
async fn init_containers_run_in_order_until_they_succeed() {
    let node = Node::start().await;
    let dir = node.dir.path().display().to_string();
    let step = |name: &str, script: String| json!({"name": name, "command": ["sh", "-c", script]});
    let mut spec = sh(&format!("echo main >> {dir}/order; exec sleep 1000"));
    spec["initContainers"] = json!([
        step("first", format!("echo first >> {dir}/order")),
        step("flaky", format!("echo flaky >> {dir}/order; [ $(grep -c flaky {dir}/order) = 2 ]")),
        step("last", format!("echo last >> {dir}/order")),
    ]);
    node.control.apply("web", "u1", spec);
    let status = node.control.ready("u1").await;
    // Ready only means that the process of `web` has started. It may not have written its line yet.
    let order = async {
        loop {
            let order = std::fs::read_to_string(format!("{dir}/order")).unwrap();
            if order.ends_with("main\n") {
                return order;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let order = tokio::time::timeout(Duration::from_secs(30), order).await.expect("`web` writes its line");
    assert_eq!(order, "first\nflaky\nflaky\nlast\nmain\n");
    let init = status.init_container_statuses.unwrap();
    assert!(init.iter().all(|of| of.ready && of.state.as_ref().unwrap().terminated.as_ref().unwrap().exit_code == 0));
    assert_eq!(init.iter().map(|of| of.restart_count).collect::<Vec<_>>(), [0, 1, 0]);

    let mut spec = policy(sh("true"), "Never");
    spec["initContainers"] = json!([step("bad", "exit 9".into())]);
    node.control.apply("bad", "u2", spec);
    let status = node.control.phase("u2", "Failed").await;
    assert!(status.container_statuses.unwrap()[0].state.as_ref().unwrap().waiting.is_some());
}

#[tokio::test]
async fn sidecar_runs_alongside_main_containers_and_stops_last() {
    let node = Node::start().await;
    let dir = node.dir.path().display().to_string();
    // The sidecar records its exit, which must come after that of the main container.
    let serve =
        format!("trap 'echo sidecar ends >> {dir}/order; exit 0' TERM; touch {dir}/up; while :; do sleep 0.01; done");
    let work = format!("[ -e {dir}/up ] && echo main >> {dir}/order");
    let mut spec = policy(sh(&work), "Never");
    spec["initContainers"] = json!([
        {"name": "proxy", "restartPolicy": "Always", "command": ["sh", "-c", serve],
            "startupProbe": probe(&format!("test -e {dir}/up"), 100)},
        {"name": "once", "command": ["sh", "-c", format!("echo init >> {dir}/order")]},
    ]);
    node.control.apply("job", "u1", spec);
    node.control.phase("u1", "Succeeded").await;
    let ended = node.control.until("the sidecar has ended, too", |control| {
        let status = control.status("u1")?.init_container_statuses?.into_iter().next()?;
        status.state?.terminated
    });
    assert_eq!(ended.await.exit_code, 0);
    assert_eq!(std::fs::read_to_string(format!("{dir}/order")).unwrap(), "init\nmain\nsidecar ends\n");
}

#[tokio::test]
async fn ephemeral_container_runs_once_in_running_pod() {
    let node = Node::start().await;
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.ready("u1").await;
    let mut spec = sh(SLEEP);
    let look = json!({"name": "look", "command": ["sh", "-c", "exit 3"]});
    spec["ephemeralContainers"] = json!([look]);
    node.control.apply("web", "u1", spec.clone());
    let ended = node.control.until("it has looked", |control| {
        let status = control.status("u1")?.ephemeral_container_statuses?.into_iter().next()?;
        Some((status.state?.terminated?.exit_code, status.restart_count))
    });
    assert_eq!(ended.await, (3, 0));
    // A patch that does not specify an order puts new entries first.
    spec["ephemeralContainers"] = json!([{"name": "again", "command": ["sh", "-c", "exit 4"]}, look]);
    node.control.apply("web", "u1", spec);
    let ended = node.control.until("both have looked", |control| {
        let all = control.status("u1")?.ephemeral_container_statuses?.into_iter();
        let ends = all.map(|of| Some((of.name, of.state?.terminated?.exit_code))).collect::<Option<Vec<_>>>()?;
        (ends.len() == 2).then_some(ends)
    });
    assert_eq!(ended.await, [("again".to_owned(), 4), ("look".to_owned(), 3)]);
    let status = node.control.status("u1").unwrap();
    assert_eq!(status.phase.as_deref(), Some("Running"));
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 0);
}

#[tokio::test]
async fn readiness_probe_controls_ready_and_liveness_failure_restarts() {
    let node = Node::start().await;
    node.control.apply(
        "web",
        "u1",
        sh_with(
            "trap 'exit 7' TERM; while :; do sleep 0.01; done",
            json!({
                "startupProbe": probe("test -e up", 100),
                "readinessProbe": probe("test -e ready", 1),
                "livenessProbe": probe("echo sick; test ! -e sick", 1),
            }),
        ),
    );
    let work = node.dir.path().join("work/u1/c");
    let touch = |name: &str| std::fs::write(work.join(name), "").unwrap();
    let status = node.control.phase("u1", "Running").await;
    assert!(!is_ready(&status));
    assert_eq!(status.container_statuses.unwrap()[0].started, Some(false));
    touch("up");
    node.control.container("u1", "started, not ready", |of| of.started == Some(true) && !of.ready).await;
    touch("ready");
    node.control.ready("u1").await;
    std::fs::remove_file(work.join("ready")).unwrap();
    node.control.container("u1", "unready", |of| !of.ready).await;
    node.control
        .until("readiness event", |control| {
            control.events("u1", "Unhealthy").into_iter().find(|message| message.starts_with("Readiness probe failed"))
        })
        .await;
    touch("ready");
    node.control.ready("u1").await;
    touch("sick");
    let restarted = node.control.container("u1", "restarted", |of| of.restart_count == 1).await;
    assert_eq!(restarted.last_state.unwrap().terminated.unwrap().exit_code, 7, "it was asked to stop first");
    let unhealthy = node.control.events("u1", "Unhealthy");
    assert!(unhealthy.iter().any(|message| message.starts_with("Liveness probe failed: sick")), "{unhealthy:?}");
    assert_eq!(node.control.events("u1", "Killing")[0], "Container c failed liveness probe, will be restarted");
}

#[tokio::test]
async fn an_http_server_that_starts_late_is_ready_soon_after() {
    let node = Node::start().await;
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    node.control.apply(
        "web",
        "u1",
        sh_with(
            SLEEP,
            json!({"readinessProbe": {"httpGet": {"port": port, "host": "127.0.0.1", "path": "/ready"}, "periodSeconds": 600}}),
        ),
    );
    let serving = tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        // The first probe fails, so only an early retry can succeed.
        drop(server.accept().await.unwrap());
        loop {
            let (mut stream, _) = server.accept().await.unwrap();
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
        }
    });
    node.control.ready("u1").await;
    serving.abort();
}

#[tokio::test]
async fn a_container_that_ignores_sigterm_is_killed_after_its_grace_with_its_children() {
    let node = Node::start().await;
    let script = "trap '' TERM; sh -c 'trap \"\" TERM; echo child $$; while :; do sleep 0.05; done' & while :; do sleep 0.05; done";
    node.control.apply("web", "u1", sh(script));
    node.control.ready("u1").await;
    let child: i32 = node.printed("web", "child").await.split_whitespace().last().unwrap().parse().unwrap();
    let main = node.pid("u1", 0);
    let before = Instant::now();
    node.control.delete("u1", 1);
    node.control.gone("u1").await;
    assert!(before.elapsed() >= Duration::from_secs(1), "it has its grace");
    assert!(!alive(main) && !alive(child));
    let last = node.control.history("u1").pop().unwrap();
    let ended = last.container_statuses.unwrap()[0].state.clone().unwrap().terminated.unwrap();
    assert_eq!((ended.exit_code, ended.signal), (137, Some(9)));
    assert_eq!(node.control.events("u1", "Killing"), ["Stopping container c"]);
    node.control
        .until("the disk is clear", |_| {
            let left = |dir: &str| std::fs::read_dir(node.dir.path().join(dir)).map_or(0, Iterator::count);
            (left("containers") + left("logs") + left("work") + left("pods") == 0).then_some(())
        })
        .await;
}

#[tokio::test]
async fn the_pre_stop_hook_runs_before_sigterm() {
    let node = Node::start().await;
    let dir = node.dir.path().display().to_string();
    node.control.apply(
        "web",
        "u1",
        sh_with(
            &format!("trap 'echo term >> {dir}/order; exit 0' TERM; echo up; while :; do sleep 0.01; done"),
            json!({"lifecycle": {
                "postStart": {"exec": {"command": ["sh", "-c", format!("echo started >> {dir}/order")]}},
                "preStop": {"exec": {"command": ["sh", "-c", format!("sleep 0.3; echo stop >> {dir}/order")]}}}}),
        ),
    );
    node.control.ready("u1").await;
    node.printed("web", "up").await;
    node.control.delete("u1", 30);
    node.control.gone("u1").await;
    assert_eq!(std::fs::read_to_string(format!("{dir}/order")).unwrap(), "started\nstop\nterm\n");
}

#[tokio::test]
async fn failed_post_start_hook_sends_stop_signal_and_restarts_container() {
    let node = Node::start().await;
    let dir = node.dir.path().display().to_string();
    // Each hook waits until the container has installed its signal handler.
    let hook = format!(
        "runs=1; test -e {dir}/failed && runs=2
        until test \"$(grep -c up {dir}/heard)\" = $runs; do sleep 0.01; done
        test -e {dir}/failed || {{ touch {dir}/failed; exit 1; }}"
    );
    let hooks = json!({"lifecycle": {"postStart": {"exec": {"command": ["sh", "-c", hook]}}, "stopSignal": "SIGUSR1"}});
    let script =
        format!("trap 'echo usr1 >> {dir}/ended; exit 0' USR1; echo up >> {dir}/heard; while :; do sleep 0.01; done");
    node.control.apply("web", "u1", sh_with(&script, hooks));
    let status = node.control.ready("u1").await;
    assert_eq!(status.container_statuses.unwrap()[0].restart_count, 1);
    assert!(node.control.event("u1", "FailedPostStartHook").await.starts_with("PostStartHook failed"));
    node.control.delete("u1", 30);
    node.control.gone("u1").await;
    assert_eq!(std::fs::read_to_string(format!("{dir}/ended")).unwrap(), "usr1\nusr1\n");
}

#[tokio::test]
async fn an_exclusive_pod_runs_only_while_the_node_holds_its_lease() {
    use std::os::unix::fs::PermissionsExt;
    let mut node = Node::stopped();
    let root = node.dir.path().to_owned();
    std::fs::set_permissions(&root, PermissionsExt::from_mode(0o755)).unwrap();
    node.boot().await;
    let mode = std::fs::metadata(&root).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "another user who may open the agent's lock could hold it when the agent is dead");
    node.control.apply_exclusive("only", "u1", sh(SLEEP));
    node.control.apply("other", "u2", sh(SLEEP));
    node.control.ready("u2").await;
    assert!(node.state("u1", "c", 0).is_none(), "the lease was never granted");
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Unfence).await.unwrap();
    node.control.ready("u1").await;
    let (first, other) = (node.pid("u1", 0), node.pid("u2", 0));

    assert_eq!(sync.ask(Fence).await.unwrap(), 1);
    dies(first).await;
    assert!(alive(other), "others run on");
    sync.ask(Unfence).await.unwrap();
    let second = runs_as_another(&node, first).await;
    was_cut_off(&node, 1).await;
    let why = "Container c was stopped: the node could not reach a leader";
    assert_eq!(node.control.event("u1", "NodeStopped").await, why);
    let again = |told: &String| told == "Started container c again: its node is back";
    let told = |control: &Control| control.events("u1", "Started").iter().any(again).then_some(());
    node.control.until("it is told that it runs again", told).await;

    // The shim also checks the lease, and may react before the agent does.
    let lease = node.agent().lease();
    lease.hold_until(1);
    kill(second);
    let waits = |of: &ContainerStatus| of.state.as_ref().is_some_and(|state| state.waiting.is_some());
    node.control.container("u1", "nothing begins without the lease", waits).await;
    assert_eq!(sync.ask(Fence).await.unwrap(), 1);
    lease.hold_until(u64::MAX >> 1);
    lease.settle();
    sync.ask(Unfence).await.unwrap();
    let third = runs_as_another(&node, second).await;
    was_cut_off(&node, 2).await;

    // Kill the agent. The lease is no longer renewed, so the shim kills the container when it expires.
    node.kill_agent();
    lease.hold_until(1);
    dies(third).await;
    assert!(alive(other));
    node.boot().await;
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Fence).await.unwrap();
    sync.ask(Unfence).await.unwrap();
    runs_as_another(&node, third).await;
    node.control.container("u1", "its restarts are still known", |of| of.restart_count == 3 && of.ready).await;

    // A pod that was replaced on another node while the lease was lost does not restart.
    assert_eq!(sync.ask(Fence).await.unwrap(), 1);
    node.control.remove("u1", false);
    sync.ask(Unfence).await.unwrap();
    let is_known = || node.agent().layout().statuses().iter().any(|uid| uid == "u1");
    let is_gone = |_: &Control| (!node.containers().join("u1").exists() && !is_known()).then_some(());
    node.control.until("all of it is gone", is_gone).await;
    node.control.apply("new", "u3", sh(SLEEP));
    node.control.ready("u3").await;
    assert!(!node.containers().join("u1").exists());
}

#[tokio::test]
async fn finished_exclusive_pod_does_not_rerun_after_lease_expiry() {
    let node = Node::start().await;
    let sync = node.system().named::<SyncActor>("agent/sync");
    sync.ask(Unfence).await.unwrap();
    let (runs, end) = (node.dir.path().join("runs"), node.dir.path().join("end"));
    let work = format!("echo run >> {}; until [ -e {} ]; do sleep 0.01; done", runs.display(), end.display());
    node.control.apply_exclusive("once", "u1", policy(sh(&work), "Never"));
    node.control.ready("u1").await;
    // Disconnect, so that only this node knows that the pod has finished.
    node.control.cut();
    std::fs::write(&end, "").unwrap();
    let is_over = |_: &Control| node.agent().layout().is_over("u1").then_some(());
    node.control.until("it is over", is_over).await;
    assert_eq!(sync.ask(Fence).await.unwrap(), 1);
    let is_cleared = |_: &Control| (!node.containers().join("u1").exists()).then_some(());
    node.control.until("nothing is left of it but its status", is_cleared).await;
    node.control.heal();
    sync.ask(Unfence).await.unwrap();
    node.control.phase("u1", "Succeeded").await;
    assert_eq!(std::fs::read_to_string(&runs).unwrap(), "run\n");
}

/// Waits until the container of `u1` runs again with this restart count, and checks its last termination state.
async fn was_cut_off(node: &Node, restarts: i32) {
    let is_back = |of: &ContainerStatus| of.restart_count == restarts && of.ready;
    let last = node.control.container("u1", "it runs again", is_back).await.last_state.unwrap().terminated.unwrap();
    let why = (last.reason.as_deref(), last.message.as_deref());
    assert_eq!((last.exit_code, why), (137, (Some("NodeStopped"), Some("the node could not reach a leader"))));
}

/// Waits until the container of `u1` runs under another process id.
async fn runs_as_another(node: &Node, before: i32) -> i32 {
    node.control
        .until("it runs again", |_| {
            let attempts = (0..4).rev().find_map(|attempt| node.state("u1", "c", attempt));
            attempts.map(|state| state.pid).filter(|pid| *pid != before && alive(*pid))
        })
        .await
}

#[tokio::test]
async fn removed_pod_stops_before_same_name_successor_starts() {
    let node = Node::start().await;
    node.control.apply("web", "u1", sh("trap '' TERM; while :; do sleep 0.05; done"));
    node.control.ready("u1").await;
    let old = node.pid("u1", 0);
    node.control.remove("u1", true);
    node.control.apply("web", "u2", sh(SLEEP));
    node.control.ready("u2").await;
    assert!(!alive(old), "never two of one name");
    // The control plane drops a pod without notifying the agent, and answers the next status report with Gone.
    let forgotten = node.pid("u2", 0);
    node.control.remove("u2", false);
    kill(forgotten);
    node.control
        .until("the forgotten pod is stopped", |_| (!node.containers().join("u2").exists()).then_some(()))
        .await;
}

#[tokio::test]
async fn failing_actors_leave_the_containers_alone() {
    let mut node = Node::stopped();
    // The container's actor is restarted before the process is, so the process restart is already its second.
    node.crash_loop.step = Duration::from_millis(100);
    node.boot().await;
    node.control.apply("web", "u1", sh(SLEEP));
    node.control.ready("u1").await;
    let pid = node.pid("u1", 0);
    for path in ["agent/pods/default_web", "agent/reporter", "agent/sync", "agent/pods/default_web/containers/c"] {
        let victim = node.control.until(&format!("{path} runs"), |_| node.system().whereis(path)).await;
        victim.kill();
        node.control
            .until(&format!("{path} is back"), |_| {
                let back = node.system().whereis(path).is_some_and(|back| back.id() != victim.id());
                (back && node.system().lookup::<PodActor>("agent/pods/default_web").is_some()).then_some(())
            })
            .await;
        assert!(alive(pid), "after {path}");
    }
    kill(pid);
    let again = node.control.container("u1", "restarted", |of| of.restart_count >= 1 && of.ready).await;
    assert_eq!(again.restart_count, 1);
    node.control.delete("u1", 5);
    node.control.gone("u1").await;
}

#[tokio::test]
async fn logs_are_followed_to_the_end_of_the_run_and_the_previous_one_is_kept() {
    let node = Node::start().await;
    node.control.apply("web", "u1", sh("echo run $$; while [ ! -e stop ]; do sleep 0.01; done; rm stop; echo bye"));
    node.control.ready("u1").await;
    node.printed("web", "run").await;
    let following = node.log("web", LogRequest { follow: true, ..LogRequest::default() });
    let stopping = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        std::fs::write(node.dir.path().join("work/u1/c/stop"), "").unwrap();
    };
    let (text, ()) = tokio::join!(following, stopping);
    assert!(text.ends_with("bye\n"), "{text}");
    node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    let previous = node.log("web", LogRequest { previous: true, ..LogRequest::default() }).await;
    assert_eq!(previous, text);
    assert_ne!(node.printed("web", "run").await, previous.lines().next().unwrap());
}

#[tokio::test]
async fn a_task_that_panics_is_restarted_by_its_supervisor() {
    let node = Node::start().await;
    node.tasks.register("work", |context: TaskContext| async move {
        context.log(format!("run {}", context.restarts()));
        if context.restarts() == 0 {
            panic!("first time unlucky");
        }
        context.stopped().await;
        Ok::<(), String>(())
    });
    let spec = json!({"runtimeClassName": "task", "containers": [{"image": "task/work"}]});
    node.control.apply("web", "u1", spec);
    let again = node.control.container("u1", "restarted", |of| of.restart_count == 1 && of.ready).await;
    let last = again.last_state.unwrap().terminated.unwrap();
    assert_eq!((last.exit_code, last.message.as_deref()), (101, Some("panicked: first time unlucky")));
    node.printed("web", "run 1").await;
    node.control.delete("u1", 30);
    node.control.gone("u1").await;
}

#[tokio::test]
async fn a_pod_past_its_active_deadline_fails() {
    let node = Node::start().await;
    let mut spec = sh(SLEEP);
    spec["activeDeadlineSeconds"] = 1.into();
    node.control.apply("web", "u1", spec);
    let status = node.control.phase("u1", "Failed").await;
    assert_eq!(status.reason.as_deref(), Some("DeadlineExceeded"));
    // On a slow disk, the deadline passes before the container starts.
    if let Some(state) = node.state("u1", "c", 0) {
        dies(state.pid).await;
    }
    assert!(node.control.exists("u1"));
}
