//! Lints Python, shell and JavaScript files and GitHub's workflows, except those in [`EXEMPT`]. Needs no git history.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{Result, root, run};

/// The list of files that are not linted.
const EXEMPT: &str = ".config/unlinted-scripts.txt";
/// Directories of generated or foreign files.
const IGNORED: [&str; 6] = [".git", ".phalanx", ".venv", "node_modules", "target", "console/vendor"];
/// The kernel reads no more of a `#!` line.
const FIRST_LINE_BYTES: u64 = 256;

const RUFF: &str = "ruff check --quiet --no-cache --config .config/ruff.toml";
/// Errors in imported files are not reported, because those may be exempt.
const MYPY: &str = "mypy --strict --follow-imports=silent --ignore-missing-imports --cache-dir=/dev/null";
const SHELLCHECK: &str = "shellcheck --norc --external-sources --source-path=SCRIPTDIR";
const OXLINT: &str = "oxlint --deny-warnings --config .config/oxlint.json";
const ACTIONLINT: &str = "actionlint";

/// Lints the scripts below `top`, and reports all failures.
pub fn check(top: &Path) -> Result {
    let exempt = fs::read_to_string(top.join(EXEMPT))?;
    let mut files = files_in(top)?;
    let mut failures = Vec::new();

    for name in exempt.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match files.iter().position(|file| *file == top.join(name)) {
            Some(index) => drop(files.remove(index)),
            None => failures.push(format!("{name} does not exist; remove it from {EXEMPT}")),
        }
    }

    for file in files {
        for linter in linters(file.strip_prefix(top)?, &first_line(&file)?) {
            if let Err(error) = lint(linter, &file) {
                failures.push(error.to_string());
            }
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}

fn lint(linter: &str, file: &Path) -> Result {
    let mut words = linter.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).current_dir(root());
    if linter != OXLINT || file.extension().is_some() {
        return run(command.arg(file));
    }

    // oxlint reads no file without an extension.
    let dir = tempfile::tempdir()?;
    let copy = dir.path().join(file.file_name().unwrap_or_default()).with_extension("js");
    fs::copy(file, &copy)?;
    run(command.arg(copy))
}

/// Selects the linters by a file's interpreter, or else by its extension.
fn linters(file: &Path, first_line: &str) -> &'static [&'static str] {
    let is_test = file.iter().any(|part| part == "tests");
    let command = first_line.strip_prefix("#!").unwrap_or_default();
    let programs = command.split_whitespace().filter_map(|word| word.rsplit('/').next());
    let extension = file.extension().and_then(|extension| extension.to_str());

    for name in programs.chain(extension) {
        match name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.') {
            "python" | "py" | "pyi" if is_test => return &[RUFF],
            "python" | "py" | "pyi" => return &[RUFF, MYPY],
            "sh" | "ash" | "bash" | "dash" | "ksh" => return &[SHELLCHECK],
            "node" | "js" | "cjs" | "mjs" => return &[OXLINT],
            "yml" | "yaml" if file.starts_with(".github/workflows") => return &[ACTIONLINT],
            _ => {}
        }
    }
    &[]
}

fn first_line(file: &Path) -> Result<String> {
    let mut start = Vec::new();
    File::open(file)?.take(FIRST_LINE_BYTES).read_to_end(&mut start)?;
    Ok(String::from_utf8_lossy(&start).lines().next().unwrap_or_default().to_owned())
}

pub fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let is_ignored = IGNORED.iter().any(|name| path.ends_with(name)) || path.join("CACHEDIR.TAG").exists();
        if entry.file_type()?.is_file() {
            files.push(path);
        } else if entry.file_type()?.is_dir() && !is_ignored {
            files.extend(files_in(&path)?);
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use phalanx_test_support::skip;

    use super::*;
    use crate::output;

    #[test]
    fn each_linter_rejects_a_planted_fault_unless_the_file_is_exempt() -> Result {
        for linter in ["ruff", "mypy", "shellcheck", "oxlint", "actionlint"] {
            if let Err(error) = output(Command::new(linter).arg("--version")) {
                skip(format_args!("{linter} ({error})"));
                return Ok(());
            }
        }

        for (name, text, linter) in [
            ("tests/a.py", "import os\n", Some("ruff")),
            ("tests/a.py", "count: int = 'one'\n", None),
            ("tools/a", "#!/usr/bin/env python3\ncount: int = 'one'\n", Some("mypy")),
            (".ci/a", "#!/bin/sh\nls $1\n", Some("shellcheck")),
            ("tests/a.sh", "#!/bin/sh\nls \"$1\"\n", None),
            ("src/a.js", "console.log(misspelled);\n", Some("oxlint")),
            ("src/a.js", "console.log(document.title);\n", None),
            ("tools/a", "#!/usr/bin/env node\nconsole.log(misspelled);\n", Some("oxlint")),
            ("tools/a", "#!/usr/bin/env node\nconsole.log(process.argv);\n", None),
            (".github/workflows/a.yml", "on: push\n", Some("actionlint")),
            ("examples/a.yml", "on: push\n", None),
        ] {
            let dir = tempfile::tempdir()?;
            for (name, text) in [(name, text), (EXEMPT, "")] {
                let path = dir.path().join(name);
                fs::create_dir_all(path.parent().ok_or("no parent")?)?;
                fs::write(path, text)?;
            }

            let failure = check(dir.path()).err().map(|error| error.to_string());
            assert_eq!(failure.as_ref().and_then(|text| text.split(['`', ' ']).nth(1)), linter, "{name}: {failure:?}");

            fs::write(dir.path().join(EXEMPT), name)?;
            check(dir.path())?;
            fs::remove_file(dir.path().join(name))?;
            assert!(check(dir.path()).is_err(), "a later file of this name would be exempt");
        }
        Ok(())
    }
}
