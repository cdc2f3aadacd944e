//! `phalanx check`: a security checklist for a running cluster.
//!
//! ```text
//!   API server ──▶ facts (only GET requests) ──▶ rules (pure) ──▶ report (pure) ──▶ output, exit code
//! ```
//! What could not be read is unknown, and never passes. The command changes nothing and downloads no Secret's data.
#![forbid(unsafe_code)]

mod facts;
mod report;
mod rules;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::{CliError, Global, Output, text};

use self::report::Report;
pub use self::report::{Severity, Skip};

/// Arguments of `phalanx check`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx check                                     List the findings, each with its fix
  phalanx check --fail-on high -o json              For CI: fail only for severe findings
  phalanx check --skip pod-security:monitoring      Accept one finding
  phalanx check --skip image-policy                 Accept all findings of one check

Exit codes: 0 passed, 1 findings or no connection, 2 invalid command line, 3 no findings, but something could not be \
read.")]
pub struct CheckArgs {
    /// Fail for findings of this severity or higher
    #[arg(long, value_enum, value_name = "SEVERITY", default_value_t = Severity::Medium)]
    pub fail_on: Severity,

    /// Accept the findings of a check, or the one with this ID; can be repeated or separated by commas
    #[arg(long, value_name = "CHECK[:OBJECT]", value_delimiter = ',', value_parser = Skip::parse)]
    pub skip: Vec<Skip>,
}

/// Runs the command.
pub async fn run(args: CheckArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let facts = facts::gather(&client).await?;
    let report = Report::new(&client.server, rules::judge(&facts), &args.skip, args.fail_on);
    let printed = print(&match global.output() {
        Output::Json => text::json(&serde_json::to_value(&report)?)?,
        Output::Yaml => text::yaml(&serde_json::to_value(&report)?)?,
        Output::Template(template) => template.render(&serde_json::to_value(&report)?, true)?,
        Output::Wide => report.text(usize::MAX),
        Output::Text | Output::Name => report.text(report::LISTED_MAX),
    });
    for skip in report.unused(&args.skip) {
        warn(&format!("Warning: --skip {skip} matches no finding"));
    }
    match report.exit_code() {
        0 => printed,
        code => Err(CliError::Exit(code)),
    }
}
