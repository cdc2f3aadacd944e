//! The released items of the command line's crates.

#[cfg(feature = "kubectl")]
pub mod apply;
mod command;
#[cfg(feature = "demo")]
pub mod demo;
pub mod down;
#[cfg(feature = "ui")]
pub mod failover;
mod frozen;
#[cfg(target_os = "linux")]
pub mod image;
#[cfg(feature = "kubectl")]
pub mod provision;
#[cfg(feature = "kubectl")]
pub mod prune;
#[cfg(all(test, feature = "kubectl"))]
mod tests;
pub mod up;
#[cfg(feature = "kubectl")]
pub mod why;

pub use phalanx_cli_base::{CliError, Global, Output};

pub use self::command::{Cli, Command};

modules! {
    from phalanx_cli_cluster;
    addresses { OrNone, advertised, is_restarted, reap_earlier_children, restart }
    agent { AgentArgs, run }
    authority { AuthorityArgs, AuthorityCommand, run }
    backup { BackupArgs, PassphraseArgs, RecoverArgs, RestoreArgs, StoreArgs, recover, restore, run }
    chaos { ChaosArgs, ChaosCommand, run }
    encryption { EncryptionArgs, run }
    kubeconfig { KubeconfigArgs, run }
    node { NodeArgs, NodeCommand, run }
    shutdown { ShutdownArgs, run }
    simulate { SimulateArgs, run }
    status { StatusArgs, run }
    token { Role, TokenArgs, TokenCommand, run, servers }
    tree { Source, TreeArgs, run }
    votes { ServerCommand, run }
}

#[cfg(feature = "kubectl")]
modules! {
    from phalanx_cli_kubectl;
    api_resources { ApiResourcesArgs, SortBy, run }
    api_versions { ApiVersionsArgs, run }
    auth { AuthArgs, AuthCommand, run }
    autoscale { AutoscaleArgs, run }
    certificate { CertificateArgs, CertificateCommand, Requests, run }
    cluster_info { ClusterInfoArgs, ClusterInfoCommand, DumpArgs, run }
    compose { ConvertArgs, run }
    config { ConfigArgs, ConfigCommand, Plugin, run }
    cordon { CordonArgs, run }
    cp { CpArgs, run }
    debug { Copied, DebugArgs, Profile, run }
    delete { Cascade, DeleteArgs, run }
    describe { DescribeArgs, pod_template, run }
    diff { DiffArgs, run, without_note }
    discovery { Resource, Resources, Target, select, select_each, select_in, selector, with_type }
    drain { DrainArgs, run }
    edit { EditArgs, run }
    events { EventsArgs, last_seen, run, seen, sort }
    exec { AttachArgs, ExecArgs, attach, pod_name, run }
    explain { ExplainArgs, run }
    expose { ExposeArgs, run }
    get { GetArgs, Printer, run }
    history { HistoryArgs, run }
    kustomize { KustomizeArgs, appended, documents, run }
    label { AnnotateArgs, LabelArgs, run_annotate, run_label }
    last_applied { ApplyCommand, EditArgs, SetArgs, ViewArgs, run }
    logs { LogsArgs, run; pub use super::pod::selector_text; }
    manifest {
        Chosen, Document, DryRun, Filename, INPUT_BYTES_MAX, Intent, Local, ManifestError, Place, Validate, Validation,
        at, read, split,
    }
    order { sort, sorted }
    outcome { Outcomes, Overrides, Trial, manager, order_after, override_with, patched, place, pod_spec_path, within }
    patch { Form, PatchArgs, run }
    pod { Chosen, Search, all, choose, connect, container, ended, exit_code, keeps_stdin_open, selector_text }
    port_forward { PortForwardArgs, Ports, run }
    reconcile { ReconcileArgs, run }
    refusal { of, of_patch }
    replace { Removal, ReplaceArgs, run }
    rollback { Hidden, RollbackArgs, everything, objects, run }
    rollout { REVISION, RolloutArgs, RolloutCommand, What, deployment_status, run }
    run { Restart, RunArgs, once, pairs, print_log, run, variables }
    scale { ScaleArgs, run }
    session { BROKE_OFF, Wanted, interactive, path, run, terminal }
    set { SetArgs, SetCommand, Where, run }
    taint { TaintArgs, run }
    takeover { take_over }
    top { METRICS, SortBy, TopArgs, Used, What, Which, run, used }
    version { VersionArgs, run }
    wait { WaitArgs, Wanted, run, until }
}

modules! {
    from phalanx_cli_base;
    client {
        ACCEPT_TABLE, APPLY_PATCH, ApiClient, BOOKMARKS, Connection, JSON, JSON_PATCH, KnownContext, MERGE_PATCH,
        Payload, Pieces, STRATEGIC_PATCH, Watch, elsewhere;

        pub fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
            phalanx_sys::errors::root_cause(error).to_string()
        }
    }
    columns { Columns, align, line_width }
    error { CliError, EXIT_FAILURE, complain, draws, print, println, remark, report, warn }
    global { Global, Output }
    own { call }
    past { account_of, anew, as_new_object, back, changes, explained, give_to, history_path, moment, root, wanted }
    progress { Progress }
    reach { Reach, Warnings, known_to, options }
    template { FORMATS, Template, field_path }
    text {
        NONE, UNKNOWN, age, counted, harmless, human_duration, int_at, json, labels, list_at, long_time, ms, name,
        namespace, pairs, parse_time, query, scalar, span, span_s, str_at, without_managed_fields, words, yaml;

        pub use phalanx_sys::percent::encode as escape;
    }
}

#[cfg(feature = "demo")]
modules! {
    from phalanx_cli_demo;
    demo_server { DemoServerArgs, run }
}

#[cfg(feature = "ui")]
modules! {
    from phalanx_cli_ui;
    watch { WatchArgs, run }
}

#[cfg(feature = "demo")]
pub mod bench {
    pub use phalanx_cli_demo::bench::{BenchArgs, BenchCommand, FailoverArgs, Kind, run};

    modules! {
        from phalanx_cli_demo::bench;
        api { ApiArgs, ObjectKind, Request, run }
        scale { ScaleArgs, run }
        schedule { Bed, ScheduleArgs, control_deps, node, run }
        takeover { TakeoverArgs, run }
    }
}

pub mod check {
    pub use phalanx_cli_check::{CheckArgs, Severity, Skip, run};
}

#[cfg(feature = "ui")]
pub mod console {
    pub use phalanx_cli_ui::console::{ConsoleArgs, run};

    modules! {
        from phalanx_cli_ui::console;
        machines { Machines }
    }
}

#[cfg(feature = "kubectl")]
pub mod create {
    pub use phalanx_cli_kubectl::create::{CreateArgs, run};

    modules! {
        from phalanx_cli_kubectl::create;
        data { Data, Hash, Secret }
        made { Container, Made }
        rights { Rules, Subjects, binding, role }
    }
}

#[cfg(feature = "kubectl")]
pub mod proxy {
    pub use phalanx_cli_kubectl::proxy::{Clients, ProxyArgs, run, serve};

    modules! {
        from phalanx_cli_kubectl::proxy;
        forward { Forwarder, Server }
        http { check_origin, error_response, text, value, with_type }
    }
}

pub mod server;
