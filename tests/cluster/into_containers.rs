//! Tests exec, attach, cp, port-forward, run and debug on a real cluster, with both kubectl and `phalanx`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use phalanx::k8s_openapi::api::core::v1::Pod;
use phalanx::kube;
use phalanx::kube::config::{KubeConfigOptions, Kubeconfig};
use phalanx_runtime::{TerminalSize, terminal};
use phalanx_test_support::skip;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cluster::support::{Cluster, PHALANX, text};

/// Far more than all buffers on the path can hold.
const MUCH_BYTES: usize = 50 * 1000 * 1000;
/// Environment variables that make kubectl use the protocols of its older versions.
const OLD_PROTOCOLS: [(&str, &str); 2] =
    [("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", "false"), ("KUBECTL_PORT_FORWARD_WEBSOCKETS", "false")];

/// A client of one cluster.
struct Client {
    program: &'static str,
    flags: Vec<String>,
    env: Vec<(&'static str, &'static str)>,
}

impl Client {
    fn phalanx(cluster: &Cluster) -> Self {
        let flags = vec!["--dir".to_owned(), cluster.dir().display().to_string()];
        Client { program: PHALANX, flags, env: Vec::new() }
    }

    /// Returns `None` and logs a skip if kubectl is missing. Panics instead if `PHALANX_REQUIRE_ALL=1`.
    fn kubectl(cluster: &Cluster) -> Option<Self> {
        let found = Command::new("kubectl").args(["version", "--client"]).output();
        if found.is_ok_and(|output| output.status.success()) {
            let file = |name: &str| cluster.dir().join(name).display().to_string();
            let flags = vec!["--kubeconfig".to_owned(), file("kubeconfig"), "--cache-dir".to_owned(), file("cache")];
            return Some(Client { program: "kubectl", flags, env: Vec::new() });
        }
        skip("kubectl on the PATH");
        None
    }

    /// Builds a command from `line`, split at spaces. A non-empty `script` is passed as a single argument after `--`.
    fn command(&self, line: &str, script: &str) -> Command {
        let mut command = Command::new(self.program);
        command.args(&self.flags).args(line.split_whitespace()).envs(self.env.iter().copied());
        if !script.is_empty() {
            command.args(["--", "sh", "-c", script]);
        }
        command
    }

    fn run(&self, line: &str, script: &str) -> Output {
        self.command(line, script).stdin(Stdio::null()).output().expect("run")
    }

    fn must(&self, line: &str, script: &str) -> String {
        let output = self.run(line, script);
        assert!(output.status.success(), "{} {line}: {}", self.program, String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn with_input(&self, line: &str, script: &str, input: Vec<u8>) -> Output {
        let mut command = self.command(line, script);
        let mut child =
            Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run"));
        let mut stdin = child.0.stdin.take().expect("piped");
        let writer = std::thread::spawn(move || stdin.write_all(&input));
        let mut stderr = child.0.stderr.take().expect("piped");
        let complaints = std::thread::spawn(move || {
            let mut text = Vec::new();
            stderr.read_to_end(&mut text).map(|_| text)
        });
        let mut stdout = Vec::new();
        child.0.stdout.take().expect("piped").read_to_end(&mut stdout).expect("read");
        let status = child.0.wait().expect("ended");
        // The command may exit before it has read all input.
        let _ = writer.join().expect("no panic");
        Output { status, stdout, stderr: complaints.join().expect("no panic").expect("read") }
    }
}

/// A process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a cluster with one server and one agent that runs a pod.
fn with_pod() -> Cluster {
    let cluster = Cluster::with_nodes(2, 1);
    let spec = json!({
        "runtimeClassName": "process",
        "terminationGracePeriodSeconds": 1,
        "nodeSelector": {"kubernetes.io/hostname": "n2"},
        // Keep the pod if its node is briefly declared lost on a busy machine.
        "tolerations": [{"operator": "Exists"}],
        "containers": [
            {"name": "side", "image": "x", "command": ["sleep", "1000"]},
            {"name": "main", "image": "x", "stdin": true, "command": ["sh", "-c", "while read line; do echo \"got $line\"; done"]},
        ],
    });
    let annotations = json!({"kubectl.kubernetes.io/default-container": "main"});
    let metadata = json!({"name": "web", "annotations": annotations});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}).to_string());
    cluster.settled(1);
    cluster
}

fn exit_codes_and_streams(client: &Client) {
    assert_eq!(client.run("exec web", "exit 7").status.code(), Some(7));
    assert_eq!(client.must("exec web", "echo $HOSTNAME; echo no >&2"), "web\n");
    let missing = client.run("exec web -- no-such-program", "");
    let said = String::from_utf8_lossy(&missing.stderr).into_owned();
    assert!(!missing.status.success() && said.contains("executable file not found in $PATH"), "{said}");
    let echoed = client.with_input("exec -i web", "cat; echo over; exit 5", b"x\n".to_vec());
    assert_eq!((echoed.status.code(), echoed.stdout), (Some(5), b"x\nover\n".to_vec()));
}

fn much_both_ways(client: &Client) {
    // Generate four bytes at a time: byte by byte takes seconds in a debug build.
    let mut much = vec![0_u8; MUCH_BYTES];
    for (number, four) in (0_u32..).zip(much.as_chunks_mut::<4>().0) {
        *four = number.wrapping_mul(2_654_435_761).to_le_bytes();
    }
    let echoed = client.with_input("exec -i web -- cat", "", much.clone());
    assert!(echoed.status.success(), "{}", String::from_utf8_lossy(&echoed.stderr));
    assert!(echoed.stdout == much, "{} of {MUCH_BYTES} bytes came back", echoed.stdout.len());
}

fn a_terminal(client: &Client) {
    let (mut master, process) = terminal::open(Some(TerminalSize { width: 97, height: 31 })).expect("a terminal");
    // On a busy machine, the terminal size may arrive after the command has started.
    let script = "n=0; until stty size | grep '31 97' || [ $((n += 1)) = 600 ]; do sleep 0.1; done; exit 3";
    let mut command = client.command("exec -it web", script);
    command.stdin(process.try_clone().expect("cloned")).stdout(process.try_clone().expect("cloned")).stderr(process);
    let mut child = Running(command.spawn().expect("run"));
    drop(command);
    let status = child.0.wait().expect("ended");
    // Read the output in chunks. The read fails once the other end is closed.
    let mut said = Vec::new();
    let _ = master.read_to_end(&mut said);
    let said = String::from_utf8_lossy(&said).into_owned();
    assert!(said.contains("31 97"), "{said}");
    assert_eq!(status.code(), Some(3), "{said}");
}

fn copies(client: &Client, cluster: &Cluster) {
    let here = cluster.dir().join("copies");
    std::fs::create_dir_all(here.join("folder/below")).expect("made");
    let much = vec![7; 1_000_000];
    std::fs::write(here.join("folder/below/file"), &much).expect("written");
    let there = here.join("there");
    std::fs::create_dir_all(&there).expect("made");
    client.must(&format!("cp {} web:{}", here.join("folder").display(), there.display()), "");
    assert!(std::fs::read(there.join("folder/below/file")).expect("copied") == much);
    client.must(&format!("cp web:{} {}", there.join("folder").display(), here.join("back").display()), "");
    assert!(std::fs::read(here.join("back/below/file")).expect("copied") == much);
    std::fs::remove_dir_all(here).expect("removed");
}

/// Starts an echo server at the pod's address. Containers of the `process` runtime share the test's network.
fn echo(cluster: &Cluster) -> SocketAddr {
    let pods = cluster.listed("pods");
    let pod = pods.iter().find(|pod| pod["metadata"]["name"] == "web").expect("there");
    let listener = TcpListener::bind((text(&pod["status"]["podIP"]).as_str(), 0)).expect("its address");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for connection in listener.incoming().flatten() {
            std::thread::spawn(move || std::io::copy(&mut &connection, &mut &connection));
        }
    });
    address
}

fn forwarded_ports(client: &Client, echo: SocketAddr) {
    let mut command = client.command(&format!("port-forward web :{} :1", echo.port()), "");
    let mut child = Running(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("run"));
    let mut said = BufReader::new(child.0.stdout.take().expect("piped")).lines().map_while(Result::ok);
    let mut local = |remote: u16| -> SocketAddr {
        let wanted = format!("-> {remote}");
        let line = said.find(|line| line.contains("127.0.0.1") && line.ends_with(&wanted)).expect("forwards");
        line.split_whitespace().find_map(|word| word.parse().ok()).expect("an address")
    };
    let (echoing, _closed) = (local(echo.port()), local(1));
    let clients: Vec<_> = (0..8_u8)
        .map(|number| {
            std::thread::spawn(move || {
                let mut connection = TcpStream::connect(echoing).expect("listens");
                let sent = vec![number; 3_000_000];
                let (mut speaker, said) = (connection.try_clone().expect("cloned"), sent.clone());
                let speaking = std::thread::spawn(move || {
                    speaker.write_all(&said).expect("sent");
                    // The echo server closes the connection after it reads EOF.
                    speaker.shutdown(Shutdown::Write).expect("half closed");
                });
                let mut heard = Vec::new();
                connection.read_to_end(&mut heard).expect("heard");
                assert!(heard == sent, "{} bytes came back", heard.len());
                speaking.join().expect("spoken");
            })
        })
        .collect();
    clients.into_iter().for_each(|client| client.join().expect("echoed"));
}

/// Uses the older protocol, as client libraries in other languages do.
async fn a_library_forwards_a_port(cluster: &Cluster, echo: SocketAddr) {
    // Fails if another test has already installed the provider.
    let _ = phalanx_sys::tls::provider().install_default();
    let file = Kubeconfig::read_from(cluster.dir().join("kubeconfig")).expect("a kubeconfig");
    let config = kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await.expect("usable");
    let pods: kube::Api<Pod> = kube::Api::default_namespaced(kube::Client::try_from(config).expect("a client"));
    let mut forwarder = pods.portforward("web", &[echo.port(), 1]).await.expect("forwards");
    let mut connection = forwarder.take_stream(echo.port()).expect("its stream");
    connection.write_all(b"hello").await.expect("sent");
    let mut heard = [0; 5];
    connection.read_exact(&mut heard).await.expect("heard");
    assert_eq!(&heard, b"hello");
    let refusal = forwarder.take_error(1).expect("its errors").await.expect("refused");
    assert!(refusal.contains("error forwarding port 1"), "{refusal}");
}

fn attached(client: &Client) {
    let mut command = client.command("attach -i web -c main", "");
    let mut child =
        Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("run"));
    child.0.stdin.as_mut().expect("piped").write_all(b"this\n").expect("written");
    let mut said = BufReader::new(child.0.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert!(said.any(|line| line == "got this"));
    drop(child.0.stdin.take());
    assert!(child.0.wait().expect("ended").success(), "the session ends with its input");
}

/// Kills the client of a command, which must get EOF and go on, or a hangup if it has a terminal.
fn a_command_outlives_its_client(client: &Client, cluster: &Cluster) {
    static BEGUN: AtomicU32 = AtomicU32::new(0);
    for tty in [false, true] {
        let file = cluster.dir().join(format!("outlives-{}", BEGUN.fetch_add(1, Ordering::Relaxed)));
        let (began, path) = (file.with_extension("began"), file.display());
        let (_master, process) = terminal::open(Some(TerminalSize { width: 80, height: 25 })).expect("a terminal");
        let (line, script, stdin) = match tty {
            // More output than a pipe holds, after the client is gone.
            false => (
                "exec -i web",
                format!("touch {path}.began; cat && head -c 300000 /dev/zero && touch {path}"),
                Stdio::piped(),
            ),
            true => (
                "exec -it web",
                format!("trap 'touch {path}; exit' HUP; touch {path}.began; sleep 1000 & wait"),
                Stdio::from(process.try_clone().expect("cloned")),
            ),
        };
        let child = Running(client.command(line, &script).stdin(stdin).stdout(process).spawn().expect("run"));
        cluster.wait_for("the command runs", || began.exists());
        drop(child);
        cluster.wait_for("the command goes on without its client", || file.exists());
    }
}

fn a_stalled_reader_stalls_itself(client: &Client) {
    let mut command = client.command("exec web -- cat /dev/zero", "");
    let mut stalled = Running(command.stdout(Stdio::piped()).spawn().expect("run"));
    // Read the start of the output, then stop reading.
    stalled.0.stdout.as_mut().expect("piped").read_exact(&mut [0; 100_000]).expect("zeros");
    assert_eq!(client.must("exec web -- echo free", ""), "free\n");
}

/// Runs a failing command in a new pod. Its output must appear exactly once, and the client must exit with its exit
/// code.
fn runs_once(client: &Client) {
    let overrides = r#"--overrides={"spec":{"runtimeClassName":"process","tolerations":[{"operator":"Exists"}]}}"#;
    let line = format!("run once -i --rm --quiet --restart=Never --image=x {overrides} --command");
    let once = client.with_input(&line, "cat; echo over; sleep 1; exit 3", b"hello\n".to_vec());
    let said = String::from_utf8_lossy(&once.stdout).into_owned();
    let complaints = String::from_utf8_lossy(&once.stderr);
    assert!(said.contains("hello\nover\n") && said.matches("over").count() == 1, "{said}{complaints}");
    assert_eq!(once.status.code(), Some(3), "{said}{complaints}");
}

/// Adds a debug container to the running pod, and a second one after the first has exited.
fn looks_beside(client: &Client) {
    for name in ["look", "again"] {
        let line = format!("debug web -i --image x -c {name}");
        let beside = client.with_input(&line, "cat; echo over; sleep 1", b"hello\n".to_vec());
        let said = String::from_utf8_lossy(&beside.stdout).into_owned();
        assert!(said.contains("hello\nover\n"), "{name}: {said}{}", String::from_utf8_lossy(&beside.stderr));
    }
}

/// Attaches to a container until it exits. The client must exit with the container's exit code.
fn ends_alike(client: &Client, cluster: &Cluster) {
    let end = cluster.dir().join("end");
    let script = format!("until [ -e {} ]; do echo waits; sleep 0.1; done; exit 4", end.display());
    client.must("debug web --image x -c ends", &script);
    cluster.wait_for("the container runs", || client.run("logs web -c ends", "").stdout.starts_with(b"waits"));
    let mut command = client.command("attach web -c ends", "");
    let mut child = Running(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("run"));
    let mut said = BufReader::new(child.0.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert!(said.any(|line| line == "waits"), "it is attached");
    std::fs::write(&end, "").expect("written");
    assert_eq!(child.0.wait().expect("ended").code(), Some(4));
}

#[test]
fn kubectl_exec_attach_and_port_forward_work() {
    let cluster = &with_pod();
    let Some(kubectl) = Client::kubectl(cluster) else { return };
    let older = Client { program: kubectl.program, flags: kubectl.flags.clone(), env: OLD_PROTOCOLS.to_vec() };
    let echo = echo(cluster);
    // The checks are independent and mostly wait, so run them in parallel.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            a_terminal(&kubectl);
            exit_codes_and_streams(&kubectl);
            attached(&kubectl);
            copies(&kubectl, cluster);
            a_stalled_reader_stalls_itself(&kubectl);
        });
        scope.spawn(|| {
            much_both_ways(&kubectl);
            forwarded_ports(&kubectl, echo);
        });
        scope.spawn(|| {
            a_terminal(&older);
            exit_codes_and_streams(&older);
            forwarded_ports(&older, echo);
        });
        for client in [&kubectl, &older] {
            scope.spawn(move || a_command_outlives_its_client(client, cluster));
        }
        scope.spawn(|| runs_once(&kubectl));
    });
    cluster.settled(1);
}

#[test]
fn phalanx_exec_attach_and_port_forward_work() {
    let cluster = &with_pod();
    let phalanx = Client::phalanx(cluster);
    let echo = echo(cluster);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            a_terminal(&phalanx);
            exit_codes_and_streams(&phalanx);
            attached(&phalanx);
            copies(&phalanx, cluster);
        });
        scope.spawn(|| {
            much_both_ways(&phalanx);
            forwarded_ports(&phalanx, echo);
        });
        scope.spawn(|| a_command_outlives_its_client(&phalanx, cluster));
        scope.spawn(|| {
            looks_beside(&phalanx);
            ends_alike(&phalanx, cluster);
        });
        scope.spawn(|| runs_once(&phalanx));
        scope.spawn(|| {
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            runtime.block_on(a_library_forwards_a_port(cluster, echo));
        });
    });
    let unknown: PathBuf = cluster.dir().join("nowhere");
    let refused = phalanx.run(&format!("cp web:{} {}", unknown.display(), unknown.display()), "");
    assert!(!refused.status.success() && !unknown.exists());
}
