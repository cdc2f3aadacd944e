//! Queries a cluster's API from the test process over a persistent connection. Spawning a process for each poll would
//! use more CPU than the requests, and starve the cluster under test.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use phalanx::kube::config::{KubeConfigOptions, Kubeconfig};
use phalanx::kube::{Client, Config};
use serde_json::Value;

/// The initial request timeout. It doubles until a server responds, because all servers may be slow.
const DEADLINE: Duration = Duration::from_secs(1);
const DEADLINE_MAX: Duration = Duration::from_secs(30);
/// The server may have closed the existing connection, so allow one retry.
const ATTEMPTS: usize = 2;

type Question = (String, Sender<Option<Value>>);

/// An API client with its own thread, which exits when the client is dropped.
pub struct Asker(Sender<Question>);

impl Asker {
    /// Creates a client for `kubeconfig`, which need not exist yet. If `network` is set, the client joins the network
    /// namespace of that pid.
    pub fn new(kubeconfig: PathBuf, network: Option<i32>) -> Self {
        let (questions, asked) = channel();
        std::thread::spawn(move || answer_all(&kubeconfig, network, &asked));
        Self(questions)
    }

    /// Lists all objects of a resource, in the default namespace if it is namespaced. Use `plural.group` outside the
    /// core group. Returns `None` if no server responds.
    pub fn list(&self, resource: &str) -> Option<Vec<Value>> {
        let path = match resource.split_once('.') {
            None if matches!(resource, "nodes" | "persistentvolumes") => format!("/api/v1/{resource}"),
            None => format!("/api/v1/namespaces/default/{resource}"),
            Some((plural, group)) => format!("/apis/{group}/v1/namespaces/default/{plural}"),
        };
        let (answer, answered) = channel();
        self.0.send((path, answer)).expect("its thread lives");
        match answered.recv().expect("an answer")?["items"].take() {
            Value::Array(items) => Some(items),
            _ => None,
        }
    }
}

fn answer_all(kubeconfig: &Path, network: Option<i32>, asked: &Receiver<Question>) {
    if let Some(pid) = network {
        let network = std::fs::File::open(format!("/proc/{pid}/ns/net")).expect("a process");
        // Affects only this thread.
        setns(network, CloneFlags::CLONE_NEWNET).expect("root");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (mut client, mut deadline) = (None, DEADLINE);
    for (path, answer) in asked {
        let found = runtime.block_on(async {
            for _ in 0..ATTEMPTS {
                if client.is_none() {
                    client = connect(kubeconfig).await;
                }
                let request = axum::http::Request::get(&path).body(Vec::new()).expect("a path");
                let asked = tokio::time::timeout(deadline, client.as_ref()?.request::<Value>(request));
                match asked.await {
                    Ok(Ok(found)) => {
                        deadline = DEADLINE;
                        return Some(found);
                    }
                    Ok(Err(_)) => {}
                    Err(_) => deadline = (deadline * 2).min(DEADLINE_MAX),
                }
                client = None;
            }
            None
        });
        // The caller may be gone.
        let _ = answer.send(found);
    }
}

/// Creates a client that never retries.
pub async fn connect(kubeconfig: &Path) -> Option<Client> {
    let kubeconfig = Kubeconfig::read_from(kubeconfig).ok()?;
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await.ok()?;
    config.default_retry = false;
    Client::try_from(config).ok()
}
