//! The error type of all commands. [`report`] turns it into a line on standard error and an exit code.
//!
//! An error is one line that states what failed and what to do about it. It never shows a panic or a backtrace.

use std::io::{self, IsTerminal, Write};
use std::net::IpAddr;
use std::process::ExitCode;

use axum::http::Uri;
use phalanx_operations::Error;
use phalanx_operations::error::{FROM_SERVER, INVALID, refused};
use phalanx_sys::errors::{Cause, in_one_line};
use phalanx_sys::journal::{self, Priority};
use serde_json::Value;

use crate::text::harmless;

/// Exit code of a failed command. An invalid command line exits with 2, and an interrupted command with 128 plus the
/// signal number, as in shells.
pub const EXIT_FAILURE: u8 = 1;
/// The longest error that is printed in full. An error may quote a value of any size from a file.
const PRINTED_BYTES_MAX: usize = 16 * 1024;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// A one-line message.
    #[error("{0}")]
    Message(String),
    /// The API server rejected the request with a `Status`.
    #[error("{}", refused(reason, message))]
    Server {
        /// HTTP status code.
        code: u16,
        /// `metav1.StatusReason`, such as `NotFound`.
        reason: String,
        /// The server's message.
        message: String,
    },
    /// No server could be reached.
    #[error("cannot reach the API server at {server}: {why}; {}", remedy(server, why))]
    Unreachable {
        /// Its URL.
        server: String,
        /// The root cause.
        why: String,
    },
    /// The failures have already been printed, one per object.
    #[error("some objects failed")]
    Reported,
    /// Exit with the code of a command that ran in a container.
    #[error("command exited with code {0}")]
    Exit(u8),
    /// A signal interrupted the command. Holds the message and the exit code.
    #[error("{0}")]
    Interrupted(String, u8),
    /// Standard output was closed by its reader.
    #[error("broken pipe")]
    BrokenPipe,
}

/// Returns advice for an unreachable server.
fn remedy(server: &str, why: &str) -> &'static str {
    // These are rustls's errors for a certificate that the kubeconfig's CA did not sign.
    if why.contains("certificate: BadSignature") || why.contains("certificate: UnknownIssuer") {
        return "if the cluster's CA was replaced, copy the kubeconfig from a server again";
    }
    let url = server.parse::<Uri>().ok();
    let host = url.as_ref().and_then(Uri::host).unwrap_or_default().trim_matches(['[', ']']);
    match host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        true => "is the cluster up? `phalanx up` starts one on this machine",
        false => "check that it is running and reachable from this machine",
    }
}

impl CliError {
    /// Creates an error from text, or from another error and its causes.
    pub fn new(what: impl Into<Cause>) -> Self {
        Self::Message(in_one_line(&*what.into()))
    }

    /// Returns the error of a command that a signal interrupted, with that signal's exit code.
    pub fn interrupted(code: u8) -> Self {
        Self::Interrupted("interrupted".to_owned(), code)
    }

    /// Returns an error with the same exit code that is not printed again.
    pub fn reported(&self) -> Self {
        Self::Exit(self.exit_code())
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::BrokenPipe => 0,
            Self::Exit(code) | Self::Interrupted(_, code) => *code,
            _ => EXIT_FAILURE,
        }
    }

    /// Returns whether the server reported that the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Server { code: 404, .. })
    }

    /// Returns whether the server reported that the object already exists.
    pub fn is_already_exists(&self) -> bool {
        matches!(self, Self::Server { reason, .. } if reason == "AlreadyExists")
    }

    /// Returns whether further work is pointless, because no server is reachable or standard output is closed.
    pub fn ends_all(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::BrokenPipe)
    }

    /// Creates an error from a failed HTTP response, whose body may or may not be a `Status`.
    pub fn from_answer(code: u16, body: &[u8]) -> Self {
        if let Ok(status) = serde_json::from_slice::<Value>(body)
            && status["kind"] == "Status"
        {
            return Self::Server {
                code: status["code"].as_u64().and_then(|c| u16::try_from(c).ok()).unwrap_or(code),
                reason: status["reason"].as_str().unwrap_or_default().to_owned(),
                message: status["message"].as_str().unwrap_or_default().to_owned(),
            };
        }
        let text = String::from_utf8_lossy(body);
        let line = text.lines().map(str::trim).find(|l| !l.is_empty()).unwrap_or("no explanation");
        Self::Server { code, reason: format!("HTTP {code}"), message: line.chars().take(200).collect() }
    }
}

impl From<Error> for CliError {
    fn from(error: Error) -> Self {
        match error {
            Error::Message(message) | Error::Conflict(message) => Self::Message(message),
            Error::Server { code, reason, message } => Self::Server { code, reason, message },
            Error::Client(cause) => cause.downcast::<Self>().map_or_else(Self::new, |own| *own),
        }
    }
}

impl From<CliError> for Error {
    fn from(error: CliError) -> Self {
        match error {
            CliError::Message(message) => Self::Message(message),
            CliError::Server { code, reason, message } => Self::Server { code, reason, message },
            other => Self::Client(Box::new(other)),
        }
    }
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::BrokenPipe } else { Self::Message(error.to_string()) }
    }
}

impl From<serde_json::Error> for CliError {
    fn from(error: serde_json::Error) -> Self {
        Self::Message(format!("unexpected response from the server: {error}"))
    }
}

/// Writes to standard output. A broken pipe is [`CliError::BrokenPipe`], never a panic.
pub fn print(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    written.map_err(|error| match CliError::from(error) {
        CliError::Message(why) => CliError::Message(format!("cannot write to standard output: {why}")),
        other => other,
    })
}

/// Like [`print()`], with a line feed.
pub fn println(line: &str) -> Result<(), CliError> {
    print(&format!("{line}\n"))
}

/// Returns whether a stream is a terminal that supports escape sequences (not `TERM=dumb`).
pub fn draws(to: &impl IsTerminal) -> bool {
    to.is_terminal() && std::env::var("TERM").as_deref() != Ok("dumb")
}

/// Prints a line to standard error, ignoring write errors.
pub fn warn(line: &str) {
    print_to_stderr(Priority::Warning, line);
}

fn print_to_stderr(priority: Priority, line: &str) {
    let _ = writeln!(io::stderr(), "{}", journal::marked(priority, line));
}

/// Like [`warn`], while a [`Progress`](crate::progress::Progress) is shown. The spinner is redrawn below the line.
pub fn remark(line: &str) {
    let clear_line = if draws(&io::stderr()) { "\r\x1b[2K" } else { "" };
    warn(&format!("{clear_line}{line}"));
}

/// Prints `error: <one line>` to standard error. Server errors keep their own prefix.
pub fn complain(error: &dyn std::fmt::Display) {
    let whole = error.to_string();
    let text = phalanx_yaml::shortened(&whole, PRINTED_BYTES_MAX);
    let line: Vec<&str> = text.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    let is_of_server = text.starts_with(FROM_SERVER) || (text.starts_with("The ") && text.contains(INVALID));
    let begin = if is_of_server { "" } else { "error: " };
    print_to_stderr(Priority::Error, &format!("{begin}{}", harmless(&line.join("; "))));
}

/// Prints the error of a command, if any, and returns the exit code.
pub fn report(result: Result<(), CliError>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    // These need no message.
    if !matches!(error, CliError::Reported | CliError::Exit(_) | CliError::BrokenPipe) {
        complain(&error);
    }
    ExitCode::from(error.exit_code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_are_formatted_like_kubectl() {
        let body = br#"{"kind":"Status","message":"pods \"nope\" not found","reason":"NotFound","code":404}"#;
        let error = CliError::from_answer(404, body);
        assert_eq!(error.to_string(), "Error from server (NotFound): pods \"nope\" not found");
        assert!(error.is_not_found());
        assert_eq!(refused("", "no"), "Error from server: no");
        assert_eq!(refused("Unauthorized", "no"), "You must be logged in to the server (no)");
        for (message, said) in [
            (
                "Deployment.apps \"web\" is invalid: spec: Required value",
                "The Deployment \"web\" is invalid: spec: Required value",
            ),
            (" \"\" is invalid: patch: Invalid value", "The request is invalid: patch: Invalid value"),
            ("the webhook says: x is invalid: y", "The request is invalid: the webhook says: x is invalid: y"),
        ] {
            assert_eq!(refused("Invalid", message), said);
        }
    }

    #[test]
    fn an_outdated_ca_error_does_not_suggest_starting_a_cluster() {
        let said =
            |server: &str, why: &str| CliError::Unreachable { server: server.into(), why: why.into() }.to_string();
        for why in ["BadSignature", "UnknownIssuer"] {
            let told = said("https://127.0.0.1:1", &format!("invalid peer certificate: {why}"));
            assert!(told.ends_with("copy the kubeconfig from a server again"), "{told}");
        }
        for server in ["https://127.0.0.1:1", "https://[::1]:1", "https://localhost:1/"] {
            let refused = said(server, "Connection refused (os error 111)");
            assert!(refused.ends_with("; is the cluster up? `phalanx up` starts one on this machine"), "{refused}");
        }
        let refused = said("https://192.0.2.1:6443", "Connection refused (os error 111)");
        assert!(refused.ends_with("; check that it is running and reachable from this machine"), "{refused}");
    }

    #[test]
    fn a_non_status_response_is_truncated_to_one_line() {
        let error = CliError::from_answer(502, b"\n<html>\nbad gateway\n");
        assert_eq!(error.to_string(), "Error from server (HTTP 502): <html>");
    }

    #[test]
    fn an_error_is_printed_with_its_causes() {
        let missing = phalanx_sys::files::read_to_string("/nowhere/at/all".as_ref()).expect_err("no such file");
        assert_eq!(
            CliError::new(missing).to_string(),
            "cannot read /nowhere/at/all: No such file or directory (os error 2)"
        );
        assert_eq!(CliError::new("a text").to_string(), "a text");
    }

    #[test]
    fn an_interrupt_exits_with_the_shell_convention_and_a_failure_with_1() {
        let interrupted = CliError::interrupted(130);
        assert_eq!((interrupted.to_string().as_str(), interrupted.exit_code()), ("interrupted", 130));
        let others = [CliError::new("no"), CliError::Reported, CliError::Exit(7), CliError::BrokenPipe];
        assert_eq!(others.map(|error| error.exit_code()), [1, 1, 7, 0]);
    }

    #[test]
    fn a_broken_pipe_is_recognized() {
        let error = CliError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(matches!(error, CliError::BrokenPipe));
    }
}
