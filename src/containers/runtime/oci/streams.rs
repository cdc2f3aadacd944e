//! The agent's side of a container process's live streams: terminals, and the controls behind a
//! [`Session`](crate::Session).
//!
//! The streams are descriptors that the kernel connects directly, so this module copies no data. Used by `container`.
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, watch};
use tokio::task::AbortHandle;

use super::client::Link;
use super::held::nonblocking;
use super::wire::Answer;
use crate::attach::SESSION_LOST;
use crate::{
    ExitStatus, Input, Output, RuntimeError, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE, SessionControl, TerminalSize,
    seen_end, terminal,
};

/// The master side of a terminal.
pub struct Terminal(File);

impl Terminal {
    pub fn new(file: OwnedFd) -> io::Result<Self> {
        Ok(Self(File::from(nonblocking(file)?)))
    }

    /// Returns the terminal's input stream.
    pub fn input(&self) -> io::Result<Input> {
        Ok(Box::pin(terminal::keys(&self.0)?))
    }

    /// Returns the terminal's output stream.
    pub fn output(&self) -> io::Result<Output> {
        Ok(Box::pin(terminal::screen(&self.0)?))
    }

    fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        let to_error = |error| RuntimeError::Start(format!("cannot resize the terminal: {error}"));
        terminal::resize(&self.0, size).map_err(to_error)
    }
}

/// Controls an exec session. Dropping it kills the command.
pub struct ExecControl {
    exit: watch::Receiver<Option<ExitStatus>>,
    terminal: Mutex<Option<Terminal>>,
    /// The task that owns the connection to the shim. Closing the connection kills the command.
    link: AbortHandle,
}

impl ExecControl {
    /// `link` is the connection on which the exec was requested.
    pub fn new(mut link: Link, terminal: Option<Terminal>) -> Self {
        let (exit_tx, exit) = watch::channel(None);
        let waits = tokio::spawn(async move {
            let status = match link.answer().await {
                Ok(Answer::Exited(exit)) => exit,
                Ok(Answer::Failed(why)) => ExitStatus::exited(START_ERROR_EXIT_CODE).because("StartError", why),
                _ => ExitStatus::exited(SIGKILL_EXIT_CODE).because("Error", "the pod's shim is gone"),
            };
            let _ = exit_tx.send(Some(status));
        });
        Self { exit, terminal: Mutex::new(terminal), link: waits.abort_handle() }
    }
}

impl Drop for ExecControl {
    fn drop(&mut self) {
        self.link.abort();
    }
}

#[async_trait]
impl SessionControl for ExecControl {
    async fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        self.terminal.lock().as_ref().map_or(Ok(()), |terminal| terminal.resize(size))
    }

    fn hang_up(&self) {
        *self.terminal.lock() = None;
    }

    async fn wait(&self) -> ExitStatus {
        seen_end(&self.exit).await
    }
}

/// Controls an attach session. Dropping it detaches the client.
pub struct WatchControl {
    exit: watch::Receiver<Option<ExitStatus>>,
    terminal: Option<Terminal>,
    /// The shim sends output for as long as this connection is open.
    link: tokio::sync::Mutex<Link>,
    /// Why the shim has dropped this client.
    dropped: OnceCell<String>,
}

impl WatchControl {
    /// `link` is the connection on which the attach was requested.
    pub fn new(exit: watch::Receiver<Option<ExitStatus>>, terminal: Option<Terminal>, link: Link) -> Self {
        Self { exit, terminal, link: tokio::sync::Mutex::new(link), dropped: OnceCell::new() }
    }

    /// Resolves only if the shim drops this client.
    async fn wait_until_dropped(&self) -> String {
        let answer = self.link.lock().await.answer().await;
        let Ok(Answer::Failed(why)) = answer else { return std::future::pending().await };
        why
    }
}

#[async_trait]
impl SessionControl for WatchControl {
    async fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        self.terminal.as_ref().map_or(Ok(()), |terminal| terminal.resize(size))
    }

    async fn wait(&self) -> ExitStatus {
        tokio::select! {
            biased;
            why = self.dropped.get_or_init(|| self.wait_until_dropped()) => {
                ExitStatus::exited(START_ERROR_EXIT_CODE).because(SESSION_LOST, why.as_str())
            }
            exit = seen_end(&self.exit) => exit,
        }
    }
}
