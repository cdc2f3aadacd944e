//! What survives, and what is adopted, when the agent, the shim or the container dies.
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use phalanx_runtime::ExecRequest;
use phalanx_runtime::oci::remove_leftovers;
use phalanx_runtime::process::procfs;

use super::*;

/// Returns the pid of the pod's shim.
fn shim(node: &Node, pod: &str) -> i32 {
    let text = std::fs::read_to_string(node.pod(pod).dir.join("shim.json")).unwrap();
    serde_json::from_str::<serde_json::Value>(&text).unwrap()["pid"].as_i64().unwrap() as i32
}

fn kill(pid: i32) {
    signal("KILL", pid);
}

fn signal(name: &str, pid: i32) {
    assert!(Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status().unwrap().success());
}

/// Returns whether the process may still run its own code. An exiting process leaves its namespaces and cgroups before
/// it becomes a zombie, so neither a missing cgroup nor the state alone is conclusive.
fn lives(pid: i32) -> bool {
    /// `PF_EXITING` from the kernel's `sched.h`.
    const EXITING: u64 = 0x4;
    let Ok(stat) = std::fs::read_to_string(format!("/proc/{pid}/stat")) else { return false };
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    fields[0] != "Z" && fields[6].parse::<u64>().unwrap() & EXITING == 0
}

#[tokio::test]
async fn new_agent_adopts_running_and_exited_containers() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let (runs, ends) = (node.spec("p", "runs", "sleep 1000"), node.spec("p", "ends", "exit 6"));
    let pid = node.start(runs.clone()).await.pid();
    node.start(ends.clone()).await.wait().await;
    // A new runtime that knows nothing of these containers.
    let agent = OciRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into());
    assert!(!agent.create_sandbox(node.pod("p")).await.unwrap().created);
    let found = agent.adopt(&runs.dir).await.unwrap().expect("it runs");
    assert_eq!(found.pid(), pid);
    assert_eq!(agent.adopt(&ends.dir).await.unwrap().expect("it has ended").wait().await.code, 6);
    // The agent was killed between writing the spec and requesting the start, so nothing ever ran.
    let never = node.spec("p", "never", "true");
    std::fs::create_dir_all(&never.dir).unwrap();
    std::fs::write(never.dir.join("spec.json"), serde_json::to_vec(&never).unwrap()).unwrap();
    assert!(agent.adopt(&never.dir).await.unwrap().is_none());
    // Starting a container twice runs it once.
    let again = agent.start(runs).await.unwrap();
    assert_eq!(again.pid(), pid);
    again.signal(15).await.unwrap();
    again.kill().await.unwrap();
    assert_eq!((found.wait().await.code, again.wait().await.code), (137, 137));
}

/// Each restart of a pod's actor adopts its containers again. This adopts more often than the shim accepts connections.
#[tokio::test]
async fn dropped_oci_handles_release_their_connections() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let spec = node.spec("p", "runs", "sleep 1000");
    let mut container = node.start(spec.clone()).await;
    for _ in 0..300 {
        container = node.runtime.adopt(&spec.dir).await.unwrap().expect("it runs");
    }
    assert_eq!(container.exec(&["true".into()], Duration::from_secs(60)).await.unwrap().code, 0);
}

#[tokio::test]
async fn pod_survives_shim_write_failures() {
    let Some(node) = node() else { return };
    let (pod, ends) = (node.pod("p"), node.spec("p", "ends", "exit 6"));
    std::fs::create_dir_all(&pod.dir).unwrap();
    // This file accepts only numbers, so the shim's writes fail.
    std::os::unix::fs::symlink("/proc/self/oom_score_adj", pod.dir.join("shim.err")).unwrap();
    std::fs::create_dir_all(ends.dir.join("exit.tmp")).unwrap();
    node.runtime.create_sandbox(pod).await.unwrap();
    assert_eq!(node.start(ends).await.wait().await.code, 6);
    assert_eq!(node.start(node.spec("p", "next", "exit 7")).await.wait().await.code, 7);
}

#[tokio::test]
async fn killing_shim_stops_containers_and_pod_can_restart() {
    let Some(node) = node() else { return };
    let pod = node.pod("p");
    node.runtime.create_sandbox(pod.clone()).await.unwrap();
    let container = node.start(node.spec("p", "c", "setsid sleep 1000 & sleep 1000")).await;
    let main = container.pid().unwrap() as i32;
    kill(shim(&node, "p"));
    let exit = container.wait().await;
    assert_eq!(exit.code, 137, "{exit:?}");
    assert!(!lives(main) && Cgroup::at(&pod.cgroup).processes().is_empty());
    assert_eq!(node.runtime.adopt(&node.spec("p", "c", "").dir).await.unwrap().unwrap().wait().await.code, 137);
    assert!(node.runtime.create_sandbox(pod.clone()).await.unwrap().created);
    assert_eq!(node.start(node.spec("p", "next", "exit 2")).await.wait().await.code, 2);
    node.runtime.remove_sandbox(&pod.dir).await.unwrap();
    assert!(!pod.dir.exists());
}

#[tokio::test]
async fn container_can_be_killed_while_shim_is_frozen() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let container = node.start(node.spec("p", "c", "sleep 1000 & sleep 1000")).await;
    let (main, shim) = (container.pid().unwrap() as i32, shim(&node, "p"));
    signal("STOP", shim);
    let ended = async {
        while lives(main) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        biased;
        killed = container.kill() => panic!("the shim has answered, or was waited for: {killed:?}"),
        () = ended => {}
    }
    signal("CONT", shim);
    assert_eq!(container.wait().await.code, 137);
}

#[tokio::test]
async fn a_shim_killed_at_any_step_of_a_start_leaves_nothing() {
    let Some(node) = node() else { return };
    for after_ms in [0, 5, 10, 20, 40, 80] {
        let pod = node.pod("p");
        node.runtime.create_sandbox(pod.clone()).await.unwrap();
        let spec = node.spec("p", &format!("c{after_ms}"), "sleep 1000");
        let killed = async {
            tokio::time::sleep(Duration::from_millis(after_ms)).await;
            kill(shim(&node, "p"));
        };
        let (started, ()) = tokio::join!(node.runtime.start(spec.clone()), killed);
        if let Ok(container) = started {
            assert_eq!(container.wait().await.code, 137);
        }
        // The container either never started or has exited.
        if let Some(found) = node.runtime.adopt(&spec.dir).await.unwrap() {
            assert_ne!(found.wait().await.code, 0);
        }
        node.runtime.remove_sandbox(&pod.dir).await.unwrap();
        assert!(!Cgroup::at(&pod.cgroup).exists(), "something is left, {after_ms} ms after the start");
    }
}

#[tokio::test]
async fn launcher_with_dead_shim_creates_no_sandbox_files() {
    let Some(node) = node() else { return };
    let pod = node.pod("p");
    node.runtime.create_sandbox(pod.clone()).await.unwrap();
    let spec = node.spec("p", "late", "sleep 1000");
    std::fs::create_dir_all(&spec.dir).unwrap();
    std::fs::write(spec.dir.join("spec.json"), serde_json::to_vec(&spec).unwrap()).unwrap();
    let files = || {
        let mut names: Vec<_> = std::fs::read_dir(&pod.dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        names.sort();
        names
    };
    let before = files();
    // Launch it as the shim would, but from another parent, as if the shim had been killed right after spawning it.
    let ended = Command::new(env!("CARGO_BIN_EXE_phalanx")).arg("pod-launch").arg(&spec.dir).output().unwrap();
    assert_eq!(files(), before, "somebody may be removing it: {ended:?}");
    let result = std::fs::read_to_string(spec.dir.join("launch.json")).unwrap();
    assert!(result.contains("the pod's shim is dead"), "{result}");
}

#[tokio::test]
async fn exec_launcher_of_killed_shim_exits_before_pod_removal() {
    let Some(node) = node() else { return };
    let pod = node.pod("p");
    node.runtime.create_sandbox(pod.clone()).await.unwrap();
    let spec = node.spec("p", "c", "sleep 1000");
    let container = node.start(spec.clone()).await;
    // The exec launcher reads this file first. Make it block there, before it has joined a cgroup.
    let file = spec.dir.join("spec.json");
    std::fs::remove_file(&file).unwrap();
    mkfifo(&file, Mode::S_IRWXU).unwrap();
    let request = ExecRequest { command: vec!["true".into()], ..ExecRequest::default() };
    let _session = container.open_exec(request).await.unwrap();
    let (tell, reads) = tokio::sync::oneshot::channel();
    // The open returns once there is a reader.
    std::thread::spawn(move || tell.send(std::fs::File::options().write(true).open(file)));
    let _writer = tokio::time::timeout(TIMEOUT, reads).await.expect("the command begins").unwrap().unwrap();

    let shim = shim(&node, "p");
    let begins =
        |pid: &i32| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "pod-exec\n");
    let beginner = procfs::children(shim).into_iter().find(begins).expect("the shim has started it");
    kill(shim);
    node.runtime.remove_sandbox(&pod.dir).await.unwrap();
    assert!(!lives(beginner), "it could still write to the container's directory");
}

#[tokio::test]
async fn stuck_exec_launcher_holds_no_descriptor_of_other_sessions() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let reader = ContainerSpec { stdin: true, stdin_once: true, ..node.spec("p", "reader", "cat; exit 3") };
    let reader = node.start(reader).await;
    let spec = node.spec("p", "c", "sleep 1000");
    let container = node.start(spec.clone()).await;

    // The launcher is forked while the shim holds the reader's stdin, and blocks on this file.
    let file = spec.dir.join("spec.json");
    std::fs::remove_file(&file).unwrap();
    mkfifo(&file, Mode::S_IRWXU).unwrap();
    let request = ExecRequest { command: vec!["true".into()], ..ExecRequest::default() };
    let _session = container.open_exec(request).await.unwrap();
    let (tell, reads) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || tell.send(std::fs::File::options().write(true).open(file)));
    let _writer = tokio::time::timeout(TIMEOUT, reads).await.expect("the command begins").unwrap().unwrap();

    drop(reader.attach().await.unwrap());
    assert_eq!(tokio::time::timeout(TIMEOUT, reader.wait()).await.expect("its stdin ends").code, 3);
}

#[tokio::test]
async fn a_bound_container_ends_with_its_agent() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let path = node.dir.path().join("agent.lock");
    let lock = std::fs::File::create(&path).unwrap();
    lock.lock_shared().unwrap();
    let bound = node.start(ContainerSpec { bound_to: Some(path), ..node.spec("p", "bound", "sleep 1000") }).await;
    let free = node.start(node.spec("p", "free", "sleep 1000")).await;
    drop(lock);
    assert_eq!(tokio::time::timeout(TIMEOUT, bound.wait()).await.expect("killed").code, 137);
    assert!(lives(free.pid().unwrap() as i32));
}

#[tokio::test]
async fn leftovers_of_dead_sandboxes_are_removed() {
    let Some(node) = node() else { return };
    let pods = node.dir.path().join("pods");
    for pod in ["lives", "dead"] {
        node.runtime.create_sandbox(node.pod(pod)).await.unwrap();
    }
    let survivor = node.start(node.spec("lives", "survivor", "sleep 1000")).await;
    let orphan = node.start(node.spec("dead", "orphan", "sleep 1000")).await;
    kill(shim(&node, "dead"));
    orphan.wait().await;
    Cgroup::at(&node.cgroup.join("besteffort/podgone")).create().unwrap();
    let (group, below) = (node.cgroup.clone(), pods.clone());
    let removed = tokio::task::spawn_blocking(move || remove_leftovers(&group, &below)).await.unwrap();
    assert_eq!(removed.len(), 2, "{removed:?}");
    assert!(lives(survivor.pid().unwrap() as i32));
    // Simulate the loss of the machine.
    assert_eq!(tokio::task::spawn_blocking(move || kill_node_sandboxes(&pods)).await.unwrap(), 1);
    assert_eq!(survivor.wait().await.code, 137);
}

#[tokio::test]
async fn a_pods_shim_is_small() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let container = node.start(node.spec("p", "c", "seq 100000; sleep 1000")).await;
    container.exec(&["true".into()], TIMEOUT).await.unwrap();
    let text = std::fs::read_to_string(format!("/proc/{}/smaps", shim(&node, "p"))).unwrap();
    // The pages that the loader relocates are read-only afterwards. They grow with the unoptimized binary, whatever the
    // shim does. `Private_Dirty` is unsuitable because it also counts pages of the binary that are not yet on disk.
    let (mut is_writable, mut written_kib) = (false, 0);
    for line in text.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Anonymous:", kib, _] if is_writable => written_kib += kib.parse::<u64>().unwrap(),
            [range, permissions, ..] if !range.ends_with(':') => is_writable = permissions.contains('w'),
            _ => {}
        }
    }
    assert!((1..1536).contains(&written_kib), "{written_kib} KiB of heap, stacks and data: {text}");
}

#[tokio::test]
async fn a_shim_passes_sigterm_on_and_kills_only_after_the_grace_period() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();

    let mut clean = node.spec("p", "clean", "trap 'sleep 1; echo saved; exit 0' USR1; echo up; sleep 1000 & wait");
    clean.stop_signal = Some(nix::libc::SIGUSR1);
    let deaf = node.spec("p", "deaf", "echo up; sleep 1000");
    std::fs::create_dir_all(&deaf.dir).unwrap();
    std::fs::write(deaf.dir.join("grace.json"), "1").unwrap();

    let clean = node.start(clean).await;
    let deaf = node.start(deaf).await;
    POLLER.until("both run", || ["clean", "deaf"].iter().all(|name| !node.log(name, "stdout").is_empty())).await;
    signal("TERM", shim(&node, "p"));

    assert_eq!(deaf.wait().await.code, 137);
    assert_eq!(clean.wait().await.code, 143, "an interrupted Job must not succeed");
    assert_eq!(node.log("clean", "stdout"), "up\nsaved\n");
}
