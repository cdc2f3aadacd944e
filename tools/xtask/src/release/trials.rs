//! The parts of the release check that run clusters. They only start the harnesses in `tests/` and `tools/sim`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::Check;
use super::builds::{last_release, rebuild_auction, release_at, released_examples};
use crate::dist::{binary_for, is_installed};
use crate::one_build::artifacts;
use crate::{Missing, Result, cargo, ignored, output, root, run, target_dir, workspace};

/// The slow checks of `tests/programs/` by part. All others belong to the part `programs`.
const SLOW_PROGRAMS: [(&str, &[&str]); 7] = [
    ("compose", &["compose_life", "compose_releases"]),
    ("drill", &["drill", "drill_application"]),
    ("kubelet", &["kubelet"]),
    ("kubernetes", &["admission", "kubernetes"]),
    ("machines", &["cluster_file", "dead_machine", "install", "public_address", "virtual_ip"]),
    ("production", &["disaster", "production", "releases", "volume_faults", "volume_writers"]),
    ("storm", &["storm"]),
];
/// The exit code of `tests/programs/run` if a check could not run.
const EXIT_SKIPPED: i32 = 77;
/// A release that ran a Compose task again and again, and lost the data in an image's `VOLUME`.
const FAULTY_COMPOSE: &str = "441a0afe";
/// A release that showed a project's passwords to the role `view`, and let two containers write to one volume.
const LEAKY_COMPOSE: &str = "f05dc0d5";
/// A release whose only server deleted the healthy pods of its agents when it was cut off from them.
const HASTY_FAILOVER: &str = "f05dc0d5";
/// A release whose forecast ignored dependencies and quorums, and whose remedies broke the next `helm upgrade`.
const OPTIMISTIC_FORECAST: &str = "f05dc0d5";
/// The clusters that the storm cuts. Names that start with `s` are servers, and `w1` is a witness.
const CUT_CLUSTERS: [&str; 6] = ["s1 a1", "s1 s2 w1", "s1 a1 a2", "s1 s2 s3", "s1 a1 a2 a3", "s1 s2 s3 a1"];

/// The flags of each mode of the simulator, the simulated seconds of one seed, and the number of seeds.
const SIMULATIONS: [(&str, u32, u32); 6] = [
    ("", 30, 30),
    ("--witness", 30, 15),
    ("--transport", 30, 15),
    ("--nodes 3", 30, 15),
    ("--nodes 3 --actors", 30, 15),
    ("--nodes 3 --outages", 120, 6),
];

/// Programs, each with its Debian package.
type Tools = [(&'static str, &'static str)];
const HOSTS: &Tools = &[
    ("busybox", "busybox-static"),
    ("curl", "curl"),
    ("ip", "iproute2"),
    ("pgrep", "procps"),
    ("nft", "nftables"),
    ("socat", "socat"),
];
/// Version 0.1.7, whose nodes have other defaults, and cannot run beside this version.
const OLDER_RELEASE: &str = "ae132e89";
const VIRTUAL_MACHINE: &Tools =
    &[("mkfs.ext4", "e2fsprogs"), ("qemu-system-x86_64", "qemu-system-x86"), ("xz", "xz-utils")];

pub fn upgrade(check: &mut Check) -> Result {
    require(&[("pg_ctlcluster", "postgresql"), ("restic", "restic")])?;
    let older = release_at(OLDER_RELEASE)?.join("phalanx");
    let release = last_release()?;
    rebuild_auction(&release)?;

    ignored_tests(check, |binary| {
        let mut command = Command::new(binary);
        command.env("PHALANX_LAST_RELEASE", &release).env("PHALANX_OLDER_RELEASE", &older);
        command
    })
}

pub fn bank(check: &mut Check) -> Result {
    require(&[("faketime", "faketime"), ("pg_ctlcluster", "postgresql")])?;
    let examples = released_examples()?;

    ignored_tests(check, |binary| {
        let mut command = Command::new(binary);
        command.env("PHALANX_RELEASED_EXAMPLES", &examples);
        command
    })
}

pub fn long(check: &mut Check) -> Result {
    require(&[])?;
    ignored_tests(check, |binary| Command::new(binary))
}

pub fn kernel(check: &mut Check) -> Result {
    require_virtual_machine(check, &[("apparmor_parser", "apparmor"), ("exportfs", "nfs-kernel-server")])?;
    ignored_tests(check, in_virtual_machine)?;

    let binary = test_binaries("--test e2e")?.pop().ok_or("Cargo built no end-to-end tests")?;
    check.report.step("oci_runtime", || run(in_virtual_machine(&binary).arg("oci_runtime::")));
    Ok(())
}

pub fn costs(check: &mut Check) -> Result {
    require(&[
        ("mkfs.ext4", "e2fsprogs"),
        ("perf", "linux-perf"),
        ("python3", "python3"),
        ("restic", "restic"),
        ("strace", "strace"),
        ("valgrind", "valgrind"),
    ])?;
    let binary = check.native_binary()?;

    for (name, directory) in [("requests", "costs"), ("workloads", "workloads"), ("interfaces", "interfaces")] {
        let script = root().join("benches").join(directory).join("run");
        check.report.step(name, || run(Command::new(&script).arg("--phalanx").arg(&binary)));
    }
    check.report.step("library", || run(&mut cargo("bench --locked --package phalanx --bench library")));
    Ok(())
}

pub fn wireguard(check: &mut Check) -> Result {
    require_virtual_machine(check, &[("tcpdump", "tcpdump"), ("wg", "wireguard-tools")])?;
    let binary = binary_for("x86_64", check.binary.as_deref())?;

    run(in_virtual_machine(&root().join("tests/vm/encryption.py")).arg(binary))
}

/// Runs every scenario and a seeded sequence on each kernel, and confirms that the lab still finds planted faults.
pub fn replicated(check: &mut Check) -> Result {
    let more: &Tools = &[("gcc", "gcc"), ("pg_ctlcluster", "postgresql"), ("restic", "restic"), ("zstd", "zstd")];
    require(&[VIRTUAL_MACHINE, more].concat())?;
    let binary = binary_for("x86_64", check.binary.as_deref())?;
    let lab = |args: &str| {
        let mut command = Command::new(root().join("tests/vm/replicated"));
        command.arg(&binary).args(args.split_whitespace());
        command
    };

    for (kernel, seed) in [("6.1", 1), ("6.12", 2)] {
        for choice in ["--role agent", "--role server", &format!("--seed {seed}")] {
            let args = format!("--kernel {kernel} {choice}");
            check.report.step(&args, || run(&mut lab(&args)));
        }
    }

    for (args, finding) in [("--plant one-copy calm", "ONE COPY"), ("--plant no-sync blackout", "LOST WRITES")] {
        check.report.step(args, || {
            let printed = lab(args).output()?.stdout;
            let printed = String::from_utf8_lossy(&printed);
            if printed.contains(finding) { Ok(()) } else { Err(format!("expected {finding}:\n{printed}").into()) }
        });
    }
    Ok(())
}

pub fn debian(check: &mut Check) -> Result {
    require_virtual_machine(check, &[("debootstrap", "debootstrap"), ("lintian", "lintian")])?;
    let binary = binary_for("x86_64", check.binary.as_deref())?;

    // Not in `dist`, which may have the files of both architectures.
    let files = target_dir().join("dist-trial");
    crate::dist::build_in(&files, &["--binary", &binary.to_string_lossy()])?;
    let package = files.join(format!("phalanx_{}_amd64.deb", env!("CARGO_PKG_VERSION").replace('-', "~")));
    check.report.step("lintian", || run(Command::new("lintian").args(["--fail-on", "error,warning"]).arg(&package)));
    check.report.step("systemd", || run(Command::new(root().join("tests/vm/systemd")).arg(&package)));
    Ok(())
}

pub fn simulator(check: &mut Check) -> Result {
    run(&mut workspace("build --bin phalanx-sim"))?;
    let simulator = target_dir().join("debug/phalanx-sim");

    for (flags, seconds, seeds) in SIMULATIONS {
        // The simulator rounds up to whole runs.
        let hours = f64::from(seconds * seeds - 1) / 3600.0;
        let args = format!("--seed 1 --seconds {seconds} --hours {hours:.4} {flags}");
        let name = format!("{seeds} seeds {flags}");
        check.report.step(name.trim(), || run(Command::new(&simulator).args(args.split_whitespace())));
    }
    Ok(())
}

/// Runs the checks of `tests/programs/` that belong to the current part.
pub fn programs(check: &mut Check) -> Result {
    require(&[("python3", "python3")])?;
    let binary = check.native_binary()?;

    for name in programs_of(check.report.part())? {
        check.report.step(&name, || {
            let mut command = program(&name, &binary);
            if name == "cluster_file" {
                command.env("PHALANX_OLD", last_release()?.join("phalanx"));
            }
            if name == "embedded_service" {
                run(workspace("build").args(["--example", "auction"]))?;
                command.env("PHALANX_AUCTION", target_dir().join("debug/examples/auction"));
            }

            run_program(&name, &mut command)
        });
    }
    Ok(())
}

/// Runs the storm, its slow events and its cuts, and confirms that the cuts still find a known fault.
pub fn storm(check: &mut Check) -> Result {
    programs(check)?;
    let binary = check.native_binary()?;

    for machines in ["s1", "s1 s2 s3 a1"] {
        let name = format!("slow events on {machines}");
        let settings = [("STORM_EVENTS", "all"), ("STORM_MACHINES", machines)];
        check.report.step(&name, || run_program("storm", program("storm", &binary).envs(settings)));
    }

    for machines in CUT_CLUSTERS {
        let name = format!("cuts of {machines}");
        let settings = [("STORM_CUTS", "all"), ("STORM_MACHINES", machines)];
        check.report.step(&name, || run_program("storm", program("storm", &binary).envs(settings)));
    }

    check.report.step(&format!("the fault of {HASTY_FAILOVER}"), || {
        let binary = release_at(HASTY_FAILOVER)?.join("phalanx");
        let settings =
            [("STORM_CUTS", "split:leader"), ("STORM_MACHINES", "s1 a1 a2"), ("STORM_MUST_FIND", "deletion")];
        run_program("storm", program("storm", &binary).envs(settings))
    });
    Ok(())
}

/// Runs the checks of the forecast, and confirms that the applications still find known faults.
pub fn drill(check: &mut Check) -> Result {
    programs(check)?;

    check.report.step(&format!("the faults of {OPTIMISTIC_FORECAST}"), || {
        let binary = release_at(OPTIMISTIC_FORECAST)?.join("phalanx");
        let settings = [("DRILL_CASES", "app3:n2"), ("DRILL_MUST_FIND", "dependency majority budget upgrade")];
        run_program("drill", program("drill", &binary).envs(settings))
    });
    Ok(())
}

/// Runs the checks of Compose projects, and confirms that the comparison with Docker still finds known faults.
pub fn compose(check: &mut Check) -> Result {
    programs(check)?;

    check.report.step(&format!("the faults of {FAULTY_COMPOSE}"), || {
        let binary = release_at(FAULTY_COMPOSE)?.join("phalanx");
        let mut command = program("compose_life", &binary);
        run_program("compose_life", command.env("LIFE_MUST_FIND", "repeated-task lost-image-volume"))
    });
    check.report.step(&format!("the faults of {LEAKY_COMPOSE}"), || {
        let binary = release_at(LEAKY_COMPOSE)?.join("phalanx");
        let mut command = program("compose_life", &binary);
        run_program("compose_life", command.env("LIFE_MUST_FIND", "passwords writers"))
    });
    Ok(())
}

/// Records the gate's pods again with a real kubelet, and compares new generated pods with it.
pub fn kubelet(check: &mut Check) -> Result {
    programs(check)?;
    let binary = check.native_binary()?;

    check.report.step("the gate's pods, recorded again", || {
        let answers = target_dir().join("kubelet/gate.txt");
        run_program("kubelet", program("kubelet", &binary).env("PODS_RECORD", answers))
    });
    check.report.step("500 pods of a new seed", || {
        let answers = target_dir().join("kubelet/new.txt");
        run_program("kubelet", program("kubelet", &binary).env("PODS_RECORD", answers).env("PODS_COUNT", "500"))
    });
    Ok(())
}

fn program(name: &str, binary: &Path) -> Command {
    let mut command = Command::new(root().join("tests/programs/run"));
    command.arg(name).arg("--phalanx").arg(binary).arg("--cache").arg(target_dir().join("programs"));
    command
}

fn run_program(name: &str, command: &mut Command) -> Result {
    match command.status()?.code() {
        Some(0) => Ok(()),
        Some(EXIT_SKIPPED) => Err(Missing("what its line `SKIPPED` above names".to_owned()).into()),
        _ => Err(format!("`tests/programs/run {name}` failed").into()),
    }
}

fn programs_of(part: &str) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(root().join("tests/programs"))? {
        let file = entry?.file_name();
        let Some(name) = file.to_str().and_then(|file| file.strip_suffix(".py")) else { continue };

        let slow = SLOW_PROGRAMS.iter().find(|(_, names)| names.contains(&name));
        if slow.map_or("programs", |(part, _)| part) == part {
            names.push(name.to_owned());
        }
    }

    names.sort();
    Ok(names)
}

/// Runs the tests that name the current part as their reason to be ignored, one at a time.
fn ignored_tests(check: &mut Check, command_for: impl Fn(&Path) -> Command) -> Result {
    let mut built = Vec::new();
    for binary in test_binaries("--tests")? {
        let list = output(Command::new(&binary).args(["--list", "--ignored"]))?;
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        built.extend(names.map(|name| (binary.clone(), name.to_owned())));
    }

    let part = check.report.part();
    for test in ignored::all()?.iter().filter(|test| test.part() == Some(part)) {
        check.report.step(&test.function, || {
            let found: Vec<_> =
                built.iter().filter(|(_, name)| name.rsplit("::").next() == Some(&test.function)).collect();
            let [(binary, name)] = found[..] else {
                return Err(format!("expected one ignored test with this name, but {} were built", found.len()).into());
            };
            run(command_for(binary).args(["--ignored", "--exact", name, "--nocapture"]).env("PHALANX_REQUIRE_ALL", "1"))
        });
    }
    Ok(())
}

fn test_binaries(targets: &str) -> Result<Vec<PathBuf>> {
    eprintln!("== building the tests");
    let all = artifacts(&mut workspace(&format!("test --no-run {targets}")))?;
    let tests = all.iter().filter(|artifact| artifact["profile"]["test"] == true);
    Ok(tests.filter_map(|test| test["executable"].as_str().map(PathBuf::from)).collect())
}

fn in_virtual_machine(program: &Path) -> Command {
    let mut command = Command::new(root().join("tests/vm/run"));
    command.args(["-t", "1200"]).arg(program).env("PHALANX_REQUIRE_ALL", "1").current_dir(root());
    command
}

fn require_virtual_machine(check: &Check, more: &Tools) -> Result {
    let paths = [root().to_owned(), target_dir()];
    if let Some(hidden) = paths.iter().chain(&check.binary).find(|path| path.starts_with("/tmp")) {
        return Err(Missing(format!("{} outside /tmp, which the virtual machine replaces", hidden.display())).into());
    }
    require(&[VIRTUAL_MACHINE, more].concat())
}

/// Checks for root, the tools of all trials, and `more`.
fn require(more: &Tools) -> Result {
    if output(Command::new("id").arg("-u"))?.trim() != "0" {
        return Err(Missing("root".to_owned()).into());
    }

    let missing = HOSTS.iter().chain(more).filter(|(program, _)| !is_installed(program));
    let packages: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if packages.is_empty() {
        return Ok(());
    }
    Err(Missing(format!("`apt-get install {}`", packages.join(" "))).into())
}
