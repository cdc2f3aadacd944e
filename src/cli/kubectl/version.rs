//! `phalanx version`: prints the client and server versions.

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::json;

/// Arguments of `phalanx version`.
#[derive(Args, Clone, Debug)]
pub struct VersionArgs {
    /// Print only the client version, without contacting a server
    #[arg(long)]
    pub client: bool,
}

/// Runs the command.
pub async fn run(args: VersionArgs, global: &Global) -> Result<(), CliError> {
    let own = env!("CARGO_PKG_VERSION");
    let server = if args.client {
        None
    } else if has_no_cluster(global) {
        warn("There is no cluster yet; `phalanx up` starts one on this machine.");
        None
    } else {
        let _progress = Progress::start("Querying the server");
        let ask = async { ApiClient::connect(global).await?.get("/version").await };
        Some(ask.await)
    };
    let mut document = json!({"clientVersion": {"version": own}});
    let mut lines = format!("Phalanx: v{own}\n");
    let mut failed = None;
    match server {
        None => {}
        Some(Ok(version)) => {
            lines.push_str(&format!("Server (Kubernetes API): {}\n", text::str_at(&version, "/gitVersion")));
            document["serverVersion"] = version;
        }
        Some(Err(error)) => failed = Some(error),
    }
    print(&match global.output() {
        Output::Json => text::json(&document)?,
        Output::Yaml => text::yaml(&document)?,
        _ => lines,
    })?;
    match failed {
        None => Ok(()),
        Some(error) => {
            complain(&error);
            Err(CliError::Reported)
        }
    }
}

/// Whether there is no cluster and the user has named none. Scripts use `version` to test whether theirs responds.
fn has_no_cluster(global: &Global) -> bool {
    let has_flag = global.kubeconfig.is_some() || global.context.is_some() || global.dir.is_some();
    let directory = global.directory();
    let is_default =
        !has_flag && !global.reach.names_server() && global.kubeconfigs() == [directory.join("kubeconfig")];

    is_default
        && match std::fs::read_dir(directory) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        }
}
