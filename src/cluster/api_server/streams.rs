//! Carries exec, attach and port-forward sessions from an API server to the pod's node. Each session has its own
//! transport stream, so a stalled session blocks no other.
//!
//! ```text
//! exec, attach   `runtime::attach` frames in both directions; the node's last frame is a `Status`,
//!                which carries the exit code for exec only
//! port           one `Status` frame; on success, the connection's bytes follow, with half-close
//! ```
//! Nodes accept streams only from servers, which authorize the client. If the stream breaks, the node stops what it
//! started for the session. Every member calls `serve`; the gateway calls `open`.
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{RecvStream, SendStream, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio_util::codec::{FramedRead, FramedWrite};

use super::{unreachable, with_liveness_check};
use phalanx_api::Status;
use phalanx_gateway::{Destination, Streams, Way};
use phalanx_node::Agent;
use phalanx_node::streams::{PodRef, StreamError};
use phalanx_runtime::attach::{Channel, FRAME_BYTES_MAX, Frame, Frames, SESSION_LOST};
use phalanx_runtime::{ExitStatus, Input, Output, Session, SessionControl};

const STREAMS_PATH: &str = "agent/streams";
/// The maximum number of concurrent sessions per node.
const SESSIONS_MAX: usize = 1_000;
/// The interval of empty heartbeat frames. They detect a disconnected client while the node is blocked writing to the
/// command's stdin.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
/// The idle timeout for output after the command has exited. Its child processes may keep the pipes open.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves exec, attach and port-forward sessions for this member's pods to servers.
pub fn serve(transport: &Transport, agent: &Arc<Agent>, servers: watch::Receiver<Vec<String>>) {
    let agent = agent.clone();
    let permits = Arc::new(Semaphore::new(SESSIONS_MAX));
    transport.serve_stream(STREAMS_PATH, move |peer, header, send, recv| {
        let (agent, permits) = (agent.clone(), permits.clone());
        let allowed = servers.borrow().iter().any(|server| **server == *peer.node);
        async move {
            if !allowed {
                tracing::warn!(node = %peer.node, "rejected a pod stream from a node that is not a server");
                return;
            }
            let Ok(_permit) = permits.try_acquire() else {
                let refusal = Status::too_many_requests(
                    format!("this node has reached its limit of {SESSIONS_MAX} connections to pods"),
                    1,
                );
                let frame = serde_json::to_vec(&refusal).map(|json| Frame::new(Channel::Status, json));
                if let Ok(frame) = frame {
                    let mut to_server = FramedWrite::new(send, Frames);
                    // Errors are ignored: the client may have disconnected.
                    let _ = to_server.send(frame).await;
                    let _ = to_server.into_inner().finish().await;
                }
                return;
            };
            if let Err(error) = answer(&agent, &header, send, recv).await {
                tracing::debug!(node = %peer.node, %error, "a connection to a pod was interrupted");
            }
        }
    });
}

async fn answer(agent: &Agent, header: &[u8], send: SendStream, recv: RecvStream) -> io::Result<()> {
    let way: Way = serde_json::from_slice(header)?;
    let pod = PodRef { namespace: way.namespace, name: way.pod, uid: way.uid };
    let mut to_server = FramedWrite::new(send, Frames);
    let is_attached = matches!(way.to, Destination::Attach { .. });
    let opened = match way.to {
        Destination::Exec { container, request } => agent.open_exec(&pod, &container, request).await,
        Destination::Attach { container, stdin } => agent.attach(&pod, &container).await.map(|mut session| {
            session.stdin = session.stdin.filter(|_| stdin);
            session
        }),
        Destination::Port(port) => return answer_port(agent.dial(&pod, port).await, to_server, recv).await,
        Destination::Address(port) => return answer_port(agent.dial_address(&pod, port).await, to_server, recv).await,
    };
    match opened {
        Ok(session) => forward_session(session, is_attached, &mut to_server, FramedRead::new(recv, Frames)).await?,
        Err(error) => {
            let status = Status::internal(error);
            to_server.send(Frame::new(Channel::Status, serde_json::to_vec(&status)?)).await?;
        }
    }
    to_server.into_inner().finish().await
}

/// Reports whether the port accepted the connection, then forwards it.
async fn answer_port(
    connected: Result<TcpStream, StreamError>,
    mut to_server: FramedWrite<SendStream, Frames>,
    recv: RecvStream,
) -> io::Result<()> {
    let status = match &connected {
        Ok(_) => Status::of_exit_code(0),
        Err(error) => Status::server_error(in_one_line(error)),
    };
    to_server.send(Frame::new(Channel::Status, serde_json::to_vec(&status)?)).await?;
    let mut send = to_server.into_inner();
    let Ok(connection) = connected else { return send.finish().await };
    forward_port(connection, send, recv).await
}

/// Forwards a session's streams until its process has exited and all output is sent, or the client disconnects.
async fn forward_session(
    session: Session,
    is_attached: bool,
    to_server: &mut FramedWrite<SendStream, Frames>,
    from_server: FramedRead<RecvStream, Frames>,
) -> io::Result<()> {
    let Session { stdin, stdout, stderr, control } = session;
    tokio::select! {
        gone = take_input(from_server, stdin, &*control) => Err(gone),
        sent = send_output(to_server, stdout, stderr, &*control, is_attached) => sent,
    }
}

/// Forwards a connection until the pod closes it or the client disconnects.
async fn forward_port(mut connection: TcpStream, mut send: SendStream, mut recv: RecvStream) -> io::Result<()> {
    // Only an optimization, so errors are ignored.
    let _ = connection.set_nodelay(true);
    let (mut from_pod, mut to_pod) = connection.split();
    let up = async {
        let mut piece = vec![0; FRAME_BYTES_MAX];
        loop {
            match recv.read(&mut piece).await {
                Ok(0) => {
                    let _ = to_pod.shutdown().await;
                    // Half-close: the pod may still send data.
                    std::future::pending::<()>().await;
                }
                // So may a pod that has stopped reading.
                Ok(count) => drop(to_pod.write_all(&piece[..count]).await),
                Err(error) => return error,
            }
        }
    };
    let down = async {
        let mut piece = vec![0; FRAME_BYTES_MAX];
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        loop {
            tokio::select! {
                count = from_pod.read(&mut piece) => match count? {
                    0 => return send.finish().await,
                    count => send.write_all(&piece[..count]).await?,
                },
                // An empty write fails if the client has disconnected.
                _ = heartbeat.tick() => {
                    let _nothing = send.write(&[]).await?;
                }
            }
        }
    };
    tokio::select! {
        gone = up => Err(gone),
        done = down => done,
    }
}

/// Forwards the client's input. Returns only when the client disconnects.
async fn take_input(
    mut frames: FramedRead<RecvStream, Frames>,
    mut stdin: Option<Input>,
    control: &dyn SessionControl,
) -> io::Error {
    loop {
        let frame = match frames.next().await {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => return error,
            None => return io::ErrorKind::UnexpectedEof.into(),
        };
        match frame.channel {
            Channel::Stdin => {
                if let Some(open) = &mut stdin {
                    let written = async {
                        open.write_all(&frame.payload).await?;
                        open.flush().await
                    };
                    // The process has closed its stdin; discard further input.
                    if written.await.is_err() {
                        stdin = None;
                    }
                }
            }
            Channel::Close if frame.ends(Channel::Stdin) => {
                if let Some(mut open) = stdin.take() {
                    let _ = open.shutdown().await;
                }
            }
            Channel::Resize => {
                if let Ok(size) = serde_json::from_slice(&frame.payload) {
                    // Fails if the process has just exited.
                    let _ = control.resize(size).await;
                }
            }
            _ => {}
        }
    }
}

async fn send_output(
    to_server: &mut FramedWrite<SendStream, Frames>,
    mut stdout: Option<Output>,
    mut stderr: Option<Output>,
    control: &dyn SessionControl,
    is_attached: bool,
) -> io::Result<()> {
    let (mut out, mut err) = (vec![0; FRAME_BYTES_MAX], vec![0; FRAME_BYTES_MAX]);
    let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
    let mut exit = None;
    while exit.is_none() || stdout.is_some() || stderr.is_some() {
        let frame = tokio::select! {
            read = read(&mut stdout, &mut out) => piece(Channel::Stdout, &mut stdout, &out, read),
            read = read(&mut stderr, &mut err) => piece(Channel::Stderr, &mut stderr, &err, read),
            status = control.wait(), if exit.is_none() => {
                exit = Some(status);
                None
            }
            () = tokio::time::sleep(OUTPUT_IDLE_TIMEOUT), if exit.is_some() => break,
            _ = heartbeat.tick(), if exit.is_none() => Some(Frame::new(Channel::Stdout, Vec::new())),
        };
        if let Some(frame) = frame {
            to_server.send(frame).await?;
        }
    }
    to_server.send(Frame::new(Channel::Status, serde_json::to_vec(&end(exit, is_attached))?)).await
}

/// Returns the final status of a session. As with a kubelet, attach reports only connection failures. On any other
/// failure clients would fall back to reading the log; they get the exit code from the pod.
fn end(exit: Option<ExitStatus>, is_attached: bool) -> Status {
    match exit {
        Some(exit) if exit.reason.as_deref() == Some(SESSION_LOST) => {
            Status::internal(exit.message.unwrap_or_default())
        }
        Some(exit) if !is_attached => Status::of_exit_code(exit.code),
        _ => Status::of_exit_code(0),
    }
}

/// Waits for output. Never resolves if the stream is closed or absent.
async fn read(from: &mut Option<Output>, into: &mut [u8]) -> io::Result<usize> {
    match from {
        Some(from) => from.read(into).await,
        None => std::future::pending().await,
    }
}

fn piece(channel: Channel, from: &mut Option<Output>, bytes: &[u8], read: io::Result<usize>) -> Option<Frame> {
    match read {
        Ok(count @ 1..) => Some(Frame::new(channel, bytes[..count].to_vec())),
        _ => {
            *from = None;
            None
        }
    }
}

/// Connects to a pod on the node that has it.
///
/// # Errors
/// 503 if the node is unreachable; 500 with the node's message if nothing listens on the port.
pub async fn open(transport: &Transport, node: &str, way: &Way) -> Result<Streams, Status> {
    let header = serde_json::to_vec(way).map_err(Status::internal)?;
    let opened = transport.open_stream(node, STREAMS_PATH, header.into());
    let opened = async { opened.await.map_err(|error| unreachable(node, &error)) };
    let (send, recv) = with_liveness_check(transport, node, opened).await?;
    if !matches!(way.to, Destination::Port(_) | Destination::Address(_)) {
        return Ok((Box::pin(recv), Box::pin(send)));
    }
    let mut frames = FramedRead::new(recv, Frames);
    let first = async {
        let first = frames.next().await.unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
        first.map_err(|error| unreachable(node, &error))
    };
    let first = with_liveness_check(transport, node, first).await?;
    let status: Status = serde_json::from_slice(&first.payload).map_err(Status::internal)?;
    if !status.success {
        return Err(status);
    }
    // Bytes buffered after the first frame belong to the connection.
    let parts = frames.into_parts();
    Ok((Box::pin(io::Cursor::new(parts.read_buf).chain(parts.io)), Box::pin(send)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_reports_an_exit_code_but_attach_does_not() {
        let failed = || Some(ExitStatus::exited(3));
        assert_eq!(end(failed(), false), Status::of_exit_code(3));
        assert_eq!(end(failed(), true), Status::of_exit_code(0));
        let lost = || Some(ExitStatus::exited(-1).because(SESSION_LOST, "broke off"));
        for is_attached in [false, true] {
            assert_eq!(end(lost(), is_attached), Status::internal("broke off"));
        }
    }
}
