//! `pods/NAME/{exec,attach,portforward}`: a request that becomes a connection into a pod.
//!
//! ```text
//! client ── WebSocket v5.channel.k8s.io and older ──── websocket ──┐
//!        ── WebSocket with SPDY/3.1 in it, or plain ── tunnel ─────┴─ relay ── NodeAccess::open ──▶ the pod's node
//! ```
//! All that can be refused is refused before the connection changes its protocol; what fails later is told in the client's own
//! protocol. One client that stalls holds up itself alone, and one that goes takes along what was started for it.
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use futures::{Sink, SinkExt, Stream, StreamExt};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_util::codec::{BytesCodec, FramedRead, FramedWrite};
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::flow::Place;
use super::request::{Query, ResourceRequest};
use super::routes::Gate;
use super::{Destination, NodeAccess, Way, logs, respond};
use phalanx_api::{Object, Status, meta};
use phalanx_runtime::ExecRequest;
use phalanx_runtime::attach::{Channel, Frame, Frames};

mod tunnel;
mod websocket;

pub use websocket::good_bye;

/// What is served here.
pub const SUBRESOURCES: [&str; 3] = ["exec", "attach", "portforward"];
/// Which container kubectl means when nobody names one.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
const SPDY: &str = "SPDY/3.1";
/// What a client wants to speak in a SPDY connection, and what it is answered.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
const REMOTE_COMMAND_PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
/// The same over a WebSocket; the best one comes first.
const WEB_SOCKET_PROTOCOLS: [&str; 5] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";
const TUNNELLED_PORT_FORWARD: &str = "SPDY/3.1+portforward.k8s.io";
const PORTS_PROTOCOL: &str = "v4.channel.k8s.io";
/// Longest message of a WebSocket client.
const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Ports in one request.
const PORTS_MAX: usize = 64;
/// How long a command waits for the size of its terminal, which clients send first.
const FIRST_SIZE: Duration = Duration::from_millis(250);
/// How often a silent client is written to: what it has left unread on our side would else hide that it is gone.
const PING: Duration = Duration::from_secs(2);
/// How long a client gets to say good-bye: one that is cut off may lose the last output.
const GOOD_BYE: Duration = Duration::from_secs(5);

/// What a client wants of a container's streams.
#[derive(Clone, Copy)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

/// Everything that outlives the request.
struct Connection {
    access: Arc<dyn NodeAccess>,
    node: String,
    way: Way,
    stopping: CancellationToken,
    _permit: Place,
}

pub async fn serve(
    gate: Arc<Gate>,
    request: ResourceRequest,
    head: &mut Parts,
    query: &Query,
    permit: Place,
) -> Result<Response, Status> {
    let pod = gate.registry.get(&request.kind, request.namespace.as_deref(), &request.name).await?;
    let ports = match request.subresource.as_str() {
        "portforward" => Some(ports(query)?),
        _ => None,
    };
    let wanted = Wanted {
        stdin: query.flag("stdin"),
        stdout: query.flag("stdout"),
        // A terminal has one output.
        stderr: query.flag("stderr") && !query.flag("tty"),
        tty: query.flag("tty"),
    };
    let to = match &ports {
        Some(ports) => Destination::Port(ports.first().copied().unwrap_or_default()),
        None => container(&request, &pod, query, wanted)?,
    };
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", request.name)));
    }
    let way = Way {
        namespace: request.namespace.unwrap_or_default(),
        pod: request.name,
        uid: meta::uid(&pod).to_owned(),
        to,
    };
    let (access, stopping) = (gate.node_access.clone(), permit.end(&gate.stopping));
    let connection = Connection { access, node: node.to_owned(), way, stopping, _permit: permit };

    if head.headers.get(header::UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(SPDY.as_bytes())) {
        return upgrade_to_spdy(connection, head, ports.is_some(), wanted);
    }
    if head.method == Method::POST {
        // For who has the right to `create` alone, as with SPDY. What is spoken then is the same, but the library knows only the GET of RFC 6455.
        head.method = Method::GET;
    }
    let upgrade = WebSocketUpgrade::from_request_parts(head, &()).await;
    let upgrade = upgrade.map_err(|_| Status::bad_request("Upgrade request required"))?;
    let upgrade = upgrade.max_message_size(MESSAGE_BYTES_MAX).max_frame_size(MESSAGE_BYTES_MAX);
    let offered = match &ports {
        Some(_) => vec![TUNNELLED_PORT_FORWARD, PORTS_PROTOCOL],
        None => WEB_SOCKET_PROTOCOLS.to_vec(),
    };
    let upgrade = upgrade.protocols(offered.clone());
    let chosen = match upgrade.selected_protocol() {
        Some(chosen) => chosen.clone(),
        // Small clients name none, and mean the first that there was.
        None if upgrade.requested_protocols().next().is_none() => HeaderValue::from_static("channel.k8s.io"),
        None => return Err(unspoken(&head.headers, &header::SEC_WEBSOCKET_PROTOCOL, &offered)),
    };
    Ok(upgrade.on_upgrade(move |socket| async move {
        match ports {
            Some(_) if chosen == TUNNELLED_PORT_FORWARD => {
                let (to, from) = websocket::bytes(socket);
                tunnel::forward_ports(connection, from, to).await;
            }
            Some(ports) => websocket::forward_ports(connection, socket, ports).await,
            None => {
                let dialect = websocket::Dialect::of(chosen.to_str().unwrap_or_default());
                websocket::remote_command(connection, socket, wanted, dialect).await;
            }
        }
    }))
}

/// Which container, and what of it.
fn container(request: &ResourceRequest, pod: &Object, query: &Query, wanted: Wanted) -> Result<Destination, Status> {
    let annotated = || {
        let name = pod["metadata"]["annotations"][DEFAULT_CONTAINER].as_str()?;
        logs::container(pod, name).ok()
    };
    let container = match query.text("container") {
        "" => annotated().map_or_else(|| logs::container(pod, ""), Ok)?,
        named => logs::container(pod, named)?,
    };
    if !(wanted.stdin || wanted.stdout || wanted.stderr) {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    if request.subresource == "attach" {
        return Ok(Destination::Attach { container, stdin: wanted.stdin });
    }
    let command: Vec<String> = query.all("command").map(str::to_owned).collect();
    if command.is_empty() {
        return Err(Status::bad_request("you must specify at least one command for the container"));
    }
    let request = ExecRequest { command, tty: wanted.tty, stdin: wanted.stdin, size: None };
    Ok(Destination::Exec { container, request })
}

/// The ports that a client of the older protocol names in the URL.
fn ports(query: &Query) -> Result<Vec<u16>, Status> {
    let named = query.all("ports").flat_map(|list| list.split(',')).filter(|port| !port.is_empty());
    let ports: Result<Vec<u16>, Status> = named
        .map(|text| match text.parse() {
            Ok(port @ 1..) => Ok(port),
            _ => Err(Status::bad_request(format!("unable to parse {text:?} as a port"))),
        })
        .collect();
    let ports = ports?;
    match ports.len() {
        0..=PORTS_MAX => Ok(ports),
        count => Err(Status::bad_request(format!("{count} ports in one request; at most {PORTS_MAX}"))),
    }
}

/// 400 for a client that speaks none of the protocols that `offered` names.
pub fn unspoken(headers: &HeaderMap, header: &HeaderName, offered: &[&str]) -> Status {
    let asked: Vec<_> = headers.get_all(header).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
    Status::bad_request(format!(
        "unable to upgrade: unable to negotiate protocol: client supports [{}], server supports [{}]",
        asked.join(", "),
        offered.join(" ")
    ))
}

/// As clients ask for it that know no WebSocket, or have failed with one.
fn upgrade_to_spdy(connection: Connection, head: &mut Parts, ports: bool, wanted: Wanted) -> Result<Response, Status> {
    let offered: &[&'static str] = if ports { &[PORT_FORWARD_PROTOCOL] } else { &REMOTE_COMMAND_PROTOCOLS };
    let asked = head.headers.get_all(STREAM_PROTOCOL);
    let asked: Vec<&str> = asked.iter().filter_map(|value| value.to_str().ok()).flat_map(|v| v.split(',')).collect();
    let chosen = offered.iter().copied().find(|protocol| asked.iter().any(|asked| asked.trim() == *protocol));
    let Some(chosen) = chosen else { return Err(unspoken(&head.headers, &STREAM_PROTOCOL, offered)) };
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
    tokio::spawn(async move {
        let upgraded = match upgrade.await {
            Ok(upgraded) => TokioIo::new(upgraded),
            Err(error) => return tracing::debug!(%error, "a client went away instead of speaking SPDY"),
        };
        let (from, to) = tokio::io::split(upgraded);
        let (from, to) = (ReaderStream::new(from), FramedWrite::new(to, BytesCodec::new()));
        match ports {
            true => tunnel::forward_ports(connection, from, to).await,
            false => tunnel::remote_command(connection, from, to, wanted).await,
        }
    });
    let mut response = respond::of(StatusCode::SWITCHING_PROTOCOLS.as_u16(), respond::TEXT, "");
    let headers = response.headers_mut();
    headers.remove(header::CONTENT_TYPE);
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(SPDY));
    headers.insert(STREAM_PROTOCOL, HeaderValue::from_static(chosen));
    Ok(response)
}

impl Connection {
    /// Carries the streams of a container until it has said how it ended, or the client goes. True for the former.
    async fn relay(
        &self,
        wanted: Wanted,
        mut from_client: impl Stream<Item = Frame> + Unpin,
        mut to_client: impl Sink<Frame> + Unpin,
    ) -> bool {
        let last = |status: Status| Frame::new(Channel::Status, serde_json::to_vec(&status).unwrap_or_default());
        let (mut way, mut first) = (self.way.clone(), None);
        if let Destination::Exec { request, .. } = &mut way.to
            && request.tty
        {
            // A command that asks for the size of its terminal at once must find the client's.
            match tokio::time::timeout(FIRST_SIZE, from_client.next()).await {
                Ok(Some(frame)) if frame.channel == Channel::Resize => {
                    request.size = serde_json::from_slice(&frame.payload).ok();
                }
                Ok(Some(frame)) => first = Some(frame),
                Ok(None) => return false,
                Err(_) => {}
            }
        }
        let mut from_client = futures::stream::iter(first).chain(from_client);
        let (output, input) = match self.access.open(&self.node, way).await {
            Ok(streams) => streams,
            Err(status) => return to_client.send(last(status)).await.is_ok(),
        };
        let (mut from_node, mut to_node) = (FramedRead::new(output, Frames), FramedWrite::new(input, Frames));
        let up = async {
            while let Some(frame) = from_client.next().await {
                // A command that has ended reads no more; how it ended comes the other way.
                let _ = to_node.send(frame).await;
            }
            false
        };
        let down = async {
            loop {
                let frame = match from_node.next().await {
                    Some(Ok(frame)) => frame,
                    _ => last(Status::internal(format!("the connection to node {} broke off", self.node))),
                };
                let (is_last, is_wanted) = match frame.channel {
                    Channel::Status => (true, true),
                    Channel::Stdout => (false, wanted.stdout || frame.payload.is_empty()),
                    Channel::Stderr => (false, wanted.stderr),
                    _ => (false, false),
                };
                if is_wanted && to_client.send(frame).await.is_err() {
                    return false;
                }
                if is_last {
                    return true;
                }
            }
        };
        tokio::select! {
            finished = up => finished,
            finished = down => finished,
            () = self.stopping.cancelled() => false,
        }
    }
}
