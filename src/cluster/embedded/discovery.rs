//! Finds a cluster by a peer list and a shared secret, or decides to found it.
//!
//! ```text
//! empty directory ─▶ ask all peers ─┬─ one is a server of a cluster ──────────────────▶ get a token from it, and join
//!                         ▲         ├─ all are new, and this member is the first entry ─▶ found the cluster
//!                         └─────────┴─ otherwise: log who is missing
//! ```
//! Every member with a secret listens on TCP, at the port of its transport. A connection carries one JSON request line
//! and one JSON response line, over mutual TLS with a key that is derived from the secret. Whoever knows the secret may
//! join in any role, so the secret is equivalent to an administrator's credentials.
//!
//! A member records on disk that it is no longer new before it founds or joins. So as long as one listed peer has its
//! directory, no second cluster is founded. A member that has its directory keeps its cluster. It asks its peers for their
//! addresses, and reports those that belong to another cluster (`split`).

mod client;
mod decision;
mod split;
mod tls;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use phalanx_security::{JoinToken, TokenRole, fingerprint};
use phalanx_sys::errors::in_one_line;
use phalanx_sys::files::{Survives, replace};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

pub(super) use self::client::Peers;
use self::decision::{Answer, Decision, Identity, State, decide};
use self::split::Contact;
pub(super) use self::split::Split;
use self::tls::Tls;
use super::departure;
use super::member::Role;
use super::member_builder::Progress;
use super::member_error::MemberError;
use phalanx_local::layout::{NodeDir, entries};
use phalanx_member::{MemberHandle, embedding, sharding};
use phalanx_membership::retry::retry;

/// The maximum number of concurrent connections. Others wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
/// The maximum length of a request or response.
const LINE_BYTES_MAX: u64 = 8 * 1024;
/// The timeout for a connection, from its handshake to the response.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// The lifetime of a join token, which is used at once.
const TOKEN_TTL_S: u64 = 120;
/// The bounds of the poll interval, which is a tenth of the time waited so far.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_secs(1);
/// How long the previous process may hold the port.
const REBIND_TIMEOUT: Duration = Duration::from_secs(3);
/// The file that records the [`State`] of a member that is no longer new.
const STATE_FILE: &str = entries::DISCOVERY;
const FOUNDING: &[u8] = b"founding\n";
const JOINING: &[u8] = b"joining\n";

/// A member's discovery listener and client.
pub(super) struct Discovery {
    listener: TcpListener,
    pub peers: Arc<Peers>,
    state_file: PathBuf,
    me: Mutex<Identity>,
}

/// How a member with an empty directory gets its cluster.
pub(super) enum Outcome {
    Join(JoinToken),
    Found {
        /// The names of all listed peers.
        names: Vec<String>,
        /// The address from which this machine reaches the other peers.
        address: Option<IpAddr>,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
enum Request {
    /// Returns an [`Identity`].
    Identify,
    /// Returns a join token. Servers only.
    Token { role: Role },
    /// Gives a node the right to take part in actors. Servers only.
    AllowActors { node: String },
    /// Returns a [`Location`].
    Locate {
        /// The sender's own, because the receiver may not list it. 0.1.12 omits and ignores it.
        #[serde(default)]
        from: Option<Location>,
    },
    /// Removes a member that has stopped. Servers only.
    Remove { node: String },
}

/// Where a running member can be reached.
#[derive(Serialize, Deserialize)]
struct Location {
    cluster_id: String,
    name: String,
    /// The advertised `IP:PORT` of its transport.
    transport: String,
    /// The size of its cluster, or 0 from 0.1.12.
    #[serde(default)]
    members: usize,
}

impl Location {
    fn of(member: &MemberHandle) -> Self {
        let me = member.me();
        let record = me.record();
        let members = member.roster().members().borrow().len();
        Self { cluster_id: me.node.cluster_id.clone(), name: record.name, transport: record.transport, members }
    }
}

impl Discovery {
    /// Binds the listener. `peers` must be sorted.
    pub async fn bind(
        listen: SocketAddr,
        (name, role, dir): (&str, Role, &NodeDir),
        peers: Vec<String>,
        (secret, cluster): (String, String),
    ) -> Result<Arc<Self>, MemberError> {
        let tls = phalanx_sys::spawn_blocking(move || Tls::derive(&secret, &cluster)).await;
        let tls = tls.unwrap_or_else(|error| Err(error.into()));
        let tls = tls.map_err(|error| MemberError::Invalid(format!("cannot derive a key from the secret: {error}")))?;
        let in_use = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
        let listener = retry((REBIND_TIMEOUT, POLL_MIN), in_use, || TcpListener::bind(listen)).await;
        let cannot_listen = |source| MemberError::Listen { address: listen, setting: "listen", source };
        let listener = listener.map_err(cannot_listen)?;
        let own = listener.local_addr().map_err(cannot_listen)?;
        let state_file = dir.0.join(STATE_FILE);
        let state = match std::fs::read(&state_file) {
            _ if role == Role::Agent => State::Agent,
            _ if dir.node_file().exists() => State::Joining,
            Ok(recorded) if recorded == FOUNDING => State::Founding,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !dir.pki().exists() => State::New,
            _ => State::Joining,
        };
        let (id, list) = (uuid::Uuid::new_v4().to_string(), fingerprint(peers.join(",").as_bytes()));
        let me = Mutex::new(Identity { id, name: name.to_owned(), list, state });
        let peers = Arc::new(Peers { tls, list: peers, own, sightings: watch::Sender::default() });
        Ok(Arc::new(Self { listener, peers, state_file, me }))
    }

    /// Polls the peers until this member can join or found the cluster.
    pub async fn find(&self, role: Role, progress: &Progress) -> Result<Outcome, MemberError> {
        let begun = Instant::now();
        loop {
            let (answers, me) = (self.poll().await, self.me.lock().clone());
            match decide(&me, &answers) {
                Decision::Join(peer) => {
                    self.begin_joining()?;
                    let token = self.peers.ask::<String>(peer, &Request::Token { role }).await;
                    match token.and_then(|(token, _)| JoinToken::parse(&token).map_err(|error| error.to_string())) {
                        Ok(token) => return Ok(Outcome::Join(token)),
                        Err(why) => progress.waiting_for(format!("a join token from {peer} ({why})")),
                    }
                }
                Decision::Found => {
                    self.record(State::Founding, FOUNDING)?;
                    let answers = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
                    let others = answers.clone().filter(|answer| answer.peer.id != me.id);
                    let address = others.map(|answer| answer.local_ip).min_by_key(IpAddr::is_loopback);
                    let names = answers.map(|answer| answer.peer.name.clone()).collect();
                    return Ok(Outcome::Found { names, address });
                }
                Decision::Wait(why) => progress.waiting_for(why),
            }
            sleep((begun.elapsed() / 10).clamp(POLL_MIN, POLL_MAX)).await;
        }
    }

    /// Records that this member is about to join a cluster, after which it never founds one.
    pub fn begin_joining(&self) -> Result<(), MemberError> {
        self.record(State::Joining, JOINING)
    }

    fn record(&self, state: State, text: &[u8]) -> Result<(), MemberError> {
        let mut me = self.me.lock();
        if me.state != state && me.state != State::Agent {
            let written = replace(&self.state_file, text, 0o644, Survives::PowerCut);
            written.map_err(|error| MemberError::Start(Box::new(error)))?;
            me.state = state;
        }
        Ok(())
    }

    /// Asks all peers who they are, and returns the answers in the order of the list. Returns early if one is a server.
    async fn poll(&self) -> Vec<(&str, Result<Answer, String>)> {
        let (mut pending, mut answers) = (FuturesUnordered::new(), Vec::new());
        for peer in &self.peers.list {
            pending.push(async move { (peer.as_str(), self.peers.ask::<Identity>(peer, &Request::Identify).await) });
        }
        while let Some((entry, answer)) = pending.next().await {
            let answer = answer.map(|(peer, (local_ip, is_ambiguous))| Answer { peer, local_ip, is_ambiguous });
            if answer.as_ref().is_ok_and(|answer| answer.peer.state == State::Server) {
                return vec![(entry, answer)];
            }
            answers.push((entry, answer));
        }
        answers.sort_by_key(|(entry, _)| *entry);
        answers
    }

    /// Asks the peers to give this member the right to take part in actors, until one has done so.
    pub async fn request_actors(self: Arc<Self>) {
        let (request, begun) = (Request::AllowActors { node: self.me.lock().name.clone() }, Instant::now());
        loop {
            for peer in &self.peers.list {
                match self.peers.ask::<()>(peer, &request).await {
                    Ok(_) => return,
                    Err(why) => tracing::debug!(peer, why, "cannot get the right to take part in actors; retrying"),
                }
            }
            sleep((begun.elapsed() / 10).clamp(POLL_MIN, POLL_MAX)).await;
        }
    }

    /// Serves the listener. `member` is `None` until the node has started.
    pub async fn serve(&self, member: Option<&MemberHandle>) -> Infallible {
        if member.is_some_and(|member| member.server().is_some()) {
            self.me.lock().state = State::Server;
        }
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => connections.push(timeout(EXCHANGE_TIMEOUT, self.respond(stream, member))),
                    Err(error) => {
                        // Most likely out of file descriptors, which is temporary.
                        tracing::warn!(%error, "the discovery listener cannot accept a connection");
                        sleep(POLL_MAX).await;
                    }
                },
                Some(done) = connections.next() => {
                    if let Ok(Err(error)) = done {
                        tracing::debug!(%error, "a discovery connection failed");
                    }
                }
            }
        }
    }

    async fn respond(&self, stream: TcpStream, member: Option<&MemberHandle>) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut stream = self.peers.tls.accept(stream).await?;
        let response = match read_line(&mut stream).await {
            Ok(request) => self.execute(request, member).await,
            Err(error) => Err(format!("the request is not valid: {error}")),
        };
        write_line(&mut stream, &response).await?;
        stream.shutdown().await
    }

    async fn execute(&self, request: Request, member: Option<&MemberHandle>) -> Result<serde_json::Value, String> {
        let member = || member.ok_or_else(|| "it has not started yet".to_owned());
        match request {
            Request::Identify => {
                let mut me = self.me.lock().clone();
                // A server without a quorum cannot create a token, and must not hide the servers that can.
                if me.state == State::Server && member()?.leases().is_cut_off() {
                    me.state = State::NoQuorum;
                }
                Ok(serde_json::json!(me))
            }
            Request::Token { role } => {
                let member = member()?;
                let token =
                    embedding::create_token(member, embedding::server(member)?, TokenRole::from(role), TOKEN_TTL_S);
                Ok(token.await.map_err(|error| in_one_line(&error))?.into())
            }
            Request::AllowActors { node } => {
                let registry = embedding::server(member()?)?.registry();
                sharding::allow(&registry, &node).await.map_err(|status| status.to_string())?;
                Ok(serde_json::Value::Null)
            }
            Request::Locate { from } => {
                let member = member()?;
                if let Some(from) = from {
                    self.peers.note(member, &from, Contact::Asking);
                }
                Ok(serde_json::json!(Location::of(member)))
            }
            Request::Remove { node } => {
                departure::remove(member()?, &node).await.map_err(|error| error.to_string())?;
                Ok(serde_json::Value::Null)
            }
        }
    }
}

async fn write_line(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line).await?;
    stream.flush().await
}

async fn read_line<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bound(dir: &NodeDir, secret: &str) -> Arc<Discovery> {
        let (listen, key) = (SocketAddr::from(([127, 0, 0, 1], 0)), (secret.to_owned(), "phalanx".to_owned()));
        Discovery::bind(listen, ("a", Role::Server, dir), Vec::new(), key).await.expect("bound")
    }

    #[tokio::test]
    async fn only_a_client_with_the_secret_gets_a_response() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = NodeDir(place.path().into());
        let (server, other) = (bound(&dir, "one secret").await, bound(&dir, "another secret").await);
        let address = server.listener.local_addr().expect("an address").to_string();
        let clients = async {
            for request in [Request::Identify, Request::Locate { from: None }, Request::Remove { node: "a".into() }] {
                let refused = other.peers.ask::<serde_json::Value>(&address, &request).await.expect_err("refused");
                assert!(refused.contains("different secret"), "{refused}");
            }
            // A client that accepts the server, but has no key of its own.
            let stream = TcpStream::connect(&address).await.expect("connected");
            let mut stream =
                server.peers.tls.without_client_key().connect(stream).await.expect("its half of the handshake");
            let _ = write_line(&mut stream, &Request::Identify).await;
            assert!(read_line::<serde_json::Value>(&mut stream).await.is_err());
            let (identity, _) = server.peers.ask::<Identity>(&address, &Request::Identify).await.expect("answered");
            assert_eq!(identity.state, State::New);
        };
        tokio::select! {
            never = server.serve(None) => match never {},
            () = clients => {}
        }
    }

    #[test]
    fn locating_works_to_and_from_the_last_release() {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "op", rename_all = "kebab-case")]
        enum Released {
            Locate,
        }

        let location = serde_json::json!({"cluster_id": "c", "name": "a", "transport": "192.0.2.1:7443"});
        let from = Some(serde_json::from_value(location).expect("its response is read"));
        let current = serde_json::to_string(&Request::Locate { from }).expect("encoded");
        assert!(matches!(serde_json::from_str(&current), Ok(Released::Locate)));

        let released = serde_json::to_string(&Released::Locate).expect("encoded");
        assert!(matches!(serde_json::from_str(&released), Ok(Request::Locate { from: None })));
    }

    #[tokio::test]
    async fn a_member_that_crashed_while_joining_is_not_new() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = NodeDir(place.path().into());
        bound(&dir, "secret").await.begin_joining().expect("recorded");
        let restarted = bound(&dir, "secret").await;
        assert_eq!(restarted.me.lock().state, State::Joining);
    }
}
