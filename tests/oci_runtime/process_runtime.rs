//! Tests the `process` runtime with its real shim: supervision, adoption and killing of containers.
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use phalanx_runtime::process::{ProcessRuntime, kill_node_processes, procfs, protocol};
use phalanx_runtime::{Container, ContainerSpec, ExecRequest, Runtime, RuntimeError, TerminalSize};
use phalanx_test_support::Poller;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

const POLLER: Poller = Poller::new(Duration::from_secs(30), 5);

/// A directory of containers. Dropping it cleans up everything, even after a panic.
struct Node {
    dir: tempfile::TempDir,
    runtime: ProcessRuntime,
}

impl Node {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            runtime: ProcessRuntime::with_binary(env!("CARGO_BIN_EXE_phalanx").into()),
        }
    }

    fn state_dir(&self, container: &str) -> PathBuf {
        self.dir.path().join("containers").join(container)
    }

    fn spec(&self, container: &str, script: &str) -> ContainerSpec {
        ContainerSpec {
            id: format!("uid_{container}_0"),
            namespace: "default".into(),
            pod: "web".into(),
            pod_uid: "uid".into(),
            container: container.into(),
            attempt: 0,
            command: ["/bin/sh", "-c", script].map(String::from).to_vec(),
            args: vec![],
            env: vec![("GREETING".into(), "hello world".into())],
            working_dir: Some(self.dir.path().to_owned()),
            dir: self.state_dir(container),
            log_path: self.dir.path().join("logs").join(format!("{container}.log")),
            image: "none".into(),
            pod_ip: Some("127.9.9.9".parse().unwrap()),
            port: None,
            bound_to: None,
            ..ContainerSpec::default()
        }
    }

    async fn start(&self, container: &str, script: &str) -> Arc<dyn Container> {
        self.runtime.start(self.spec(container, script)).await.unwrap()
    }

    /// Returns one stream of a container's log.
    fn log(&self, container: &str, stream: &str) -> String {
        let path = self.dir.path().join("logs").join(format!("{container}.log"));
        let mut text = String::new();
        for line in std::fs::read_to_string(path).unwrap_or_default().lines() {
            let mut fields = line.splitn(4, ' ');
            let (_, of, tag, rest) =
                (fields.next(), fields.next().unwrap(), fields.next().unwrap(), fields.next().unwrap());
            if of == stream {
                text.push_str(rest);
                if tag == "F" {
                    text.push('\n');
                }
            }
        }
        text
    }

    /// Waits until the container prints a line that contains `word`, and returns it.
    async fn printed(&self, container: &str, word: &str) -> String {
        let line = || self.log(container, "stdout").lines().find(|line| line.contains(word)).map(str::to_owned);
        POLLER.until(&format!("{container} prints {word}"), line).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        kill_node_processes(&self.dir.path().join("containers"));
    }
}

fn alive(pid: i32) -> bool {
    procfs::stat(pid).is_some_and(|stat| stat.state != 'Z')
}

async fn dies(pid: i32) {
    POLLER.until(&format!("{pid} dies"), || !alive(pid)).await;
}

fn kill(pid: i32) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).unwrap();
}

fn state(dir: &Path) -> protocol::State {
    protocol::read_json(&dir.join(protocol::STATE_FILE)).unwrap().unwrap()
}

fn last_number(line: &str) -> i32 {
    line.split_whitespace().last().unwrap().parse().unwrap()
}

#[tokio::test]
async fn the_exit_code_or_the_signal_is_reported() {
    let node = Node::new();
    for (name, script, code, signal) in [
        ("zero", "true", 0, None),
        ("seven", "exit 7", 7, None),
        ("killed", "kill -KILL $$", 137, Some(9)),
        ("terminated", "kill -TERM $$", 143, Some(15)),
        // A real-time signal, for which libraries have no name.
        ("real-time", "kill -36 $$", 164, Some(36)),
    ] {
        let exit = node.start(name, script).await.wait().await;
        assert_eq!((exit.code, exit.signal), (code, signal), "{name}");
    }
}

#[tokio::test]
async fn peak_memory_of_largest_process_is_reported_after_exit() {
    let node = Node::new();
    // `tail` buffers all of its input until EOF.
    let script = "head -c 50000000 /dev/zero | tail -c 50000000 > /dev/null; exit 3";
    let exit = node.start("c", script).await.wait().await;
    assert!(exit.code == 3 && exit.memory_peak_bytes.is_some_and(|peak| peak >= 50_000_000), "{exit:?}");
}

#[tokio::test]
async fn output_environment_and_working_directory_are_the_containers_own() {
    let node = Node::new();
    let script = r#"echo "$GREETING from $HOSTNAME on $HOST"; echo oops >&2; pwd; printf unfinished"#;
    let exit = node.start("c", script).await.wait().await;
    assert_eq!(exit.code, 0);
    let dir = node.dir.path().canonicalize().unwrap();
    assert_eq!(node.log("c", "stdout"), format!("hello world from web on 127.9.9.9\n{}\nunfinished", dir.display()));
    assert_eq!(node.log("c", "stderr"), "oops\n");
    // The container does not inherit the shim's signal mask.
    node.start("d", "exec grep SigBlk /proc/self/status").await.wait().await;
    assert_eq!(node.log("d", "stdout"), "SigBlk:\t0000000000000000\n");
    // Nor its allocator's ban on huge pages.
    node.start("e", "exec grep THP_enabled /proc/self/status").await.wait().await;
    let own = std::fs::read_to_string("/proc/self/status").unwrap();
    assert_eq!(node.log("e", "stdout").lines().next(), own.lines().find(|line| line.starts_with("THP_enabled")));
}

#[tokio::test]
async fn the_last_output_is_not_lost_when_the_container_exits_at_once() {
    let node = Node::new();
    let exit = node.start("c", "seq 1 50000; exit 3").await.wait().await;
    assert_eq!(exit.code, 3);
    let expected: String = (1..=50_000).map(|number| format!("{number}\n")).collect();
    assert!(node.log("c", "stdout") == expected);
}

#[tokio::test]
async fn process_start_failure_reports_the_reason() {
    let node = Node::new();
    let mut spec = node.spec("c", "");
    spec.command = vec!["no-such-program".into()];
    let error = node.runtime.start(spec).await.err().unwrap();
    assert_eq!(error.to_string(), r#"exec: "no-such-program": executable file not found in $PATH [InvalidCommand]"#);
    let mut spec = node.spec("d", "true");
    spec.working_dir = Some("/no/such/dir".into());
    let error = node.runtime.start(spec).await.err().unwrap();
    assert!(error.to_string().ends_with("the working directory /no/such/dir does not exist"), "{error}");
}

#[tokio::test]
async fn killing_a_container_kills_its_children_also_those_that_left_its_session() {
    let node = Node::new();
    let script = "trap '' TERM; sleep 1000 & echo child $!; setsid sh -c 'trap \"\" TERM; echo escaped $$; sleep 1000; true' & sleep 1000; sleep 1000";
    let container = node.start("c", script).await;
    let child = last_number(&node.printed("c", "child").await);
    let escaped = last_number(&node.printed("c", "escaped").await);
    container.signal(15).await.unwrap();
    assert!(alive(container.pid().unwrap() as i32));
    container.kill().await.unwrap();
    assert_eq!(container.wait().await.code, 137);
    assert!(!alive(child) && !alive(escaped), "the end is reported only when nothing runs any more");
}

#[tokio::test]
async fn child_processes_are_killed_when_main_process_exits() {
    let node = Node::new();
    let container = node.start("c", "setsid sleep 1000 & echo child $!; exit 4").await;
    assert_eq!(container.wait().await.code, 4);
    let child = last_number(&node.printed("c", "child").await);
    assert!(!alive(child));
}

#[tokio::test]
async fn a_new_agent_adopts_the_same_process_and_sees_its_end() {
    let node = Node::new();
    let container = node.start("c", "while [ ! -e stop ]; do sleep 0.01; done; echo bye; exit 5").await;
    let pid = container.pid();
    let started_at = container.started_at();
    drop(container);
    let again = node.runtime.adopt(&node.state_dir("c")).await.unwrap().unwrap();
    assert_eq!((again.pid(), again.started_at()), (pid, started_at));
    std::fs::write(node.dir.path().join("stop"), "").unwrap();
    assert_eq!(again.wait().await.code, 5);
    let finished = node.runtime.adopt(&node.state_dir("c")).await.unwrap().unwrap();
    assert_eq!(finished.wait().await, again.wait().await);
    assert_eq!(node.log("c", "stdout"), "bye\n");
    finished.cleanup().await.unwrap();
    assert!(!node.state_dir("c").exists());
    assert!(node.runtime.adopt(&node.state_dir("c")).await.unwrap().is_none());
}

/// Each restart of a pod's actor adopts its containers again. This adopts more often than the shim accepts connections.
#[tokio::test]
async fn dropped_process_handles_release_their_connections() {
    let node = Node::new();
    let mut container = node.start("c", "exec sleep 1000").await;
    for _ in 0..300 {
        container = node.runtime.adopt(&node.state_dir("c")).await.unwrap().expect("it runs");
    }
    container.signal(15).await.unwrap();
    assert_eq!(container.wait().await.code, 143);
}

#[tokio::test]
async fn exit_is_reported_when_exit_file_cannot_be_written() {
    let node = Node::new();
    let container = node.start("c", "while [ ! -e stop ]; do sleep 0.01; done; exit 5").await;
    let exit = node.state_dir("c").join(protocol::EXIT_FILE);
    std::fs::create_dir(exit.with_extension("tmp")).unwrap();
    // The shim has accepted the wait request by the time it answers the second signal request.
    for _ in 0..2 {
        container.signal(nix::sys::signal::Signal::SIGCONT as i32).await.unwrap();
    }
    std::fs::write(node.dir.path().join("stop"), "").unwrap();
    assert_eq!(container.wait().await.code, 5);
    assert!(!exit.exists());
}

#[tokio::test]
async fn a_container_whose_shim_is_killed_dies_with_everything_it_started() {
    let node = Node::new();
    let script = "sleep 1000 & echo child $!; setsid sh -c 'echo escaped $$; exec sleep 1000' & wait";
    let container = node.start("c", script).await;
    let child = last_number(&node.printed("c", "child").await);
    let escaped = last_number(&node.printed("c", "escaped").await);
    let state = state(&node.state_dir("c"));
    kill(state.shim_pid);
    let exit = container.wait().await;
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    for pid in [state.pid, child, escaped] {
        dies(pid).await;
    }
}

#[tokio::test]
async fn a_container_that_lost_its_shim_while_no_agent_ran_is_ended_on_adoption() {
    let node = Node::new();
    let container = node.start("c", "sleep 1000 & echo child $!; wait").await;
    let child = last_number(&node.printed("c", "child").await);
    let state = state(&node.state_dir("c"));
    // A second runtime plays the new agent. The first one's watcher does not see what it adopts.
    drop(container);
    kill(state.shim_pid);
    dies(state.shim_pid).await;
    let found = node.runtime.adopt(&node.state_dir("c")).await.unwrap().unwrap();
    assert_eq!(found.wait().await.code, 137);
    dies(state.pid).await;
    dies(child).await;
}

/// Puts a FIFO in place of the shim's temporary state file, to capture the first state that it writes.
fn notes(dir: &Path) -> std::fs::File {
    std::fs::create_dir_all(dir).unwrap();
    let path = dir.join(protocol::STATE_FILE).with_extension("tmp");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let flags = nix::fcntl::OFlag::O_NONBLOCK.bits();
    std::fs::File::options().read(true).write(true).custom_flags(flags).open(path).unwrap()
}

/// Starts a container whose shim blocks on writing its state, and calls `kill` at that point.
async fn start_without_notes(node: &Node, kill: impl FnOnce(i32)) -> Result<Arc<dyn Container>, RuntimeError> {
    let dir = node.state_dir("c");
    let mut notes = notes(&dir);
    // Fill the pipe so that further writes block.
    while std::io::Write::write_all(&mut notes, &[0; 4096]).is_ok() {}
    let path = dir.canonicalize().unwrap().join("state.tmp");
    let notes_now = |pid: &i32| {
        let open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        let mut open = open.filter_map(|file| std::fs::read_link(file.path()).ok());
        procfs::arguments(*pid).get(1).is_some_and(|word| word == "shim") && open.any(|file| file == path)
    };
    let killed = async {
        let shim = || procfs::processes().map(|process| process.pid).find(notes_now);
        kill(POLLER.until("the shim notes what it holds", shim).await);
    };
    let (started, ()) = tokio::join!(node.runtime.start(node.spec("c", "sleep 1000")), killed);
    started
}

#[tokio::test]
async fn shim_killed_before_writing_state_has_started_nothing() {
    let node = Node::new();
    let started = start_without_notes(&node, |shim| {
        assert!(procfs::children(shim).is_empty(), "nobody would find it");
        kill(shim);
    });
    let error = started.await.err().expect("its shim is dead").to_string();
    assert!(error.starts_with("failed to start the shim"), "{error}");
    let dir = node.state_dir("c");
    assert!(node.runtime.adopt(&dir).await.unwrap().is_none());
    std::fs::remove_file(dir.join("state.tmp")).unwrap();
    assert_eq!(node.start("c", "exit 3").await.wait().await.code, 3, "the same directory serves");
}

#[tokio::test]
async fn node_loss_kills_shim_before_container_start() {
    let node = Node::new();
    let lost = |_: i32| assert_eq!(kill_node_processes(&node.dir.path().join("containers")), 1);
    assert!(start_without_notes(&node, lost).await.is_err());
}

#[test]
fn container_with_unrecorded_pid_is_killed_on_adoption() {
    let agent = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (node, first, next) = (Node::new(), agent(), agent());
    let dir = node.state_dir("c");
    let mut notes = notes(&dir);
    let child = first.block_on(async {
        node.start("c", "setsid sleep 1000 & echo child $!; wait").await;
        last_number(&node.printed("c", "child").await)
    });
    let mut note = [0; 4096];
    let length = std::io::Read::read(&mut notes, &mut note).unwrap();
    let begins: protocol::State = serde_json::from_slice(&note[..length]).unwrap();
    assert_eq!(begins.main(), None, "it is noted before there is a process");
    let runs = state(&dir);
    // Recreate the state that the next agent would find. The first agent is dead and has observed nothing.
    drop(first);
    std::fs::write(dir.join(protocol::STATE_FILE), &note[..length]).unwrap();
    kill(runs.shim_pid);
    next.block_on(async {
        let found = node.runtime.adopt(&dir).await.unwrap().expect("it may have run");
        assert_eq!((found.pid(), found.wait().await.code), (None, 137));
        dies(runs.pid).await;
        dies(child).await;
    });
}

#[tokio::test]
async fn tty_process_dies_with_shim_even_with_cleared_environment() {
    let node = Node::new();
    // The process survives the loss of its terminal.
    let spec = ContainerSpec { tty: true, ..node.spec("c", "trap '' HUP; exec env -i sleep 1000") };
    let container = node.runtime.start(spec).await.unwrap();
    let pid = container.pid().unwrap() as i32;
    POLLER.until("it carries nothing", || procfs::arguments(pid) == ["sleep", "1000"]).await;
    kill(state(&node.state_dir("c")).shim_pid);
    assert_eq!(container.wait().await.code, 137);
    dies(pid).await;
}

#[tokio::test]
async fn sigterm_reaches_the_whole_process_group() {
    let node = Node::new();
    let script = "sh -c 'trap \"echo child got it; exit 0\" TERM; echo child ready; while :; do sleep 0.01; done' & trap 'wait; exit 9' TERM; echo parent ready; wait";
    let container = node.start("c", script).await;
    node.printed("c", "parent ready").await;
    node.printed("c", "child ready").await;
    container.signal(15).await.unwrap();
    assert_eq!(container.wait().await.code, 9);
    assert!(node.log("c", "stdout").contains("child got it"));
}

#[tokio::test]
async fn exec_sees_the_containers_environment_and_is_killed_after_its_timeout() {
    let node = Node::new();
    let container = node.start("c", "sleep 1000").await;
    let words = |script: &str| ["sh", "-c", script].map(String::from).to_vec();
    let result = container.exec(&words("echo $GREETING; pwd >&2; exit 3"), Duration::from_secs(30)).await.unwrap();
    assert_eq!(result.code, 3);
    let output = String::from_utf8(result.output).unwrap();
    assert!(output.contains("hello world\n") && output.contains(&*node.dir.path().to_string_lossy()), "{output}");
    let slow = container.exec(&words("echo $$ > slow.pid; sleep 1000; true"), Duration::from_millis(500)).await;
    assert!(matches!(slow, Err(RuntimeError::Timeout { .. })), "{slow:?}");
    let pid: i32 = std::fs::read_to_string(node.dir.path().join("slow.pid")).unwrap().trim().parse().unwrap();
    dies(pid).await;
    let background = container.exec(&words("sleep 1000 & echo done"), Duration::from_secs(30)).await.unwrap();
    assert_eq!((background.code, &background.output[..]), (0, &b"done\n"[..]));
    container.kill().await.unwrap();
    container.wait().await;
    assert!(matches!(container.exec(&words("true"), Duration::from_secs(30)).await, Err(RuntimeError::NotRunning)));
}

#[tokio::test]
async fn a_state_directory_longer_than_a_socket_path_may_be_works() {
    let node = Node::new();
    let mut spec = node.spec("c", "sleep 1000");
    spec.dir = node.state_dir(&"deep".repeat(40)).join("0");
    let container = node.runtime.start(spec.clone()).await.unwrap();
    let pid = container.pid();
    let adopted = node.runtime.adopt(&spec.dir).await.unwrap().unwrap();
    assert_eq!(adopted.pid(), pid);
    adopted.kill().await.unwrap();
    assert_eq!(container.wait().await.code, 137);
}

#[tokio::test]
async fn the_loss_of_a_node_kills_shims_and_containers_and_leaves_no_exit() {
    let node = Node::new();
    let _container = node.start("c", "sleep 1000 & echo child $!; wait").await;
    let child = last_number(&node.printed("c", "child").await);
    let state = state(&node.state_dir("c"));
    assert_eq!(kill_node_processes(&node.dir.path().join("containers")), 1);
    for pid in [state.shim_pid, state.pid, child] {
        dies(pid).await;
    }
}

#[tokio::test]
async fn node_loss_spares_same_container_id_on_other_nodes() {
    let (lost, other) = (Node::new(), Node::new());
    let script = "setsid sleep 1000 & echo child $!; wait";
    let _gone = lost.start("c", script).await;
    let stays = other.start("c", script).await;
    let escaped = last_number(&lost.printed("c", "child").await);
    let neighbour = last_number(&other.printed("c", "child").await);
    kill_node_processes(&lost.dir.path().join("containers"));
    dies(escaped).await;
    assert!(alive(neighbour) && alive(stays.pid().unwrap() as i32));
}

#[tokio::test]
async fn bound_container_stops_when_agent_lock_is_released() {
    let node = Node::new();
    let lock_path = node.dir.path().join("agent.lock");
    let lock = std::fs::File::create(&lock_path).unwrap();
    lock.lock_shared().unwrap();
    let spec =
        |name| ContainerSpec { bound_to: Some(lock_path.clone()), ..node.spec(name, "sleep 300 & echo up; wait") };
    let (one, two) = (node.runtime.start(spec("one")).await.unwrap(), node.runtime.start(spec("two")).await.unwrap());
    node.printed("one", "up").await;
    node.printed("two", "up").await;
    // Let both shims poll many times. Neither may mistake the other's check for the agent's absence.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let (first, second) = (state(&node.state_dir("one")).pid, state(&node.state_dir("two")).pid);
    assert!(alive(first) && alive(second));
    drop(lock);
    assert_eq!((one.wait().await.signal, two.wait().await.signal), (Some(9), Some(9)));
    dies(first).await;
    dies(second).await;
}

#[tokio::test]
async fn bound_container_stops_on_lease_expiry_while_agent_is_frozen() {
    let node = Node::new();
    let (lock_path, lease_path) = (node.dir.path().join("agent.lock"), node.dir.path().join("lease"));
    let lock = std::fs::File::create(&lock_path).unwrap();
    lock.lock_shared().unwrap();
    // First a lease that never expires, then one that has already expired.
    let lease = phalanx_runtime::shim::bound::LeaseFile::default();
    lease.hold_until(u64::MAX);
    lease.open(|| Ok(Some(lease_path.clone()))).unwrap();
    let spec = ContainerSpec {
        bound_to: Some(lock_path),
        lease: Some(lease_path),
        ..node.spec("one", "sleep 300 & echo up; wait")
    };
    let one = node.runtime.start(spec).await.unwrap();
    node.printed("one", "up").await;
    let pid = state(&node.state_dir("one")).pid;
    assert!(alive(pid));
    lease.hold_until(1);
    assert_eq!(one.wait().await.signal, Some(9));
    dies(pid).await;
    drop(lock);
}

async fn read_all(from: &mut Option<phalanx_runtime::Output>) -> String {
    let mut text = String::new();
    tokio::io::AsyncReadExt::read_to_string(from.as_mut().expect("open"), &mut text).await.unwrap();
    text
}

fn command(script: &str) -> ExecRequest {
    ExecRequest { command: ["sh", "-c", script].map(String::from).to_vec(), ..ExecRequest::default() }
}

#[tokio::test]
async fn exec_has_streams_and_exit_code() {
    let node = Node::new();
    let container = node.start("c", "exec sleep 1000").await;
    let request = ExecRequest { stdin: true, ..command("cat; echo \"$GREETING\" >&2; exit 3") };
    let mut session = container.open_exec(request).await.unwrap();
    let mut stdin = session.stdin.take().unwrap();
    stdin.write_all(b"in and out").await.unwrap();
    stdin.shutdown().await.unwrap();
    drop(stdin);
    assert_eq!(read_all(&mut session.stdout).await, "in and out");
    assert_eq!(read_all(&mut session.stderr).await, "hello world\n");
    assert_eq!(session.control.wait().await.code, 3);
    let missing = ExecRequest { command: vec!["no-such-program".into()], ..ExecRequest::default() };
    let error = container.open_exec(missing).await.err().unwrap().to_string();
    assert_eq!(error, r#"exec: "no-such-program": executable file not found in $PATH"#);
    container.kill().await.unwrap();
    container.wait().await;
    assert!(matches!(container.open_exec(command("true")).await.err(), Some(RuntimeError::NotRunning)));
}

#[tokio::test]
async fn exec_gets_controlling_terminal_with_size() {
    let node = Node::new();
    let container = node.start("c", "exec sleep 1000").await;
    let size = |width, height| TerminalSize { width, height };
    // Only a process with a controlling terminal can open /dev/tty or receives SIGWINCH.
    let script = "stty size < /dev/tty; trap 'stty size; exit 4' WINCH; echo ready; while :; do sleep 0.01; done";
    let request = ExecRequest { tty: true, stdin: true, size: Some(size(100, 40)), ..command(script) };
    let mut session = container.open_exec(request).await.unwrap();
    assert!(session.stderr.is_none());
    let mut stdout = BufReader::new(session.stdout.take().unwrap()).lines();
    assert_eq!(stdout.next_line().await.unwrap().unwrap(), "40 100");
    assert_eq!(stdout.next_line().await.unwrap().unwrap(), "ready");
    session.control.resize(size(90, 30)).await.unwrap();
    assert_eq!(stdout.next_line().await.unwrap().unwrap(), "30 90");
    assert_eq!(stdout.next_line().await.unwrap(), None);
    assert_eq!(session.control.wait().await.code, 4);
}

#[tokio::test]
async fn a_command_ends_with_its_session_and_with_its_container() {
    let node = Node::new();
    let container = node.start("c", "exec sleep 1000").await;
    let begin = async || {
        // With job control, the shell gives each job its own process group.
        let mut session = container.open_exec(command("set -m; sleep 1000 & echo $! $$; wait")).await.unwrap();
        let mut stdout = BufReader::new(session.stdout.take().unwrap()).lines();
        let line = stdout.next_line().await.unwrap().unwrap();
        let pids: Vec<i32> = line.split(' ').map(|pid| pid.parse().unwrap()).collect();
        assert!(pids.iter().all(|pid| alive(*pid)));
        (session, pids)
    };
    let (session, pids) = begin().await;
    drop(session);
    for pid in pids {
        dies(pid).await;
    }
    let (session, pids) = begin().await;
    container.kill().await.unwrap();
    assert_eq!(session.control.wait().await.signal, Some(9));
    assert!(!pids.into_iter().any(alive));
}

#[tokio::test]
async fn attach_connects_to_main_process() {
    let node = Node::new();
    let script = "while read line; do echo \"got $line\"; done; echo over >&2; exit 6";
    let spec = ContainerSpec { stdin: true, stdin_once: true, ..node.spec("c", script) };
    let container = node.runtime.start(spec).await.unwrap();
    let mut listener = container.attach().await.unwrap();
    let mut session = container.attach().await.unwrap();
    let mut stdin = session.stdin.take().unwrap();
    stdin.write_all(b"one\ntwo\n").await.unwrap();
    stdin.shutdown().await.unwrap();
    for session in [&mut session, &mut listener] {
        assert_eq!(read_all(&mut session.stdout).await, "got one\ngot two\n");
        assert_eq!(read_all(&mut session.stderr).await, "over\n");
        assert_eq!(session.control.wait().await.code, 6);
    }
    assert_eq!(node.log("c", "stdout"), "got one\ngot two\n");
}

#[tokio::test]
async fn tty_container_survives_detach() {
    let node = Node::new();
    let script = "while read line; do stty size; done";
    let spec = ContainerSpec { stdin: true, tty: true, ..node.spec("c", script) };
    let container = node.runtime.start(spec).await.unwrap();
    for (width, expected) in [(70, "20 70"), (71, "20 71")] {
        let mut session = container.attach().await.unwrap();
        session.control.resize(TerminalSize { width, height: 20 }).await.unwrap();
        session.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        let mut stdout = BufReader::new(session.stdout.take().unwrap()).lines();
        while stdout.next_line().await.unwrap().expect("a size") != expected {}
    }
    container.signal(1).await.unwrap();
    assert_eq!(container.wait().await.signal, Some(1));
}

#[tokio::test]
async fn orphaned_execs_are_killed_by_next_agent() {
    let node = Node::new();
    let container = node.start("c", "exec sleep 1000").await;
    // Simulate a command left by a dead agent: an orphan with the container's environment.
    let orphan = std::process::Command::new("sh")
        .args(["-c", "setsid sleep 1000 > /dev/null 2>&1 & echo $!"])
        .env(procfs::CONTAINER_DIR_ENV, node.state_dir("c"))
        .output()
        .unwrap();
    let orphan = last_number(&String::from_utf8_lossy(&orphan.stdout));
    assert!(alive(orphan));
    let mut session = container.open_exec(command("echo begins; exec sleep 1000")).await.unwrap();
    let mut begins = [0; 7];
    tokio::io::AsyncReadExt::read_exact(session.stdout.as_mut().unwrap(), &mut begins).await.unwrap();
    let again = node.runtime.adopt(&node.state_dir("c")).await.unwrap().unwrap();
    dies(orphan).await;
    let (ours, theirs) = (session.control.wait(), again.wait());
    let neither = tokio::time::timeout(Duration::from_millis(100), futures::future::select(ours, theirs)).await;
    assert!(neither.is_err(), "what this agent runs goes on");
}

#[tokio::test]
async fn orphaned_exec_is_killed_even_with_cleared_environment() {
    let node = Node::new();
    let container = node.start("c", "exec sleep 1000").await;
    let noted = || {
        let files = std::fs::read_dir(node.state_dir("c")).unwrap().map(|file| file.unwrap().file_name());
        files.filter(|name| name.to_string_lossy().starts_with("session-")).count()
    };
    let session = container.open_exec(command("exit 4")).await.unwrap();
    assert_eq!((session.control.wait().await.code, noted()), (4, 0), "it has ended, and nothing is left of it");
    // Start the command as an agent would, then orphan it.
    let script = "\"$0\" shim-exec -- env -i sleep 1000 > /dev/null 2>&1 & echo $!";
    let orphan = std::process::Command::new("sh")
        .args(["-c", script, env!("CARGO_BIN_EXE_phalanx")])
        .env(procfs::CONTAINER_DIR_ENV, node.state_dir("c"))
        .output()
        .unwrap();
    let orphan = last_number(&String::from_utf8_lossy(&orphan.stdout));
    POLLER.until("it carries nothing", || procfs::arguments(orphan) == ["sleep", "1000"]).await;
    assert_eq!(noted(), 1);
    let again = node.runtime.adopt(&node.state_dir("c")).await.unwrap().unwrap();
    dies(orphan).await;
    assert!(again.pid() == container.pid() && alive(container.pid().unwrap() as i32), "the container runs on");
}
