//! `phalanx rehearse`: checks that a backup can be restored, and prints what it contains.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use phalanx_cli_base::error::println;
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::backup::{self, Contents, Place};
use phalanx_cluster::member::MemberError;
use phalanx_security::renewal::system_clock;
use phalanx_sys::errors::in_one_line;

use crate::backup::{PassphraseArgs, StoreArgs};

/// Arguments of `phalanx rehearse`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Restores the backup into a temporary directory, reads every object back, and deletes the directory. It \
starts no server and contacts no node, so it is safe beside a running cluster.

Examples:
  phalanx rehearse /mnt/backup/cluster --passphrase-file passphrase
  phalanx rehearse s3://BUCKET/cluster --encryption encryption.yaml -o json"
)]
pub struct RehearseArgs {
    /// The backup: a file or s3://BUCKET/KEY
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// The encryption.yaml of a cluster that uses encryption at rest
    #[arg(long, value_name = "FILE")]
    encryption: Option<PathBuf>,
}

/// Runs `phalanx rehearse`.
pub async fn run(args: RehearseArgs, global: &Global) -> Result<(), CliError> {
    let passphrase = args.passphrase.read()?;
    let contents = rehearse(&args, passphrase).await.map_err(|error| CliError::new(in_one_line(&error)))?;

    let text = if global.json() { serde_json::json!(contents).to_string() } else { report(&contents) };
    println(&text)?;

    match contents.unreadable.first() {
        None => Ok(()),
        Some(first) => Err(CliError::new(format!(
            "{} values are damaged or need a key that --encryption does not list, such as {first}; `-o json` lists all",
            contents.unreadable.len()
        ))),
    }
}

async fn rehearse(args: &RehearseArgs, passphrase: Option<Vec<u8>>) -> Result<Contents, MemberError> {
    let fetched = match Place::open(&args.file, args.store.endpoint.as_deref())? {
        Place::File(_) => None,
        Place::Store(store) => Some(backup::Fetched::download(&store, &std::env::temp_dir()).await?),
    };

    let file = fetched.as_ref().map_or(&args.file, |fetched| &fetched.file);
    backup::rehearse(file, passphrase, args.encryption.as_deref(), &system_clock()).await
}

fn report(contents: &Contents) -> String {
    let Contents { cluster, server, created, revision, .. } = contents;
    let mut lines = vec![
        format!("Cluster {cluster} as of {created}, revision {revision}, saved by {server}"),
        format!("Members: {}", contents.members.join(", ")),
    ];

    lines.extend(counts("Objects by type", &contents.objects));
    lines.extend(counts("Objects by namespace", &contents.namespaces));
    lines.extend(counts("Saved actors by kind", &contents.actors));

    if !contents.claims.is_empty() {
        lines.push(format!("The data of these claims is not in the backup: {}", contents.claims.join(", ")));
    }
    if contents.unreadable.is_empty() {
        lines.push("The backup can be restored. Nothing was started or changed.".into());
    }
    lines.join("\n")
}

fn counts(title: &str, counts: &BTreeMap<String, usize>) -> Option<String> {
    let rows: Vec<String> = counts.iter().map(|(name, count)| format!("{count:>8}  {name}")).collect();
    (!rows.is_empty()).then(|| format!("{title}:\n{}", rows.join("\n")))
}
