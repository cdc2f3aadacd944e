//! `phalanx agent`: runs one agent of a cluster in this process.

use clap::Args;
use phalanx_cli_base::{CliError, Global};
use phalanx_security::TokenRole;

use crate::server::{MemberArgs, ServerPart, run_member};

/// Runs one agent of a cluster in this process. `--dir` is this node's own directory.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx agent --join TOKEN
  phalanx agent --join TOKEN --listen 10.0.0.2:7443    at an address and a port of your choice

--dir is this node's own directory. `phalanx token create` on a server makes the token; only the first start needs it.")]
pub struct AgentArgs {
    /// Flags of every member.
    #[command(flatten)]
    pub member: MemberArgs,
}

/// Runs the command.
pub async fn run(args: AgentArgs, global: &Global) -> Result<(), CliError> {
    let none = ServerPart { api: None, shared_api: None, load_balancer: None, round_trip: std::time::Duration::ZERO };
    run_member(args.member, TokenRole::Agent, none, (String::new(), None), global).await
}
