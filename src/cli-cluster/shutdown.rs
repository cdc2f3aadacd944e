//! `phalanx shutdown`: ends the pods of a machine in order, before it is switched off.

use clap::Args;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cluster::admin::{self, AdminRequest};
use phalanx_cluster::launcher::LocalCluster;
use phalanx_cluster::layout::NodeDir;
use phalanx_node::ShutdownGrace;
use serde_json::Value;

/// Ends the pods of this machine in order, before it is switched off: ordinary ones first, then critical ones. They are replaced elsewhere,
/// and no new ones come until the node starts anew.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx shutdown --dir /var/lib/phalanx && poweroff    the node of this machine
  phalanx shutdown n2                                    a node of the cluster that `up` made

docs/operations.md has the unit with which systemd does so by itself.")]
pub struct ShutdownArgs {
    /// Which node, where --dir is a cluster made by `up`
    pub node: Option<String>,

    /// Seconds that all pods together have for their end
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    pub grace: u64,

    /// How many of these are for critical pods alone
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
                "{} is the directory of one node; leave out {node}, or give that of a cluster with --dir",
                dir.display()
            )));
        }
        (Some(cluster), node) => {
            let nodes = cluster.nodes();
            let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
            let known = node.filter(|node| names.contains(&node.as_str()));
            let known = known.ok_or_else(|| CliError::new(format!("say which node: {}", names.join(", "))))?;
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

/// What has become of so many pods, `late` of which have not ended in time.
fn ended(pods: u64, late: u64) -> String {
    let (done, all) = (pods.saturating_sub(late), text::counted(pods, "pod"));
    let have = if done == 1 { "has" } else { "have" };
    match late {
        0 => format!("{all} {have} ended; the machine can be switched off"),
        _ => format!("{done} of {all} {have} ended; {late} did not in time"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_pod_has_ended_and_several_have() {
        assert_eq!(ended(1, 0), "1 pod has ended; the machine can be switched off");
        assert_eq!(ended(2, 0), "2 pods have ended; the machine can be switched off");
        assert_eq!(ended(2, 1), "1 of 2 pods has ended; 1 did not in time");
    }
}
