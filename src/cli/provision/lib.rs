//! `phalanx cluster plan|apply`: makes machines match a cluster file, over the system's `ssh`.
//!
//! ```text
//! file ──────────────────────────────┐
//! fleet: each machine, then status ──┴─▶ plan (pure) ─▶ execute ─▶ ssh ─▶ host.sh
//! ```
//! Before the first change, `contents`, `keys` and `earlier` check the files, and `dry_run` the manifests. After the last
//! one, `lost` restores the claims of dead machines, and `readiness` checks the cluster.
//!
//! There is no state file: every run derives its steps from the machines, so repeating an interrupted one completes it.
//! A change to a machine runs there as a job of systemd, which finishes or rolls back without this process.
//!
//! Files are rendered here and put in place by `host.sh`, not by `phalanx install`. So a rollback never depends
//! on the binary that has failed.
#![forbid(unsafe_code)]

mod added_claims;
mod contents;
mod dry_run;
mod earlier;
mod execute;
mod file;
mod fleet;
mod image_policy;
mod ingress;
mod keys;
mod lasting;
mod lost;
mod machine;
mod manifests;
mod missing;
mod moves;
mod node_files;
mod plan;
mod readiness;
mod release;
mod renumbering;
mod restore;
mod sites;
mod ssh;
mod status;

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, Output, text};

use crate::dry_run::DryRun;
use crate::execute::Executor;
use crate::file::ClusterFile;
use crate::fleet::Fleet;
use crate::ingress::Changes;
use crate::manifests::Manifest;
use crate::plan::{Action, Plan, Step};

/// Arguments of `phalanx cluster`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx cluster list                       List the local clusters
  phalanx cluster plan                       Show what differs from cluster.yaml
  phalanx cluster apply                      Create, extend or upgrade the cluster
  phalanx cluster apply -f prod.yaml --yes   Also remove nodes without asking
  phalanx cluster apply --move-volumes-to s2 Move the volumes of removed hosts to s2
  phalanx cluster apply --restore            Restore the latest backup on fresh machines

A cluster file:
  name: prod
  ssh: {user: admin}
  hosts:
    - {name: s1, address: 10.0.0.1, role: server}
    - {name: a1, address: 10.0.0.2, role: agent}
  manifests: [web.yaml]")]
pub struct ClusterArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: ClusterCommand,

    /// The cluster file
    #[arg(short, long = "filename", value_name = "FILE", default_value = "cluster.yaml", global = true)]
    #[arg(display_order = 2)]
    pub file: PathBuf,
}

/// The subcommands of `phalanx cluster`.
#[derive(Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    /// Show the steps that `apply` would take; changes nothing
    Plan(PlanArgs),
    /// Make the machines match the file; repeat it after an interruption
    Apply(ApplyArgs),
    /// List the local clusters that `up` has created
    #[command(visible_alias = "ls")]
    List,
}

/// Arguments of `phalanx cluster plan`, which decide the steps.
#[derive(Args, Clone, Debug)]
pub struct PlanArgs {
    /// Restore the cluster on fresh machines, from a name at the destination of backup.yaml, s3://BUCKET/KEY or a local
    /// file [default: the latest backup]
    #[arg(long, value_name = "BACKUP", display_order = 0)]
    restore: Option<Option<String>>,
    /// Move the local volumes of the hosts that are removed to this node
    #[arg(long, value_name = "NODE", display_order = 1)]
    move_volumes_to: Option<String>,
}

/// Arguments of `phalanx cluster apply`.
#[derive(Args, Clone, Debug)]
pub struct ApplyArgs {
    #[command(flatten)]
    pub options: ApplyOptions,
    #[command(flatten)]
    plan: PlanArgs,
}

/// How `phalanx cluster apply` carries out the steps.
#[derive(Args, Clone, Copy, Debug)]
pub struct ApplyOptions {
    /// Remove nodes, restore their claims, replace keys and passphrases, and take back earlier changes, without asking
    #[arg(short, long)]
    pub yes: bool,
    /// Do not run `phalanx doctor` on new machines, and accept an image policy that rejects running images
    #[arg(long)]
    pub skip_checks: bool,
    /// Install a version that is older than the running one
    #[arg(long)]
    pub allow_downgrade: bool,
    /// How long to wait for each drain, for copies of loaded images, and for each workload to become ready
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = limit)]
    pub timeout: u64,
    /// How long a restarted node may take to start before it is rolled back; after 10s, it becomes suspect
    #[arg(long, value_name = "DURATION", default_value = "6s", value_parser = limit)]
    pub start_timeout: u64,
}

impl ApplyOptions {
    fn wait(self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}

fn limit(given: &str) -> Result<u64, String> {
    const DAY_S: u64 = 24 * 3600;
    let seconds = text::span_s(given)?;
    if (1..=DAY_S).contains(&seconds) { Ok(seconds) } else { Err("expected a duration from 1s to 24h".to_owned()) }
}

/// Runs the command.
pub async fn run(args: ClusterArgs, global: &Global) -> Result<(), CliError> {
    let (flags, options) = match args.command {
        ClusterCommand::Plan(flags) => (flags, None),
        ClusterCommand::Apply(apply) => (apply.plan, Some(apply.options)),
        ClusterCommand::List => return phalanx_cli_cluster::clusters::list(global),
    };

    match Box::pin(run_command(&args.file, &flags, options, global)).await {
        // The usual report would join the lines.
        Err(CliError::Message(lines)) if lines.contains('\n') => {
            warn(&format!("error: {}", text::harmless(&lines)));
            Err(CliError::Reported)
        }
        result => result,
    }
}

/// Shows the plan, and applies it if there are `options`.
async fn run_command(
    path: &Path,
    flags: &PlanArgs,
    options: Option<ApplyOptions>,
    global: &Global,
) -> Result<(), CliError> {
    let file = ClusterFile::read(path)?;
    refuse(contents::check(&file).refusals)?;
    let manifests = file.manifests.iter().map(|source| Manifest::read(&file, source));
    let manifests = manifests.collect::<Result<Vec<_>, _>>()?;
    let mut interrupts = Interrupts::listen()?;
    let mut fleet = Fleet::new(&file)?;
    let work = Box::pin(async {
        match options {
            None => match restore::plan(&mut fleet, flags, global).await? {
                Some(_) => Ok(()),
                None => show_plan(&mut fleet, &manifests, flags, global).await.map(drop),
            },
            Some(options) => apply(&mut fleet, &manifests, options, flags, global).await,
        }
    });
    let result = tokio::select! {
        result = work => result,
        code = interrupts.next_exit_code() => {
            Err(CliError::Interrupted("interrupted; repeat the command to continue".to_owned(), code))
        }
    };
    fleet.close().await;
    result
}

async fn apply(
    fleet: &mut Fleet<'_>,
    manifests: &[Manifest],
    options: ApplyOptions,
    flags: &PlanArgs,
    global: &Global,
) -> Result<(), CliError> {
    let started = Instant::now();
    let locks = fleet.lock().await?;
    if let Some(backup) = restore::plan(fleet, flags, global).await? {
        restore::run(fleet, &Executor::new(fleet, &locks, options, started), &backup).await?;
    }
    let mut plan = show_plan(fleet, manifests, flags, global).await?;
    let mut may_revert = options.yes;
    if plan.is_partial {
        // A server whose address has changed gets all of the file's settings with it.
        let updates = plan.steps.iter().any(|step| matches!(step.action, Action::Update { .. }));
        if !may_revert && plan.reverts && updates {
            confirm("take back earlier changes").await?;
            may_revert = true;
        }
        Executor::new(fleet, &locks, options, started).run(&plan).await?;
        plan = show_plan(fleet, manifests, flags, global).await?;
    }
    if plan.is_partial {
        return Err(CliError::new("the servers do not keep running; `journalctl -u phalanx` there shows why"));
    }
    if plan.rejects_images && !options.skip_checks {
        return Err(CliError::new(
            "the new image policy rejects images that are running, so their containers could not restart; correct it, \
             replace those images first, or pass --skip-checks. Nothing was changed",
        ));
    }
    let is_restore = flags.restore.is_some();
    let is_implied = |step: &Step| is_restore && restore::is_implied(step, fleet.file, &fleet.facts);
    if !options.yes && plan.steps.iter().any(|step| step.is_destructive() && !is_implied(step)) {
        confirm("remove a node or its state").await?;
    }
    if !options.yes && !plan.lost.restores.is_empty() {
        confirm("restore claims from their backups, without any later writes").await?;
    }
    if !options.yes && plan.changes_keys {
        confirm("replace a key or a passphrase").await?;
    }
    if !may_revert && plan.reverts {
        confirm("take back earlier changes").await?;
    }
    sites::opt_out_first(fleet, &plan).await?;
    let mut executor = Executor::new(fleet, &locks, options, started);
    lost::record(fleet, &executor, &plan.lost).await?;
    executor.run(&plan).await?;
    lost::restore(fleet, &executor, &plan, manifests).await?;
    let missing = if is_restore || plan.lost.is_open() || plan.steps.iter().any(Step::leaves_volumes) {
        missing::finish(fleet, &mut executor, manifests, &plan.lost, options.wait()).await?
    } else {
        executor.finish(manifests).await?;
        executor.verify().await?;
        None
    };
    // Until nothing is missing, `--restore` can be repeated.
    if missing.is_none() {
        restore::end(fleet).await?;
    }
    if let Err(error) = earlier::record(fleet).await {
        warn(&format!("warning: cannot record what was applied, so an older file may go unnoticed: {error}"));
    }

    let file = fleet.file;
    let name = &file.name;
    let nodes = text::counted(file.hosts.len(), "node");
    let kubeconfig = file.kubeconfig().display().to_string();
    if let Some(missing) = missing {
        return Err(CliError::Message(missing.report(name, &kubeconfig)));
    }
    warn(&format!("Cluster {name} is ready, with {nodes}. Its kubeconfig is {kubeconfig}"));
    Ok(())
}

/// Observes the machines, and prints the plan to standard output.
async fn show_plan(
    fleet: &mut Fleet<'_>,
    manifests: &[Manifest],
    flags: &PlanArgs,
    global: &Global,
) -> Result<Plan, CliError> {
    let file = fleet.file;
    let progress = Progress::start(format!("Inspecting {}", text::counted(file.hosts.len(), "machine")));
    fleet.observe().await?;
    let mut plan = plan::plan(file, &fleet.facts).map_err(CliError::Message)?;
    plan.warnings.extend(contents::check(file).warnings);
    let reverted = earlier::warning(file, &fleet.facts)?;
    plan.reverts = reverted.is_some();
    plan.warnings.extend(reverted);
    let has_backups = restore::warning(fleet, &plan).await;
    plan.warnings.extend(has_backups);
    if let Some(to) = &flags.move_volumes_to {
        moves::add(&mut plan, file, to).map_err(CliError::new)?;
    }
    let is_healthy = |name: &&str| fleet.facts.status.as_ref().is_some_and(|status| status.is_healthy(name));
    let server = file.servers().map(|host| host.name.as_str()).find(is_healthy);
    image_policy::check(fleet, server, &mut plan).await?;
    added_claims::check(fleet, server, &mut plan).await?;
    sites::check(fleet, &mut plan).await?;
    // A restored cluster knows neither the latest backups of its claims, nor where they were last.
    if let Some(server) = server.filter(|_| !plan.is_partial && flags.restore.is_none()) {
        lost::check(fleet, server, flags.move_volumes_to.as_deref(), &mut plan).await?;
    }
    check_manifests(fleet, server, manifests, &mut plan).await?;
    let ingress = match file.ingress.as_ref().filter(|_| !plan.is_partial) {
        Some(section) => section.changes(fleet, server).await?,
        None => Changes::default(),
    };
    drop(progress);
    if matches!(global.output(), Output::Json | Output::Yaml) {
        let mut shown = serde_json::to_value(&plan)?;
        shown["ingress"] = ingress.to_json();
        print(&if global.json() { text::json(&shown)? } else { text::yaml(&shown)? })?;
        return Ok(plan);
    }
    let mut steps: Vec<String> = plan.steps.iter().map(ToString::to_string).collect();
    steps.extend(plan.lost.steps());
    steps.extend(ingress.step());
    steps.extend(plan.manifests.iter().map(|source| format!("apply {source}")));
    steps.extend(plan.is_partial.then(|| "plan again, once the cluster has a leader".to_owned()));
    let title = match (steps.is_empty(), plan.warnings.is_empty()) {
        (true, true) => "matches the file.",
        (true, false) => "needs no steps.",
        (false, _) => "needs these steps:",
    };
    let mut lines = vec![format!("Cluster {} {title}", file.name)];
    lines.extend(steps.iter().enumerate().map(|(index, step)| format!("{:3}. {step}", index + 1)));
    lines.extend(plan.warnings.iter().map(|warning| format!("Warning: {}", text::harmless(warning))));
    println(&lines.join("\n"))?;
    Ok(plan)
}

/// Adds the manifests that differ from the cluster, and their warnings, to the plan.
async fn check_manifests(
    fleet: &Fleet<'_>,
    server: Option<&str>,
    manifests: &[Manifest],
    plan: &mut Plan,
) -> Result<(), CliError> {
    let upgrades = |step: &Step| matches!(step.action, Action::Update { upgrade: true, .. });
    let is_upgrade = plan.steps.iter().any(upgrades);
    let mut run = DryRun::new(is_upgrade);
    let mut refusals = Vec::new();
    for manifest in manifests {
        let verdict = manifest.check(fleet, server, &mut run).await;
        let named = |finding: String| format!("{}: {finding}", manifest.source);
        refusals.extend(verdict.refusals.into_iter().map(named));
        plan.warnings.extend(verdict.warnings.into_iter().map(named));
        plan.manifests.extend((verdict.differs && !plan.is_partial).then(|| manifest.source.clone()));
    }

    refuse(refusals)
}

/// Fails if there are any reasons, each on its own line.
fn refuse(reasons: impl IntoIterator<Item = String>) -> Result<(), CliError> {
    let reasons: Vec<String> = reasons.into_iter().collect();
    match &reasons[..] {
        [] => Ok(()),
        [reason] => Err(CliError::Message(reason.clone())),
        _ => Err(CliError::Message(format!("the file cannot be applied:\n  {}", reasons.join("\n  ")))),
    }
}

/// Asks whether the steps may do `what`.
async fn confirm(what: &str) -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::new(format!("these steps {what}; pass --yes to confirm. Nothing was changed")));
    }
    let _ = write!(std::io::stderr(), "These steps {what}. Continue? [y/N] ");
    let answer = phalanx_sys::spawn_blocking(|| std::io::stdin().lines().next()).await.map_err(CliError::new)?;
    match answer.transpose()?.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::new("canceled; nothing was changed")),
    }
}
