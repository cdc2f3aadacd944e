//! Checks that the documented commands compile no library beyond those of the tests.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::Value;

use crate::{FEATURES_CRATE, Result, cargo, output, plain, shared, workspace};

/// `cargo run` builds what `cargo build --bin phalanx` does.
const COMMANDS: [&str; 5] =
    ["build", "build --bin phalanx", "build --example shop", "test --no-run", "test --no-run --test e2e"];

pub fn check() -> Result {
    let of_tests = libraries(&mut workspace("test --no-run"))?;

    let members = output(&mut cargo("tree --locked --workspace --depth 0 --format {p}"))?;
    let names = members.lines().filter_map(|line| Some(line.split_once(' ')?.0));
    let single_crates = names.map(|name| shared("test --no-run", name));

    for mut command in COMMANDS.map(plain).into_iter().chain(single_crates) {
        let needed = libraries(&mut command)?;
        let further: Vec<_> = needed.difference(&of_tests).map(|(name, _)| name.as_str()).collect();
        if !further.is_empty() {
            return Err(format!(
                "`{}` compiles these again: {}. Enable the features that differ in tools/features/Cargo.toml; \
                 `cargo tree --edges features --invert CRATE` lists them",
                crate::describe(&command),
                further.join(", ")
            )
            .into());
        }
    }

    eprintln!("== all commands share the {} libraries of the tests", of_tests.len());
    Ok(())
}

/// Runs a build, and returns Cargo's message about each target that it needed.
pub fn artifacts(build: &mut Command) -> Result<Vec<Value>> {
    let messages = output(build.arg("--message-format=json-render-diagnostics"))?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(messages.filter(|message| message["reason"] == "compiler-artifact").collect())
}

/// Returns the name and the metadata file of each library. The file's name has a hash of everything that it depends on,
/// so the comparison also works if an earlier run has built both variants.
fn libraries(build: &mut Command) -> Result<BTreeSet<(String, String)>> {
    let library = |artifact: &Value| {
        let name = artifact["target"]["name"].as_str()?.replace('_', "-");
        let mut files = artifact["filenames"].as_array()?.iter().filter_map(Value::as_str);
        let file = files.find(|file| file.ends_with(".rmeta"))?;
        (name != FEATURES_CRATE).then(|| (name, file.to_owned()))
    };
    Ok(artifacts(build)?.iter().filter_map(library).collect())
}
