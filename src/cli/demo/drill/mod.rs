//! `phalanx drill`: prints what would happen if each machine lost power, and tries it on request.
//!
//! `phalanx-forecast` computes the forecast, and `text` lays it out.

mod text;

use std::time::Duration;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{EXIT_FAILURE, print};
use phalanx_cli_base::text::{json, span, yaml};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_forecast::{Forecast, GatherError, Outcome};
use serde::Serialize;

use crate::proof::{self, Proof, ProofArgs};

/// The exit code if no outage is known to be too long, but one might be.
const EXIT_UNKNOWN: u8 = 3;

/// Arguments of `phalanx drill`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Without --prove, it changes nothing. It covers all namespaces, unless -n selects one.

Examples:
  phalanx drill                                   Forecast the loss of each machine, worst first
  phalanx drill n2 -n shop                        Only for one machine and one namespace
  phalanx drill --tolerate 30s -o json            For CI: fail if anything would be down for longer
  phalanx drill --prove http://localhost:8080/    Unplug each local node under requests

Exit codes: 0 passed, 1 an error or an outage beyond --tolerate, 2 invalid command line, 3 with --tolerate, an outcome \
is unknown.")]
pub struct DrillArgs {
    /// The machines to lose, one at a time [default: all]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,

    /// Fail if anything would be down for longer than this, such as 30s
    #[arg(long, value_name = "DURATION", value_parser = span)]
    tolerate: Option<Duration>,

    #[command(flatten)]
    proof: ProofArgs,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    forecast: Forecast,
    #[serde(skip_serializing_if = "Option::is_none")]
    proof: Option<Proof>,
    ok: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Passed,
    Unknown,
    Failed,
}

impl Verdict {
    fn of(forecast: &Forecast, measured: Option<Outcome>, tolerated: Duration) -> Self {
        let outcomes = forecast.nodes.iter().flat_map(|loss| &loss.lines).map(|line| line.outcome).chain(measured);
        let verdicts = outcomes.map(|outcome| match outcome {
            Outcome::KeepsServing => Self::Passed,
            Outcome::DownFor { seconds } if seconds <= tolerated.as_secs() => Self::Passed,
            Outcome::Unknown => Self::Unknown,
            Outcome::DownFor { .. } | Outcome::DownUntilReturn => Self::Failed,
        });

        verdicts.fold(if forecast.not_seen.is_empty() { Self::Passed } else { Self::Unknown }, Self::max)
    }
}

/// Runs the command.
pub async fn run(args: DrillArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    // A URL may depend on any namespace.
    let current = async || Box::pin(forecast(&client, &args.nodes, None)).await;

    let forecast = Box::pin(forecast(&client, &args.nodes, global.namespace.as_deref())).await?;
    let proof = match args.proof.is_requested() {
        true => Some(Box::pin(proof::run(&args.proof, global, &client, &args.nodes, current)).await?),
        false => None,
    };

    let measured = proof.as_ref().map(Proof::worst);
    let verdict = args.tolerate.map(|tolerated| Verdict::of(&forecast, measured, tolerated));
    let report = Report { forecast, proof, ok: verdict.is_none_or(|verdict| verdict == Verdict::Passed) };

    let printed = print(&match global.output() {
        Output::Json => json(&serde_json::to_value(&report)?)?,
        Output::Yaml => yaml(&serde_json::to_value(&report)?)?,
        Output::Template(template) => template.render(&serde_json::to_value(&report)?, true)?,
        Output::Wide => text::report(&report, verdict, usize::MAX),
        Output::Text | Output::Name => text::report(&report, verdict, text::SERVING_MAX),
    });

    // A closed pipe ends a command with 0, which must not hide the verdict.
    match verdict {
        None | Some(Verdict::Passed) => printed,
        Some(Verdict::Unknown) => Err(CliError::Exit(EXIT_UNKNOWN)),
        Some(Verdict::Failed) => Err(CliError::Exit(EXIT_FAILURE)),
    }
}

/// A misspelled name is an error, because an empty forecast would pass.
async fn forecast(client: &ApiClient, nodes: &[String], namespace: Option<&str>) -> Result<Forecast, CliError> {
    let facts = phalanx_forecast::gather(client, &client.namespace).await.map_err(|error| match error {
        GatherError::Request(error) => error,
        other => CliError::new(other),
    })?;
    let mut forecast = phalanx_forecast::forecast(&facts);

    if let Some(namespace) = namespace {
        if facts.lacks_namespace(namespace) {
            return Err(CliError::new(format!("there is no namespace {namespace:?}; see `phalanx get namespaces`")));
        }
        forecast.limit_to(namespace);
    }

    if let Some(name) = nodes.iter().find(|name| forecast.nodes.iter().all(|loss| loss.name != **name)) {
        return Err(CliError::new(format!("found no machine named {name:?}; `phalanx drill` lists all")));
    }
    forecast.nodes.retain(|loss| nodes.is_empty() || nodes.contains(&loss.name));
    Ok(forecast)
}

#[cfg(test)]
mod tests;
