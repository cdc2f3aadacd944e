//! Turns the rustdoc JSON of a release into pins: lines of Rust that compile only as long as its API is intact.
//!
//! cargo-semver-checks and cargo-public-api do not follow re-exports from other crates, which are most of our API.
//!
//! `exports` finds the public paths, `syntax` and `foreign` write types by those paths, and `pins` writes the checks.
#![forbid(unsafe_code)]

mod exports;
mod foreign;
mod pins;
mod syntax;

use std::error::Error;
use std::path::Path;
use std::{env, fs};

use rustdoc_types::{Crate, FORMAT_VERSION};

use crate::exports::Exports;
use crate::pins::Pins;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [commit, documentation, output] = args.as_slice() else {
        return Err("usage: phalanx-released COMMIT JSON_DIRECTORY OUTPUT_FILE".into());
    };

    let crates = read(Path::new(documentation))?;
    let exports = Exports::find(&crates)?;
    let pins = Pins::of(&exports);

    let mut text = format!("//! @generated from {commit} by `cargo xtask pin-api`. Do not edit.\n//!\n");
    text += "//! Long because it has a line for each exported item.\n\nuse super::*;\n\n";
    text.extend(pins.lines.iter().map(|line| format!("const _: () = {{ {line} }};\n")));
    fs::write(output, text)?;

    eprintln!("{} pins for {} paths", pins.lines.len(), exports.paths.len());
    for (gap, names) in &pins.gaps {
        eprintln!("{} {gap}: {names:?}", names.len());
    }
    Ok(())
}

fn read(directory: &Path) -> Result<Vec<Crate>, Box<dyn Error>> {
    let mut crates = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            let outdated = |error| format!("{} is not in rustdoc's format {FORMAT_VERSION}: {error}", path.display());
            crates.push(serde_json::from_slice(&fs::read(&path)?).map_err(outdated)?);
        }
    }
    Ok(crates)
}
