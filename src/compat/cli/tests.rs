//! The frozen types parse what they did when they were released, and convert to the working types.

use clap::{CommandFactory, Parser};

use super::{Cli, Command};

/// The working arguments of the commands that have frozen ones.
#[derive(Parser, Debug)]
#[allow(dead_code, clippy::large_enum_variant, reason = "a test has one, and only prints it")]
enum Working {
    #[cfg(feature = "demo")]
    Demo(phalanx_cli_demo::demo::DemoArgs),
    Up(phalanx_cli_cluster::up::UpArgs),
    Down(phalanx_cli_cluster::down::DownArgs),
    Why(phalanx_cli_kubectl::why::WhyArgs),
    Apply(phalanx_cli_kubectl::apply::ApplyArgs),
    Cluster(phalanx_cli_provision::ClusterArgs),
}

#[test]
fn converted_arguments_equal_those_that_the_binary_parses() {
    for line in [
        #[cfg(feature = "demo")]
        "phalanx demo",
        #[cfg(feature = "demo")]
        "phalanx demo --nodes 7 --servers 5 --replicas 9 --plain",
        "phalanx up",
        "phalanx up --nodes 5 --servers 3 --name second --runtime process --ingress-ports off --detach",
        "phalanx up --pod-cidr 10.8.0.0/14 --kubelet-port 10250 --traces http://t --nodes-simulated 2",
        "phalanx up --load-balancer-addresses 192.168.1.240/28",
        "phalanx down --now",
        "phalanx why",
        "phalanx why -A",
        "phalanx why pod web",
        "phalanx apply -f a --dry-run --force --timeout 1m --validate=warn --show-managed-fields",
        "phalanx apply -f a --server-side --force-conflicts --subresource status --field-manager me",
        "phalanx apply -f a --prune --all --prune-allowlist core/v1/Pod --wait --whole-project",
        "phalanx apply view-last-applied deploy/web",
        "phalanx cluster plan -f prod.yaml",
        "phalanx cluster apply --yes --timeout 1m",
    ] {
        let converted = match Cli::try_parse_from(line.split(' ')).expect(line).command {
            #[cfg(feature = "demo")]
            Command::Demo(args) => Working::Demo(args.into_working()),
            Command::Up(args) => Working::Up(args.into_working()),
            Command::Down(args) => Working::Down(args.into_working()),
            Command::Why(args) => Working::Why(args.into_working()),
            Command::Apply(args) => Working::Apply(args.into_working()),
            Command::Cluster(args) => Working::Cluster(args.into_working()),
            other => panic!("{line}: {other:?}"),
        };

        let parsed = Working::try_parse_from(line.split(' ')).expect(line);
        assert_eq!(format!("{converted:?}"), format!("{parsed:?}"), "{line}");
    }
}

#[test]
fn what_a_frozen_type_cannot_hold_is_rejected() {
    for line in
        ["phalanx down --name a", "phalanx apply --progress", "phalanx cluster plan --restore", "phalanx cluster ls"]
    {
        assert!(Working::try_parse_from(line.split(' ')).is_ok(), "{line}");
        assert_eq!(Cli::try_parse_from(line.split(' ')).expect_err(line).exit_code(), 2, "{line}");
    }
}

#[test]
fn frozen_arguments_have_the_working_help_texts() {
    Cli::command().debug_assert();

    let line = ["phalanx", "down", "--help"];
    let help = Cli::try_parse_from(line).expect_err("help").to_string();
    for part in ["Stop or delete a cluster", "Kill pods immediately", "terminationGracePeriodSeconds"] {
        assert!(help.contains(part), "{help}");
    }
}
