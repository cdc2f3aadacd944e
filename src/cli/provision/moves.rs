//! `--move-volumes-to`: moves the local volumes of live hosts that have left the file, before any of them is drained.

use std::time::Duration;

use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::harmless;
use phalanx_security::TokenRole as Role;

use crate::file::ClusterFile;
use crate::fleet::Fleet;
use crate::plan::{Action, Plan, Step};
use crate::ssh::Call;

/// A move takes as long as its data needs. ssh itself notices a dead connection.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// The value of `--move-volumes-to` cannot take volumes.
#[derive(Debug, thiserror::Error)]
#[error("--move-volumes-to: {0} is not a server or an agent in the file")]
pub struct BadTarget(String);

/// Returns the warning about the volumes of a node that is removed.
pub fn warning(node: &str, is_alive: bool, volumes: &[String]) -> String {
    let volumes = volumes.join(", ");
    match is_alive {
        true => format!(
            "without --move-volumes-to NODE, these volumes stay on {node}, and their pods will be pending: {volumes}"
        ),
        false => format!(
            "the pods of these volumes on {node} will be pending until their data returns, for example with `phalanx volume restore --missing -A`: {volumes}"
        ),
    }
}

/// Adds the moves to a plan. They follow the joins, because the target may be new.
pub fn add(plan: &mut Plan, file: &ClusterFile, to: &str) -> Result<(), BadTarget> {
    if file.host(to).is_none_or(|host| host.role == Role::Witness) {
        return Err(BadTarget(to.to_owned()));
    }

    let mut moves = Vec::new();
    for step in &mut plan.steps {
        if let Action::Remove { alive: true, volumes, .. } = &mut step.action
            && !volumes.is_empty()
        {
            let obsolete = warning(&step.node, true, volumes);
            plan.warnings.retain(|warning| *warning != obsolete);

            let action = Action::Move { to: to.to_owned(), volumes: std::mem::take(volumes) };
            moves.push(Step { node: step.node.clone(), role: step.role, action });
        }
    }

    let first_drain = plan.steps.iter().position(|step| matches!(step.action, Action::Remove { alive: true, .. }));
    let later = plan.steps.split_off(first_drain.unwrap_or(plan.steps.len()));
    plan.steps.extend(moves.into_iter().chain(later));
    Ok(())
}

/// Moves all volumes of `from`, with a command on `server`.
pub async fn run(fleet: &Fleet<'_>, server: &str, from: &str, to: &str) -> Result<(), CliError> {
    let call = Call::phalanx(&["volume", "move", "--from", from, "--to", to]).within(TIMEOUT);
    let output = fleet.call(server, call).await.map_err(|why| {
        CliError::Message(format!("{why}\n{from} stays in the cluster; repeat the command to complete the move"))
    })?;

    for line in output.lines() {
        remark(&format!("{:8}{}", "", harmless(line)));
    }
    check_left(fleet, server, from, &[]).await
}

/// Fails if `node` has a volume other than the `expected` ones, which the plan has shown.
pub async fn check_left(fleet: &Fleet<'_>, server: &str, node: &str, expected: &[String]) -> Result<(), CliError> {
    let mut volumes = fleet.local_volumes(server).await?.remove(node).unwrap_or_default();
    volumes.retain(|volume| !expected.contains(volume));
    if volumes.is_empty() {
        return Ok(());
    }

    Err(CliError::new(format!(
        "{node} stays in the cluster, because it still has these volumes: {}. Repeat the command; without --move-volumes-to, they stay on its disk",
        volumes.join(", ")
    )))
}
