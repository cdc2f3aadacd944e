//! The agent's end of a shim's socket.
//!
//! Every request that the shim should answer immediately has a timeout. Used by `OciRuntime` and its containers.
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::UnixStream;

use super::wire::{Answer, Inbox, Request, line, send};
use crate::RuntimeError;
use crate::shim::connect;

/// A connection to a shim.
pub struct Link {
    stream: UnixStream,
    inbox: Inbox,
}

impl Link {
    pub async fn connect(sandbox: &Path) -> io::Result<Self> {
        Ok(Self { stream: connect(sandbox).await?, inbox: Inbox::default() })
    }

    /// Sends a request together with file descriptors.
    pub async fn send(&mut self, request: &Request, files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let line = line(request)?;
        let mut sent = 0;
        while sent < line.len() {
            let with = if sent == 0 { files } else { &[] };
            sent += self.stream.async_io(Interest::WRITABLE, || send(&self.stream, &line[sent..], with)).await?;
        }
        Ok(())
    }

    /// Receives the next answer. Cancel safe.
    pub async fn answer(&mut self) -> io::Result<Answer> {
        loop {
            if let Some(answer) = self.inbox.next() {
                return answer;
            }
            let (stream, inbox) = (&self.stream, &mut self.inbox);
            if !stream.async_io(Interest::READABLE, || inbox.fill(stream)).await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Takes a file descriptor that arrived with an answer.
    pub fn take_file(&mut self) -> Option<OwnedFd> {
        self.inbox.files.pop()
    }
}

/// Connects, sends one request and returns the answer.
pub async fn ask(sandbox: &Path, request: &Request, timeout: Duration) -> Result<Answer, RuntimeError> {
    let asked = async {
        let mut link = Link::connect(sandbox).await?;
        link.send(request, &[]).await?;
        link.answer().await
    };
    let answer = tokio::time::timeout(timeout, asked).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    answer.map_err(RuntimeError::io("no answer from the pod's shim in", sandbox))
}
