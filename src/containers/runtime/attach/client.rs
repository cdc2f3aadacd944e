//! The agent's end of an attached session: turns a connection that carries frames into a [`Session`].
//!
//! Buffers only a few chunks, so that a slow client puts backpressure on the shim. The shim drops clients that fall too
//! far behind.
use std::sync::Arc;

use async_trait::async_trait;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::codec::{FramedRead, FramedWrite};

use super::{Channel, Frame, Frames};
use crate::{ExitStatus, Input, Output, RuntimeError, Session, SessionControl, TerminalSize};

/// The [`ExitStatus`] reason of a session that ended while its process was not known to have exited.
pub const SESSION_LOST: &str = "SessionLost";
/// The buffer size of each stream between the connection and its reader.
const PIPE_BYTES: usize = 64 * 1024;
/// The capacity of the queue of terminal resizes. Only the latest matters, but there are never many.
const RESIZES_WAITING: usize = 8;

/// Demultiplexes `connection` into a session. It receives [`Channel::Stdout`] and [`Channel::Stderr`] frames and
/// finally one [`Channel::Status`] frame with an [`ExitStatus`] as JSON. It sends [`Channel::Stdin`],
/// [`Channel::Resize`] and the end of stdin.
pub fn session(connection: impl AsyncRead + AsyncWrite + Send + 'static, stdin: bool, tty: bool) -> Session {
    let (from, to) = tokio::io::split(connection);
    let (stdout, stdout_end) = tokio::io::duplex(PIPE_BYTES);
    let (stderr, stderr_end) = tokio::io::duplex(PIPE_BYTES);
    let (resize, sizes) = mpsc::channel(RESIZES_WAITING);
    let (exited, exit) = watch::channel(None);
    let (stdin, stdin_end) = match stdin {
        true => {
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            (Some(near), Some(far))
        }
        false => (None, None),
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let status = receive(from, stdout_end, stderr_end).await;
        exited.send_replace(Some(status));
    });
    tasks.spawn(send(to, stdin_end, sizes));
    Session {
        stdin: stdin.map(|stdin| Box::pin(stdin) as Input),
        stdout: Some(Box::pin(stdout)),
        stderr: (!tty).then(|| Box::pin(stderr) as Output),
        control: Arc::new(Control { exit, resize, _tasks: tasks }),
    }
}

async fn receive(from: impl AsyncRead + Unpin, mut stdout: DuplexStream, mut stderr: DuplexStream) -> ExitStatus {
    let mut frames = FramedRead::new(from, Frames);
    while let Some(Ok(frame)) = frames.next().await {
        // If one stream has no reader, keep serving the other.
        let _ = match frame.channel {
            Channel::Stdout => stdout.write_all(&frame.payload).await,
            Channel::Stderr => stderr.write_all(&frame.payload).await,
            Channel::Status => match serde_json::from_slice(&frame.payload) {
                Ok(status) => return status,
                Err(_) => break,
            },
            _ => Ok(()),
        };
    }
    let why =
        "the connection to the container was lost: its shim was killed, or the client fell too far behind the output";
    ExitStatus::exited(-1).because(SESSION_LOST, why)
}

async fn send(to: impl AsyncWrite + Unpin, mut stdin: Option<DuplexStream>, mut sizes: mpsc::Receiver<TerminalSize>) {
    let mut frames = FramedWrite::new(to, Frames);
    let mut chunk = vec![0; PIPE_BYTES];
    loop {
        let read = async {
            match &mut stdin {
                Some(stdin) => stdin.read(&mut chunk).await.unwrap_or(0),
                None => std::future::pending().await,
            }
        };
        let frame = tokio::select! {
            // Send a resize before the input that follows it.
            biased;
            size = sizes.recv() => match size.map(|size| serde_json::to_vec(&size)) {
                Some(Ok(size)) => Frame::new(Channel::Resize, size),
                _ => return,
            },
            count = read => match count {
                0 => {
                    stdin = None;
                    Frame::end_of(Channel::Stdin)
                }
                count => Frame::new(Channel::Stdin, chunk[..count].to_vec()),
            },
        };
        if frames.send(frame).await.is_err() {
            return;
        }
    }
}

struct Control {
    exit: watch::Receiver<Option<ExitStatus>>,
    resize: mpsc::Sender<TerminalSize>,
    /// Aborted when the session is dropped, which closes the connection.
    _tasks: JoinSet<()>,
}

#[async_trait]
impl SessionControl for Control {
    async fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        self.resize.send(size).await.map_err(|_| RuntimeError::NotRunning)
    }

    async fn wait(&self) -> ExitStatus {
        let mut exit = self.exit.clone();
        let known = exit.wait_for(Option::is_some).await.ok().and_then(|status| status.clone());
        known.unwrap_or_else(|| ExitStatus::exited(-1).because(SESSION_LOST, "the session has ended"))
    }
}
