//! `phalanx exec` and `phalanx attach`: connect to a container.

use std::time::Duration;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_sys::percent;
use serde_json::Value;

use crate::pod::{self, Chosen, Search};
use crate::session::{self, Wanted};

/// How long to wait for a pod to report a container's exit code, and the polling interval.
const EXIT_CODE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of `phalanx exec`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx exec web-1 -- date              Run a command and return its exit code
  phalanx exec -it deploy/web -- sh       Open a shell in one of a Deployment's pods
  phalanx exec -i web-1 -- cat < file     Pass a file as standard input")]
pub struct ExecArgs {
    /// A pod, or TYPE/NAME of a workload or Service
    #[arg(value_name = "POD|TYPE/NAME")]
    pub pod: String,

    /// Container name [default: the pod's default-container annotation, else its first container]
    #[arg(short, long, value_name = "NAME", default_value = "")]
    pub container: String,

    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Allocate a TTY for the command
    #[arg(short, long)]
    pub tty: bool,

    /// Print only the container's output
    #[arg(short, long)]
    pub quiet: bool,

    /// How long to wait for TYPE/NAME to have a pod, such as 1m [default: do not wait]
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,

    /// The command and its arguments, after --
    #[arg(value_name = "COMMAND", required = true, last = true)]
    pub command: Vec<String>,
}

/// Arguments of `phalanx attach`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx attach web-1                    Stream new output
  phalanx attach -it shell                Attach to a container that sets tty and stdin")]
pub struct AttachArgs {
    /// A pod, or TYPE/NAME of a workload or Service
    #[arg(value_name = "POD|TYPE/NAME")]
    pub pod: String,

    /// Container name [default: the pod's default-container annotation, else its first container]
    #[arg(short, long, value_name = "NAME", default_value = "")]
    pub container: String,

    /// Pass standard input to the container
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Use the container's TTY
    #[arg(short, long)]
    pub tty: bool,

    /// Print only the container's output
    #[arg(short, long)]
    pub quiet: bool,

    /// How long to wait for TYPE/NAME to have a pod, such as 1m [default: do not wait]
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,
}

/// Strips an optional `pod/` prefix.
pub fn pod_name(text: &str) -> &str {
    text.strip_prefix("pod/").or_else(|| text.strip_prefix("pods/")).unwrap_or(text)
}

/// Runs `exec`.
pub async fn run(args: ExecArgs, global: &Global) -> Result<(), CliError> {
    let search = Search { patience_s: args.pod_running_timeout, is_quiet: args.quiet };
    let (client, Chosen { pod, .. }) = pod::connect(global, &args.pod, search).await?;
    let wanted = Wanted { stdin: args.stdin, tty: session::terminal(args.tty, args.stdin) };
    let container = pod::container(&pod, &args.container, args.quiet)?;
    let path = session::path(&client.namespace, text::name(&pod), container, Some(&args.command), &wanted);
    if !args.stdin && !args.quiet {
        pod::warn_of_unread_input();
    }
    session::interactive(&client, &path, &wanted).await
}

/// Runs `attach`.
pub async fn attach(args: AttachArgs, global: &Global) -> Result<(), CliError> {
    let search = Search { patience_s: args.pod_running_timeout, is_quiet: args.quiet };
    let (client, Chosen { pod, .. }) = pod::connect(global, &args.pod, search).await?;
    let wanted = Wanted { stdin: args.stdin, tty: session::terminal(args.tty, args.stdin) };
    let container = pod::container(&pod, &args.container, args.quiet)?;
    let path = session::path(&client.namespace, text::name(&pod), container, None, &wanted);
    session::interactive(&client, &path, &wanted).await?;
    if wanted.stdin && !wanted.tty && pod::keeps_stdin_open(&pod, container) {
        return Ok(());
    }
    // The attach protocol does not report the exit code.
    let reported = tokio::time::timeout(EXIT_CODE_TIMEOUT, exit_code(&client, &pod, container)).await;
    let code = reported.unwrap_or_else(|_| {
        let name = text::name(&pod);
        Err(CliError::new(format!("pod {name} did not report the exit code of container {container}")))
    });
    pod::ended(code?)
}

/// Waits for the exit code of a container that has exited since the state `before`. This polls, because permission to
/// attach does not imply permission to watch.
async fn exit_code(client: &ApiClient, before: &Value, container: &str) -> Result<i64, CliError> {
    let (namespace, name) = (percent::encode(&client.namespace), percent::encode(text::name(before)));
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    loop {
        if let Some(code) = pod::exit_code(before, client.find(&path).await?.as_ref(), container) {
            return Ok(code);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
