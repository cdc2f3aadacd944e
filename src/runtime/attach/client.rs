//! An agent's end: a connection that carries frames becomes a [`Session`].
//!
//! Must never buffer more than a few pieces: a client that does not read makes the shim wait, which drops clients that leave too much unread.
use std::sync::Arc;

use async_trait::async_trait;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::codec::{FramedRead, FramedWrite};

use super::{Channel, Frame, Frames};
use crate::{ExitStatus, Input, Output, RuntimeError, Session, SessionControl, TerminalSize};

/// The reason in [`ExitStatus`] of a session that ended without the process having ended, as far as anybody knows.
pub const SESSION_LOST: &str = "SessionLost";
/// What waits of each stream between the connection and its reader.
const PIPE_BYTES: usize = 64 * 1024;
/// New sizes of a window that wait; an older one is worth nothing, but there are never many.
const RESIZES_WAITING: usize = 8;

/// The streams that `connection` carries: frames of [`Channel::Stdout`] and [`Channel::Stderr`], at last one of [`Channel::Status`]
/// with an [`ExitStatus`] as JSON; [`Channel::Stdin`], [`Channel::Resize`] and the end of stdin the other way.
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
        // A stream that nobody reads is no reason to stop the other.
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
        "the connection to the container broke off: its shim was killed, or too much of the output was left unread";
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
            // A new size comes before what is typed after it.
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
    /// End with the session, and the connection with them.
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
        known.unwrap_or_else(|| ExitStatus::exited(-1).because(SESSION_LOST, "the session is over"))
    }
}
