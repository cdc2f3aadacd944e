//! Checks that every dependency of the shipped crates has a license that allows its use in an Apache-2.0 program.

use std::collections::BTreeSet;

use spdx::{Expression, ParseMode};

use crate::{Result, cargo, output};

pub const ALLOWED: [&str; 7] = ["Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "ISC", "MIT", "Unicode-3.0", "Zlib"];

/// Crates that are accepted with exactly this `license` field.
const EXCEPTIONS: [(&str, &str); 2] = [
    // Used unmodified through libcontainer. The copyleft of MPL-2.0 covers only the crate's own files.
    ("pathrs", "MPL-2.0 OR LGPL-3.0-or-later"),
    // Has no `license` field. Its license file is the MIT license.
    ("rust-criu", ""),
];

pub fn check() -> Result {
    let args = "tree --locked --package phalanx --all-features --edges normal,build --prefix none --format {p}|{l}|";
    let tree = output(&mut cargo(args))?;
    let rejected = rejected(&tree);
    if rejected.is_empty() {
        return Ok(());
    }
    let list = Vec::from_iter(rejected).join(", ");
    Err(format!("licenses that are not allowed: {list}. Remove the crate, or review it in {}", file!()).into())
}

/// Returns the crates whose license is not allowed, from lines of the form `name version|license|`.
fn rejected(tree: &str) -> BTreeSet<String> {
    let crates = tree.lines().filter_map(|line| Some((line.split(' ').next()?, line.split('|').nth(1)?)));
    crates
        .filter(|&(name, license)| !is_allowed(license) && !EXCEPTIONS.contains(&(name, license)))
        .map(|(name, license)| format!("{name} ({license})"))
        .collect()
}

fn is_allowed(license: &str) -> bool {
    Expression::parse_mode(license, ParseMode::LAX).is_ok_and(|expression| {
        expression.evaluate(|required| required.license.id().is_some_and(|id| ALLOWED.contains(&id.name)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crate_needs_one_allowed_choice_of_licenses() {
        let tree = "a v1|MIT/Apache-2.0|\nb v1|GPL-3.0-only OR MIT| (*)\nc v1|MIT AND GPL-3.0-only|\nd v1||\n\
                    rust-criu v1||\npathrs v2|GPL-3.0-only|\n";
        assert_eq!(Vec::from_iter(rejected(tree)), ["c (MIT AND GPL-3.0-only)", "d ()", "pathrs (GPL-3.0-only)"]);
    }
}
