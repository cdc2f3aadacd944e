//! The local control socket of a member: one JSON line asks, one JSON line answers.
//!
//! A member has a second to say anything at all, however long its work may take. For work that takes longer a second question, asked beside the
//! first, tells whether the member still lives.
//!
//! It works when the network does not (a partition is healed through it), and whoever may open the node's directory may
//! use it: the socket is readable and writable by its owner only. Must never block the member. Served by `cluster`,
//! called by the commands that run a local cluster.

pub(crate) mod handler;
pub mod status;

use std::future::Future;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use phalanx_sys::{AS_ITS_USER, seconds};
use rustix::fs::{Mode, fchmod};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::layout::NodeDir;
use phalanx_node::ShutdownGrace;
use phalanx_security::TokenRole;

/// Longest line, in bytes.
const LINE_BYTES_MAX: u64 = 1024 * 1024;
/// Callers served at once; more wait in the socket's own queue.
const CALLERS_MAX: usize = 32;
/// How many may wait there. The kernel has a lower limit of its own (`net.core.somaxconn`).
const WAITING_MAX: i32 = i32::MAX;
/// A caller that says nothing is dropped after this time.
const IDLE: Duration = Duration::from_secs(30);
/// A member that lives answers a question about itself within this: nobody waits longer for one that is frozen or hangs.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(1);
/// What has to be agreed on with others, or signed, must be done within this, while the member goes on answering.
const WORK_DEADLINE: Duration = Duration::from_secs(60);
/// A large store on a slow disk takes its time.
const BACKUP_DEADLINE: Duration = Duration::from_secs(900);

/// What can be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
pub enum AdminRequest {
    /// Who are you?
    Status,
    /// The same, of whoever leads: it may have joined from elsewhere, and only it keeps leases.
    Leader,
    /// The supervision tree.
    Tree,
    /// Credentials of the cluster's administrator, from a server.
    Kubeconfig,
    /// Stop in order; with `pods`, stop what the node runs, too.
    Stop {
        /// Else containers go on running and are adopted at the next start.
        pods: bool,
        /// It stops with all others, and is back with them: until that is overdue, its pods are not replaced. Earlier versions do not say it.
        #[serde(default)]
        returns: bool,
    },
    /// The node is about to stop with what it runs: have all its pods end, each within its own grace. Answers at once who has not ended yet, and is
    /// asked again until nobody is left. That is answered when the control plane knows it, or half a second later.
    Halt {
        /// Without any grace.
        at_once: bool,
    },
    /// The machine is about to end: end its pods in order, and take no more.
    Shutdown {
        /// How long they have.
        grace: ShutdownGrace,
    },
    /// Make a join token.
    Token {
        /// What for.
        role: TokenRole,
        /// For how long, in seconds.
        ttl_s: u64,
    },
    /// Let a server vote, or follow without a vote.
    Vote {
        /// Its name.
        name: String,
        /// Whether it is to vote.
        votes: bool,
    },
    /// Write all that the cluster knows to a file in the server's directory.
    Backup,
    /// Say what is encrypted, and with which key.
    Encryption {
        /// Remove before what no key opens any more.
        forget: bool,
    },
    /// Go one step further towards another authority of the cluster at once, and say how far that is.
    ReplaceAuthority {
        /// Begin, with a root that is made now.
        anew: bool,
        /// Leave out members that are lost.
        without_lost: bool,
    },
    /// Have another key sign the tokens of service accounts.
    ReplaceTokenKey {
        /// For how many seconds the earlier ones are still believed; 0: not any more.
        keep_s: u32,
        /// Do it although members are lost.
        without_lost: bool,
    },
    /// Take a member out of the cluster for good.
    RemoveMember {
        /// Its name.
        name: String,
        /// Also if it lives.
        force: bool,
    },
    /// Cut the node off from all others.
    Partition,
    /// Delay everything that the node sends, in milliseconds.
    Delay {
        /// By how much.
        ms: u64,
    },
    /// The disk of the server's store counts as full.
    FillDisk,
    /// End every partition and delay, and give the disk its room back.
    Heal,
    /// Kill what runs of a pod, as a crash would. Answers with the names of those containers: none where the node does not run the pod.
    Crash {
        /// Of the pod.
        namespace: String,
        /// Its name.
        pod: String,
        /// Only this container.
        container: Option<String>,
    },
    /// Kill one actor of the node's supervision tree, as a panic would.
    CrashActor {
        /// Its path in the tree.
        path: String,
    },
}

impl AdminRequest {
    /// How long it may take to do it; `None` for what takes no time by itself.
    fn work(&self) -> Option<Duration> {
        match self {
            Self::Shutdown { grace } => Some(WORK_DEADLINE + seconds(grace.total_s)),
            Self::Backup => Some(BACKUP_DEADLINE),
            Self::Token { .. }
            | Self::Kubeconfig
            | Self::RemoveMember { .. }
            | Self::Vote { .. }
            | Self::Encryption { .. }
            | Self::ReplaceAuthority { .. }
            | Self::ReplaceTokenKey { .. } => Some(WORK_DEADLINE),
            _ => None,
        }
    }
}

/// What is answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdminResponse {
    /// Done, with what was asked for.
    Ok(Value),
    /// Not done: one line for people.
    Error(String),
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// Nobody serves the socket.
    #[error("no node runs in {}; {}", dir.display(), remedy(dir))]
    NotRunning {
        /// The node's directory.
        dir: PathBuf,
    },
    /// It hung up, or said nonsense, or said nothing.
    #[error("the node in {} did not answer: {why}", dir.display())]
    NoAnswer {
        /// The node's directory.
        dir: PathBuf,
        /// What happened.
        why: String,
    },
    /// It said no, or is another user's.
    #[error("{0}")]
    Refused(String),
}

/// How a node is started that does not run.
fn remedy(dir: &Path) -> String {
    match NodeDir(dir.into()).known_alone() {
        Some(node) => format!("`{}` starts it", node.command(dir)),
        None => "start it, or its whole cluster with `phalanx up`".into(),
    }
}

/// What is said of a request that cannot be read.
const INVALID: &str = "the request is not valid: ";
/// The same of a request that only later versions have, as all versions say it. They go on with all that they know.
const UNKNOWN: &str = "the request is not valid: unknown variant";

/// Opens the socket of a node's directory. A socket file left by a process that died is replaced.
pub fn listen(dir: &NodeDir) -> io::Result<UnixListener> {
    listen_at(&dir.admin_socket())
}

/// The same for another socket that only the owner of this process may use.
pub(super) fn listen_at(path: &Path) -> io::Result<UnixListener> {
    match std::fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let (_open, short) = short_path(path)?;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    // Linux makes the file with the socket's own mode, so at no moment may others open it.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(&short)?)?;
    net::listen(&socket, WAITING_MAX)?;
    UnixListener::from_std(socket.into())
}

/// Serves the socket until the future is dropped.
pub async fn serve<F, Fut>(listener: UnixListener, handler: F)
where
    F: Fn(AdminRequest) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = AdminResponse> + Send + 'static,
{
    Server::new(listener, handler).run().await;
}

/// The socket and the requests in progress. Both survive a restart of the accept loop.
pub(crate) struct Server<F> {
    listener: UnixListener,
    handler: Arc<F>,
    callers: Arc<Semaphore>,
    requests: Mutex<JoinSet<()>>,
}

impl<F, Fut> Server<F>
where
    F: Fn(AdminRequest) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = AdminResponse> + Send + 'static,
{
    pub(crate) fn new(listener: UnixListener, handler: F) -> Arc<Self> {
        let callers = Arc::new(Semaphore::new(CALLERS_MAX));
        Arc::new(Self { listener, handler: Arc::new(handler), callers, requests: Mutex::default() })
    }

    /// Runs the accept loop.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let Ok(permit) = self.callers.clone().acquire_owned().await else { return };
            let stream = match self.listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Most likely out of file descriptors, which is temporary.
                    tracing::warn!(%error, "the admin socket cannot accept");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let (handler, mut requests) = (self.handler.clone(), self.requests.lock());
            while requests.try_join_next().is_some() {}
            requests.spawn(async move {
                let _permit = permit;
                if let Err(error) = answer(stream, handler.as_ref()).await {
                    tracing::debug!(%error, "a caller of the admin socket went away");
                }
            });
        }
    }
}

async fn answer<F, Fut>(stream: UnixStream, handler: &F) -> io::Result<()>
where
    F: Fn(AdminRequest) -> Fut,
    Fut: Future<Output = AdminResponse>,
{
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut reader = BufReader::new(read.take(LINE_BYTES_MAX));
    tokio::time::timeout(IDLE, reader.read_line(&mut line)).await.map_err(|_| io::ErrorKind::TimedOut)??;
    let response = match serde_json::from_str(&line) {
        Ok(request) => handler(request).await,
        Err(error) => AdminResponse::Error(format!("{INVALID}{error}")),
    };
    let mut text = serde_json::to_vec(&response).map_err(io::Error::other)?;
    text.push(b'\n');
    write.write_all(&text).await
}

/// Asks the member that runs in `dir`. One that is frozen or hangs is given up after [`ANSWER_DEADLINE`], also while it is at
/// something that may take longer.
pub async fn call(dir: &NodeDir, request: &AdminRequest) -> Result<Value, AdminError> {
    match request.work() {
        None => exchange(dir, request, ANSWER_DEADLINE).await,
        Some(deadline) => tokio::select! {
            done = exchange(dir, request, deadline) => done,
            silent = silence(dir) => Err(silent),
        },
    }
}

/// Asks that one of several members which answers first, and the next when it cannot do it: one that is frozen holds up nobody. Who holds no lease
/// may be cut off: it would wait for a majority, and say that there is none. It is asked last, and not at all where another one has refused.
pub async fn call_any(dirs: Vec<NodeDir>, request: &AdminRequest) -> Result<Value, AdminError> {
    let alive = dirs.into_iter().map(|dir| async move {
        let answer = call(&dir, &AdminRequest::Status).await;
        (dir, answer)
    });
    let mut alive: FuturesUnordered<_> = alive.collect();
    let (mut fenced, mut why) = (Vec::new(), None);
    while let Some((dir, answer)) = alive.next().await {
        let done = match answer {
            Ok(status) if status["fenced"] == true => {
                fenced.push(dir);
                continue;
            }
            Ok(_) => call(&dir, request).await,
            Err(error) => Err(error),
        };
        match done {
            Ok(value) => return Ok(value),
            Err(error) => why = telling(why, error),
        }
    }
    if matches!(why, Some(AdminError::Refused(_))) {
        fenced.clear();
    }
    for dir in fenced {
        match call(&dir, request).await {
            Ok(value) => return Ok(value),
            Err(error) => why = telling(why, error),
        }
    }
    Err(why.unwrap_or_else(|| AdminError::Refused("the cluster has no server".into())))
}

/// Of two failures the one to tell: what a member says tells more than the silence of another.
fn telling(known: Option<AdminError>, error: AdminError) -> Option<AdminError> {
    match known {
        Some(AdminError::Refused(_)) => known,
        _ => Some(error),
    }
}

/// Resolves when the member that runs in `dir` answers no more.
async fn silence(dir: &NodeDir) -> AdminError {
    loop {
        match exchange(dir, &AdminRequest::Status, ANSWER_DEADLINE).await {
            Ok(_) => tokio::time::sleep(ANSWER_DEADLINE).await,
            Err(silent @ AdminError::NoAnswer { .. }) => return silent,
            // It ends. What it was asked before ends with it, and tells how.
            Err(_) => return std::future::pending().await,
        }
    }
}

async fn exchange(dir: &NodeDir, request: &AdminRequest, deadline: Duration) -> Result<Value, AdminError> {
    let no_answer = |why: String| AdminError::NoAnswer { dir: dir.0.clone(), why };
    let not_running = |e: io::Error| match e.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory | io::ErrorKind::ConnectionRefused => {
            AdminError::NotRunning { dir: dir.0.clone() }
        }
        io::ErrorKind::PermissionDenied => AdminError::Refused(format!(
            "the node in {} is another user's, and you may not ask it; {AS_ITS_USER}",
            dir.0.display()
        )),
        _ => no_answer(e.to_string()),
    };
    let (_open, short) = short_path(&dir.admin_socket()).map_err(not_running)?;
    let exchange = async {
        let stream = UnixStream::connect(short).await.map_err(not_running)?;
        let (read, mut write) = stream.into_split();
        let mut line = String::new();
        let exchanged = async {
            let mut text = serde_json::to_vec(request).map_err(io::Error::other)?;
            text.push(b'\n');
            write.write_all(&text).await?;
            BufReader::new(read.take(LINE_BYTES_MAX)).read_line(&mut line).await
        };
        exchanged.await.map_err(|e| no_answer(e.to_string()))?;
        Ok(line)
    };
    let line = tokio::time::timeout(deadline, exchange)
        .await
        .map_err(|_| no_answer(format!("nothing within {} s; it is frozen, or hangs", deadline.as_secs())))??;
    match serde_json::from_str(&line) {
        Ok(AdminResponse::Ok(value)) => Ok(value),
        Ok(AdminResponse::Error(message)) if message.starts_with(UNKNOWN) => Err(AdminError::Refused(format!(
            "the node in {} runs an earlier version, which does not know this command: put the new program in its place, and start it again",
            dir.0.display()
        ))),
        Ok(AdminResponse::Error(message)) => Err(AdminError::Refused(message)),
        Err(_) if line.is_empty() => Err(no_answer("it hung up".into())),
        Err(error) => Err(no_answer(error.to_string())),
    }
}

/// A socket's path may have 107 bytes (unix(7)); a cluster's directory may be deeper. So the directory is opened and the
/// socket is named through `/proc/self/fd`, for as long as the returned file lives.
pub(super) fn short_path(path: &Path) -> io::Result<(std::fs::File, PathBuf)> {
    let dir = std::fs::File::open(path.parent().unwrap_or(Path::new(".")))?;
    let name = path.file_name().unwrap_or_default();
    let short = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((dir, short))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    fn deep() -> (tempfile::TempDir, NodeDir) {
        let root = tempfile::tempdir().expect("tempdir");
        let dir = root.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&dir).expect("mkdir");
        (root, NodeDir(dir))
    }

    #[tokio::test]
    async fn a_socket_in_a_deep_directory_answers_and_refuses() {
        let (_root, dir) = deep();
        let server = tokio::spawn(serve(listen(&dir).expect("listen"), |request| async move {
            match request {
                AdminRequest::Status => AdminResponse::Ok(json!({"node": "n1"})),
                _ => AdminResponse::Error("not now".into()),
            }
        }));
        assert_eq!(call(&dir, &AdminRequest::Status).await.expect("answer"), json!({"node": "n1"}));
        let error = call(&dir, &AdminRequest::Heal).await.expect_err("refused");
        assert_eq!(error.to_string(), "not now");
        server.abort();
        let _ = server.await;
        let error = call(&dir, &AdminRequest::Status).await.expect_err("gone");
        assert!(matches!(error, AdminError::NotRunning { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_node_that_does_not_know_a_command_yet_is_named() {
        let (_root, dir) = deep();
        let listener = listen(&dir).expect("listen");
        // As every version reads what it is asked.
        let unknown = serde_json::from_value::<AdminRequest>(json!({"op": "dance"})).expect_err("unknown");
        let said = serde_json::to_string(&AdminResponse::Error(format!("{INVALID}{unknown}"))).expect("JSON");
        let (asked, answered) = tokio::join!(call(&dir, &AdminRequest::Heal), async {
            let (stream, _) = listener.accept().await?;
            let (read, mut write) = stream.into_split();
            BufReader::new(read).read_line(&mut String::new()).await?;
            write.write_all(format!("{said}\n").as_bytes()).await
        });
        answered.expect("answered");
        let error = asked.expect_err("refused").to_string();
        assert!(error.contains("runs an earlier version") && !error.contains("variant"), "{error}");
    }

    #[tokio::test]
    async fn a_socket_is_at_no_moment_open_to_others() {
        let (_root, dir) = deep();
        let (path, is_over) = (dir.admin_socket(), AtomicBool::new(false));
        let (made, seen) = std::thread::scope(|scope| {
            let looks = scope.spawn(|| {
                let mut seen = 0;
                while !is_over.load(Ordering::Relaxed) {
                    seen |= std::fs::metadata(&path).map_or(0, |found| found.mode() & 0o777);
                }
                seen
            });
            let made = (0..500).try_for_each(|_| listen(&dir).map(drop));
            is_over.store(true, Ordering::Relaxed);
            (made, looks.join().expect("no panic"))
        });
        made.expect("listens");
        assert_eq!(seen & !0o600, 0, "{seen:o}");
        assert_eq!(std::fs::metadata(&path).expect("there").mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn somebody_elses_node_is_not_taken_for_one_that_hangs() {
        if !nix::unistd::geteuid().is_root() {
            return;
        }
        let (_root, dir) = deep();
        let _listener = listen(&dir).expect("listen");
        // What a thread's file system user may not, nobody else on this machine notices.
        let asked = std::thread::spawn(move || {
            nix::unistd::setfsuid(nix::unistd::Uid::from_raw(65_534));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(call(&dir, &AdminRequest::Status))
        });
        let error = asked.join().expect("no panic").expect_err("refused");
        assert!(matches!(&error, AdminError::Refused(why) if why.contains("another user's")), "{error}");
    }

    #[tokio::test]
    async fn garbage_gets_an_answer_and_the_next_caller_is_served() {
        let (_root, dir) = deep();
        let server = tokio::spawn(serve(listen(&dir).expect("listen"), |_| async { AdminResponse::Ok(json!(1)) }));
        let (_open, short) = short_path(&dir.admin_socket()).expect("path");
        let mut raw = UnixStream::connect(short).await.expect("connect");
        raw.write_all(b"\x00\x01{}\n").await.expect("write");
        let mut answer = String::new();
        BufReader::new(raw).read_line(&mut answer).await.expect("read");
        assert!(answer.contains("not valid"), "{answer}");
        assert_eq!(call(&dir, &AdminRequest::Status).await.expect("answer"), json!(1));
        server.abort();
    }

    /// A socket that accepts, as the kernel does for a frozen process, and says nothing.
    fn frozen() -> (tempfile::TempDir, NodeDir, UnixListener) {
        let (root, dir) = deep();
        let listener = listen(&dir).expect("listen");
        (root, dir, listener)
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_is_frozen_is_given_up_after_a_second_whatever_it_is_asked() {
        let (_root, dir, _listener) = frozen();
        let grace = ShutdownGrace { total_s: 600, critical_s: 0 };
        let token = AdminRequest::Token { role: TokenRole::Agent, ttl_s: 1 };
        for request in [AdminRequest::Status, AdminRequest::Shutdown { grace }, token] {
            let begun = tokio::time::Instant::now();
            let error = call(&dir, &request).await.expect_err("silent");
            assert!(
                begun.elapsed() <= ANSWER_DEADLINE + Duration::from_millis(1),
                "{request:?}: {:?}",
                begun.elapsed()
            );
            assert!(error.to_string().contains("did not answer: nothing within 1 s"), "{error}");
        }
    }

    #[tokio::test]
    async fn of_several_one_that_is_frozen_and_one_that_refuses_hold_up_nobody() {
        let (_root, frozen, _listener) = frozen();
        let serving = |value: Option<u32>| {
            let (root, dir) = deep();
            let served = serve(listen(&dir).expect("listen"), move |request| async move {
                match (request, value) {
                    (AdminRequest::Status, _) => AdminResponse::Ok(Value::Null),
                    (_, Some(value)) => AdminResponse::Ok(json!(value)),
                    (_, None) => AdminResponse::Error("not me".into()),
                }
            });
            (root, dir, tokio::spawn(served))
        };
        let ((_r1, refuses, s1), (_r2, does, s2)) = (serving(None), serving(Some(7)));
        let all = vec![frozen.clone(), refuses.clone(), does];
        assert_eq!(call_any(all, &AdminRequest::Kubeconfig).await.expect("done"), json!(7));
        let error = call_any(vec![refuses, frozen], &AdminRequest::Kubeconfig).await.expect_err("nobody");
        assert_eq!(error.to_string(), "not me");
        s1.abort();
        s2.abort();
    }

    #[tokio::test]
    async fn who_is_cut_off_is_not_believed_where_another_one_refuses() {
        let answered = CancellationToken::new();
        let serving = |fenced: bool, says: &'static str| {
            let ((root, dir), answered) = (deep(), answered.clone());
            let served = serve(listen(&dir).expect("listen"), move |request| {
                let answered = answered.clone();
                async move {
                    if request != AdminRequest::Status {
                        return AdminResponse::Error(says.into());
                    }
                    // Who is cut off answers first.
                    match fenced {
                        true => answered.cancel(),
                        false => answered.cancelled().await,
                    }
                    AdminResponse::Ok(json!({"fenced": fenced}))
                }
            });
            (root, dir, tokio::spawn(served))
        };
        let ((_r1, cut_off, s1), (_r2, knows, s2)) = (serving(true, "no majority"), serving(false, "it lives"));
        for (asked, says) in [(vec![cut_off.clone(), knows], "it lives"), (vec![cut_off], "no majority")] {
            let error = call_any(asked, &AdminRequest::Kubeconfig).await.expect_err("refused");
            assert_eq!(error.to_string(), says);
        }
        s1.abort();
        s2.abort();
    }

    #[tokio::test]
    async fn a_stale_socket_file_is_replaced() {
        let (_root, dir) = deep();
        drop(listen(&dir).expect("first"));
        assert!(dir.admin_socket().exists(), "the file outlives its process");
        assert!(listen(&dir).is_ok());
    }
}
