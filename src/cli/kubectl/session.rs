//! The client side of `exec`, `attach` and `cp`: streams over a WebSocket (`v5.channel.k8s.io`), and the local
//! terminal.
//!
//! The terminal leaves raw mode however the command ends.
use std::io::IsTerminal;

use bytes::{BufMut, Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::{CliError, text};
use phalanx_runtime::attach::Channel;
use phalanx_sys::percent;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::{SignalKind, signal};

use crate::pod;

/// The most input in one message. Each read costs two thread switches, so small ones are slow.
pub const READ_BYTES: usize = 256 * 1024;
/// The error for a lost session, which cannot resume on another server.
pub const BROKE_OFF: &str = "the connection to the container was lost";

/// The streams to connect in addition to the output.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    pub stdin: bool,
    pub tty: bool,
}

/// Returns the path of `pods/NAME/exec` for a command, or of `pods/NAME/attach`. An empty container lets the server
/// choose.
pub fn path(namespace: &str, pod: &str, container: &str, command: Option<&[String]>, wanted: &Wanted) -> String {
    let on = |flag: bool| if flag { "true" } else { "" };
    let what = if command.is_some() { "exec" } else { "attach" };
    let mut parameters = vec![
        ("container", container),
        ("stdin", on(wanted.stdin)),
        ("stdout", "true"),
        ("stderr", on(!wanted.tty)),
        ("tty", on(wanted.tty)),
    ];
    parameters.extend(command.into_iter().flatten().map(|word| ("command", word.as_str())));
    let (namespace, pod) = (percent::encode(namespace), percent::encode(pod));
    format!("/api/v1/namespaces/{namespace}/pods/{pod}/{what}{}", text::query(&parameters))
}

/// Runs a session and returns the command's exit code. For `attach` it returns 0, because servers report none.
///
/// # Errors
/// The server rejects the session, or the connection is lost.
pub async fn run(
    client: &ApiClient,
    path: &str,
    stdin: Option<impl AsyncRead + Unpin>,
    mut stdout: impl AsyncWrite + Unpin,
    mut stderr: impl AsyncWrite + Unpin,
    tty: bool,
) -> Result<i32, CliError> {
    let connection = client.websocket(path).await?;
    let (mut to, mut from) = connection.into_stream().split();
    let mut resized = signal(SignalKind::window_change())?;
    let up = async {
        let mut buffer = BytesMut::new();
        let mut stdin = stdin;
        let mut next = if tty { window() } else { None };
        loop {
            // A server that stops accepting input is about to send an error.
            if let Some(message) = next.take()
                && to.send(message.into()).await.is_err()
            {
                return std::future::pending().await;
            }

            buffer.clear();
            buffer.reserve(READ_BYTES + 1);
            buffer.put_u8(Channel::Stdin as u8);
            let read = async {
                match &mut stdin {
                    Some(stdin) => stdin.read_buf(&mut buffer).await,
                    None => std::future::pending().await,
                }
            };
            next = tokio::select! {
                _ = resized.recv(), if tty => window(),
                count = read => match count? {
                    0 => {
                        stdin = None;
                        Some(Bytes::from_static(&[Channel::Close as u8, Channel::Stdin as u8]))
                    }
                    _ => Some(buffer.split().freeze()),
                },
            };
        }
    };
    let down = async {
        while let Some(message) = from.next().await {
            let message = message.map_err(|why| CliError::new(format!("{BROKE_OFF}: {why}")))?;
            if !message.is_binary() {
                continue;
            }
            let bytes = message.into_data();
            let Some((channel, bytes)) = bytes.split_first() else { continue };
            match Channel::of(*channel) {
                Some(Channel::Stdout) => {
                    stdout.write_all(bytes).await?;
                    stdout.flush().await?;
                }
                Some(Channel::Stderr) => {
                    stderr.write_all(bytes).await?;
                    stderr.flush().await?;
                }
                Some(Channel::Status) => return exit_code(&serde_json::from_slice(bytes)?),
                _ => {}
            }
        }
        Err(CliError::new(BROKE_OFF))
    };
    let sending: Result<i32, CliError> = tokio::select! {
        ended = down => return ended,
        failed = up => failed,
        silent = client.falls_silent() => Err(silent),
    };
    sending
}

fn exit_code(status: &Value) -> Result<i32, CliError> {
    if status["status"] == "Success" {
        return Ok(0);
    }
    let causes = text::list_at(status, "/details/causes");
    let code = causes.iter().find(|cause| cause["reason"] == "ExitCode").map(|cause| text::str_at(cause, "/message"));
    match code.and_then(|code| code.parse().ok()) {
        Some(code) => Ok(code),
        None => Err(CliError::from_answer(500, status.to_string().as_bytes())),
    }
}

/// Returns the resize message for the local terminal.
fn window() -> Option<Bytes> {
    let (width, height) = crossterm::terminal::size().ok()?;
    let size = json!({"Width": width, "Height": height}).to_string();
    Some([&[Channel::Resize as u8], size.as_bytes()].concat().into())
}

/// Runs a session on this process's standard streams.
///
/// # Errors
/// See [`run`]. A non-zero exit code becomes [`CliError::Exit`].
pub async fn interactive(client: &ApiClient, path: &str, wanted: &Wanted) -> Result<(), CliError> {
    let stdin = wanted.stdin.then(tokio::io::stdin);
    let terminal = if wanted.tty { Some(RawTerminal::begin()?) } else { None };
    let (mut terminate, mut hang_up) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let ended = tokio::select! {
        ended = run(client, path, stdin, tokio::io::stdout(), tokio::io::stderr(), wanted.tty) => ended,
        _ = terminate.recv() => Err(CliError::Exit(128 + 15)),
        _ = hang_up.recv() => Err(CliError::Exit(128 + 1)),
    };
    drop(terminal);
    pod::ended(ended?.into())
}

/// Returns whether a TTY can be used, and warns if one was requested but is unavailable.
pub fn terminal(asked: bool, stdin: bool) -> bool {
    let there = std::io::stdin().is_terminal();
    if asked && stdin && !there {
        warn("Unable to use a TTY - input is not a terminal or the right kind of file");
    }
    asked && (there || !stdin)
}

/// The local terminal in raw mode, until this is dropped.
struct RawTerminal;

impl RawTerminal {
    fn begin() -> Result<Option<Self>, CliError> {
        if !std::io::stdin().is_terminal() {
            return Ok(None);
        }
        crossterm::terminal::enable_raw_mode()?;
        Ok(Some(Self))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // An error could only be reported on this same terminal.
        let _ = crossterm::terminal::disable_raw_mode();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_request_path_contains_all_command_parameters() {
        let command = ["sh".to_owned(), "-c".to_owned(), "a b&c".to_owned()];
        let path = path("ns", "web", "", Some(&command), &Wanted { stdin: true, tty: false });
        let expected =
            "/api/v1/namespaces/ns/pods/web/exec?stdin=true&stdout=true&stderr=true&command=sh&command=-c&command=a";
        assert!(path.starts_with(expected) && !path.contains("b&c"), "{path}");
    }

    #[test]
    fn a_session_ends_with_the_exit_code_or_the_start_error() {
        use phalanx_api::Status;
        let of = |status: Status| exit_code(&serde_json::to_value(status).expect("JSON"));
        assert_eq!(of(Status::of_exit_code(0)).expect("ended"), 0);
        assert_eq!(of(Status::of_exit_code(7)).expect("ended"), 7);
        assert!(of(Status::internal("no such thing")).expect_err("refused").to_string().contains("no such thing"));
    }
}
