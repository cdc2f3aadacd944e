//! `phalanx shutdown`: terminates a node's pods gracefully before its machine powers off.

use clap::Args;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cluster::admin::{self, AdminRequest};
use phalanx_cluster::launcher::LocalCluster;
use phalanx_cluster::layout::NodeDir;
use phalanx_node::ShutdownGrace;
use serde_json::Value;

/// Arguments of `phalanx shutdown`. Regular pods terminate first, then critical ones. They are replaced on other nodes,
/// and this node accepts no pods until it restarts.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx shutdown --dir /var/lib/phalanx && poweroff    Shut down this machine's node
  phalanx shutdown n2                                    Shut down a node started by `up`

On a machine set up by `phalanx install`, systemd runs this automatically.")]
pub struct ShutdownArgs {
    /// Name of the node, if --dir holds a cluster started by `up`
    pub node: Option<String>,

    /// Total grace period for all pods, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    pub grace: u64,

    /// Seconds of the grace period that are reserved for critical pods
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    pub grace_critical: u64,
}

/// Runs the command.
pub async fn run(args: ShutdownArgs, global: &Global) -> Result<(), CliError> {
    if let Some(which) = global.disagreement() {
        warn(&which);
    }
    let dir = global.directory();
    let cluster = LocalCluster::asked(&dir).map_err(CliError::new)?;
    let node = match (cluster, args.node) {
        (None, None) => NodeDir(dir),
        (None, Some(node)) => {
            return Err(CliError::new(format!(
                "{} is the directory of a single node; omit {node}, or pass a cluster directory with --dir",
                dir.display()
            )));
        }
        (Some(cluster), node) => {
            let nodes = cluster.nodes();
            let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            let known = node.filter(|node| names.contains(&node.as_str()));
            let known = known.ok_or_else(|| CliError::new(format!("specify a node: {}", names.join(", "))))?;
            cluster.node_dir(&known)
        }
    };
    let grace = ShutdownGrace { total_s: args.grace, critical_s: args.grace_critical };
    let done = admin::call(&node, &AdminRequest::Shutdown { grace }).await.map_err(CliError::new)?;
    let count = |name: &str| done[name].as_u64().unwrap_or_default();
    match (count("pods"), count("late")) {
        _ if global.json() => println(&Value::to_string(&done)),
        (pods, late) => println(&ended(pods, late)),
    }
}

/// Summarizes the shutdown of `pods` pods, of which `late` did not terminate in time.
fn ended(pods: u64, late: u64) -> String {
    let (done, all) = (pods.saturating_sub(late), text::counted(pods, "pod"));
    let have = if done == 1 { "has" } else { "have" };
    match late {
        0 => format!("{all} {have} terminated; the machine can be powered off"),
        _ => format!("{done} of {all} {have} terminated; {late} did not terminate in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_terminated_pods_message_is_pluralized() {
        assert_eq!(ended(1, 0), "1 pod has terminated; the machine can be powered off");
        assert_eq!(ended(2, 0), "2 pods have terminated; the machine can be powered off");
        assert_eq!(ended(2, 1), "1 of 2 pods has terminated; 1 did not terminate in time");
    }
}
