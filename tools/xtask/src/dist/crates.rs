//! The crates and npm packages in the binary: their bill of materials (CycloneDX) and their license texts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use spdx::{Expression, ParseMode};

use super::VERSION;
use crate::{Result, cargo, output, root};

/// How the names of files with license terms begin, in upper case.
const LICENSE_FILES: [&str; 6] = ["COPYING", "COPYRIGHT", "LICENCE", "LICENSE", "NOTICE", "UNLICENSE"];

/// The crate that embeds npm packages, and their directory.
const CONSOLE: (&str, &str) = ("phalanx-console", "src/api-server/console/vendor");

const INTRODUCTION: &str = "The phalanx binary contains the following software. Each text follows the packages that it \
applies to.\nWhere a package offers a choice of licenses, all its texts are included. The source code of a package is \
at its URL.\n";

pub struct Crate {
    /// Its entry in `cargo metadata`, or the same fields of an npm package.
    package: Value,
    /// The package URLs of its dependencies.
    dependencies: BTreeSet<String>,
}

impl Crate {
    fn field(&self, name: &str) -> &str {
        self.package[name].as_str().unwrap_or_default()
    }

    fn purl(&self) -> String {
        let (name, version) = (self.field("name"), self.field("version"));
        if self.is_npm() { format!("pkg:npm/{}@{version}", name.replace('@', "%40")) } else { purl(name, version) }
    }

    fn url(&self) -> String {
        let (name, version) = (self.field("name"), self.field("version"));
        if self.is_npm() {
            format!("https://www.npmjs.com/package/{name}/v/{version}")
        } else {
            format!("https://crates.io/crates/{name}/{version}")
        }
    }

    fn is_npm(&self) -> bool {
        self.field("source") == "npm"
    }

    fn is_ours(&self) -> bool {
        self.package["source"].is_null()
    }

    fn authors(&self) -> Vec<&str> {
        self.package["authors"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
    }

    /// Returns the license as a valid SPDX expression. Older crates write `MIT/Apache-2.0`.
    fn license(&self) -> Option<String> {
        let written = self.package["license"].as_str()?;
        Some(Expression::canonicalize(written).ok()?.unwrap_or_else(|| written.to_owned()))
    }

    fn component(&self) -> Value {
        let mut component = json!({
            "type": "library",
            "bom-ref": self.purl(),
            "purl": self.purl(),
            "name": self.field("name"),
            "version": self.field("version"),
            "authors": Vec::from_iter(self.authors().iter().map(|name| json!({"name": name}))),
        });
        if let Some(expression) = self.license() {
            component["licenses"] = json!([{"expression": expression}]);
        }
        component
    }

    /// Returns the crate's license files, and the standard texts if its package omits its own license.
    fn license_texts(&self) -> Result<BTreeSet<String>> {
        let dir = Path::new(self.field("manifest_path")).parent().ok_or("a crate without a directory")?;
        let mut texts = BTreeSet::new();
        if !read_licenses(dir, &mut texts)? {
            let standard = standard_texts(self.field("license"));
            if standard.is_empty() {
                return Err(format!("found no license text of {} in {}", self.purl(), dir.display()).into());
            }
            texts.extend(standard);
        }
        Ok(texts)
    }
}

/// Returns the crates in a binary for `target`.
pub fn linked(target: &str) -> Result<Vec<Crate>> {
    // `cargo metadata` resolves features for the whole workspace and its tests, so it lists too many.
    let tree = "tree --locked --package phalanx --edges normal,no-proc-macro --prefix depth --format |{p} --target";
    let mut graph = graph(&output(cargo(tree).arg(target))?);
    let metadata = output(cargo("metadata --locked --format-version 1 --filter-platform").arg(target))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let mut crates: Vec<Crate> = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let found = Crate { package: package.clone(), dependencies: BTreeSet::new() };
        crates.extend(graph.remove(&found.purl()).map(|dependencies| Crate { dependencies, ..found }));
    }
    if let Some(console) = crates.iter_mut().find(|one| one.field("name") == CONSOLE.0) {
        let packages = npm_packages()?;
        console.dependencies.extend(packages.iter().map(Crate::purl));
        crates.extend(packages);
    }
    match graph.keys().next() {
        Some(unknown) => Err(format!("`cargo metadata` does not list {unknown}").into()),
        None => Ok(crates),
    }
}

/// Returns the npm packages that the console embeds.
fn npm_packages() -> Result<Vec<Crate>> {
    let mut packages = Vec::new();
    for entry in fs::read_dir(root().join(CONSOLE.1))? {
        let manifest = entry?.path().join("package.json");
        if manifest.is_file() {
            let mut package: Value = serde_json::from_str(&fs::read_to_string(&manifest)?)?;
            package["source"] = json!("npm");
            package["manifest_path"] = json!(manifest);
            packages.push(Crate { package, dependencies: BTreeSet::new() });
        }
    }
    packages.sort_by_key(Crate::purl);
    Ok(packages)
}

/// Returns the bill of materials of the binary with this checksum.
pub fn sbom(crates: &[Crate], sha256: &str) -> Value {
    let (programs, libraries): (Vec<_>, Vec<_>) = crates.iter().partition(|one| one.field("name") == "phalanx");
    let mut program = programs.first().expect("invariant: the root of the tree").component();
    program["type"] = json!("application");
    program["hashes"] = json!([{"alg": "SHA-256", "content": sha256}]);
    let dependencies = crates.iter().map(|one| json!({"ref": one.purl(), "dependsOn": one.dependencies}));
    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": program},
        "components": Vec::from_iter(libraries.iter().map(|one| one.component())),
        "dependencies": Vec::from_iter(dependencies),
    })
}

/// Returns the license texts of other projects' crates. Each distinct text appears once.
pub fn notices(crates: &[Crate]) -> Result<String> {
    let mut users: BTreeMap<String, String> = BTreeMap::new();
    for text in standard_texts("Apache-2.0") {
        let library = "The Rust standard library (MIT OR Apache-2.0), https://github.com/rust-lang/rust\n";
        users.insert(text, library.to_owned());
    }
    for one in crates.iter().filter(|one| !one.is_ours()) {
        let (name, version) = (one.field("name"), one.field("version"));
        let license = one.license().map(|license| format!(" ({license})")).unwrap_or_default();
        for text in one.license_texts()? {
            let list = users.entry(text).or_default();
            writeln!(list, "{name} {version}{license}, {}", one.url())?;
            if !one.authors().is_empty() {
                writeln!(list, "  by {}", one.authors().join(", "))?;
            }
        }
    }
    let mut notices = format!("Third-party notices of Phalanx {VERSION}\n\n{INTRODUCTION}");
    for (list, text) in BTreeSet::from_iter(users.iter().map(|(text, list)| (list, text))) {
        write!(notices, "\n{}\n{list}{}\n{text}\n", "=".repeat(80), "-".repeat(80))?;
    }
    Ok(notices)
}

/// Returns each crate's dependencies, from lines of the form `DEPTH|NAME vVERSION`.
fn graph(tree: &str) -> BTreeMap<String, BTreeSet<String>> {
    let parse = |line: &str| {
        let (depth, package) = line.split_once('|')?;
        let (name, rest) = package.split_once(" v")?;
        Some((depth.parse::<usize>().ok()?, purl(name, rest.split(' ').next()?)))
    };
    let mut graph: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut ancestors: Vec<String> = Vec::new();
    for (depth, purl) in tree.lines().filter_map(parse) {
        ancestors.truncate(depth);
        if let Some(parent) = ancestors.last() {
            graph.entry(parent.clone()).or_default().insert(purl.clone());
        }
        graph.entry(purl.clone()).or_default();
        ancestors.push(purl);
    }
    graph
}

fn purl(name: &str, version: &str) -> String {
    format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"))
}

/// Adds the license files below `dir`, where vendored code has its own. Returns whether `dir` itself has one.
fn read_licenses(dir: &Path, texts: &mut BTreeSet<String>) -> Result<bool> {
    let mut found = false;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type()?.is_dir() {
            if !name.starts_with('.') {
                read_licenses(&entry.path(), texts)?;
            }
        } else if LICENSE_FILES.iter().any(|start| name.starts_with(start)) && !name.ends_with(".RS") {
            let text = String::from_utf8_lossy(&fs::read(entry.path())?).replace("\r\n", "\n");
            // A package that was made on Windows has a link's target in place of its contents.
            if !text.starts_with("../") {
                texts.insert(text.trim_matches('\n').to_owned());
                found = true;
            }
        }
    }
    Ok(found)
}

/// Returns SPDX's texts of the allowed licenses in an expression.
fn standard_texts(license: &str) -> Vec<String> {
    let Ok(expression) = Expression::parse_mode(license, ParseMode::LAX) else { return Vec::new() };
    let named = expression.requirements().filter_map(|required| required.req.license.id());
    named.filter(|id| is_allowed(id.name)).map(|id| id.text().trim_matches('\n').to_owned()).collect()
}

/// Returns whether `deny.toml` has a line with only this license, as in the list of those that every crate may have.
fn is_allowed(license: &str) -> bool {
    include_str!("../../../../deny.toml").lines().any(|line| line.trim() == format!("\"{license}\","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_crates_keep_their_dependencies() {
        let graph = graph("0|a v1 (/a v2)\n1|b v1+x\n2|c v1\n1|c v2\n2|b v1+x (*)\n");
        let of = |purl: &str| Vec::from_iter(graph[purl].iter().map(String::as_str));
        assert_eq!(of("pkg:cargo/a@1"), ["pkg:cargo/b@1%2Bx", "pkg:cargo/c@2"]);
        assert_eq!(of("pkg:cargo/b@1%2Bx"), ["pkg:cargo/c@1"]);
        assert_eq!(of("pkg:cargo/c@2"), ["pkg:cargo/b@1%2Bx"]);
        assert!(of("pkg:cargo/c@1").is_empty());
    }

    #[test]
    fn the_consoles_npm_packages_are_credited() {
        let packages = npm_packages().unwrap();
        assert!(packages.iter().any(|one| one.purl().starts_with("pkg:npm/%40xterm/xterm@")));
        let notices = notices(&packages).unwrap();
        for expected in ["(MIT), https://www.npmjs.com/package/@xterm/xterm/v/", "The xterm.js authors"] {
            assert!(notices.contains(expected), "{expected}");
        }
    }

    #[test]
    fn notices_have_a_text_for_every_crate() {
        let dir = tempfile::tempdir().unwrap();
        crate::dist::write(&dir.path().join("vendor/LICENSE"), "Vendored terms").unwrap();
        let notices = |license: Value| {
            let manifest = dir.path().join("Cargo.toml");
            let package =
                json!({"name": "a", "version": "1", "source": "x", "license": license, "manifest_path": manifest});
            notices(&[Crate { package, dependencies: BTreeSet::new() }])
        };
        let standard = notices(json!("MIT/ISC")).unwrap();
        for expected in ["a 1 (MIT OR ISC)", "Permission is hereby granted", "Vendored terms"] {
            assert!(standard.contains(expected), "{expected}");
        }
        assert!(notices(Value::Null).is_err());
        fs::write(dir.path().join("License.md"), "Own terms").unwrap();
        assert!(notices(Value::Null).unwrap().contains("Own terms"));
    }
}
