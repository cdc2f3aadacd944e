//! The port where monitoring looks for a kubelet on each node: 10250. Opened where the operator asks for it.
//!
//! ```text
//! client ──TCP──▶ node ──a stream of the transport──▶ a server ── gateway::Kubelets: TLS, who asks, may they? ──▶ answer
//! ```
//! The node carries bytes that it cannot read, and knows no tokens. Anybody may connect, so it must never take the streams that the node's own agent
//! needs, nor keep a place for who does not hang up. Called by `member`.
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use phalanx_gateway::Kubelets;
use phalanx_security::join::MemberRecord;
use phalanx_transport::Transport;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::{unreachable, while_it_answers};
use crate::member::{MemberError, Shared};
use crate::membership::enroll::Entry;
use crate::retry::retry;

const KUBELETS_PATH: &str = "server/kubelets";
/// Connections that a node carries at once; more wait in the socket's queue. At most half of the streams that the transport opens to one server: the
/// session and the feed of the node's agent are streams, too.
const CONNECTIONS_MAX: usize = 32;
/// What is read of a client at once, in bytes: requests are short.
const PIECE_BYTES: usize = 4 << 10;
/// How long a process that was killed may hold the port, and how often it is tried.
const LAST_LIFE_MAX: Duration = Duration::from_secs(3);
const LISTEN_RETRY: Duration = Duration::from_millis(10);
/// The pause after a connection that could not be taken, most often for want of descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Answers what the members carry here, each for itself. Called on servers.
pub(crate) fn serve(transport: &Transport, kubelets: Kubelets) {
    transport.serve_stream(KUBELETS_PATH, move |peer, header, send, recv| {
        let kubelets = kubelets.clone();
        let client = std::str::from_utf8(&header).ok().and_then(|client| client.parse::<SocketAddr>().ok());
        async move {
            if let Some(client) = client {
                kubelets.serve(&peer.node, client, tokio::io::join(recv, send)).await;
            }
        }
    });
}

/// Binds the port where others reach the member.
///
/// # Errors
/// It is taken. After a start that was not the first one, only if it stays so: the process before may not have let go of it yet.
pub(crate) async fn bind(member: &MemberRecord, port: u16, entry: Entry) -> Result<TcpListener, MemberError> {
    let transport = member.transport.parse::<SocketAddr>();
    let addr = SocketAddr::new(transport.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |at| at.ip()), port);
    let patience = if entry == Entry::Returns { LAST_LIFE_MAX } else { Duration::ZERO };
    let is_taken = |error: &io::Error| error.kind() == io::ErrorKind::AddrInUse;
    let bound = retry((patience, LISTEN_RETRY), is_taken, || TcpListener::bind(addr)).await;
    bound.map_err(|source| MemberError::Listen { addr, what: "kubelet", source, flag: "--kubelet-port" })
}

/// Binds the same port where pods reach the machine, if that is another address. Monitoring looks there.
pub(crate) async fn bind_inside(outside: &TcpListener, node_ip: IpAddr) -> Option<TcpListener> {
    let at = outside.local_addr().ok()?;
    let inside = SocketAddr::new(node_ip, at.port());
    if inside == at || at.ip().is_unspecified() {
        return None;
    }
    let bound = TcpListener::bind(inside).await;
    bound.inspect_err(|error| tracing::warn!(%inside, %error, "pods cannot reach the port of this node's kubelet")).ok()
}

/// Carries whoever comes to that port, for as long as the member runs.
pub(crate) async fn listen(member: Shared, listener: Arc<TcpListener>) {
    let (room, mut connections) = (Arc::new(Semaphore::new(CONNECTIONS_MAX)), JoinSet::new());
    while let Ok(place) = Arc::clone(&room).acquire_owned().await {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((tcp, client)) => {
                let member = member.clone();
                connections.spawn(async move {
                    let _place = place;
                    if let Err(error) = carry(&member, tcp, client).await {
                        tracing::debug!(%client, %error, "a connection for a kubelet broke off");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "a connection for a kubelet cannot be taken");
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Carries a connection to the first server that takes it.
async fn carry(member: &Shared, tcp: TcpStream, client: SocketAddr) -> io::Result<()> {
    // Only a matter of speed.
    let _ = tcp.set_nodelay(true);
    for server in &preference(member) {
        let opened = member.transport.open_stream(server, KUBELETS_PATH, Bytes::from(client.to_string()));
        let opened = async { opened.await.map_err(|error| unreachable(server, &error)) };
        match while_it_answers(&member.transport, server, opened).await {
            Ok((send, recv)) => return between(tcp, send, recv).await,
            Err(status) => tracing::debug!(%status, "a server does not answer for a kubelet"),
        }
    }
    Err(io::ErrorKind::NotConnected.into())
}

/// The servers as a member asks them: itself, then those that it is connected to, from a place that differs from member to member.
fn preference(member: &Shared) -> Vec<String> {
    let mut servers = member.roster.servers().borrow().clone();
    let first = member.me.node.member.index as usize % servers.len().max(1);
    servers.rotate_left(first);
    let (mut all, away): (Vec<_>, Vec<_>) =
        servers.into_iter().partition(|server| member.transport.is_connected(server));
    all.extend(away);
    if let Some(own) = all.iter().position(|server| server == member.name()) {
        all[..=own].rotate_right(1);
    }
    all
}

/// Carries bytes both ways until the server has ended the connection, whatever the client does then, or the client is gone.
async fn between(
    mut tcp: TcpStream,
    mut send: impl AsyncWrite + Unpin,
    mut recv: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tcp.split();
    let asked = async {
        let mut piece = vec![0; PIECE_BYTES];
        loop {
            let count = from_client.read(&mut piece).await?;
            // A server that has said its last word takes no more.
            if count == 0 || send.write_all(&piece[..count]).await.is_err() {
                break;
            }
        }
        let _ = send.shutdown().await;
        // The answer may still be on its way.
        std::future::pending::<io::Result<()>>().await
    };
    let answered = async {
        tokio::io::copy(&mut recv, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::select! {
        gone = asked => gone,
        done = answered => done,
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use phalanx_security::TokenRole;
    use phalanx_transport::Limits;
    use serde_json::Value;

    use super::*;
    use crate::member::Member;
    use crate::pki::renewal::tests::{World, eventually, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_answers_as_its_kubelet_would_who_may_ask_and_for_nothing_else() {
        let world = World::new();
        let server = world.found("n1").await;
        let join = token(&server, TokenRole::Agent, 1).await;
        let worker = world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins");
        let listener = bind(worker.record(), 0, Entry::Joins).await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let mut config = world.config("w2", TokenRole::Agent, Some(&join));
        config.kubelet_port = Some(address.port());
        let taken = Member::start_by(config, world.clock()).await.err().expect("the port is taken").to_string();
        assert!(taken.contains("choose another with --kubelet-port"), "{taken}");
        let listening = tokio::spawn(listen(worker.shared().clone(), Arc::new(listener)));

        // The same certificates, and another address.
        let text = std::fs::read_to_string(server.shared().me.dir.0.join("kubeconfig")).expect("a kubeconfig");
        let mut admin: Value = serde_json::from_str(&text).expect("JSON");
        admin["clusters"][0]["cluster"]["server"] = format!("https://{address}").into();
        let (mut node, own) = (admin.clone(), worker.shared().me.credentials.identity());
        for (field, pem) in [("client-certificate-data", own.chain_pem), ("client-key-data", own.key_pem)] {
            node["users"][0]["user"][field] = STANDARD.encode(pem).into();
        }
        let (admin, node) = (admin.to_string(), node.to_string());
        let ask = |path: &'static str| world.ask_by(&admin, "GET", path, Value::Null);
        eventually("it says what is used on its node", || async {
            ask("/stats/summary").await.is_ok_and(|(code, summary)| code == 200 && summary["node"]["nodeName"] == "w1")
        })
        .await;
        assert_eq!(ask("/metrics").await.expect("answered").0, 200);
        for path in ["/", "/api/v1/pods", "/version", "/../../../pods"] {
            assert_eq!(ask(path).await.expect("answered").0, 404, "{path}");
        }
        for path in ["/healthz", "/metrics", "/pods", "/stats/summary", "/version"] {
            let (code, _) = world.ask_by(&node, "GET", path, Value::Null).await.expect("answered");
            assert_eq!(code, 403, "{path}: the node itself has no right to it");
        }
        listening.abort();
        worker.stop(true).await;
        server.stop(true).await;
    }

    #[tokio::test]
    async fn who_does_not_hang_up_keeps_no_place() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let mut client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("connected");
        let (tcp, _) = listener.accept().await.expect("accepted");
        let (way, mut server) = tokio::io::duplex(PIECE_BYTES);
        server.write_all(b"the end").await.expect("written");
        drop(server);
        let (recv, send) = tokio::io::split(way);
        let carried = tokio::time::timeout(Duration::from_secs(60), between(tcp, send, recv)).await;
        carried.expect("it is over").expect("in order");
        let mut said = String::new();
        client.read_to_string(&mut said).await.expect("text");
        assert_eq!(said, "the end");
    }

    #[test]
    fn strangers_leave_the_agent_half_of_its_streams() {
        assert!(CONNECTIONS_MAX * 2 <= Limits::default().streams_open as usize);
    }
}
