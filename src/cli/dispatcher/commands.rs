//! The command tree, dispatch and logging setup.

use std::io::Write;
#[cfg(target_os = "linux")]
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use phalanx_cli_base::{CliError, Global, Output, error, reach};
use phalanx_cli_check as check;
#[cfg(target_os = "linux")]
use phalanx_cli_cluster::image;
use phalanx_cli_cluster::traces;
use phalanx_cli_cluster::{
    actors, agent, authority, backup, chaos, down, encryption, kubeconfig, node, server, shutdown, simulate, status,
    token, tree, up, volume,
};
#[cfg(feature = "demo")]
use phalanx_cli_demo::{bench, demo, demo_server, drill};
#[cfg(feature = "kubectl")]
use phalanx_cli_kubectl::{
    api_resources, api_versions, apply, auth, autoscale, certificate, cluster_info, compose, config, cordon, cp,
    create, debug, delete, describe, diff, drain, edit, events, exec, explain, expose, get, history, kustomize, label,
    logs, patch, port_forward, proxy, replace, rollback, rollout, run, scale, set, taint, top, version, wait, why,
};
use phalanx_cli_machine::{doctor, install, uninstall};
#[cfg(feature = "kubectl")]
use phalanx_cli_provision as provision;
#[cfg(feature = "ui")]
use phalanx_cli_ui::{console, watch};
use phalanx_local::DefaultRuntime;
use phalanx_local::layout::NodeDir;
use phalanx_sys::journal::{self, Priority};
use tracing_subscriber::Layer as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::log_writer::LogWriter;
use super::{line, subject};

/// Kubernetes on the outside, Erlang/OTP on the inside, one binary.
#[derive(Parser, Debug)]
#[command(
    name = "phalanx",
    version,
    propagate_version = true,
    disable_help_subcommand = false,
    max_term_width = 110,
    after_help = "Examples:
  phalanx demo                           Watch a five-node cluster recover from failures
  phalanx up --nodes 5 --servers 3       Start a local cluster; Ctrl-C stops it
  phalanx apply -f web.yaml              Create or update the objects in a manifest
  phalanx get pods -o wide -w            Watch pods and their nodes
  phalanx tree                           Show every actor in the cluster
  phalanx options                        List shared flags, such as --server and --token
  phalanx completions bash               Print the completion script for bash

Exit codes: 0 success, 1 failure, 2 invalid command line, 129 terminal closed, 130 interrupted by Ctrl-C, \
143 terminated by SIGTERM. exec and attach return the exit code of the remote command."
)]
pub(crate) struct Cli {
    /// The global flags.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub(crate) enum Command {
    /// Start five nodes, break them in four ways, and measure each recovery
    #[cfg(feature = "demo")]
    Demo(demo::DemoArgs),
    /// Forecast what happens if each machine loses power, and try it in a local cluster
    #[cfg(feature = "demo")]
    Drill(drill::DrillArgs),
    /// Start a local cluster, with one process per node
    Up(up::UpArgs),
    /// Stop or delete a cluster started by `up`, including its pods
    Down(down::DownArgs),
    /// Set up and upgrade the machines of a cluster file over ssh; list local clusters
    #[cfg(feature = "kubectl")]
    Cluster(provision::ClusterArgs),
    /// Show the cluster's nodes, leader and leases
    Status(status::StatusArgs),
    /// Show the live supervision tree of the cluster
    Tree(tree::TreeArgs),
    /// Show the actors of an embedding program; inspect and repair their state, sends and alarms
    Actors(actors::ActorsArgs),
    /// Open the web console: nodes, pods, logs, objects and recovery times
    #[cfg(feature = "ui")]
    Console(console::ConsoleArgs),
    /// Open the terminal UI, with k9s key bindings
    #[cfg(feature = "ui")]
    Watch(watch::WatchArgs),
    /// Inject faults (kill, stop, partition, delay, crash) and heal them
    Chaos(chaos::ChaosArgs),
    /// Print the cluster's kubeconfig
    Kubeconfig(kubeconfig::KubeconfigArgs),
    /// Manage join tokens
    Token(token::TokenArgs),
    /// Remove nodes from the cluster permanently
    Node(node::NodeArgs),
    /// Replace the cluster's CA or its service account signing key
    Authority(authority::AuthorityArgs),
    /// Back up the running cluster to a file or to S3
    Backup(backup::BackupArgs),
    /// List, back up, restore and move local volumes
    Volume(volume::VolumeArgs),
    /// Show the status of encryption at rest
    Encryption(encryption::EncryptionArgs),
    /// Check the security settings of a running cluster, and show how to fix them
    Check(check::CheckArgs),
    /// Restore a server from a backup after all servers were lost
    Restore(backup::RestoreArgs),
    /// Try a restore without starting a server, and show what the backup contains
    Rehearse(phalanx_cli_cluster::rehearse::RehearseArgs),
    /// Restart from one surviving server after quorum was lost permanently
    Recover(backup::RecoverArgs),
    /// Run a server or a witness; promote, demote or remove servers
    Server(server::ServerArgs),
    /// Run an agent (a worker node)
    Agent(agent::AgentArgs),
    /// Make this machine a server or an agent that runs under systemd
    Install(install::InstallArgs),
    /// Stop this machine's node and remove what `install` and the node created
    Uninstall(uninstall::UninstallArgs),
    /// Check whether this machine can run a node, and explain how to fix it
    Doctor(doctor::DoctorArgs),
    /// Terminate a node's pods gracefully before its machine powers off
    Shutdown(shutdown::ShutdownArgs),
    /// Manage the container images of a cluster or of this machine
    #[cfg(target_os = "linux")]
    Image(image::ImageArgs),

    /// Display one or more objects
    #[cfg(feature = "kubectl")]
    Get(get::GetArgs),
    /// Show details of objects, including their events
    #[cfg(feature = "kubectl")]
    Describe(describe::DescribeArgs),
    /// Explain why an object is not ready and how to fix it
    #[cfg(feature = "kubectl")]
    Why(why::WhyArgs),
    /// Create or update objects from manifests
    #[cfg(feature = "kubectl")]
    Apply(apply::ApplyArgs),
    /// Create objects from manifests or flags
    #[cfg(feature = "kubectl")]
    Create(create::CreateArgs),
    /// Run an image in a pod
    #[cfg(feature = "kubectl")]
    Run(run::RunArgs),
    /// Expose a workload, a pod or a Service as a new Service
    #[cfg(feature = "kubectl")]
    Expose(expose::ExposeArgs),
    /// Update fields of objects with a patch
    #[cfg(feature = "kubectl")]
    Patch(patch::PatchArgs),
    /// Replace objects with the contents of manifests
    #[cfg(feature = "kubectl")]
    Replace(replace::ReplaceArgs),
    /// Edit objects in a text editor
    #[cfg(feature = "kubectl")]
    Edit(edit::EditArgs),
    /// Set images, environment variables, resources and other fields of objects
    #[cfg(feature = "kubectl")]
    Set(set::SetArgs),
    /// Show what `apply` would change, or what changed since a revision or time
    #[cfg(feature = "kubectl")]
    Diff(diff::DiffArgs),
    /// Build a kustomization and print its objects
    #[cfg(feature = "kubectl")]
    Kustomize(kustomize::KustomizeArgs),
    /// Print the Kubernetes objects for a Compose file
    #[cfg(feature = "kubectl")]
    Convert(compose::ConvertArgs),
    /// Run a one-off command as a service of a Compose project
    #[cfg(feature = "kubectl")]
    Compose(compose::one_off::ComposeArgs),
    /// List the stored versions of an object
    #[cfg(feature = "kubectl")]
    History(history::HistoryArgs),
    /// Restore objects, including deleted ones, to a revision or time
    #[cfg(feature = "kubectl")]
    Rollback(rollback::RollbackArgs),
    /// Wait for objects to meet a condition
    #[cfg(feature = "kubectl")]
    Wait(wait::WaitArgs),
    /// Delete objects and wait until they are gone
    #[cfg(feature = "kubectl")]
    Delete(delete::DeleteArgs),
    /// Set the number of replicas of a workload
    #[cfg(feature = "kubectl")]
    Scale(scale::ScaleArgs),
    /// Create a HorizontalPodAutoscaler for a workload
    #[cfg(feature = "kubectl")]
    Autoscale(autoscale::AutoscaleArgs),
    /// Manage the rollouts of Deployments, DaemonSets and StatefulSets
    #[cfg(feature = "kubectl")]
    Rollout(rollout::RolloutArgs),
    /// Print container logs
    #[cfg(feature = "kubectl")]
    Logs(logs::LogsArgs),
    /// Execute a command in a container
    #[cfg(feature = "kubectl")]
    Exec(exec::ExecArgs),
    /// Attach to the main process of a container
    #[cfg(feature = "kubectl")]
    Attach(exec::AttachArgs),
    /// Debug a pod, a copy of a pod, or a node with an additional container
    #[cfg(feature = "kubectl")]
    Debug(debug::DebugArgs),
    /// Forward local ports to a pod
    #[cfg(feature = "kubectl")]
    PortForward(port_forward::PortForwardArgs),
    /// Run a local HTTP proxy to the API server
    #[cfg(feature = "kubectl")]
    Proxy(proxy::ProxyArgs),
    /// Copy files to and from containers
    #[cfg(feature = "kubectl")]
    Cp(cp::CpArgs),
    /// Show the CPU and memory usage of nodes and pods
    #[cfg(feature = "kubectl")]
    Top(top::TopArgs),
    /// List events, newest last
    #[cfg(feature = "kubectl")]
    Events(events::EventsArgs),
    /// Add, update or remove labels
    #[cfg(feature = "kubectl")]
    Label(label::LabelArgs),
    /// Add, update or remove annotations
    #[cfg(feature = "kubectl")]
    Annotate(label::AnnotateArgs),
    /// Mark nodes as unschedulable
    #[cfg(feature = "kubectl")]
    Cordon(cordon::CordonArgs),
    /// Mark nodes as schedulable
    #[cfg(feature = "kubectl")]
    Uncordon(cordon::CordonArgs),
    /// Evict the pods from nodes in preparation for maintenance
    #[cfg(feature = "kubectl")]
    Drain(drain::DrainArgs),
    /// Add, update or remove node taints
    #[cfg(feature = "kubectl")]
    Taint(taint::TaintArgs),
    /// Inspect identity and permissions, and reconcile RBAC objects
    #[cfg(feature = "kubectl")]
    Auth(auth::AuthArgs),
    /// Show the addresses of the control plane and cluster services, or dump diagnostics
    #[cfg(feature = "kubectl")]
    ClusterInfo(cluster_info::ClusterInfoArgs),
    /// View and modify kubeconfig files
    #[cfg(feature = "kubectl")]
    Config(config::ConfigArgs),
    /// Approve or deny certificate signing requests
    #[cfg(feature = "kubectl")]
    Certificate(certificate::CertificateArgs),
    /// List the resource types that the server supports
    #[cfg(feature = "kubectl")]
    ApiResources(api_resources::ApiResourcesArgs),
    /// List the API versions that the server supports
    #[cfg(feature = "kubectl")]
    ApiVersions(api_versions::ApiVersionsArgs),
    /// Show the documentation of a resource type and its fields
    #[cfg(feature = "kubectl")]
    Explain(explain::ExplainArgs),
    /// Print the client and server versions
    #[cfg(feature = "kubectl")]
    Version(version::VersionArgs),
    /// List the flags shared by all commands that use the API server
    Options,

    /// Benchmark failover, the API server and the scheduler
    #[cfg(feature = "demo")]
    Bench(bench::BenchArgs),
    /// Add simulated nodes, which report pods as running without running them
    Simulate(simulate::SimulateArgs),
    /// Print a shell completion script
    #[command(
        visible_alias = "completion",
        after_help = "Examples:
  phalanx completions bash > ~/.local/share/bash-completion/completions/phalanx
  phalanx completions zsh > ~/.zfunc/_phalanx
  phalanx completions fish > ~/.config/fish/completions/phalanx.fish"
    )]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command, for packaging
    #[command(hide = true)]
    ManPages {
        /// An existing directory
        directory: std::path::PathBuf,
    },
    /// Run the HTTP server that the demo deploys
    #[cfg(feature = "demo")]
    DemoServer(demo_server::DemoServerArgs),
}

/// The runtime and log level that a command needs.
enum Setting {
    /// A multi-threaded runtime; logs at `info`.
    Member,
    /// A multi-threaded runtime; logs only with `-v`.
    Client,
    /// A single-threaded runtime.
    #[cfg_attr(not(any(feature = "demo", feature = "kubectl")), allow(dead_code))]
    Small,
}

impl Command {
    fn setting(&self) -> Setting {
        match self {
            Self::Server(server::ServerArgs { command: None, .. }) | Self::Agent(_) => Setting::Member,
            #[cfg(feature = "demo")]
            Self::DemoServer(_) => Setting::Small,
            // With more threads, one would wait for the socket and wake another for each message.
            #[cfg(feature = "kubectl")]
            Self::Exec(_) | Self::Attach(_) | Self::Cp(_) => Setting::Small,
            _ => Setting::Client,
        }
    }

    /// Returns whether the command starts nodes or pods, which may outlive its caller.
    fn starts_processes(&self) -> bool {
        match self {
            Self::Up(_) | Self::Chaos(_) => true,
            #[cfg(feature = "demo")]
            Self::Demo(_) | Self::Drill(_) | Self::Bench(_) => true,
            _ => matches!(self.setting(), Setting::Member),
        }
    }
}

impl Command {
    /// Creates the trace recorder and sender if the command runs a node with tracing enabled.
    fn traces(&self, global: &Global) -> Option<Result<(traces::Recorder, traces::Sender), CliError>> {
        let member = match self {
            Self::Server(args) if args.command.is_none() => &args.member,
            Self::Agent(args) => &args.member,
            _ => return None,
        };
        let url = traces::endpoint(member.traces.as_deref()).transpose()?;
        Some(url.and_then(|url| Ok(traces::open_endpoint(url, &member.node(&NodeDir(global.directory_of_member()))?))))
    }
}

#[cfg(target_os = "linux")]
impl Command {
    /// Returns `Some` if the command must enter the user namespace of rootless pods, and `Some(true)` if it should also
    /// create that namespace.
    fn user_namespace(&self, global: &Global) -> Option<bool> {
        let runtime = match self {
            Self::Server(args) if args.command.is_some() => return None,
            Self::Server(args) => args.member.runtime,
            Self::Agent(args) => args.member.runtime,
            Self::Up(args) => args.runtime,
            Self::Image(args) => return args.needs_user_namespace(global).then_some(true),
            // Only there can it remove the files of the containers' users.
            Self::Down(_) => {
                return Some(phalanx_local::layout::pod_host(&self.directory(global)).exists());
            }
            Self::Chaos(_) => return Some(false),
            _ => return None,
        };
        (runtime != DefaultRuntime::Process).then_some(true)
    }

    /// Returns the directory that identifies that user namespace.
    fn directory(&self, global: &Global) -> PathBuf {
        let dir = match self {
            Self::Server(_) | Self::Agent(_) => global.directory_of_member(),
            Self::Up(_) => global.directory_of_up(),
            _ => global.directory(),
        };
        std::path::absolute(&dir).unwrap_or(dir)
    }
}

/// Parses the command line, runs the command and reports any error.
pub fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    phalanx_data_plane::run_if_invoked();

    let mut cli = match line::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // clap returns help and version as errors with exit code 0. A closed pipe is ignored.
            if error.use_stderr() && journal::is_connected() {
                let _ = write!(std::io::stderr(), "{}", journal::marked(Priority::Error, &error.to_string()));
            } else {
                let _ = error.print();
            }
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    if let Err(error) = subject::select(&mut cli) {
        return error::report(Err(error));
    }
    let setting = cli.command.setting();
    if cli.command.starts_processes() {
        phalanx_sys::keep_files();
    }
    let (recorder, sender) = match cli.command.traces(&cli.global).transpose() {
        Ok(traces) => traces.unzip(),
        Err(error) => return error::report(Err(error)),
    };
    trace(&setting, cli.global.verbose, recorder);
    if matches!(setting, Setting::Member) {
        phalanx_sys::keep_little();
    }
    let mut before = None;
    #[cfg(target_os = "linux")]
    if let Some(make) = cli.command.user_namespace(&cli.global) {
        // The kernel requires a single-threaded process here. On failure, nodes report why their pods are not isolated.
        let pod_host = phalanx_local::layout::pod_host(&cli.command.directory(&cli.global));
        before = super::unused_pod_host::Before::record(&pod_host).filter(|_| make);
        if let Err(why) = phalanx_rootless::enter(&pod_host, make) {
            tracing::info!(why, "cannot set up a rootless pod network");
        }
    }
    // Fails only if a provider is already installed, which is fine.
    let _ = phalanx_sys::tls::provider().install_default();
    let mut builder = match setting {
        Setting::Small => tokio::runtime::Builder::new_current_thread(),
        Setting::Member | Setting::Client => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return error::report(Err(CliError::new(format!("cannot start the async runtime: {error}"))));
        }
    };
    let result = runtime.block_on(async {
        let sending = sender.map(traces::Sender::begin);
        let reach = cli.global.reach.clone();
        let result = reach.check_warnings(dispatch(cli).await);
        if let Some(sending) = sending {
            sending.finish().await;
        }
        result
    });
    // A blocked read of standard input must not keep the process alive.
    runtime.shutdown_background();
    if let Some(before) = before.filter(|_| result.is_err()) {
        before.restore();
    }
    error::report(result)
}

async fn dispatch(cli: Cli) -> Result<(), CliError> {
    let global = &cli.global;
    // Reject a missing output template before the command changes anything.
    match (&cli.command, global.output()) {
        #[cfg(feature = "kubectl")]
        (Command::Get(args), _) if args.template.is_some() => {}
        (_, Output::Template(template)) => template.check()?,
        _ => {}
    }
    match cli.command {
        #[cfg(feature = "demo")]
        Command::Demo(args) => demo::run(args, global).await,
        #[cfg(feature = "demo")]
        Command::Drill(args) => drill::run(args, global).await,
        Command::Up(args) => up::run(args, global).await,
        Command::Down(args) => down::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Cluster(args) => provision::run(args, global).await,
        Command::Status(args) => status::run(args, global).await,
        Command::Tree(args) => tree::run(args, global).await,
        Command::Actors(args) => actors::run(args, global).await,
        #[cfg(feature = "ui")]
        Command::Console(args) => console::run(args, global).await,
        #[cfg(feature = "ui")]
        Command::Watch(args) => watch::run(args, global).await,
        Command::Chaos(args) => chaos::run(args, global).await,
        Command::Kubeconfig(args) => kubeconfig::run(args, global).await,
        Command::Token(args) => token::run(args, global).await,
        Command::Node(args) => node::run(args, global).await,
        Command::Authority(args) => authority::run(args, global).await,
        Command::Backup(args) => backup::run(args, global).await,
        Command::Volume(args) => volume::run(args, global).await,
        Command::Encryption(args) => encryption::run(args, global).await,
        Command::Check(args) => check::run(args, global).await,
        Command::Restore(args) => backup::restore(args, global).await,
        Command::Rehearse(args) => phalanx_cli_cluster::rehearse::run(args, global).await,
        Command::Recover(args) => backup::recover(args, global).await,
        Command::Server(args) => server::run(args, global).await,
        Command::Agent(args) => agent::run(args, global).await,
        Command::Install(args) => install::run(args, global).await,
        Command::Uninstall(args) => uninstall::run(args, global).await,
        Command::Doctor(args) => doctor::run(args, global).await,
        Command::Shutdown(args) => shutdown::run(args, global).await,
        #[cfg(target_os = "linux")]
        Command::Image(args) => image::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Get(args) => get::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Describe(args) => describe::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Why(args) => why::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Apply(args) => apply::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Create(args) => create::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Run(args) => run::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Expose(args) => expose::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Patch(args) => patch::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Replace(args) => replace::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Edit(args) => edit::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Set(args) => set::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Diff(args) => diff::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Kustomize(args) => kustomize::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Convert(args) => compose::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Compose(args) => compose::one_off::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::History(args) => history::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Rollback(args) => rollback::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Wait(args) => wait::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Autoscale(args) => autoscale::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Drain(args) => drain::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Taint(args) => taint::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Explain(args) => explain::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Delete(args) => delete::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Scale(args) => scale::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Rollout(args) => rollout::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Logs(args) => logs::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Exec(args) => exec::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Attach(args) => exec::attach(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Debug(args) => debug::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::PortForward(args) => port_forward::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Proxy(args) => proxy::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Cp(args) => cp::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Top(args) => top::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Events(args) => events::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Label(args) => label::run_label(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Annotate(args) => label::run_annotate(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Cordon(args) => cordon::run(args, true, global).await,
        #[cfg(feature = "kubectl")]
        Command::Uncordon(args) => cordon::run(args, false, global).await,
        #[cfg(feature = "kubectl")]
        Command::Auth(args) => auth::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Certificate(args) => certificate::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::ApiResources(args) => api_resources::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::ApiVersions(args) => api_versions::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Config(args) => config::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::ClusterInfo(args) => cluster_info::run(args, global).await,
        #[cfg(feature = "kubectl")]
        Command::Version(args) => version::run(args, global).await,
        Command::Options => error::print(&reach::options()),
        #[cfg(feature = "demo")]
        Command::Bench(args) => bench::run(args, global).await,
        Command::Simulate(args) => simulate::run(args, global).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut line::command(), "phalanx", &mut script);
            error::print(&String::from_utf8_lossy(&script))
        }
        Command::ManPages { directory } => clap_mangen::generate_to(line::command(), &directory)
            .map_err(|error| CliError::new(format!("cannot write man pages to {}: {error}", directory.display()))),
        #[cfg(feature = "demo")]
        Command::DemoServer(args) => demo_server::run(args).await,
    }
}

/// Sets up logging to standard error. The filter is `PHALANX_LOG` (in `EnvFilter` syntax), or else depends on the
/// command and `-v`. An invalid filter is reported and ignored. Spans go to `recorder`, if there is one.
fn trace(setting: &Setting, verbose: u8, recorder: Option<traces::Recorder>) {
    let default = match (setting, verbose) {
        (Setting::Member, 0) => "info,openraft=error",
        (Setting::Member, 1) => "info,openraft=warn,phalanx=debug,phalanx_actors=debug,phalanx_transport=debug",
        (Setting::Client | Setting::Small, 0) => "off",
        (Setting::Client | Setting::Small, 1) => "warn,phalanx=info",
        _ => "debug",
    };
    let filter = match std::env::var("PHALANX_LOG") {
        Ok(text) if !text.is_empty() => tracing_subscriber::EnvFilter::try_new(&text).unwrap_or_else(|why| {
            error::warn(&format!("warning: PHALANX_LOG={text} is not a valid filter ({why}); using {default}"));
            tracing_subscriber::EnvFilter::new(default)
        }),
        _ => tracing_subscriber::EnvFilter::new(default),
    };
    // If an embedding program has already set a subscriber, that one stays.
    let _ = match recorder {
        None => tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(LogWriter::default())
            .with_ansi(error::draws(&std::io::stderr()))
            // Otherwise a failed write to a full disk is reported on the same stream, which panics.
            .log_internal_errors(false)
            .try_init()
            .is_ok(),
        Some(recorder) => {
            let logs = tracing_subscriber::fmt::layer()
                .with_writer(LogWriter::default())
                .with_ansi(error::draws(&std::io::stderr()))
                .log_internal_errors(false);
            let all = tracing_subscriber::registry().with(logs.with_filter(filter)).with(recorder.layer(verbose > 0));
            all.try_init().is_ok()
        }
    };
}

#[cfg(all(test, feature = "kubectl"))]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn examples_fit_into_a_terminal() {
        const COLUMNS: usize = 100;
        fn check_examples(command: &clap::Command) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in help.lines().filter(|line| line.starts_with("  ")) {
                assert!(line.chars().count() <= COLUMNS, "{}: {line}", command.get_name());
            }
            command.get_subcommands().for_each(check_examples);
        }
        check_examples(&Cli::command());
    }

    #[test]
    fn options_do_not_inherit_an_unrelated_help_heading() {
        let command = Cli::command();
        let server = command.find_subcommand("server").expect("the command");
        let heading = |id: &str| {
            let option = server.get_arguments().find(|option| *option.get_id() == id).expect("the option");
            option.get_help_heading()
        };
        assert_eq!(heading("eviction_hard"), Some("Eviction options"));
        assert_eq!(heading("api"), None);
    }

    #[test]
    fn server_takes_either_run_flags_or_a_subcommand() {
        let server = |line: &[&str]| match Cli::try_parse_from([&["phalanx", "server"][..], line].concat()) {
            Ok(Cli { command: Command::Server(args), .. }) => Ok(args.command.is_some()),
            Ok(_) => panic!("another command"),
            Err(error) => Err(error.exit_code()),
        };
        assert_eq!(server(&[]), Ok(false));
        assert_eq!(server(&["--name", "n1", "--dir", "d"]), Ok(false));
        assert_eq!(server(&["demote", "n1", "--dir", "d"]), Ok(true));
        assert_eq!(server(&["--name", "n1", "promote", "n1"]), Err(2));
        assert_eq!(server(&["promote"]), Err(2));
        assert_eq!(server(&["--witness", "--join", "phx1.x", "--listen", "192.0.2.3:7000"]), Ok(false));
        for (flag, value) in [("--api", "192.0.2.3:6443"), ("--kubelet-port", "10250")] {
            assert_eq!(server(&["--witness", flag, value]), Err(2), "a witness has no {flag}");
        }
    }

    #[test]
    fn up_distinguishes_a_default_from_the_same_value_on_the_command_line() {
        let cli = Cli::try_parse_from(["phalanx", "up", "--nodes", "3"]).expect("parsed");
        let Command::Up(args) = cli.command else { panic!("another command") };
        assert_eq!(args.nodes.given(), Some(&3));
        assert_eq!(args.name.given(), None);
    }

    #[test]
    fn global_flags_may_come_before_or_after_the_command() {
        let before = Cli::try_parse_from(["phalanx", "-n", "a", "-o", "json", "get", "pods"]).expect("parsed");
        let after = Cli::try_parse_from(["phalanx", "get", "pods", "-n", "a", "-o", "json"]).expect("parsed");
        for cli in [before, after] {
            assert_eq!(cli.global.namespace.as_deref(), Some("a"));
            assert!(cli.global.json());
        }
    }

    #[test]
    fn a_usage_error_exits_with_2_and_help_with_0() {
        for (line, code) in [
            (&["phalanx", "frobnicate"][..], 2),
            (&["phalanx", "scale", "deploy/web"][..], 2),
            (&["phalanx", "get", "--help"][..], 0),
            (&["phalanx", "--version"][..], 0),
        ] {
            assert_eq!(Cli::try_parse_from(line).expect_err("no command").exit_code(), code, "{line:?}");
        }
    }
}
