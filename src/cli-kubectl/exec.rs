//! `phalanx exec` and `phalanx attach`: into a container.

use std::time::Duration;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global, text};
use phalanx_sys::percent;
use serde_json::Value;

use crate::pod::{self, Chosen, Search};
use crate::session::{self, Wanted};

/// How long a pod may take to tell how a container ended, and how often it is asked.
const END_TOLD_MAX: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Runs a command in a container.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx exec web-1 -- date              its exit code becomes this program's
  phalanx exec -it deploy/web -- sh       a shell in one of its pods
  phalanx exec -i web-1 -- cat < file     with input")]
pub struct ExecArgs {
    /// The pod, or TYPE/NAME of something that has pods
    #[arg(value_name = "POD|TYPE/NAME")]
    pub pod: String,

    /// Container [default: the one that the pod's annotation names, or its first]
    #[arg(short, long, value_name = "NAME", default_value = "")]
    pub container: String,

    /// Connect standard input
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// Give the command a terminal
    #[arg(short, long)]
    pub tty: bool,

    /// Print only what the container says
    #[arg(short, long)]
    pub quiet: bool,

    /// How long to wait until TYPE/NAME has a pod, such as 1m [default: not at all]
    #[arg(long, value_name = "SPAN", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,

    /// The command and its arguments, behind --
    #[arg(value_name = "COMMAND", required = true, last = true)]
    pub command: Vec<String>,
}

/// Connects to the main process of a container.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx attach web-1                    its output from now on
  phalanx attach -it shell                its terminal, where its manifest says tty and stdin")]
pub struct AttachArgs {
    /// The pod, or TYPE/NAME of something that has pods
    #[arg(value_name = "POD|TYPE/NAME")]
    pub pod: String,

    /// Container [default: the one that the pod's annotation names, or its first]
    #[arg(short, long, value_name = "NAME", default_value = "")]
    pub container: String,

    /// Connect standard input
    #[arg(short = 'i', long)]
    pub stdin: bool,

    /// It has a terminal
    #[arg(short, long)]
    pub tty: bool,

    /// Print only what the container says
    #[arg(short, long)]
    pub quiet: bool,

    /// How long to wait until TYPE/NAME has a pod, such as 1m [default: not at all]
    #[arg(long, value_name = "SPAN", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,
}

/// The name of a pod, which may be written as kubectl prints it.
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
    // The end of the connection does not tell the exit code.
    let told = tokio::time::timeout(END_TOLD_MAX, exit_code(&client, &pod, container)).await;
    let code = told.unwrap_or_else(|_| {
        let name = text::name(&pod);
        Err(CliError::new(format!("pod {name} does not tell the exit code of container {container}")))
    });
    pod::ended(code?)
}

/// The exit code of a container that has ended since its pod was as `before`, as soon as that tells it. The pod is asked again and again: who may
/// attach may not always watch.
async fn exit_code(client: &ApiClient, before: &Value, container: &str) -> Result<i64, CliError> {
    let (namespace, name) = (percent::encode(&client.namespace), percent::encode(text::name(before)));
    let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
    loop {
        if let Some(code) = pod::exit_code(before, client.find(&path).await?.as_ref(), container) {
            return Ok(code);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
