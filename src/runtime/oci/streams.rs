//! The live streams of a process in a container, as the agent holds them: terminals, and what is behind a [`Session`].
//!
//! [`Session`]: crate::Session
//! Must never copy a byte that the kernel can carry itself. Made by `container`.
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use async_trait::async_trait;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::client::Link;
use super::held::without_waiting;
use super::wire::Answer;
use crate::{
    ExitStatus, Input, Output, RuntimeError, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE, SessionControl, TerminalSize,
    seen_end, terminal,
};

/// Our end of a terminal.
pub struct Terminal(File);

impl Terminal {
    pub fn new(file: OwnedFd) -> io::Result<Self> {
        Ok(Self(File::from(without_waiting(file)?)))
    }

    /// What is typed.
    pub fn input(&self) -> io::Result<Input> {
        Ok(Box::pin(terminal::keys(&self.0)?))
    }

    /// What is shown.
    pub fn output(&self) -> io::Result<Output> {
        Ok(Box::pin(terminal::screen(&self.0)?))
    }

    fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        let told = |error| RuntimeError::Start(format!("cannot resize the terminal: {error}"));
        terminal::resize(&self.0, size).map_err(told)
    }
}

/// Behind the session of an exec: when it goes, so does the command.
pub struct ExecControl {
    exit: watch::Receiver<Option<ExitStatus>>,
    terminal: Option<Terminal>,
    /// Holds the connection that the command ends with.
    link: AbortHandle,
}

impl ExecControl {
    /// `link`: where the command was asked for.
    pub fn new(mut link: Link, terminal: Option<Terminal>) -> Self {
        let (tell, exit) = watch::channel(None);
        let waits = tokio::spawn(async move {
            let status = match link.answer().await {
                Ok(Answer::Exited(exit)) => exit,
                Ok(Answer::Failed(why)) => ExitStatus::exited(START_ERROR_EXIT_CODE).because("StartError", why),
                _ => ExitStatus::exited(SIGKILL_EXIT_CODE).because("Error", "the pod's shim is gone"),
            };
            let _ = tell.send(Some(status));
        });
        Self { exit, terminal, link: waits.abort_handle() }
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
        self.terminal.as_ref().map_or(Ok(()), |terminal| terminal.resize(size))
    }

    async fn wait(&self) -> ExitStatus {
        seen_end(&self.exit).await
    }
}

/// Behind the session of somebody who is attached: when it goes, he is no longer told of output.
pub struct WatchControl {
    pub exit: watch::Receiver<Option<ExitStatus>>,
    pub terminal: Option<Terminal>,
    /// What the shim tells him over, for as long as it is open.
    pub _link: Link,
}

#[async_trait]
impl SessionControl for WatchControl {
    async fn resize(&self, size: TerminalSize) -> Result<(), RuntimeError> {
        self.terminal.as_ref().map_or(Ok(()), |terminal| terminal.resize(size))
    }

    async fn wait(&self) -> ExitStatus {
        seen_end(&self.exit).await
    }
}
