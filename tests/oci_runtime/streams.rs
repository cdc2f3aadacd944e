//! Exec and attach.
use std::time::SystemTime;

use phalanx_runtime::{ExecRequest, IdRange, Session, TerminalSize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

async fn idle(node: &Node) -> Arc<dyn Container> {
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    node.start(node.spec("p", "c", "sleep 1000")).await
}

fn sh(script: &str) -> Vec<String> {
    ["sh", "-c", script].map(String::from).to_vec()
}

/// Reads until the output contains `wanted`.
async fn until(session: &mut Session, wanted: &str) -> String {
    let mut said = String::new();
    let mut chunk = [0; 1024];
    while !said.contains(wanted) {
        let read = session.stdout.as_mut().unwrap().read(&mut chunk);
        let count = tokio::time::timeout(TIMEOUT, read).await.expect("output").unwrap();
        assert!(count > 0, "{wanted:?} was never said: {said:?}");
        said.push_str(&String::from_utf8_lossy(&chunk[..count]));
    }
    said
}

/// Waits until the log ends with `end`.
async fn logged(node: &Node, end: &str) {
    POLLER.until("the container goes on whoever leaves", || node.log("c", "stdout").ends_with(end)).await;
}

#[tokio::test]
async fn a_command_gives_its_output_and_exit_code() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let result = container.exec(&sh("echo $GREETING; hostname; echo oops >&2; exit 5"), TIMEOUT).await.unwrap();
    let mut lines: Vec<String> = String::from_utf8(result.output).unwrap().lines().map(str::to_owned).collect();
    lines.sort();
    assert_eq!((result.code, lines), (5, ["hello world", "oops", "p"].map(String::from).to_vec()));
    assert_eq!(container.exec(&sh("exit 127"), TIMEOUT).await.unwrap().code, 127);
    let missing = container.exec(&["no-such-program".into()], TIMEOUT).await.unwrap_err();
    assert!(matches!(&missing, RuntimeError::Start(why) if why.contains("executable file not found")), "{missing:?}");
    for (command, code) in [("no-such-program", 127), ("/etc/passwd", 126)] {
        let request = ExecRequest { command: vec![command.into()], ..ExecRequest::default() };
        let exit = container.open_exec(request).await.unwrap().control.wait().await;
        assert_eq!(exit.code, code, "as a shell says it: {exit:?}");
    }
    let late = container.exec(&sh("sleep 4321"), Duration::from_millis(500)).await;
    assert!(matches!(late, Err(RuntimeError::Timeout { .. })), "{late:?}");
    let mut left = true;
    while left {
        let ps = container.exec(&["ps".into()], TIMEOUT).await.unwrap();
        left = String::from_utf8_lossy(&ps.output).contains("sleep 4321");
    }
}

/// Runs a script to its end, and returns the words of its output.
async fn words(container: &dyn Container, script: &str, tty: bool) -> Vec<String> {
    let request = ExecRequest { command: sh(&format!("{script}; echo end")), tty, ..ExecRequest::default() };
    let mut session = container.open_exec(request).await.unwrap();
    let said = until(&mut session, "end").await;
    assert_eq!(session.control.wait().await.code, 0);
    said.split_whitespace().take_while(|word| *word != "end").map(str::to_owned).collect()
}

#[tokio::test]
async fn exec_inherits_only_its_standard_streams() {
    let Some(node) = node() else { return };
    let own_users = Some(IdRange { first: 300_000, count: 65_536 });
    for (pod, user_ids) in [("plain", None), ("mapped", own_users)] {
        node.runtime.create_sandbox(SandboxSpec { user_ids, ..node.pod(pod) }).await.unwrap();
        let container = node.start(ContainerSpec { stdin: true, ..node.spec(pod, pod, "sleep 1000") }).await;
        let mut others = vec![container.attach().await.unwrap()];
        for tty in [false, true] {
            let request = ExecRequest { command: sh("echo open; cat"), stdin: true, tty, size: None };
            let mut session = container.open_exec(request).await.unwrap();
            until(&mut session, "open").await;
            others.push(session);
        }

        for tty in [false, true] {
            // `ls` reads the directory through the fourth.
            assert_eq!(words(&*container, "ls /proc/self/fd | cat", tty).await, ["0", "1", "2", "3"], "{pod}, {tty}");
        }
    }
}

#[tokio::test]
async fn exec_inherits_no_settings_of_the_shim() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    // Without a shell, which would change its signals.
    let settings = async |process: &str| {
        let file = format!("/proc/{process}/status");
        let command = ["grep", "-E", "^(Umask|THP_enabled|SigBlk|Cap|NoNewPrivs|Seccomp)", &file].map(String::from);
        String::from_utf8(container.exec(&command, TIMEOUT).await.unwrap().output).unwrap()
    };
    let own = settings("self").await;
    assert!(own.contains("SigBlk:\t0000000000000000"), "{own}");
    assert_eq!(own, settings("1").await);
}

#[tokio::test]
async fn exec_changes_no_file() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let dirs = [node.pod("p").dir, node.spec("p", "c", "").dir];
    // A directory's time also shows a file that was created and removed again.
    let files = dirs.iter().flat_map(|dir| std::fs::read_dir(dir).unwrap()).map(|entry| entry.unwrap().path());
    let files: Vec<PathBuf> = files.filter(|path| path.is_file()).chain(dirs.clone()).collect();
    for file in &files {
        std::fs::File::open(file).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }

    for tty in [false, true] {
        assert_eq!(words(&*container, "echo ran", tty).await, ["ran"]);
    }
    container.exec(&["no-such-program".into()], TIMEOUT).await.unwrap_err();

    let is_changed = |file: &&PathBuf| file.metadata().unwrap().modified().unwrap() != SystemTime::UNIX_EPOCH;
    assert_eq!(files.iter().filter(is_changed).collect::<Vec<_>>(), Vec::<&PathBuf>::new());
}

#[tokio::test]
async fn exec_error_that_exceeds_a_pipe_is_reported() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let missing = container.exec(&["x".repeat(100_000)], TIMEOUT).await.unwrap_err();
    assert!(matches!(&missing, RuntimeError::Start(why) if why.starts_with("exec: \"xxx")), "{missing:?}");
}

#[tokio::test]
async fn exec_at_the_limit_of_processes_says_why_it_fails() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let mut spec = node.spec("p", "c", &format!("{} echo full; wait", "sleep 1000 &".repeat(9)));
    spec.isolation.as_mut().unwrap().resources.pids_max = Some(10);
    let container = node.start(spec).await;
    logged(&node, "full\n").await;

    let request = ExecRequest { command: sh("true"), ..ExecRequest::default() };
    let mut session = container.open_exec(request).await.unwrap();
    let mut said = String::new();
    session.stderr.take().unwrap().read_to_string(&mut said).await.unwrap();

    assert!(said.starts_with("phalanx: exec failed: "), "{said}");
    assert_eq!(session.control.wait().await.code, 128);
}

#[tokio::test]
async fn exec_gets_a_terminal_by_the_protocol_of_earlier_versions() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let file = node.pod("p").dir.join("shim.json");
    let record = std::fs::read_to_string(&file).unwrap();
    assert!(record.contains("takes_console"));
    std::fs::write(&file, record.replace("takes_console", "unknown")).unwrap();

    assert_eq!(words(&*container, "test -t 1 && echo $TERM", true).await, ["xterm"]);
}

#[tokio::test]
async fn exec_receives_stdin_and_eof() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let request = ExecRequest { command: sh("cat; echo done"), stdin: true, ..ExecRequest::default() };
    let mut session = container.open_exec(request).await.unwrap();
    session.stdin.as_mut().unwrap().write_all(b"words\n").await.unwrap();
    until(&mut session, "words\n").await;
    session.stdin = None;
    until(&mut session, "done\n").await;
    assert_eq!(session.control.wait().await.code, 0);
}

#[tokio::test]
async fn a_terminal_has_a_size_that_changes() {
    let Some(node) = node() else { return };
    let container = idle(&node).await;
    let request = ExecRequest {
        command: vec!["sh".into()],
        tty: true,
        stdin: true,
        size: Some(TerminalSize { width: 81, height: 25 }),
    };
    let mut session = container.open_exec(request).await.unwrap();
    let mut stdin = session.stdin.take().unwrap();
    stdin.write_all(b"stty size; tty\n").await.unwrap();
    let said = until(&mut session, "/dev/pts/").await;
    assert!(said.contains("25 81"), "{said}");
    session.control.resize(TerminalSize { width: 100, height: 40 }).await.unwrap();
    stdin.write_all(b"stty size; exit 9\n").await.unwrap();
    until(&mut session, "40 100").await;
    assert_eq!(session.control.wait().await.code, 9);
}

#[tokio::test]
async fn slow_attached_client_does_not_block_main_process() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let script =
        "while read word; do [ $word = flood ] && head -c 7000000 /dev/zero && echo; echo got $word; done; echo end";
    let spec = ContainerSpec { stdin: true, ..node.spec("p", "c", script) };
    let container = node.start(spec).await;
    let (mut active, stalled) = (container.attach().await.unwrap(), container.attach().await.unwrap());
    let mut stdin = active.stdin.take().unwrap();
    stdin.write_all(b"one\n").await.unwrap();
    until(&mut active, "got one\n").await;
    stdin.write_all(b"flood\n").await.unwrap();
    drop((active, stdin));
    // More output than a pipe holds, with no reader.
    logged(&node, "got flood\n").await;
    let lost = tokio::time::timeout(TIMEOUT, stalled.control.wait()).await.expect("the client is notified");
    assert!(lost.message.unwrap().contains("the output is incomplete"));
    drop(stalled);
    let again = container.attach().await.unwrap();
    again.stdin.unwrap().write_all(b"two\n").await.unwrap();
    logged(&node, "got two\n").await;
}

#[tokio::test]
async fn attached_client_that_reads_slowly_gets_all_output() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let spec = ContainerSpec { stdin: true, ..node.spec("p", "c", "read word; head -c 3000000 /dev/zero") };
    let container = node.start(spec).await;
    let mut session = container.attach().await.unwrap();
    session.stdin.as_mut().unwrap().write_all(b"go\n").await.unwrap();
    let (mut stdout, mut chunk, mut total) = (session.stdout.take().unwrap(), vec![0; 32 * 1024], 0);
    while let count @ 1.. = tokio::time::timeout(TIMEOUT, stdout.read(&mut chunk)).await.expect("output").unwrap() {
        total += count;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((total, session.control.wait().await.code), (3_000_000, 0));
}

#[tokio::test]
async fn the_main_process_may_have_a_terminal() {
    let Some(node) = node() else { return };
    node.runtime.create_sandbox(node.pod("p")).await.unwrap();
    let container = node
        .start(ContainerSpec { tty: true, stdin: true, ..node.spec("p", "c", "tty; read word; echo [$word]; exit 4") })
        .await;
    let mut session = container.attach().await.unwrap();
    session.stdin.as_mut().unwrap().write_all(b"hello\n").await.unwrap();
    until(&mut session, "[hello]").await;
    assert_eq!(container.wait().await.code, 4);
    assert!(node.log("c", "stdout").contains("/dev/"), "{}", node.log("c", "stdout"));
}

#[tokio::test]
async fn any_user_can_open_standard_streams_by_path() {
    let Some(node) = node() else { return };
    let own_users = Some(IdRange { first: 300_000, count: 65_536 });
    for (number, (uid, user_ids)) in [(1000, None), (0, own_users), (1000, own_users)].into_iter().enumerate() {
        for tty in [false, true] {
            let pod = format!("p{number}-{tty}");
            node.runtime.create_sandbox(SandboxSpec { user_ids, ..node.pod(&pod) }).await.unwrap();
            let script = "echo out > /dev/stdout && echo err > /dev/stderr && sleep 1000";
            let mut spec = ContainerSpec { tty, ..node.spec(&pod, &pod, script) };
            spec.isolation.as_mut().unwrap().user.uid = Some(uid);
            let container = node.start(spec).await;
            let said =
                container.exec(&sh("echo more > /dev/stdout && echo told > /proc/1/fd/1"), TIMEOUT).await.unwrap();
            assert_eq!((said.code, &said.output[..]), (0, &b"more\n"[..]), "{pod}");
            let began = Instant::now();
            let log = || node.log(&pod, "stdout") + &node.log(&pod, "stderr");
            while !["out", "err", "told"].iter().all(|word| log().lines().any(|line| line.trim_end() == *word)) {
                assert!(began.elapsed() < TIMEOUT, "{pod}: {}", log());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
}
