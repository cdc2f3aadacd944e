//! The commands: what a person types, and what a script reads.
//!
//! A command is one file or folder with an argument struct and `run(args, &Global) -> Result<(), CliError>`, and one line in
//! [`Command`] and in `dispatch`. Nothing here decides anything about a cluster: the verbs talk to the API server as any
//! client does, the commands that run a cluster call `cluster`. Must never panic on what a user, a file or a server
//! says. Called by `main`; a failure becomes one line on standard error ([`error::report`]).

mod line;

#[cfg(target_os = "linux")]
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
pub use phalanx_cli_base::{
    CliError, Global, Output, client, columns, error, global, own, past, progress, reach, template, text,
};
#[cfg(target_os = "linux")]
pub use phalanx_cli_cluster::image;
use phalanx_cli_cluster::traces;
pub use phalanx_cli_cluster::{
    addresses, agent, authority, backup, chaos, down, encryption, kubeconfig, node, server, shutdown, simulate, status,
    token, tree, up, votes,
};
#[cfg(feature = "demo")]
pub use phalanx_cli_demo::{bench, demo, demo_server};
#[cfg(feature = "kubectl")]
pub use phalanx_cli_kubectl::{
    api_resources, api_versions, apply, auth, autoscale, certificate, cluster_info, config, cordon, cp, create, debug,
    delete, describe, diff, discovery, drain, edit, events, exec, explain, expose, get, history, kustomize, label,
    last_applied, logs, manifest, order, outcome, patch, pod, port_forward, proxy, prune, reconcile, refusal, replace,
    rollback, rollout, run, scale, session, set, taint, takeover, top, version, wait, why,
};
#[cfg(feature = "ui")]
pub use phalanx_cli_ui::{console, failover, watch};
use phalanx_cluster::layout::NodeDir;
use phalanx_cluster::member::containers::DefaultRuntime;
use tracing_subscriber::Layer as _;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Kubernetes on the outside, Erlang/OTP on the inside, one binary.
#[derive(Parser, Debug)]
#[command(
    name = "phalanx",
    version,
    propagate_version = true,
    disable_help_subcommand = false,
    max_term_width = 110,
    after_help = "Examples:
  phalanx demo                           see a cluster of five nodes heal itself
  phalanx up --nodes 5 --servers 3       a cluster on this machine; Ctrl-C stops it
  phalanx apply -f web.yaml              create or change what a manifest says
  phalanx get pods -o wide -w            what runs where, as it changes
  phalanx tree                           every actor of the cluster
  phalanx options                        flags of all verbs, such as --server and --token
  phalanx completions bash               for your shell's completion directory

Exit code: 0 done, 1 failed, 2 the command line cannot be understood, 130 ended by Ctrl-C before it was done, \
143 likewise by SIGTERM, 129 by a closed terminal; of exec and attach, that of the command."
)]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Command {
    /// Shows a cluster that heals itself: starts five nodes, kills one, kills the leader, measures
    #[cfg(feature = "demo")]
    Demo(demo::DemoArgs),
    /// Starts a whole cluster of separate processes on this machine
    Up(up::UpArgs),
    /// Stops the cluster that `up` started, with everything it runs
    Down(down::DownArgs),
    /// Shows the nodes of the cluster, its leader, and their leases
    Status(status::StatusArgs),
    /// Shows the live supervision tree of the whole cluster
    Tree(tree::TreeArgs),
    /// Shows the cluster in the browser: machines, pods, logs, objects, and how fast it heals
    #[cfg(feature = "ui")]
    Console(console::ConsoleArgs),
    /// Shows the same in the terminal, with the keys of k9s
    #[cfg(feature = "ui")]
    Watch(watch::WatchArgs),
    /// Does harm on purpose: kills, stops, cuts off or slows down nodes, crashes pods; and mends it
    Chaos(chaos::ChaosArgs),
    /// Prints how to reach the cluster, for kubectl and other clients
    Kubeconfig(kubeconfig::KubeconfigArgs),
    /// Makes tokens with which machines join the cluster
    Token(token::TokenArgs),
    /// Takes nodes out of the cluster for good
    Node(node::NodeArgs),
    /// Gives the cluster another authority and another key for tokens at once, after a server was stolen
    Authority(authority::AuthorityArgs),
    /// Writes the state of the cluster to a file or to S3, while it runs
    Backup(backup::BackupArgs),
    /// Shows what the cluster encrypts before it stores it, and with which key
    Encryption(encryption::EncryptionArgs),
    /// Makes a first server from a backup, in a new directory, when all servers are lost
    Restore(backup::RestoreArgs),
    /// Lets the last server go on alone, where more than half of all are lost for good
    Recover(backup::RecoverArgs),
    /// Runs one server of a cluster, or a witness, in this process; promotes, demotes and removes others
    Server(server::ServerArgs),
    /// Runs one agent of a cluster in this process
    Agent(agent::AgentArgs),
    /// Ends the pods of a machine in order, before it is switched off
    Shutdown(shutdown::ShutdownArgs),
    /// Keeps images on this machine: loads, shows, removes them
    #[cfg(target_os = "linux")]
    Image(image::ImageArgs),

    /// Lists objects, or one
    #[cfg(feature = "kubectl")]
    Get(get::GetArgs),
    /// Tells all about objects, with their events
    #[cfg(feature = "kubectl")]
    Describe(describe::DescribeArgs),
    /// Says what stands in the way of an object, and what would help
    #[cfg(feature = "kubectl")]
    Why(why::WhyArgs),
    /// Creates what a manifest says, or changes what is there to match it
    #[cfg(feature = "kubectl")]
    Apply(apply::ApplyArgs),
    /// Creates what a manifest says, or an object from flags; fails where it exists
    #[cfg(feature = "kubectl")]
    Create(create::CreateArgs),
    /// Runs an image in a pod
    #[cfg(feature = "kubectl")]
    Run(run::RunArgs),
    /// Makes a Service for a workload, a pod, or another Service
    #[cfg(feature = "kubectl")]
    Expose(expose::ExposeArgs),
    /// Changes fields of objects by a patch
    #[cfg(feature = "kubectl")]
    Patch(patch::PatchArgs),
    /// Replaces objects by what a manifest says, whole
    #[cfg(feature = "kubectl")]
    Replace(replace::ReplaceArgs),
    /// Opens objects in an editor, and applies what was changed
    #[cfg(feature = "kubectl")]
    Edit(edit::EditArgs),
    /// Changes image, environment or resources of a workload's containers
    #[cfg(feature = "kubectl")]
    Set(set::SetArgs),
    /// Shows what `apply` would change, or what has changed since a revision or a time
    #[cfg(feature = "kubectl")]
    Diff(diff::DiffArgs),
    /// Prints the objects that a kustomization makes
    #[cfg(feature = "kubectl")]
    Kustomize(kustomize::KustomizeArgs),
    /// Shows which versions of an object the cluster keeps
    #[cfg(feature = "kubectl")]
    History(history::HistoryArgs),
    /// Brings objects back to what they were at a revision or a time, also deleted ones
    #[cfg(feature = "kubectl")]
    Rollback(rollback::RollbackArgs),
    /// Waits until objects are as wanted
    #[cfg(feature = "kubectl")]
    Wait(wait::WaitArgs),
    /// Deletes objects and waits until they are gone
    #[cfg(feature = "kubectl")]
    Delete(delete::DeleteArgs),
    /// Sets how many replicas a workload has
    #[cfg(feature = "kubectl")]
    Scale(scale::ScaleArgs),
    /// Makes an autoscaler for a workload
    #[cfg(feature = "kubectl")]
    Autoscale(autoscale::AutoscaleArgs),
    /// Shows and steers the rollouts of Deployments, DaemonSets and StatefulSets
    #[cfg(feature = "kubectl")]
    Rollout(rollout::RolloutArgs),
    /// Prints what containers say
    #[cfg(feature = "kubectl")]
    Logs(logs::LogsArgs),
    /// Runs a command in a container
    #[cfg(feature = "kubectl")]
    Exec(exec::ExecArgs),
    /// Connects to the main process of a container
    #[cfg(feature = "kubectl")]
    Attach(exec::AttachArgs),
    /// Looks into a pod, a copy of it, or a node, with an image of its own
    #[cfg(feature = "kubectl")]
    Debug(debug::DebugArgs),
    /// Forwards local ports to a pod
    #[cfg(feature = "kubectl")]
    PortForward(port_forward::PortForwardArgs),
    /// Serves the API of the cluster on this machine, without certificates
    #[cfg(feature = "kubectl")]
    Proxy(proxy::ProxyArgs),
    /// Copies files to and from containers
    #[cfg(feature = "kubectl")]
    Cp(cp::CpArgs),
    /// Shows what nodes and pods use
    #[cfg(feature = "kubectl")]
    Top(top::TopArgs),
    /// Lists events, newest last
    #[cfg(feature = "kubectl")]
    Events(events::EventsArgs),
    /// Sets and removes labels
    #[cfg(feature = "kubectl")]
    Label(label::LabelArgs),
    /// Sets and removes annotations
    #[cfg(feature = "kubectl")]
    Annotate(label::AnnotateArgs),
    /// Keeps new pods away from nodes
    #[cfg(feature = "kubectl")]
    Cordon(cordon::CordonArgs),
    /// Lets new pods onto nodes again
    #[cfg(feature = "kubectl")]
    Uncordon(cordon::CordonArgs),
    /// Takes a node's pods off it, before it is worked on
    #[cfg(feature = "kubectl")]
    Drain(drain::DrainArgs),
    /// Sets and removes taints of nodes
    #[cfg(feature = "kubectl")]
    Taint(taint::TaintArgs),
    /// Tells who this user is to the server, and what they may do; brings roles up to date
    #[cfg(feature = "kubectl")]
    Auth(auth::AuthArgs),
    /// Tells where the control plane and the cluster's own services answer; `dump` prints all that helps to find a fault
    #[cfg(feature = "kubectl")]
    ClusterInfo(cluster_info::ClusterInfoArgs),
    /// Shows and changes a kubeconfig: contexts, clusters and users
    #[cfg(feature = "kubectl")]
    Config(config::ConfigArgs),
    /// Approves and denies requests for certificates
    #[cfg(feature = "kubectl")]
    Certificate(certificate::CertificateArgs),
    /// Lists the kinds of objects that the server serves
    #[cfg(feature = "kubectl")]
    ApiResources(api_resources::ApiResourcesArgs),
    /// Lists the versions of the API that the server serves
    #[cfg(feature = "kubectl")]
    ApiVersions(api_versions::ApiVersionsArgs),
    /// Tells what the fields of a kind mean
    #[cfg(feature = "kubectl")]
    Explain(explain::ExplainArgs),
    /// Prints the versions of this program and of the server
    #[cfg(feature = "kubectl")]
    Version(version::VersionArgs),
    /// Lists the flags that all verbs take: which server, as whom, how long
    Options,

    /// Measures how fast a cluster recovers, and what its API and its scheduler can do
    #[cfg(feature = "demo")]
    Bench(bench::BenchArgs),
    /// Adds nodes that only say that they run their pods, until Ctrl-C
    Simulate(simulate::SimulateArgs),
    /// Prints the completion script of a shell
    #[command(
        visible_alias = "completion",
        after_help = "Examples:
  phalanx completions bash > ~/.local/share/bash-completion/completions/phalanx
  phalanx completions zsh > ~/.zfunc/_phalanx
  phalanx completions fish > ~/.config/fish/completions/phalanx.fish"
    )]
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Serves HTTP: the small service of the demo
    #[cfg(feature = "demo")]
    DemoServer(demo_server::DemoServerArgs),
}

/// What a command needs around it.
enum Setting {
    /// Threads for many things at once; logs at `info`.
    Member,
    /// Threads; quiet unless asked.
    Client,
    /// As small as can be.
    #[cfg_attr(not(feature = "demo"), allow(dead_code))]
    Small,
}

impl Command {
    fn setting(&self) -> Setting {
        match self {
            Self::Server(server::ServerArgs { command: None, .. }) | Self::Agent(_) => Setting::Member,
            #[cfg(feature = "demo")]
            Self::DemoServer(_) => Setting::Small,
            _ => Setting::Client,
        }
    }

    /// Whether what it starts may go on for longer than who started it: nodes, and pods.
    fn starts_others(&self) -> bool {
        match self {
            Self::Up(_) | Self::Chaos(_) => true,
            #[cfg(feature = "demo")]
            Self::Demo(_) | Self::Bench(_) => true,
            _ => matches!(self.setting(), Setting::Member),
        }
    }
}

impl Command {
    /// What records and sends the traces of a member, if somebody wants them.
    fn traces(&self, global: &Global) -> Option<Result<(traces::Recorder, traces::Sender), CliError>> {
        let member = match self {
            Self::Server(args) if args.command.is_none() => &args.member,
            Self::Agent(args) => &args.member,
            _ => return None,
        };
        // An empty variable is none.
        let url = member.traces.as_deref().filter(|url| !url.is_empty())?;
        Some(member.node(&NodeDir(global.directory_of_member())).and_then(|node| traces::open(url, &node)))
    }
}

#[cfg(target_os = "linux")]
impl Command {
    /// Whether it has to do with the pods of an ordinary user, who needs to be root among them; true: also before there are any.
    fn joins_pods(&self) -> Option<bool> {
        let runtime = match self {
            Self::Server(args) if args.command.is_some() => return None,
            Self::Server(args) => args.member.runtime,
            Self::Agent(args) => args.member.runtime,
            Self::Up(args) => args.runtime,
            Self::Image(_) => return Some(true),
            Self::Down(_) | Self::Chaos(_) => return Some(false),
            _ => return None,
        };
        (runtime != DefaultRuntime::Process).then_some(true)
    }

    /// The directory whose pods those are.
    fn directory(&self, global: &Global) -> PathBuf {
        let dir = match self {
            Self::Server(_) | Self::Agent(_) => global.directory_of_member(),
            Self::Up(_) => global.directory_of_up(),
            _ => global.directory(),
        };
        std::path::absolute(&dir).unwrap_or(dir)
    }
}

/// Parses the command line, runs the command, says what failed.
pub fn main() -> ExitCode {
    let cli = match line::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // Help and version are "errors" to clap, of exit code 0. A reader who has gone away is none.
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2));
        }
    };
    let setting = cli.command.setting();
    if cli.command.starts_others() {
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
    #[cfg(target_os = "linux")]
    if let Some(make) = cli.command.joins_pods() {
        // Before there are threads: the kernel demands that. Nodes say why their pods are not isolated.
        let dir = cli.command.directory(&cli.global);
        if let Err(why) = phalanx_rootless::enter(&phalanx_cluster::layout::pod_host(&dir), make) {
            tracing::info!(why, "this user cannot have a network for pods");
        }
    }
    // Fails when a provider is installed already, which serves as well.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder = match setting {
        Setting::Small => tokio::runtime::Builder::new_current_thread(),
        Setting::Member | Setting::Client => tokio::runtime::Builder::new_multi_thread(),
    };
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            return error::report(Err(CliError::new(format!("the system gives no threads or events: {error}"))));
        }
    };
    let result = runtime.block_on(async {
        let sending = sender.map(traces::Sender::begin);
        let reach = cli.global.reach.clone();
        let result = reach.judged(dispatch(cli).await);
        if let Some(sending) = sending {
            sending.finish().await;
        }
        result
    });
    // A read of standard input that never returns must not keep the process.
    runtime.shutdown_background();
    error::report(result)
}

async fn dispatch(cli: Cli) -> Result<(), CliError> {
    let global = &cli.global;
    // Before anything is done that could not be shown then.
    match (&cli.command, global.output()) {
        #[cfg(feature = "kubectl")]
        (Command::Get(args), _) if args.template.is_some() => {}
        (_, Output::Template(template)) => template.check()?,
        _ => {}
    }
    match cli.command {
        #[cfg(feature = "demo")]
        Command::Demo(args) => demo::run(args, global).await,
        Command::Up(args) => up::run(args, global).await,
        Command::Down(args) => down::run(args, global).await,
        Command::Status(args) => status::run(args, global).await,
        Command::Tree(args) => tree::run(args, global).await,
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
        Command::Encryption(args) => encryption::run(args, global).await,
        Command::Restore(args) => backup::restore(args, global).await,
        Command::Recover(args) => backup::recover(args, global).await,
        Command::Server(args) => server::run(args, global).await,
        Command::Agent(args) => agent::run(args, global).await,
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
        #[cfg(feature = "demo")]
        Command::DemoServer(args) => demo_server::run(args).await,
    }
}

/// Logs go to standard error. `PHALANX_LOG` decides (the syntax of `tracing_subscriber::EnvFilter`), else the command
/// and `-v`. A filter that cannot be read is said so and ignored. Spans go to `recorder`, if there is one.
fn trace(setting: &Setting, verbose: u8, recorder: Option<traces::Recorder>) {
    let usual = match (setting, verbose) {
        (Setting::Member, 0) => "info,openraft=error,hickory_server=warn",
        (Setting::Member, 1) => {
            "info,openraft=warn,hickory_server=warn,phalanx=debug,phalanx_actors=debug,phalanx_transport=debug"
        }
        (Setting::Client | Setting::Small, 0) => "off",
        (Setting::Client | Setting::Small, 1) => "warn,phalanx=info",
        _ => "debug",
    };
    let filter = match std::env::var("PHALANX_LOG") {
        Ok(text) if !text.is_empty() => tracing_subscriber::EnvFilter::try_new(&text).unwrap_or_else(|why| {
            error::warn(&format!("warning: PHALANX_LOG={text} is no filter ({why}); using {usual}"));
            tracing_subscriber::EnvFilter::new(usual)
        }),
        _ => tracing_subscriber::EnvFilter::new(usual),
    };
    // Fails when an embedding program has set a subscriber already: then that one it is.
    let _ = match recorder {
        None => tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .with_ansi(error::draws(&std::io::stderr()))
            // Else a line that finds no room on a full disk is complained of at the same place, and that ends whoever wrote it.
            .log_internal_errors(false)
            .try_init()
            .is_ok(),
        Some(recorder) => {
            let logs = tracing_subscriber::fmt::layer()
                .with_writer(std::io::stderr)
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
        fn look(command: &clap::Command) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            for line in help.lines().filter(|line| line.starts_with("  ")) {
                assert!(line.chars().count() <= COLUMNS, "{}: {line}", command.get_name());
            }
            command.get_subcommands().for_each(look);
        }
        look(&Cli::command());
    }

    #[test]
    fn options_stand_below_no_heading_of_others() {
        let command = Cli::command();
        let server = command.find_subcommand("server").expect("the command");
        let heading = |id: &str| {
            let option = server.get_arguments().find(|option| *option.get_id() == id).expect("the option");
            option.get_help_heading()
        };
        assert_eq!(heading("eviction_hard"), Some("When the machine runs short"));
        assert_eq!(heading("api"), None);
    }

    #[test]
    fn a_server_is_run_by_flags_and_others_are_changed_by_words() {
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
    fn flags_of_every_command_may_stand_before_or_after_it() {
        let before = Cli::try_parse_from(["phalanx", "-n", "a", "-o", "json", "get", "pods"]).expect("parsed");
        let after = Cli::try_parse_from(["phalanx", "get", "pods", "-n", "a", "-o", "json"]).expect("parsed");
        for cli in [before, after] {
            assert_eq!(cli.global.namespace.as_deref(), Some("a"));
            assert!(cli.global.json());
        }
    }

    #[test]
    fn a_command_line_that_cannot_be_understood_exits_with_2_and_help_with_0() {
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
