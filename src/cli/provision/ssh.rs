//! Calls the functions of `host.sh` on a machine, through the system's `ssh`.
//!
//! The remote command is always [`BOOTSTRAP`]. The script, with all names, settings and secrets as quoted variables, is
//! the first line of standard input. So no user text reaches a login shell, and no secret a command line. Host keys are
//! checked as the user's ssh configuration says.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::harmless;
use phalanx_cli_cluster::service;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;

use crate::file::SshOptions;

/// Becomes root and runs the script. Every login shell reads this the same way.
const BOOTSTRAP: &str = concat!(
    r#"sh -c 'test $(id -u) = 0 || exec sudo -n "$@"; exec "$@"' sh "#,
    r#"sh -c 'read -r s && eval "$(echo "$s" | base64 -d)"'"#
);
/// Precedes the script's output, because a login script may print something.
const MARKER: &str = "phalanx-output\n";
const OPTIONS: [&str; 7] = [
    "BatchMode=yes",
    "ClearAllForwardings=yes",
    "ConnectTimeout=10",
    "LogLevel=ERROR",
    "RemoteCommand=none",
    "ServerAliveCountMax=4",
    "ServerAliveInterval=5",
];
/// The exit code of ssh's own failures.
const SSH_FAILED: i32 = 255;
/// A socket's path has at most 103 bytes on every system, and ssh appends 17.
const SOCKET_BYTES_MAX: usize = 86;
/// The timeout of a call that sets none. It exceeds the waits in `host.sh`.
const TIMEOUT: Duration = Duration::from_secs(300);
/// `host.sh` releases a lock after a minute of silence.
const HEARTBEAT: Duration = Duration::from_secs(5);

/// A machine. All calls share one connection.
pub struct Remote {
    /// The name of its node, for messages.
    pub name: String,
    arguments: Vec<OsString>,
}

impl Remote {
    /// Prepares the connection, whose control socket is at `socket`.
    pub fn new(name: &str, destination: &str, options: &SshOptions, socket: &Path) -> Self {
        let mut arguments: Vec<OsString> = vec!["-T".into()];
        let mut add = |flag: &str, value: OsString| arguments.extend([flag.into(), value]);
        for option in OPTIONS {
            add("-o", option.into());
        }
        if socket.as_os_str().len() <= SOCKET_BYTES_MAX {
            add("-o", "ControlMaster=auto".into());
            add("-o", "ControlPersist=30".into());
            add("-S", socket.to_string_lossy().replace('%', "%%").into());
        }
        for (flag, path) in [("-F", &options.config), ("-i", &options.key)] {
            if let Some(path) = path {
                add(flag, path.into());
            }
        }
        if options.key.is_some() {
            // Otherwise the agent's keys come first, and can use up the attempts that the server allows.
            add("-o", "IdentitiesOnly=yes".into());
        }
        // These flags would override the destination.
        if let Some(user) = options.user.as_ref().filter(|_| !destination.contains('@')) {
            add("-l", user.into());
        }
        if let Some(port) = options.port.filter(|_| !destination.starts_with("ssh://")) {
            add("-p", port.to_string().into());
        }
        arguments.extend(["--".into(), destination.into()]);
        Self { name: name.to_owned(), arguments }
    }

    /// Runs a function of `host.sh`, and returns its standard output.
    pub async fn call(&self, call: &Call) -> Result<String, CliError> {
        self.call_with(call, &b""[..]).await.map(|(output, _)| output)
    }

    /// Like [`Self::call`], with standard input. Also returns standard error.
    pub async fn call_with(
        &self,
        call: &Call,
        mut input: impl AsyncBufRead + Unpin,
    ) -> Result<(String, String), CliError> {
        let mut child = self.spawn()?;
        let stdin = child.stdin.take();
        let send = async move {
            // If the script ends early, its own error is the better one.
            if let Some(mut stdin) = stdin
                && stdin.write_all(call.line().as_bytes()).await.is_ok()
            {
                let _ = tokio::io::copy_buf(&mut input, &mut stdin).await;
            }
        };
        let both = async { tokio::join!(send, child.wait_with_output()).1 };
        let Ok(output) = tokio::time::timeout(call.timeout, both).await else {
            return Err(CliError::new(format!("{}: no answer within {} s", self.name, call.timeout.as_secs())));
        };
        let output = output?;
        match String::from_utf8_lossy(&output.stdout).split_once(MARKER) {
            Some((_, own)) if output.status.success() => Ok((own.to_owned(), errors_of(&output))),
            own => Err(self.failure(&output, own.is_some())),
        }
    }

    /// Takes this machine's lock against other applies.
    pub async fn lock(&self) -> Result<Lock, CliError> {
        let mut child = self.spawn()?;
        let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(CliError::new("ssh has no pipes"));
        };
        let _ = stdin.write_all(Call::new("lock").line().as_bytes()).await;
        let (mut lines, mut has_started) = (BufReader::new(stdout).split(b'\n'), false);
        loop {
            let line = tokio::time::timeout(TIMEOUT, lines.next_segment()).await;
            match line.map_err(|_| CliError::new(format!("{}: no answer", self.name)))?? {
                Some(line) if has_started && line == b"locked" => break,
                Some(line) => has_started |= line.ends_with(MARKER.trim_end().as_bytes()),
                None => return Err(self.failure(&child.wait_with_output().await?, has_started)),
            }
        }
        Ok(Lock(phalanx_sys::spawn(async move {
            while stdin.write_all(b".").await.is_ok() && tokio::time::timeout(HEARTBEAT, child.wait()).await.is_err() {}
        })))
    }

    /// Ends the shared connection.
    pub async fn close(&self) {
        if self.arguments.iter().any(|argument| argument == "-S") {
            let _ = Command::new("ssh").args(["-O", "exit"]).args(&self.arguments).output().await;
        }
    }

    fn spawn(&self) -> Result<Child, CliError> {
        let mut ssh = Command::new("ssh");
        ssh.args(&self.arguments).arg(BOOTSTRAP).kill_on_drop(true);
        ssh.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        ssh.spawn().map_err(|error| CliError::new(format!("cannot run ssh: {error}; install the OpenSSH client")))
    }

    fn failure(&self, output: &Output, has_started: bool) -> CliError {
        let said = errors_of(output);
        let advice = match output.status.code() {
            Some(SSH_FAILED) if said.contains("Host key verification failed") => {
                "; verify the machine's host key, and add it to known_hosts by connecting once with ssh"
            }
            Some(SSH_FAILED) if said.contains("Permission denied") => {
                "; ssh must log in without a prompt, with a key file or an agent"
            }
            Some(SSH_FAILED) if said.contains("Too many authentication failures") => {
                "; set `ssh.key`, so that ssh does not try every key of your agent"
            }
            Some(SSH_FAILED) if !has_started => {
                "\n  ssh does not reach this machine: start it, or correct its `address` or `ssh`. If it is lost, delete its host from the file"
            }
            _ if !has_started && said.contains("sudo") => "; the user must be root, or have sudo without a password",
            _ => "",
        };
        match said.is_empty() {
            true => CliError::new(format!("{}: the connection ended unexpectedly ({})", self.name, output.status)),
            false => CliError::Message(format!("{}: {}{advice}", self.name, said.trim_end_matches('.'))),
        }
    }
}

fn errors_of(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let lines = text.lines().map(|line| harmless(line.trim_start_matches("error: ").trim_end()));
    lines.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n  ")
}

/// A lock on a machine. It ends with this value, this process or the connection.
pub struct Lock(JoinHandle<()>);

impl Lock {
    /// Returns false once the connection is lost.
    pub fn is_held(&self) -> bool {
        !self.0.is_finished()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// A function of `host.sh`, with its variables and arguments.
#[derive(Clone)]
pub struct Call {
    variables: String,
    command: String,
    timeout: Duration,
}

impl Call {
    /// Calls `function`.
    pub fn new(function: &'static str) -> Self {
        Self { variables: String::new(), command: function.to_owned(), timeout: TIMEOUT }
            .set("BINARY", service::BINARY)
            .set("CONFIG_FILE", service::CONFIG_FILE)
            .set("HEADER", service::HEADER)
            .set("JOIN_FILE", service::JOIN_FILE)
            .set("UNIT", service::UNIT)
            .set("UNIT_FILE", service::UNIT_FILE)
            .set("SHUTDOWN_UNIT", service::SHUTDOWN_UNIT)
            .set("SHUTDOWN_UNIT_FILE", service::SHUTDOWN_UNIT_FILE)
    }

    /// Runs `phalanx` with these arguments, in the directory of the machine's node.
    pub fn phalanx(arguments: &[&str]) -> Self {
        let mut call = Self::new("node");
        call.command.extend(arguments.iter().map(|argument| format!(" {}", quoted(argument))));
        call
    }

    /// Returns the command's errors as part of its output, instead of failing.
    pub fn with_errors(mut self) -> Self {
        self.command.push_str(" 2>&1 || true");
        self
    }

    /// Calls another function with the same variables.
    pub fn then(self, function: &'static str) -> Self {
        Self { command: function.to_owned(), ..self }
    }

    /// Sets a variable.
    pub fn set(mut self, name: &'static str, value: &str) -> Self {
        self.variables.push_str(&format!("{name}={}\n", quoted(value)));
        self
    }

    /// Sets a variable that is empty for false.
    pub fn switch(self, name: &'static str, is_on: bool) -> Self {
        self.set(name, if is_on { "yes" } else { "" })
    }

    /// Allows for an operation that itself takes up to `span`.
    pub fn lasting(self, span: Duration) -> Self {
        Self { timeout: TIMEOUT.saturating_add(span), ..self }
    }

    /// Gives up after `timeout`.
    pub fn within(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    fn line(&self) -> String {
        let script = format!("echo {MARKER}{}{}{}\n", self.variables, include_str!("host.sh"), self.command);
        format!("{}\n", STANDARD.encode(script))
    }
}

fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn text_stays_text_and_the_input_follows_the_script() {
        let text = "it's \"$(echo a)\" `echo b` \\\n* é";
        let call = Call::new(r#"printf %s "$text"; cat"#).set("text", text);
        // The part of the command that runs as root.
        let (_, command) = BOOTSTRAP.split_once("' sh ").expect("two parts");
        let mut shell = std::process::Command::new("sh");
        let mut child = shell.args(["-c", command]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("sh");
        child.stdin.take().expect("a pipe").write_all(format!("{}\0input", call.line()).as_bytes()).expect("written");
        let output = child.wait_with_output().expect("it ends");
        assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{MARKER}{text}\0input"));
    }

    #[test]
    fn the_destination_is_no_option_and_keeps_its_own_user_and_port() {
        let options = SshOptions { user: Some("admin".into()), port: Some(2222), ..SshOptions::default() };
        let line = |destination| {
            let arguments = Remote::new("a", destination, &options, Path::new("socket")).arguments;
            arguments.join(std::ffi::OsStr::new(" ")).into_string().expect("text")
        };
        assert!(line("192.0.2.1").ends_with("-l admin -p 2222 -- 192.0.2.1"));
        assert!(line("ssh://me@a:22").ends_with("-S socket -- ssh://me@a:22"));
        assert!(!line("a").contains("HostKey") && !line("a").contains("KnownHosts"));
    }

    #[test]
    fn a_named_key_excludes_the_other_keys_of_the_agent() {
        for key in [None, Some("key")] {
            let options = SshOptions { key: key.map(Into::into), ..SshOptions::default() };
            let arguments = Remote::new("a", "a", &options, Path::new("socket")).arguments;
            assert_eq!(arguments.contains(&"IdentitiesOnly=yes".into()), key.is_some());
        }
    }

    #[test]
    fn the_directories_of_copied_files_are_private() {
        let dir = tempfile::tempdir().expect("a directory");
        run_in(
            dir.path(),
            r#"mkdir -m 755 "$dir/images"
            sha256=$(sha256sum </dev/null | cut -c 1-64)
            for name in images/policy.yaml manifests/pod.yaml key; do write || exit; done"#,
        );

        for name in ["images", "images/policy.yaml", "manifests", "key"] {
            assert_eq!(dir.path().join(name).metadata().expect(name).permissions().mode() & 0o077, 0, "{name}");
        }
    }

    #[test]
    fn the_binary_is_linked_only_if_sudo_does_not_find_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let link = dir.path().join("sbin/phalanx");

        run_in(dir.path(), r#"sudo() { echo "$dir/sbin:$dir/local/bin"; }; enable"#);
        assert!(!link.exists());

        run_in(dir.path(), r#"sudo() { echo "$dir/sbin"; }; enable"#);
        assert_eq!(link.read_link().expect("a link"), dir.path().join("local/bin/phalanx"));
    }

    #[test]
    fn a_stopped_node_reports_its_version_for_the_downgrade_check() {
        let dir = tempfile::tempdir().expect("a directory");
        let is_newer = || {
            // Without `fail`, the machine needs no systemd.
            let facts = run_in(dir.path(), "fail() { :; }; strays() { :; }; observe | grep -v ^entries");
            crate::machine::Machine::parse(&facts, "").expect("facts").is_newer_than("0.1.0")
        };
        assert!(!is_newer(), "a machine without a node has no data to protect");

        fs::write(dir.path().join("node.json"), "").expect("written");
        assert!(is_newer());
    }

    #[test]
    fn a_rollback_returns_to_the_old_address_unless_it_is_gone() {
        let dir = tempfile::tempdir().expect("a directory");
        for (ip, expected) in [("echo eth0", "previous"), ("false", "previous"), ("true", "readdressed")] {
            let commands = format!(
                r#"CONFIG_FILE=$dir/config old_address=192.0.2.1 readdressed=readdressed
                ip() {{ {ip}; }}; start() {{ :; }}; stop() {{ :; }}; replaced() {{ echo "$CONFIG_FILE"; }}
                printf previous >"$dir/.config.previous"
                restore >/dev/null; cat "$CONFIG_FILE""#
            );
            assert_eq!(run_in(dir.path(), &commands), expected, "{ip}");
        }
    }

    #[test]
    fn a_rollback_does_not_start_a_release_that_is_too_old() {
        let dir = tempfile::tempdir().expect("a directory");
        for (is_too_old, expected) in [("", "started"), ("yes", "")] {
            let commands = format!(
                r#"is_too_old={is_too_old}
                start() {{ printf started; }}; stop() {{ :; }}; put() {{ :; }}; flush() {{ :; }}
                restore"#
            );
            assert_eq!(run_in(dir.path(), &commands), expected);
        }
    }

    /// Runs commands after `host.sh`, with a stand-in for systemd and with a binary of version 0.1.1 below `dir`.
    fn run_in(dir: &Path, commands: &str) -> String {
        let script = format!(
            r#"BINARY=$dir/local/bin/phalanx
            {}
            JOB_LOCK=$dir/lock
            systemctl() {{ echo 0; }}
            mkdir -p "$dir/local/bin" "$dir/sbin"
            printf '#!/bin/sh\necho phalanx 0.1.1' >"$BINARY" && chmod 755 "$BINARY"
            {commands}"#,
            include_str!("host.sh")
        );
        let output = std::process::Command::new("sh").args(["-c", &script]).env("dir", dir).output().expect("sh");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}
