//! Runs one CNI plugin: a program that takes its command from the environment and its configuration on standard input,
//! and prints a JSON object.
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use phalanx_sys::errors::Cause;
use serde_json::{Map, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A plugin that takes longer is killed.
const DEADLINE: Duration = Duration::from_secs(60);
/// The maximum output that is read from a plugin.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// The interface name inside the pod.
pub const INTERFACE: &str = "eth0";
/// The `PATH` for plugins, which run system programs.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A CNI command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Add,
    Check,
    Del,
    Gc,
}

impl Verb {
    pub fn name(self) -> &'static str {
        match self {
            Self::Add => "ADD",
            Self::Check => "CHECK",
            Self::Del => "DEL",
            Self::Gc => "GC",
        }
    }
}

/// The pod that a call is for.
#[derive(Clone, Copy, Debug, Default)]
pub struct Target<'a> {
    pub container: &'a str,
    /// The path of its network namespace. Empty if that no longer exists.
    pub namespace: &'a str,
    pub args: &'a str,
}

/// Runs a plugin of this type and returns its output, or null if there is none.
///
/// # Errors
/// The plugin's error, or the reason why it could not be run.
pub async fn run(
    plugins: &Path,
    kind: &str,
    verb: Verb,
    target: Target<'_>,
    request: Map<String, Value>,
) -> Result<Value, Cause> {
    let program = plugins.join(kind);
    let mut command = tokio::process::Command::new(&program);
    // Clear the environment, which may contain a token.
    command.env_clear().env("PATH", SYSTEM_PATH).env("CNI_PATH", plugins).env("CNI_COMMAND", verb.name());
    if verb != Verb::Gc {
        command.env("CNI_CONTAINERID", target.container).env("CNI_NETNS", target.namespace);
        command.env("CNI_IFNAME", INTERFACE).env("CNI_ARGS", target.args);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| format!("cannot run {}: {error}", program.display()))?;
    let (input, output, errors) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let work = async {
        let write = async {
            if let Some(mut input) = input {
                // The plugin may exit before it has read everything.
                let _ = input.write_all(Value::Object(request).to_string().as_bytes()).await;
            }
        };
        let ((), output, errors) = tokio::join!(write, text(output), text(errors));
        (child.wait().await, output, errors)
    };
    let Ok((status, output, errors)) = tokio::time::timeout(DEADLINE, work).await else {
        return Err(format!("it took longer than {} s and was killed", DEADLINE.as_secs()).into());
    };
    let status = status?;
    let answer: Option<Value> = serde_json::from_str(&output).ok();
    match answer {
        Some(answer) if status.success() => Ok(answer),
        None if status.success() && output.trim().is_empty() => Ok(Value::Null),
        None if status.success() => Err(format!("its output is not a JSON object: {output:?}").into()),
        answer => {
            Err(error_message(answer.as_ref(), &errors).unwrap_or_else(|| format!("it ended with {status}")).into())
        }
    }
}

/// The error message of a failed plugin, in one line.
fn error_message(answer: Option<&Value>, errors: &str) -> Option<String> {
    let text_of = |field: &str| answer.and_then(|of| of[field].as_str()).filter(|text| !text.is_empty());
    let text = match (text_of("msg"), text_of("details")) {
        (Some(message), Some(details)) => format!("{message}; {details}"),
        (Some(message), None) => message.to_owned(),
        _ => errors.to_owned(),
    };
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    (!line.is_empty()).then_some(line)
}

async fn text(from: Option<impl tokio::io::AsyncRead + Unpin>) -> String {
    let mut bytes = Vec::new();
    if let Some(from) = from {
        // After a read error, use what was read so far.
        let _ = from.take(ANSWER_BYTES_MAX).read_to_end(&mut bytes).await;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
