//! `pods/NAME/{exec,attach,portforward}`: requests that are upgraded to a connection into a pod.
//!
//! ```text
//! client ── WebSocket v5.channel.k8s.io and older ──── websocket ──┐
//!        ── WebSocket with SPDY/3.1 in it, or plain ── tunnel ─────┴─ relay ── NodeAccess::open ──▶ the pod's node
//! ```
//! Every check happens before the upgrade, and later failures are reported in the client's protocol. A stalled client
//! blocks only itself. When a client disconnects, the node still receives all input that it sent.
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
use tokio::io::AsyncWriteExt;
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

mod readiness;
mod tunnel;
mod websocket;

pub use websocket::good_bye;

/// The subresources that this module serves.
pub const SUBRESOURCES: [&str; 3] = ["exec", "attach", "portforward"];
/// The annotation that names kubectl's default container.
const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";
const SPDY: &str = "SPDY/3.1";
/// The header that negotiates the protocol of a SPDY connection.
const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
const REMOTE_COMMAND_PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
/// The supported WebSocket subprotocols, in order of preference.
const WEB_SOCKET_PROTOCOLS: [&str; 5] =
    ["v5.channel.k8s.io", "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
const PORT_FORWARD_PROTOCOL: &str = "portforward.k8s.io";
const TUNNELLED_PORT_FORWARD: &str = "SPDY/3.1+portforward.k8s.io";
const PORTS_PROTOCOL: &str = "v4.channel.k8s.io";
/// Size limit for a message from a WebSocket client.
const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of ports in one request.
const PORTS_MAX: usize = 64;
/// How long a command waits for the terminal size, which clients send first.
const FIRST_SIZE: Duration = Duration::from_millis(250);
/// Ping interval. Without pings, unread input on our side would hide that the client has disconnected.
const PING: Duration = Duration::from_secs(2);
/// How long a client gets to close the connection. Closing it from our side may lose the last output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client gets to read the end of a pod's output, of which the socket buffers can hold megabytes.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the input of a disconnected client is kept for a command that has not read it yet.
const INPUT_DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// The container streams that a client requests.
#[derive(Clone, Copy)]
struct Wanted {
    stdin: bool,
    stdout: bool,
    stderr: bool,
    tty: bool,
}

/// The state that outlives the HTTP request.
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
        // A terminal merges stdout and stderr.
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
        // Accept POST for users who have only the `create` verb, as with SPDY. The protocol is the same, but the
        // library accepts only the GET of RFC 6455.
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
        // Simple clients name no subprotocol, and mean the original one.
        None if upgrade.requested_protocols().next().is_none() => HeaderValue::from_static("channel.k8s.io"),
        None => return Err(unspoken(&head.headers, &header::SEC_WEBSOCKET_PROTOCOL, &offered)),
    };
    let readiness = readiness::Readiness::of(&head.headers);
    Ok(upgrade.on_upgrade(move |socket| async move {
        match ports {
            Some(_) if chosen == TUNNELLED_PORT_FORWARD => {
                let (to, from) = websocket::bytes(socket);
                tunnel::forward_ports(connection, from, to).await;
            }
            Some(ports) => websocket::forward_ports(connection, socket, ports).await,
            None => {
                let dialect = websocket::Dialect::of(chosen.to_str().unwrap_or_default());
                websocket::remote_command(connection, socket, wanted, dialect, &readiness).await;
            }
        }
    }))
}

/// Selects the container, and the command to run or the process to attach to.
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

/// The ports that a client of the legacy protocol lists in the URL.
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

/// The 400 for a client that supports none of the `offered` protocols.
pub fn unspoken(headers: &HeaderMap, header: &HeaderName, offered: &[&str]) -> Status {
    let asked: Vec<_> = headers.get_all(header).iter().map(|value| String::from_utf8_lossy(value.as_bytes())).collect();
    Status::bad_request(format!(
        "unable to upgrade: unable to negotiate protocol: client supports [{}], server supports [{}]",
        asked.join(", "),
        offered.join(" ")
    ))
}

/// Upgrades to SPDY, for clients that lack WebSocket support or have fallen back from it.
fn upgrade_to_spdy(connection: Connection, head: &mut Parts, ports: bool, wanted: Wanted) -> Result<Response, Status> {
    let offered: &[&'static str] = if ports { &[PORT_FORWARD_PROTOCOL] } else { &REMOTE_COMMAND_PROTOCOLS };
    let asked = head.headers.get_all(STREAM_PROTOCOL);
    let asked: Vec<&str> = asked.iter().filter_map(|value| value.to_str().ok()).flat_map(|v| v.split(',')).collect();
    let chosen = offered.iter().copied().find(|protocol| asked.iter().any(|asked| asked.trim() == *protocol));
    let Some(chosen) = chosen else { return Err(unspoken(&head.headers, &STREAM_PROTOCOL, offered)) };
    let upgrade = head.extensions.remove::<OnUpgrade>();
    let upgrade = upgrade.ok_or_else(|| Status::bad_request("this connection cannot be upgraded"))?;
    phalanx_sys::spawn(async move {
        let upgraded = match upgrade.await {
            Ok(upgraded) => TokioIo::new(upgraded),
            Err(error) => return tracing::debug!(%error, "the client disconnected before the SPDY upgrade"),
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

/// Waits until the client has read all output and has `closed` the connection. If the server closed it first, the
/// client's next ping would reset it, and the unread output would be lost.
async fn wait_for_close(stopping: &CancellationToken, closed: impl Future<Output = ()>) {
    let stopped = async {
        stopping.cancelled().await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, closed) => {}
        () = stopped => {}
    }
}

impl Connection {
    /// Relays a container's streams. Returns true when the exit status was sent, and false if the client disconnects
    /// first.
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
            // A command that queries the terminal size at startup must see the client's size.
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
            Err(status) => {
                let send = async { to_client.send(last(status)).await.is_ok() };
                // Sending may wait for a message from the client.
                let read = async { while from_client.next().await.is_some() {} };
                return tokio::select! {
                    biased;
                    is_sent = send => is_sent,
                    () = read => false,
                };
            }
        };
        let (mut from_node, mut to_node) = (FramedRead::new(output, Frames), FramedWrite::new(input, Frames));
        let up = async {
            while let Some(frame) = from_client.next().await {
                // A command that has exited reads no more input. Its status arrives in the other direction.
                let _ = to_node.send(frame).await;
            }
            // Dropping the stream unfinished would discard the input that the node has not read yet.
            let _ = to_node.get_mut().shutdown().await;
        };
        // Owns `from_node`, so that the node notices when the client no longer takes output.
        let down = async move {
            loop {
                let frame = match from_node.next().await {
                    Some(Ok(frame)) => frame,
                    // `phalanx cp` matches on "broke off".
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
        let down = async {
            let finished = down.await;
            if !finished {
                // `up` goes on with the input that the client sent before it disconnected.
                tokio::time::sleep(INPUT_DRAIN_TIMEOUT).await;
            }
            finished
        };
        tokio::select! {
            () = up => false,
            finished = down => finished,
            () = self.stopping.cancelled() => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_client_gets_time_to_read_unless_the_server_stops() {
        let (stopping, minute) = (CancellationToken::new(), Duration::from_secs(60));
        for (stops, reading, expected) in
            [(false, minute, minute), (false, 60 * minute, OUTPUT_DRAIN_TIMEOUT), (true, minute, CLOSE_TIMEOUT)]
        {
            if stops {
                stopping.cancel();
            }
            let start = Instant::now();
            wait_for_close(&stopping, sleep(reading)).await;
            assert_eq!(start.elapsed().as_secs(), expected.as_secs());
        }
    }
}
