//! The released command tree. Programs can parse and match it; no released function takes it.

use clap::{Args, Parser, Subcommand};
use phalanx_cli_cluster::{actors, rehearse, volume};
use phalanx_cli_machine::{doctor, install, uninstall};

use super::Global;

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
pub struct Cli {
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
pub enum Command {
    /// Start five nodes, kill one, kill the leader, and measure the recovery
    #[cfg(feature = "demo")]
    Demo(super::demo::DemoArgs),
    /// Start a local cluster, with one process per node
    Up(super::up::UpArgs),
    /// `up`, with the flags that were given
    #[command(skip)]
    UpWith(super::up::UpArgs, Given),
    /// Stop or delete a cluster started by `up`, including its pods
    Down(super::down::DownArgs),
    /// `down` with `--name` and `--delete`
    #[command(skip)]
    DownWith(super::down::DownArgs, DownFlags),
    /// `cluster list`
    #[command(skip)]
    ClusterList,
    /// Set up and upgrade the machines of a cluster file over ssh; list local clusters
    #[cfg(feature = "kubectl")]
    Cluster(super::provision::ClusterArgs),
    /// `cluster` with `--restore` or `--move-volumes-to`
    #[cfg(feature = "kubectl")]
    #[command(skip)]
    ClusterWithData(super::provision::ClusterArgs, DataFlags),
    /// Show the cluster's nodes, leader and leases
    Status(super::status::StatusArgs),
    /// Show the live supervision tree of the cluster
    Tree(super::tree::TreeArgs),
    /// Show the actors of an embedding program; inspect and repair their state, sends and alarms
    Actors(actors::ActorsArgs),
    /// Open the web console: nodes, pods, logs, objects and recovery times
    #[cfg(feature = "ui")]
    Console(super::console::ConsoleArgs),
    /// Open the terminal UI, with k9s key bindings
    #[cfg(feature = "ui")]
    Watch(super::watch::WatchArgs),
    /// Inject faults (kill, stop, partition, delay, crash) and heal them
    Chaos(super::chaos::ChaosArgs),
    /// Print the cluster's kubeconfig
    Kubeconfig(super::kubeconfig::KubeconfigArgs),
    /// Manage join tokens
    Token(super::token::TokenArgs),
    /// Remove nodes from the cluster permanently
    Node(super::node::NodeArgs),
    /// Replace the cluster's CA or its service account signing key
    Authority(super::authority::AuthorityArgs),
    /// Back up the running cluster to a file or to S3
    Backup(super::backup::BackupArgs),
    /// List, back up, restore and move local volumes
    Volume(volume::VolumeArgs),
    /// Show the status of encryption at rest
    Encryption(super::encryption::EncryptionArgs),
    /// Check the security settings of a running cluster, and show how to fix them
    Check(super::check::CheckArgs),
    /// Restore a server from a backup after all servers were lost
    Restore(super::backup::RestoreArgs),
    /// Try a restore without starting a server, and show what the backup contains
    Rehearse(rehearse::RehearseArgs),
    /// Restart from one surviving server after quorum was lost permanently
    Recover(super::backup::RecoverArgs),
    /// Run a server or a witness; promote, demote or remove servers
    Server(super::server::ServerArgs),
    /// Run an agent (a worker node)
    Agent(super::agent::AgentArgs),
    /// Make this machine a server or an agent that runs under systemd
    Install(install::InstallArgs),
    /// Stop this machine's node and remove what `install` and the node created
    Uninstall(uninstall::UninstallArgs),
    /// Check whether this machine can run a node, and explain how to fix it
    Doctor(doctor::DoctorArgs),
    /// Terminate a node's pods gracefully before its machine powers off
    Shutdown(super::shutdown::ShutdownArgs),
    /// Manage the container images of a cluster or of this machine
    #[cfg(target_os = "linux")]
    Image(super::image::ImageArgs),

    /// Display one or more objects
    #[cfg(feature = "kubectl")]
    Get(super::get::GetArgs),
    /// Show details of objects, including their events
    #[cfg(feature = "kubectl")]
    Describe(super::describe::DescribeArgs),
    /// Explain why an object is not ready and how to fix it
    #[cfg(feature = "kubectl")]
    Why(super::why::WhyArgs),
    /// Create or update objects from manifests
    #[cfg(feature = "kubectl")]
    Apply(super::apply::ApplyArgs),
    /// `apply` with `--progress`
    #[cfg(feature = "kubectl")]
    #[command(skip)]
    ApplyWithProgress(super::apply::ApplyArgs, bool),
    /// Create objects from manifests or flags
    #[cfg(feature = "kubectl")]
    Create(super::create::CreateArgs),
    /// Run an image in a pod
    #[cfg(feature = "kubectl")]
    Run(super::run::RunArgs),
    /// Expose a workload, a pod or a Service as a new Service
    #[cfg(feature = "kubectl")]
    Expose(super::expose::ExposeArgs),
    /// Update fields of objects with a patch
    #[cfg(feature = "kubectl")]
    Patch(super::patch::PatchArgs),
    /// Replace objects with the contents of manifests
    #[cfg(feature = "kubectl")]
    Replace(super::replace::ReplaceArgs),
    /// Edit objects in a text editor
    #[cfg(feature = "kubectl")]
    Edit(super::edit::EditArgs),
    /// Set images, environment variables, resources and other fields of objects
    #[cfg(feature = "kubectl")]
    Set(super::set::SetArgs),
    /// Show what `apply` would change, or what changed since a revision or time
    #[cfg(feature = "kubectl")]
    Diff(super::diff::DiffArgs),
    /// Build a kustomization and print its objects
    #[cfg(feature = "kubectl")]
    Kustomize(super::kustomize::KustomizeArgs),
    /// Print the Kubernetes objects for a Compose file
    #[cfg(feature = "kubectl")]
    Convert(super::compose::ConvertArgs),
    /// List the stored versions of an object
    #[cfg(feature = "kubectl")]
    History(super::history::HistoryArgs),
    /// Restore objects, including deleted ones, to a revision or time
    #[cfg(feature = "kubectl")]
    Rollback(super::rollback::RollbackArgs),
    /// Wait for objects to meet a condition
    #[cfg(feature = "kubectl")]
    Wait(super::wait::WaitArgs),
    /// Delete objects and wait until they are gone
    #[cfg(feature = "kubectl")]
    Delete(super::delete::DeleteArgs),
    /// Set the number of replicas of a workload
    #[cfg(feature = "kubectl")]
    Scale(super::scale::ScaleArgs),
    /// Create a HorizontalPodAutoscaler for a workload
    #[cfg(feature = "kubectl")]
    Autoscale(super::autoscale::AutoscaleArgs),
    /// Manage the rollouts of Deployments, DaemonSets and StatefulSets
    #[cfg(feature = "kubectl")]
    Rollout(super::rollout::RolloutArgs),
    /// Print container logs
    #[cfg(feature = "kubectl")]
    Logs(super::logs::LogsArgs),
    /// Execute a command in a container
    #[cfg(feature = "kubectl")]
    Exec(super::exec::ExecArgs),
    /// Attach to the main process of a container
    #[cfg(feature = "kubectl")]
    Attach(super::exec::AttachArgs),
    /// Debug a pod, a copy of a pod, or a node with an additional container
    #[cfg(feature = "kubectl")]
    Debug(super::debug::DebugArgs),
    /// Forward local ports to a pod
    #[cfg(feature = "kubectl")]
    PortForward(super::port_forward::PortForwardArgs),
    /// Run a local HTTP proxy to the API server
    #[cfg(feature = "kubectl")]
    Proxy(super::proxy::ProxyArgs),
    /// Copy files to and from containers
    #[cfg(feature = "kubectl")]
    Cp(super::cp::CpArgs),
    /// Show the CPU and memory usage of nodes and pods
    #[cfg(feature = "kubectl")]
    Top(super::top::TopArgs),
    /// List events, newest last
    #[cfg(feature = "kubectl")]
    Events(super::events::EventsArgs),
    /// Add, update or remove labels
    #[cfg(feature = "kubectl")]
    Label(super::label::LabelArgs),
    /// Add, update or remove annotations
    #[cfg(feature = "kubectl")]
    Annotate(super::label::AnnotateArgs),
    /// Mark nodes as unschedulable
    #[cfg(feature = "kubectl")]
    Cordon(super::cordon::CordonArgs),
    /// Mark nodes as schedulable
    #[cfg(feature = "kubectl")]
    Uncordon(super::cordon::CordonArgs),
    /// Evict the pods from nodes in preparation for maintenance
    #[cfg(feature = "kubectl")]
    Drain(super::drain::DrainArgs),
    /// Add, update or remove node taints
    #[cfg(feature = "kubectl")]
    Taint(super::taint::TaintArgs),
    /// Inspect identity and permissions, and reconcile RBAC objects
    #[cfg(feature = "kubectl")]
    Auth(super::auth::AuthArgs),
    /// Show the addresses of the control plane and cluster services, or dump diagnostics
    #[cfg(feature = "kubectl")]
    ClusterInfo(super::cluster_info::ClusterInfoArgs),
    /// View and modify kubeconfig files
    #[cfg(feature = "kubectl")]
    Config(super::config::ConfigArgs),
    /// Approve or deny certificate signing requests
    #[cfg(feature = "kubectl")]
    Certificate(super::certificate::CertificateArgs),
    /// List the resource types that the server supports
    #[cfg(feature = "kubectl")]
    ApiResources(super::api_resources::ApiResourcesArgs),
    /// List the API versions that the server supports
    #[cfg(feature = "kubectl")]
    ApiVersions(super::api_versions::ApiVersionsArgs),
    /// Show the documentation of a resource type and its fields
    #[cfg(feature = "kubectl")]
    Explain(super::explain::ExplainArgs),
    /// Print the client and server versions
    #[cfg(feature = "kubectl")]
    Version(super::version::VersionArgs),
    /// List the flags shared by all commands that use the API server
    Options,

    /// Benchmark failover, the API server and the scheduler
    #[cfg(feature = "demo")]
    Bench(super::bench::BenchArgs),
    /// Add simulated nodes, which report pods as running without running them
    Simulate(super::simulate::SimulateArgs),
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
    DemoServer(super::demo_server::DemoServerArgs),
}

// Programs cannot name the following types, but they reach them through the skipped variants.

#[derive(Clone, Copy, Debug, Default)]
pub struct Given {
    pub name: bool,
}

#[derive(Args, Clone, Debug, Default)]
pub struct DownFlags {
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[arg(long)]
    pub delete: bool,
}

#[cfg(feature = "kubectl")]
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct DataFlags {
    #[arg(long, value_name = "BACKUP")]
    restore: Option<Option<String>>,
    #[arg(long, value_name = "NODE")]
    move_volumes_to: Option<String>,
}
