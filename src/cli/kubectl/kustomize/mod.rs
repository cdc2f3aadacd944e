//! `phalanx kustomize` and the `-k` flag: build a `kustomization.yaml` as Kustomize does.
//!
//! The build reads files only through `files::Files`. It never downloads anything or runs a program.

mod build;
mod change;
mod fields;
mod file;
mod files;
mod generate;
mod item;
mod patches;
mod references;
mod replace;

use std::path::Path;

use clap::Args;
pub use generate::appended;
use phalanx_cli_base::error::print;
use phalanx_cli_base::{CliError, Global, text};

use crate::manifest::Document;

/// Arguments of `phalanx kustomize`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx kustomize overlays/prod
  phalanx diff -k overlays/prod       Show what it would change
  phalanx apply -k overlays/prod      Apply it")]
pub struct KustomizeArgs {
    /// Directory with a kustomization.yaml
    #[arg(value_name = "DIR", default_value = ".")]
    pub directory: String,
}

/// Runs the command.
pub async fn run(args: KustomizeArgs, global: &Global) -> Result<(), CliError> {
    let mut printed = String::new();
    for (at, document) in documents(&args.directory)?.iter().enumerate() {
        if global.json() {
            printed += &text::json(&document.object)?;
            continue;
        }
        if at > 0 {
            printed += "---\n";
        }
        printed += &text::yaml(&document.object)?;
    }
    print(&printed)
}

/// Builds the kustomization in a local directory.
///
/// # Errors
/// The kustomization is invalid. The message names the file.
pub fn documents(directory: &str) -> Result<Vec<Document>, CliError> {
    build::build(&files::Disk, Path::new(directory))
}

#[cfg(test)]
mod tests;
