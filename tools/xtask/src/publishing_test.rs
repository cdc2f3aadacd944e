//! What must hold for the published crates and for GitHub's workflows.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::{Result, cargo, output, root};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The crates and modules that define the documented API.
const PUBLIC_API: [&str; 10] = [
    "actors/src/lib.rs",
    "src/cluster/embedded/lib.rs",
    "src/containers/containerd/lib.rs",
    "src/lib.rs",
    "src/entities/postgres/lib.rs",
    "src/runtime.rs",
    "src/containers/runtime/lib.rs",
    "src/control/scheduler/profiles.rs",
    "src/entities/sharding/lib.rs",
    "transport/src/lib.rs",
];

#[test]
fn every_published_crate_has_the_license_and_the_notice() -> Result {
    for package in published()? {
        let manifest = Path::new(package["manifest_path"].as_str().ok_or("no manifest")?);
        for name in ["LICENSE", "NOTICE"] {
            // Cargo packages the contents of a link's target.
            let link = manifest.with_file_name(name);
            let is_equal = fs::read(&link).ok() == Some(fs::read(root().join(name))?);
            assert!(is_equal, "{} must be a link to the repository's {name}", link.display());
        }
    }
    Ok(())
}

/// The items that our crates share may change in any version.
#[test]
fn published_crates_require_exactly_this_version_of_each_other() -> Result {
    for package in published()? {
        let dependencies = package["dependencies"].as_array().ok_or("no dependencies")?;
        for ours in dependencies.iter().filter(|other| other["path"].is_string() && other["kind"] != "dev") {
            assert_eq!(ours["req"], format!("={VERSION}"), "{} in {}", ours["name"], package["name"]);
        }
    }
    Ok(())
}

/// `cargo xtask lint` makes the warning an error.
#[test]
fn the_public_api_warns_of_missing_docs() -> Result {
    for file in PUBLIC_API {
        assert!(fs::read_to_string(root().join(file))?.contains("[warn(missing_docs"), "{file}");
    }
    Ok(())
}

#[test]
fn the_workflow_runs_every_job_of_the_gate() -> Result {
    let gate = fs::read_to_string(root().join(".ci/run"))?;
    let jobs = Vec::from_iter(gate.lines().filter_map(|line| line.strip_prefix("    job_")));

    let workflow = fs::read_to_string(root().join(".github/workflows/gate.yml"))?;
    assert!(workflow.contains(&format!("job: [{}]", jobs.join(", "))), "{jobs:?}");
    Ok(())
}

#[test]
fn a_release_needs_a_hosted_runner_and_the_tag_of_the_version() {
    for (runner, expected) in [("self-hosted", "only on GitHub's"), ("github-hosted", "must be v1.2.3")] {
        let mut job = Command::new("/bin/bash");
        job.arg(root().join(".ci/github")).args(["dist", "1.2.3"]);
        // Without programs, the script cannot change this machine.
        job.env("PATH", "/dev/null").env("RUNNER_ENVIRONMENT", runner).env("GITHUB_REF_NAME", "v1.2.4");

        let error = output(&mut job).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

fn published() -> Result<Vec<Value>> {
    let mut metadata: Value = serde_json::from_str(&output(&mut cargo("metadata --no-deps --format-version 1"))?)?;
    let mut packages: Vec<Value> = serde_json::from_value(metadata["packages"].take())?;
    packages.retain(|package| package["publish"].is_null());

    assert!(packages.iter().any(|package| package["name"] == "phalanx"));
    Ok(packages)
}
