//! `phalanx token`: tokens with which machines join the cluster.

use std::net::SocketAddr;

use clap::{Args, Subcommand, ValueEnum};
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::{self, AdminRequest};
use phalanx_cluster::launcher::LocalCluster;
use phalanx_cluster::layout::NodeDir;
use phalanx_security::join::MemberRecord;
use phalanx_security::{JoinToken, TOKEN_TTL_HOURS_DEFAULT, TokenRole};

/// Makes tokens with which machines join the cluster.
#[derive(Args, Clone, Debug)]
pub struct TokenArgs {
    /// What to do
    #[command(subcommand)]
    pub command: TokenCommand,
}

/// What to do with tokens.
#[derive(Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Makes a join token and prints it. Run it where a server runs
    #[command(after_help = "Examples:
  phalanx token create                           for an agent, within a day
  phalanx token create --role server --ttl 1     for a server, within an hour
  phalanx token create --role witness            for `phalanx server --witness`")]
    Create {
        /// What its holder may become
        #[arg(long, value_enum, default_value_t = Role::Agent)]
        role: Role,
        /// For how many hours it counts
        #[arg(long, value_name = "HOURS", default_value_t = TOKEN_TTL_HOURS_DEFAULT,
            value_parser = clap::value_parser!(u64).range(1..))]
        ttl: u64,
    },
}

/// What a token lets its holder become.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// A machine that runs pods.
    Agent,
    /// A machine that is also part of the control plane.
    Server,
    /// A machine that only votes, beside two servers.
    Witness,
}

/// Runs the command.
pub async fn run(args: TokenArgs, global: &Global) -> Result<(), CliError> {
    let TokenCommand::Create { role, ttl } = args.command;
    let role = match role {
        Role::Agent => TokenRole::Agent,
        Role::Server => TokenRole::Server,
        Role::Witness => TokenRole::Witness,
    };
    let request = AdminRequest::Token { role, ttl_s: ttl.saturating_mul(3_600) };
    let servers = servers(global)?;
    // Whoever joins a cluster of `up` is on its machine.
    let alone = servers.first().filter(|server| !server.is_in_cluster()).cloned();
    let answer = admin::call_any(servers, &request).await.map_err(CliError::new)?;
    let token = answer["token"].as_str().unwrap_or_default();
    println(token)?;
    if let Some(server) = alone.and_then(|server| server.known().ok().flatten())
        && let Some(line) = near(token, &server.member)
    {
        warn(&line);
    }
    Ok(())
}

/// What its user must know of a token that is of no use on other machines, since they do not reach the server that made it.
fn near(token: &str, server: &MemberRecord) -> Option<String> {
    let api = JoinToken::parse(token).ok()?.address;
    let is_near = |at: &&str| at.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_loopback());
    let at = [api.as_str(), server.transport.as_str()].into_iter().find(is_near)?;
    Some(format!(
        "This token works only on this machine, since the server listens on {at}. For others start it again with --listen ADDR:PORT --api ADDR:PORT, addresses that they reach, and make a new token."
    ))
}

/// The servers that may be asked on this machine: those of a cluster that `up` made, or the one that has the directory. Says which cluster that is
/// where another one may be meant.
pub fn servers(global: &Global) -> Result<Vec<NodeDir>, CliError> {
    if let Some(which) = global.disagreement() {
        warn(&which);
    }
    let dir = global.directory();
    Ok(match LocalCluster::asked(&dir).map_err(CliError::new)? {
        Some(cluster) => cluster.nodes().into_iter().filter(|node| node.server).map(|node| NodeDir(node.dir)).collect(),
        None => vec![NodeDir(dir)],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_that_no_other_machine_can_use_is_told_of() {
        let said = |api: &str, transport: &str| {
            let (token, _) = JoinToken::create(api, "", TokenRole::Agent, 0);
            near(&token.render(), &MemberRecord { transport: transport.into(), ..MemberRecord::default() })
        };
        for (api, transport, at) in [
            ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:1"),
            ("192.0.2.1:1", "127.0.0.1:2", "127.0.0.1:2"),
            ("[::1]:1", "192.0.2.1:2", "[::1]:1"),
        ] {
            let line = said(api, transport).expect("a remark");
            assert!(line.contains(&format!("listens on {at}.")) && line.contains("--listen ADDR:PORT --api"), "{line}");
        }
        assert_eq!(said("192.0.2.1:1", "192.0.2.1:2"), None);
    }
}
