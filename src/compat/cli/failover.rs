//! [`phalanx_cli_ui::failover`] with its released signatures, which take a [`LocalCluster`].

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_ui::failover;
pub use phalanx_cli_ui::failover::{ANSWER_DEADLINE, APP, NAMESPACE, PORT, any, workload};
use phalanx_cluster::launcher::LocalCluster;

modules! {
    from phalanx_cli_ui::failover;
    board { Board, Change, News, PodSeen, condition, version }
    observe { CHANGES_QUEUE, observe, once }
    write { Accepted, first_accepted, is_there }
}

/// Returns a client for each server, with the node's name.
pub async fn clients(cluster: &LocalCluster) -> Result<Vec<(String, ApiClient)>, CliError> {
    failover::clients(&cluster.view()).await
}

/// Waits for a leader other than `not`, and returns its name.
pub async fn leader(cluster: &LocalCluster, not: Option<&str>) -> Result<String, CliError> {
    failover::leader(&cluster.view(), not).await
}
