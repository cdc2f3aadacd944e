//! What a command may fail with. One edge, [`report`], turns it into a line on standard error and an exit code.
//!
//! Errors are for people: one line that says what, where, and what to do. A failure never shows a panic or a backtrace.

use std::io::{self, IsTerminal, Write};
use std::net::IpAddr;
use std::process::ExitCode;

use axum::http::Uri;
use phalanx_sys::errors::{Cause, in_one_line};
use serde_json::Value;

use crate::text::harmless;

/// Exit code of a command that failed. 0 is success; 2 is a command line that cannot be understood (clap's); 128 and the number of a signal is a
/// command that was ended by it before it was done, and so shells say of one that does not listen to signals.
pub const EXIT_FAILURE: u8 = 1;
/// So kubectl begins what a server has refused. Scripts look for it.
const FROM_SERVER: &str = "Error from server";
/// What stands between an object and what is wrong with it.
const INVALID: &str = " is invalid: ";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// One line for people.
    #[error("{0}")]
    Message(String),
    /// The API server refused, with a `Status`.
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
    /// What went wrong has been said already, object by object.
    #[error("some objects failed")]
    Reported,
    /// The program ends as a command in a container did.
    #[error("ended with exit code {0}")]
    Exit(u8),
    /// A signal has ended it before it was done: what there is to say, and the exit code that shells expect then.
    #[error("{0}")]
    Interrupted(String, u8),
    /// The reader of standard output is gone: nobody is left to tell.
    #[error("broken pipe")]
    BrokenPipe,
}

/// What a server has refused, in kubectl's words.
fn refused(reason: &str, message: &str) -> String {
    match reason {
        "" => format!("{FROM_SERVER}: {message}"),
        "Unauthorized" => format!("You must be logged in to the server ({message})"),
        "Invalid" => {
            let (object, why) = message.split_once(INVALID).unwrap_or_default();
            match object.split_once(' ') {
                // A server names the group, too: `Deployment.apps "web"`.
                Some((kind, name)) if !kind.is_empty() && name.starts_with('"') => {
                    format!("The {} {name}{INVALID}{why}", kind.split('.').next().unwrap_or(kind))
                }
                // What is no object has neither kind nor name.
                _ => format!("The request{INVALID}{}", message.trim_start_matches(" \"\" is invalid: ")),
            }
        }
        _ => format!("{FROM_SERVER} ({reason}): {message}"),
    }
}

/// What to do about a server that cannot be reached.
fn remedy(server: &str, why: &str) -> &'static str {
    // As rustls says that whom the kubeconfig trusts has not signed the certificate.
    if why.contains("certificate: BadSignature") || why.contains("certificate: UnknownIssuer") {
        return "if the cluster has another authority since, copy the kubeconfig from a server again";
    }
    let url = server.parse::<Uri>().ok();
    let host = url.as_ref().and_then(Uri::host).unwrap_or_default().trim_matches(['[', ']']);
    match host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()) {
        true => "is the cluster up? `phalanx up` starts one on this machine",
        false => "does it run, and does this machine reach it?",
    }
}

impl CliError {
    /// From text, or from an error, which is said with its causes.
    pub fn new(what: impl Into<Cause>) -> Self {
        Self::Message(in_one_line(&*what.into()))
    }

    /// Of a command that a signal has ended before it was done, with the exit code for that signal.
    pub fn interrupted(code: u8) -> Self {
        Self::Interrupted("interrupted".to_owned(), code)
    }

    /// What is left of it when people have been told: the exit code.
    pub fn told(&self) -> Self {
        Self::Exit(self.exit_code())
    }

    fn exit_code(&self) -> u8 {
        match self {
            Self::BrokenPipe => 0,
            Self::Exit(code) | Self::Interrupted(_, code) => *code,
            _ => EXIT_FAILURE,
        }
    }

    /// Whether the server said that the object does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Server { code: 404, .. })
    }

    /// Whether the server said that the object exists already.
    pub fn is_already_exists(&self) -> bool {
        matches!(self, Self::Server { reason, .. } if reason == "AlreadyExists")
    }

    /// Whether all that comes next would fail alike: no server can be reached, or nobody reads what is printed.
    pub fn ends_all(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::BrokenPipe)
    }

    /// From a `Status` body, or from whatever else an HTTP answer that is not a success carried.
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

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe { Self::BrokenPipe } else { Self::Message(error.to_string()) }
    }
}

impl From<serde_json::Error> for CliError {
    fn from(error: serde_json::Error) -> Self {
        Self::Message(format!("the server's answer is not what it should be: {error}"))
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

/// Like [`print`], with a line feed.
pub fn println(line: &str) -> Result<(), CliError> {
    print(&format!("{line}\n"))
}

/// Whether one may draw there: it is a terminal, and one that understands more than lines, as those within editors do not (`TERM=dumb`).
pub fn draws(to: &impl IsTerminal) -> bool {
    to.is_terminal() && std::env::var("TERM").as_deref() != Ok("dumb")
}

/// A remark on standard error. Nothing can be done when even that cannot be written.
pub fn warn(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// The same beside a [`Progress`](crate::progress::Progress), whose line is drawn anew below it.
pub fn remark(line: &str) {
    let anew = if draws(&io::stderr()) { "\r\x1b[2K" } else { "" };
    warn(&format!("{anew}{line}"));
}

/// `error: <one line>` on standard error. What a server has refused says by itself what it is.
pub fn complain(error: &dyn std::fmt::Display) {
    let text = error.to_string();
    let line: Vec<&str> = text.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    let is_of_server = text.starts_with(FROM_SERVER) || (text.starts_with("The ") && text.contains(INVALID));
    let begin = if is_of_server { "" } else { "error: " };
    warn(&format!("{begin}{}", harmless(&line.join("; "))));
}

/// The one edge: says what failed, once, and gives the exit code.
pub fn report(result: Result<(), CliError>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    // Of these all has been said, or nobody is left to hear it.
    if !matches!(error, CliError::Reported | CliError::Exit(_) | CliError::BrokenPipe) {
        complain(&error);
    }
    ExitCode::from(error.exit_code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_server_refuses_is_said_as_kubectl_says_it() {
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
    fn who_trusts_an_authority_of_before_is_not_told_to_start_a_cluster() {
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
        assert!(refused.ends_with("; does it run, and does this machine reach it?"), "{refused}");
    }

    #[test]
    fn an_answer_that_is_no_status_is_cut_to_one_line() {
        let error = CliError::from_answer(502, b"\n<html>\nbad gateway\n");
        assert_eq!(error.to_string(), "Error from server (HTTP 502): <html>");
    }

    #[test]
    fn an_error_is_said_with_its_causes() {
        let missing = phalanx_sys::files::read_to_string("/nowhere/at/all".as_ref()).expect_err("no such file");
        assert_eq!(
            CliError::new(missing).to_string(),
            "cannot read /nowhere/at/all: No such file or directory (os error 2)"
        );
        assert_eq!(CliError::new("a text").to_string(), "a text");
    }

    #[test]
    fn who_is_interrupted_ends_as_shells_expect_and_who_fails_with_1() {
        let interrupted = CliError::interrupted(130);
        assert_eq!((interrupted.to_string().as_str(), interrupted.exit_code()), ("interrupted", 130));
        let others = [CliError::new("no"), CliError::Reported, CliError::Exit(7), CliError::BrokenPipe];
        assert_eq!(others.map(|error| error.exit_code()), [1, 1, 7, 0]);
    }

    #[test]
    fn a_broken_pipe_is_told_apart() {
        let error = CliError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert!(matches!(error, CliError::BrokenPipe));
    }
}
