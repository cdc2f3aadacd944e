//! `phalanx node`: removes nodes from the cluster permanently.

use std::time::Duration;

use clap::{Args, Subcommand};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::selection::Target;
use phalanx_cli_base::text::list_at;
use phalanx_cli_base::volumes::{LocalVolume, VOLUMES_PATH, some_of};
use phalanx_cli_base::{CliError, Global};
use phalanx_launcher::LocalCluster;
use phalanx_local::admin::{self, AdminRequest};
use phalanx_local::layout::NodeDir;
use phalanx_membership::check_name;
use serde_json::json;

use crate::copies::Machines;

/// How long a removal waits for the list of the node's volumes.
const VOLUMES_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `phalanx node`.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: NodeCommand,
}

/// The subcommands of `phalanx node`.
#[derive(Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// Remove a permanently lost node, so that its name can be reused
    #[command(
        after_help = "The node's certificate is revoked, its pods are deleted and replaced, and a server loses its vote. \
If the machine returns, it must join as a new node.

To replace a lost or damaged server, remove it from another server and create a token there with
`phalanx token create --role server`. Join the new server with an empty directory; it can reuse the name.

Examples:
  phalanx node remove n5            Remove n5, which is permanently lost
  phalanx node remove n5 --force    Remove it even if it is running"
    )]
    Remove {
        /// Name of the node
        #[arg(value_name = "NODE")]
        name: String,
        /// Remove the node even if it is running. Its pods get no grace period and lose unsaved data
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub async fn run(args: NodeArgs, global: &Global) -> Result<(), CliError> {
    let NodeCommand::Remove { name, force } = args.command;
    let name = name.trim_start_matches("node/").to_owned();
    check_name(&name).map_err(CliError::new)?;

    // Use the directory of an `up` cluster or of a server if it is selected; otherwise use the server in the kubeconfig.
    let selection = global.select()?;
    let is_here = matches!(selection.target, Target::Directory | Target::SameCluster) && !global.names_another();
    let dir = is_here.then_some(selection.dir);
    let cluster = dir.as_deref().map(LocalCluster::asked).transpose().map_err(CliError::new)?.flatten();
    // Agents and witnesses cannot remove nodes.
    let is_other = |node: &NodeDir| matches!(node.known(), Ok(Some(file)) if file.member.server_id.is_none());
    let server = dir.map(NodeDir).filter(|node| node.admin_socket().exists() && !is_other(node));

    let is_local = cluster.is_some() || server.is_some();
    let kubeconfig = if is_local { Some(global.directory().join("kubeconfig")) } else { global.kubeconfig.clone() };
    for warning in left_behind(&name, &Global { kubeconfig, ..global.clone() }).await {
        warn(&warning);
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

/// Returns warnings about data that only the node has. The removal does not depend on the API, so errors are ignored.
async fn left_behind(node: &str, global: &Global) -> Vec<String> {
    let read = async {
        let client = ApiClient::connect(global).await.ok()?;
        let all = client.get(VOLUMES_PATH).await.ok()?;
        let volumes: Vec<LocalVolume> = list_at(&all, "/items").iter().filter_map(LocalVolume::of).collect();
        Some(warnings(node, &volumes, &Machines::read(&client, &volumes).await))
    };
    tokio::time::timeout(VOLUMES_TIMEOUT, read).await.ok().flatten().unwrap_or_default()
}

fn warnings(node: &str, volumes: &[LocalVolume], machines: &Machines) -> Vec<String> {
    let named = |is_left: &dyn Fn(&LocalVolume) -> bool| {
        let names: Vec<String> = volumes.iter().filter(|volume| is_left(volume)).map(LocalVolume::label).collect();
        (!names.is_empty()).then(|| some_of(&names))
    };

    let local = named(&|volume| volume.replication.is_none() && volume.node == node && volume.is_made).map(|names| {
        format!(
            "Warning: these local volumes stay on {node}, and their pods will wait: {names}. While {node} is a running \
             member, `phalanx volume move --from {node} --to NODE` moves them; afterwards, \
             `phalanx volume restore --missing -A --node NODE` restores their backups"
        )
    });
    let replicated =
        named(&|volume| machines.copies(volume).is_some_and(|copies| copies.depends_on(node))).map(|names| {
            format!(
                "Warning: {node} may have the only current copy of these replicated volumes, and their pods will wait: \
             {names}. `phalanx why pvc/NAME` shows the choices, and what each loses"
            )
        });
    local.into_iter().chain(replicated).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_local::layout::{FORMAT, NodeFile};
    use phalanx_network::ClusterNetwork;
    use phalanx_security::join::MemberRecord;

    #[test]
    fn only_data_without_a_current_twin_is_warned_about() {
        let about = |node, volume| warnings(node, &[volume], &Machines::default()).concat();
        let replicated = crate::copies::replicated;

        assert_eq!(about("n1", replicated("Paired")), "");
        assert_eq!(about("n2", replicated("Alone")), "");
        assert!(about("n1", replicated("Alone")).contains("only current copy"));
        assert!(about("n2", replicated("Unknown")).contains("only current copy"));
        assert!(
            about("n1", LocalVolume { replication: None, ..replicated("Alone") }).contains("local volumes stay on n1")
        );
    }

    #[tokio::test]
    async fn on_an_agent_machine_the_kubeconfig_selects_the_server() {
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
            why.starts_with("there is no kubeconfig at ")
                && why.contains("; w1 is an agent: run the command on a server"),
            "{why}"
        );
    }
}
