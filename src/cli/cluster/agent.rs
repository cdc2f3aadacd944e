//! `phalanx agent`: runs one agent of a cluster in this process.

use clap::Args;
use phalanx_cli_base::{CliError, Global};
use phalanx_security::TokenRole;

use crate::server::{MemberArgs, ServerOptions, run_member};

/// Arguments of `phalanx agent`. `--dir` is this node's own directory.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx agent --join TOKEN
  phalanx agent --join TOKEN --listen 10.0.0.2:7443    Listen on a specific address and port

--dir is this node's own directory. Create the token with `phalanx token create` on a server. Only the first start needs it.")]
pub struct AgentArgs {
    /// The flags shared with `server`.
    #[command(flatten)]
    pub member: MemberArgs,
}

/// Runs the command.
pub async fn run(args: AgentArgs, global: &Global) -> Result<(), CliError> {
    run_member(args.member, TokenRole::Agent, ServerOptions::default(), global).await
}
