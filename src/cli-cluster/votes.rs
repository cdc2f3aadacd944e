//! `phalanx server promote`, `demote` and `remove`: which servers there are, and who of them votes.

use clap::Subcommand;
use phalanx_cli_base::error::println;
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::{self, AdminRequest};

use crate::node::{self, NodeArgs, NodeCommand};
use crate::token::servers;

/// What to do with a server that is there. Run it where another server runs.
#[derive(Subcommand, Clone, Debug)]
pub enum ServerCommand {
    /// Gives a server its vote back
    Promote {
        /// Its name
        #[arg(value_name = "NODE")]
        name: String,
    },
    /// Takes the vote of a server, which goes on with all else: it keeps the whole state and answers clients
    #[command(
        after_help = "More than half of the servers that vote have to run for writes. Take a vote where their number is even, or of a server that is \
far away, or often off."
    )]
    Demote {
        /// Its name
        #[arg(value_name = "NODE")]
        name: String,
    },
    /// Removes a server whose machine is gone for good, as `phalanx node remove` does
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
pub async fn run(command: ServerCommand, global: &Global) -> Result<(), CliError> {
    let (name, votes) = match command {
        ServerCommand::Remove { name, force } => {
            return node::run(NodeArgs { command: NodeCommand::Remove { name, force } }, global).await;
        }
        ServerCommand::Promote { name } => (name, true),
        ServerCommand::Demote { name } => (name, false),
    };
    let name = name.trim_start_matches("node/").to_owned();
    let request = AdminRequest::Vote { name: name.clone(), votes };
    admin::call_any(servers(global)?, &request).await.map_err(CliError::new)?;
    println(&format!("node/{name} {}", if votes { "votes" } else { "follows without a vote" }))
}
