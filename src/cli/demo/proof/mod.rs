//! `phalanx drill --prove`: unplugs each node of a local cluster under requests, and measures the outage.
//!
//! ```text
//!   check, ask ─▶ production's timing ─▶ wait until whole ─▶ restore the timing
//!                                          ▲         │ for each node
//!                                        start ◀─ unplug under requests ◀─ forecast
//! ```
//! `plan`, `log` and `report` decide and describe, without I/O. `local` changes the cluster, and `site` sends the
//! requests. A signal cancels only steps that change nothing, so every change is completed and then undone.

mod local;
mod log;
mod plan;
mod report;
mod site;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, warn};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::list_at;
use phalanx_cli_base::{CliError, Global};
use phalanx_forecast::{Forecast, Loss};
use reqwest::Url;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::local::Local;
use self::plan::Hold;
pub use self::report::Proof;
use self::report::Trial;
use self::site::Sites;

/// The timeout for the cluster and the application to be whole again.
const WHOLE_TIMEOUT: Duration = Duration::from_secs(180);
/// They must be whole this many times in a row, because a returning node's pods may have an outdated status.
const WHOLE_CHECKS: u32 = 6;
const WHOLE_POLL: Duration = Duration::from_millis(250);

/// The arguments of `phalanx drill` that request the proof.
#[derive(Args, Clone, Debug)]
pub struct ProofArgs {
    /// Unplug each node of a local cluster in turn, and measure the outage of this URL; can be repeated
    #[arg(long, value_name = "URL", value_parser = site::parse)]
    prove: Vec<Url>,

    /// Unplug the nodes without asking
    #[arg(long, requires = "prove")]
    yes: bool,
}

impl ProofArgs {
    /// Returns whether the user asked for the proof.
    pub fn is_requested(&self) -> bool {
        !self.prove.is_empty()
    }
}

/// Unplugs these nodes in turn, or all if none is named.
pub async fn run(
    args: &ProofArgs,
    global: &Global,
    client: &ApiClient,
    nodes: &[String],
    forecast: impl AsyncFn() -> Result<Forecast, CliError>,
) -> Result<Proof, CliError> {
    let local = Local::open(global, client)?;
    let nodes = local.select(nodes)?;
    let leader = local.check().await?;
    let sites = Sites::calibrate(&args.prove).await?;
    let nodes = plan::order(nodes, &forecast().await?, &leader);

    warn(&format!(
        "The proof unplugs {} in {local}, one at a time.\n\
         Their containers are killed as in a power cut, and lose what they have not saved. Pods may move.",
        nodes.join(", ")
    ));
    if !args.yes {
        confirm()?;
    }

    let broken = plan::broken(list_at(&local.list("pods").await?, "/items"));
    for workload in &broken {
        warn(&format!("{workload} is not Ready, so the proof will not wait for it"));
    }

    let timing = local.timing().await?;
    let drill = Drill { local, sites, broken };
    let mut interrupts = Interrupts::listen()?.or_hang_up()?;
    let proof = drill.prove(&nodes, forecast, &mut interrupts).await;
    undone(proof, drill.local.restore_timing(&timing).await)
}

struct Drill {
    local: Local,
    sites: Sites,
    /// The workloads that were not Ready before the proof.
    broken: BTreeSet<String>,
}

impl Drill {
    async fn prove(
        &self,
        nodes: &[String],
        forecast: impl AsyncFn() -> Result<Forecast, CliError>,
        interrupts: &mut Interrupts,
    ) -> Result<Proof, CliError> {
        self.local.use_production_timing().await?;
        interruptible(interrupts, self.until_whole()).await?;

        let mut trials = Vec::new();
        for (at, node) in nodes.iter().enumerate() {
            let losses = interruptible(interrupts, forecast()).await?.nodes;
            let loss = losses.into_iter().find(|loss| loss.name == *node);
            let loss = loss.ok_or_else(|| CliError::new(format!("there is no forecast for {node}")))?;

            warn(&format!("Unplugging {node} ({} of {})", at + 1, nodes.len()));
            let trial = self.unplug(loss, interrupts).await;
            trials.push(undone(trial, self.local.start(node).await)?);

            interruptible(interrupts, self.until_whole()).await?;
        }
        Ok(Proof::new(trials))
    }

    /// Unplugs a node under requests, and leaves it unplugged.
    async fn unplug(&self, loss: Loss, interrupts: &mut Interrupts) -> Result<Trial, CliError> {
        let hold = Hold::of(&loss);
        let progress = Progress::start(format!("  sending requests for up to {} s", hold.max.as_secs()));

        let unplugged = Notify::new();
        let fault = async { self.local.unplug(&loss.name).await.map(|()| unplugged.notify_one()) };
        let requests = interruptible(interrupts, self.sites.measure(hold, &unplugged).map(Ok));
        // A failed fault cancels the requests, but a signal must not cancel the fault.
        let ((), urls) = tokio::try_join!(fault, requests.map(Ok))?;
        drop(progress);

        // Printed now as well, because a later error or signal leaves no report.
        let trial = Trial { forecast: loss, urls: urls? };
        warn(&trial.rows());
        Ok(trial)
    }

    /// Waits until no earlier fault can affect the next measurement.
    async fn until_whole(&self) -> Result<(), CliError> {
        let progress = Progress::start("  waiting for all nodes, pods and URLs");
        let deadline = Instant::now() + WHOLE_TIMEOUT;
        let mut passed = 0;

        while passed < WHOLE_CHECKS {
            sleep(WHOLE_POLL).await;
            match self.check().await {
                Ok(()) => passed += 1,
                Err(cause) if Instant::now() > deadline => {
                    let seconds = WHOLE_TIMEOUT.as_secs();
                    let advice = "`phalanx why` lists what is broken";
                    return Err(CliError::new(format!("no recovery within {seconds} s: {cause}; {advice}")));
                }
                Err(cause) => {
                    passed = 0;
                    progress.set(format!("  waiting: {cause}"));
                }
            }
        }
        Ok(())
    }

    async fn check(&self) -> Result<(), CliError> {
        self.local.check().await?;

        let pods = self.local.list("pods").await?;
        if let Some(pod) = plan::recovering(list_at(&pods, "/items"), &self.broken) {
            return Err(CliError::new(format!("the pod {pod} has not recovered")));
        }

        self.sites.check().await
    }
}

/// Runs a step that changes nothing. A signal or a panic ends it with an error, so that the caller still cleans up.
async fn interruptible<T>(
    interrupts: &mut Interrupts,
    step: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        biased;
        code = interrupts.next_exit_code() => Err(CliError::interrupted(code)),
        result = AssertUnwindSafe(step).catch_unwind() => {
            result.unwrap_or_else(|_| Err(CliError::new("the proof panicked")))
        }
    }
}

/// Combines the results of a step and of its cleanup, without hiding either error.
fn undone<T>(step: Result<T, CliError>, cleanup: Result<(), CliError>) -> Result<T, CliError> {
    if let (Err(error), Err(_)) = (&step, &cleanup) {
        complain(error);
    }
    cleanup.and(step)
}

fn confirm() -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::new("nothing was changed; confirm with --yes"));
    }

    warn("Continue? [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;

    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::new("nothing was changed")),
    }
}
