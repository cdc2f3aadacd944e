//! `phalanx chaos`: faults on purpose, for a cluster that `phalanx up` started.

use clap::{Args, Subcommand};
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::AdminRequest;
use phalanx_cluster::launcher::LocalCluster;
use serde_json::json;

/// Does harm to a cluster made by `up`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx chaos kill n4             its pods run elsewhere
  phalanx chaos start n4            it is back
  phalanx chaos delay n2 --ms 200
  phalanx chaos heal n2
  phalanx chaos crash web-1 -c app

It works where `phalanx up` has started the cluster, and says on standard error which one it was. `phalanx status` names those that are cut off, slow or full.")]
pub struct ChaosArgs {
    /// Which harm
    #[command(subcommand)]
    pub command: ChaosCommand,
}

/// The kinds of harm.
#[derive(Subcommand, Clone, Debug)]
pub enum ChaosCommand {
    /// Kills the node and everything it runs (SIGKILL), as a power cut would
    Kill {
        /// Which node
        node: String,
    },
    /// Stops the node in order
    Stop {
        /// Which node
        node: String,
    },
    /// Starts a node that was killed or stopped
    Start {
        /// Which node
        node: String,
    },
    /// Cuts the node off from all others
    Partition {
        /// Which node
        node: String,
    },
    /// Lets the disk of a server's store count as full: another one leads then, and where none has room nothing new is written
    FillDisk {
        /// Which node
        node: String,
    },
    /// Ends partition and delay of the node, and gives its disk room again
    Heal {
        /// Which node
        node: String,
    },
    /// Delays everything that the node sends
    Delay {
        /// Which node
        node: String,
        /// By how many milliseconds
        #[arg(long, default_value_t = 100)]
        ms: u64,
    },
    /// Kills the containers of a pod (SIGKILL), as a crash would: its restart policy says what follows
    Crash {
        /// Which pod; -n names its namespace
        pod: String,
        /// Only this container
        #[arg(short, long, value_name = "NAME")]
        container: Option<String>,
    },
}

/// Runs the command.
pub async fn run(args: ChaosArgs, global: &Global) -> Result<(), CliError> {
    if let Some(which) = global.disagreement() {
        warn(&which);
    }
    let cluster = LocalCluster::open(&global.directory()).map_err(CliError::new)?;
    let (node, done) = carry_out(&cluster, args.command, global).await?;
    let (name, place) = (cluster.name(), cluster.place().display().to_string());
    if global.json() {
        return println(&json!({"cluster": name, "dir": place, "node": node, "done": done}).to_string());
    }
    println(&done)?;
    // Not in that line, which scripts read.
    warn(&format!("in the cluster {name} ({place})"));
    Ok(())
}

/// Does it. Says to which node, and what was done.
async fn carry_out(
    cluster: &LocalCluster,
    command: ChaosCommand,
    global: &Global,
) -> Result<(String, String), CliError> {
    let (node, request, done) = match command {
        ChaosCommand::Kill { node } => {
            let n = cluster.kill(&node).map_err(CliError::new)?;
            cluster.forget(&node).await.map_err(CliError::new)?;
            let done = match n {
                0 => return Err(CliError::new(format!("{node} was not running"))),
                1 => format!("{node} killed"),
                n => format!("{node} killed, {n} processes"),
            };
            return Ok((node, done));
        }
        ChaosCommand::Stop { node } => {
            let was_running = cluster.node(&node).map_err(CliError::new)?.pid.is_some();
            cluster.stop(&node).await.map_err(CliError::new)?;
            // No failure: scripts stop nodes that may have ended before, and look for these words.
            let remark = if was_running { "" } else { "; it was not running" };
            let done = format!("{node} stopped{remark}");
            return Ok((node, done));
        }
        ChaosCommand::Start { node } => {
            cluster.restart(&node).await.map_err(CliError::new)?;
            let done = format!("{node} started");
            return Ok((node, done));
        }
        ChaosCommand::Partition { node } => (node, AdminRequest::Partition, "cut off from all others".to_owned()),
        ChaosCommand::Crash { pod, container } => return crash(cluster, global, pod, container).await,
        ChaosCommand::FillDisk { node } => (node, AdminRequest::FillDisk, "takes its disk for full".to_owned()),
        ChaosCommand::Heal { node } => (node, AdminRequest::Heal, "healed".to_owned()),
        ChaosCommand::Delay { node, ms } => {
            (node, AdminRequest::Delay { ms }, format!("delayed: {ms} ms on everything it sends"))
        }
    };
    cluster.ask(&node, &request).await.map_err(CliError::new)?;
    let done = format!("{node} {done}");
    Ok((node, done))
}

/// Whichever node runs the pod. Says which, and what was done.
async fn crash(
    cluster: &LocalCluster,
    global: &Global,
    pod: String,
    container: Option<String>,
) -> Result<(String, String), CliError> {
    let namespace = global.namespace.clone().unwrap_or_else(|| "default".to_owned());
    let request = AdminRequest::Crash { namespace: namespace.clone(), pod: pod.clone(), container };
    let running = cluster.nodes().into_iter().filter(|node| node.pid.is_some());
    let asked = running.map(|node| {
        let request = &request;
        async move { (cluster.ask(&node.name, request).await, node.name) }
    });
    for (answer, node) in futures::future::join_all(asked).await {
        let killed: Vec<String> = answer.ok().and_then(|names| serde_json::from_value(names).ok()).unwrap_or_default();
        if !killed.is_empty() {
            let done = format!("{} of {pod} killed on {node}", killed.join(", "));
            return Ok((node, done));
        }
    }
    Err(CliError::new(format!("nothing runs of a pod {pod} in namespace {namespace}")))
}
