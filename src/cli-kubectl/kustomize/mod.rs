//! `phalanx kustomize`, and what `-k` reads: the objects that a `kustomization.yaml` makes of others, as Kustomize makes them.
//!
//! [`build`] does it, and asks for files by way of [`files::Files`] alone. Nothing is fetched and no program is run, whatever a kustomization says.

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

/// Prints the objects that a kustomization makes.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx kustomize overlays/prod
  phalanx diff -k overlays/prod       what it would change
  phalanx apply -k overlays/prod      creates and changes what it says")]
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

/// The objects of the kustomization in a directory of this machine.
///
/// # Errors
/// A line that says what is wrong in which file.
pub fn documents(directory: &str) -> Result<Vec<Document>, CliError> {
    build::build(&files::Disk, Path::new(directory))
}

#[cfg(test)]
mod tests;
