//! `phalanx node`: takes nodes out of the cluster for good.

use clap::{Args, Subcommand};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::{self, AdminRequest};
use phalanx_cluster::launcher::LocalCluster;
use phalanx_cluster::layout::NodeDir;
use phalanx_cluster::membership::check_name;
use serde_json::json;

/// Takes nodes out of the cluster for good.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// What to do
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// What to do with nodes.
#[derive(Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// Removes a node whose machine is gone for good, so that another one can have its name
    #[command(
        after_help = "Its certificate counts no more, its pods are deleted and replaced, and if it was a server it votes no more. \
A machine that comes back after that joins as a new node.

To replace a server that is lost or damaged, remove it where another one runs, and there make a token with
`phalanx token create --role server`. With that a new server joins, in a new directory; it may have the old name.

Examples:
  phalanx node remove n5            n5 is lost, and will not come back
  phalanx node remove n5 --force    also if it lives: its pods are replaced as if it had died"
    )]
    Remove {
        /// Its name
        #[arg(value_name = "NODE")]
        name: String,
        /// Also if it lives. Its pods get no time to end, and what they had not written down is lost
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub async fn run(args: NodeArgs, global: &Global) -> Result<(), CliError> {
    let NodeCommand::Remove { name, force } = args.command;
    let name = name.trim_start_matches("node/").to_owned();
    check_name(&name).map_err(CliError::new)?;
    // The directory of a cluster that `up` made, or that of one server; else a server that the kubeconfig names.
    let dir = Some(global.directory()).filter(|_| !global.names_another());
    let cluster = dir.as_deref().map(LocalCluster::asked).transpose().map_err(CliError::new)?.flatten();
    // Agents and witnesses remove nobody.
    let is_other = |node: &NodeDir| matches!(node.known(), Ok(Some(file)) if file.member.server_id.is_none());
    let server = dir.map(NodeDir).filter(|node| node.admin_socket().exists() && !is_other(node));
    if (cluster.is_some() || server.is_some())
        && let Some(which) = global.disagreement()
    {
        warn(&which);
    }
    if let Some(cluster) = cluster {
        cluster.remove(&name, force).await.map_err(CliError::new)?;
    } else if let Some(server) = server {
        let request = AdminRequest::RemoveMember { name: name.clone(), force };
        admin::call(&server, &request).await.map_err(CliError::new)?;
    } else {
        let path = format!("/phalanx/v1/members/{name}?force={force}");
        ApiClient::connect(global).await?.delete(&path, &json!({})).await?;
    }
    println(&format!("node/{name} removed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_cluster::layout::{FORMAT, NodeFile};
    use phalanx_network::ClusterNetwork;
    use phalanx_security::join::MemberRecord;

    #[tokio::test]
    async fn on_the_machine_of_an_agent_the_kubeconfig_says_who_is_asked() {
        let place = tempfile::tempdir().expect("a directory");
        let dir = NodeDir(place.path().to_owned());
        let member = MemberRecord { name: "w1".to_owned(), agent: true, ..MemberRecord::default() };
        let (cluster_id, cluster, network) = ("id".to_owned(), "c".to_owned(), ClusterNetwork::default());
        dir.save(&NodeFile { format: FORMAT, cluster_id, cluster, network, member }).expect("saved");
        let _agent = admin::listen(&dir).expect("it runs");
        let args = NodeArgs { command: NodeCommand::Remove { name: "n5".to_owned(), force: false } };
        let global = Global { dir: Some(place.path().to_owned()), ..Global::default() };
        let why = run(args, &global).await.expect_err("there is none").to_string();
        assert!(
            why.starts_with("there is no kubeconfig at ") && why.contains("; w1 is an agent: ask on a server"),
            "{why}"
        );
    }
}
