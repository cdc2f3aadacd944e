//! `phalanx backup`, `restore` and `recover`: the cluster in a file, and a cluster that begins anew from one, or from its last server.

use std::path::{Path, PathBuf};

use clap::Args;
use jiff::Timestamp;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::{self, AdminRequest};
use phalanx_cluster::backup::{self, Begun, Left, Living, Place};
use phalanx_cluster::layout::{ClusterDir, NodeDir};
use phalanx_cluster::member::MemberError;
use phalanx_security::renewal::{Clock, system_clock};
use phalanx_sys::errors::in_one_line;
use serde_json::json;

use crate::token::servers;

/// Keys that are named of those whose fate is not known; of more it is said how many.
const KEYS_NAMED_MAX: usize = 20;

/// Writes all that the cluster knows to a file, while it runs.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Run it where a server runs, with its --dir. The file has all objects as of one moment, every Secret, and the key of the \
cluster's root.

Examples:
  phalanx backup /mnt/backup/cluster --passphrase-file /etc/phalanx/passphrase
  phalanx backup s3://BUCKET/cluster --endpoint https://minio.example:9000

S3 and its like are asked with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION of the environment. Servers make backups by \
themselves if backup.yaml in their directory says so."
)]
pub struct BackupArgs {
    /// Where to; s3://BUCKET/KEY is an object in S3 or its like. What is there is replaced once the new one is whole
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Where that is.
    #[command(flatten)]
    pub store: StoreArgs,
    /// How it is closed.
    #[command(flatten)]
    pub passphrase: PassphraseArgs,
}

/// Begins the cluster of a backup anew, in a new directory.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx restore /mnt/backup/cluster --passphrase-file /etc/phalanx/passphrase --dir NEW
  phalanx server --dir NEW --name NAME   as `restore` prints it; the agents come back by themselves

For when all servers are lost. Old ones that run still are members no more, and end when they meet the new one. Other servers join it as \
always, with a token and an empty directory.")]
pub struct RestoreArgs {
    /// The backup, or s3://BUCKET/KEY
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Where that is.
    #[command(flatten)]
    pub store: StoreArgs,
    /// Which of the servers it is to be [default: the one that made the backup]
    #[arg(long, value_name = "NODE")]
    pub name: Option<String>,
    /// How it was closed.
    #[command(flatten)]
    pub passphrase: PassphraseArgs,
    /// The encryption.yaml of a cluster that encrypts what it stores. The new server gets a copy
    #[arg(long, value_name = "FILE")]
    pub encryption: Option<PathBuf>,
}

/// Lets the last server go on alone, where more than half of all are lost for good.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Without --yes it changes nothing, and says what may be missing. Stop the server first. Of several in --dir, the one that \
knows most goes on.

Examples:
  phalanx recover --dir DIR          what is there, and what may be missing
  phalanx recover --dir DIR --yes    does it"
)]
pub struct RecoverArgs {
    /// Do it: what only the other servers knew is given up, and they are members no more
    #[arg(long)]
    pub yes: bool,
    /// Also if another server still answers. What it acknowledges from now on is lost
    #[arg(long, requires = "yes")]
    pub force: bool,
}

/// The passphrase of a backup.
#[derive(Args, Clone, Debug)]
pub struct PassphraseArgs {
    /// A file with the passphrase that closes the backup; without one, whoever has the file can read it
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
}

impl PassphraseArgs {
    fn read(&self) -> Result<Option<Vec<u8>>, CliError> {
        self.passphrase_file.as_deref().map(backup::passphrase).transpose().map_err(CliError::new)
    }
}

/// The store of a backup that is in none of AWS's.
#[derive(Args, Clone, Debug)]
pub struct StoreArgs {
    /// Address of a store that speaks as S3 does [default: AWS_ENDPOINT_URL, or AWS's own]
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
}

/// Runs `phalanx backup`.
pub async fn run(args: BackupArgs, global: &Global) -> Result<(), CliError> {
    let failed = |error: MemberError| CliError::new(in_one_line(&error));
    let (place, passphrase) =
        (Place::open(&args.file, args.store.endpoint.as_deref()).map_err(failed)?, args.passphrase.read()?);
    let file = match &place {
        Place::File(file) => file.clone(),
        Place::Store(_) => args.file,
    };
    let told = admin::call_any(servers(global)?, &AdminRequest::Backup).await.map_err(CliError::new)?;
    let made = PathBuf::from(told["path"].as_str().unwrap_or_default());
    let is_open = passphrase.is_none();
    backup::store_at(made, place, passphrase).await.map_err(failed)?;
    if global.json() {
        let done =
            json!({"file": file, "cluster": told["cluster"], "revision": told["revision"], "keys": told["keys"]});
        return print(&format!("{done}\n"));
    }
    let cluster = told["cluster"].as_str().unwrap_or_default();
    println(&format!("{} has the cluster {cluster} as of revision {}", file.display(), told["revision"]))?;
    if is_open {
        warn("Whoever reads it has all Secrets, and may be anybody in the cluster; --passphrase-file closes it.");
    }
    Ok(())
}

/// Runs `phalanx restore`.
pub async fn restore(args: RestoreArgs, global: &Global) -> Result<(), CliError> {
    let dir = NodeDir(std::path::absolute(global.directory_of_member())?);
    let passphrase = args.passphrase.read()?;
    let (keys, name) = (args.encryption.as_deref(), args.name.as_deref());
    let failed = |error: MemberError| CliError::new(in_one_line(&error));
    let fetched = match Place::open(&args.file, args.store.endpoint.as_deref()).map_err(failed)? {
        Place::File(_) => None,
        Place::Store(store) => Some(backup::fetch(&store, &dir).await.map_err(failed)?),
    };
    let file = fetched.as_ref().map_or(&args.file, |fetched| &fetched.file);
    let begun = backup::restore(file, passphrase, keys, &dir, name, &system_clock()).await.map_err(failed)?;
    let at = begun.at_s.and_then(|at| Timestamp::from_second(at).ok()).unwrap_or_default();
    let what = format!(
        "{} has the cluster {} as it was at {at}, revision {}. What came later is lost.",
        dir.0.display(),
        begun.cluster,
        begun.revision
    );
    tell(&begun, &what, &start(&begun, &dir.0), global)
}

/// Runs `phalanx recover`.
pub async fn recover(args: RecoverArgs, global: &Global) -> Result<(), CliError> {
    let dir = std::path::absolute(global.directory())?;
    let failed = |error: MemberError| CliError::new(in_one_line(&error));
    let left = backup::left(&dir).await.map_err(failed)?;
    let (remains, others) = (left.remains(), left.others().map_err(failed)?.join(", "));
    let missing = format!(
        "{} has everything up to revision {}. What may be missing: all that {others} acknowledged after that; nobody can tell here.",
        left.name(),
        remains.copy.revision()
    );
    let kept = unconfirmed(remains.unconfirmed.iter().map(|key| &**key));
    let living = if args.force { String::new() } else { living(&left, &system_clock()).await.map_err(failed)? };
    if !args.yes {
        let how = format!(
            "Nothing has changed. `phalanx recover --yes --dir {}` goes on with it alone. Do that only if the others are lost for good: if they run where this machine does not reach them, there are two clusters then.",
            dir.display()
        );
        let lines = [missing, kept, living, how].into_iter().filter(|line| !line.is_empty());
        return println(&lines.collect::<Vec<_>>().join("\n"));
    }
    if !living.is_empty() {
        return Err(CliError::new(format!("{living}; --force goes on without asking")));
    }
    let up = ClusterDir(dir.clone()).load().map_err(CliError::new)?.is_some();
    let begun = left.go_on(&dir, &system_clock()).await.map_err(failed)?;
    let next = if up { format!("phalanx up --dir {}", dir.display()) } else { start(&begun, &dir) };
    tell(&begun, &[missing, kept].join("\n"), &next, global)
}

/// What to do about servers that still answer; nothing where there are none.
async fn living(left: &Left, clock: &Clock) -> Result<String, MemberError> {
    let Living { names, ahead } = left.living(clock).await?;
    if names.is_empty() {
        return Ok(String::new());
    }
    let names = names.into_iter().collect::<Vec<_>>().join(", ");
    let otherwise = match ahead {
        Some(ahead) => format!("{ahead} has to go on, which knows more than {}: recover there", left.name()),
        None => "stop those first".to_owned(),
    };
    Ok(format!(
        "other servers still answer ({names}): if more than half of all can run, start them as always, and nothing is lost; else {otherwise}"
    ))
}

/// What was written last, and may never have been acknowledged.
fn unconfirmed<'a>(keys: impl ExactSizeIterator<Item = &'a str>) -> String {
    let count = keys.len();
    let named = keys.take(KEYS_NAMED_MAX).collect::<Vec<_>>().join(", ");
    match count {
        0 => String::new(),
        _ if count <= KEYS_NAMED_MAX => format!("Written last, not confirmed by the others, and kept: {named}"),
        _ => {
            format!("Written last, not confirmed by the others, and kept: {named} and {} more", count - KEYS_NAMED_MAX)
        }
    }
}

/// The command that starts the server.
fn start(begun: &Begun, dir: &Path) -> String {
    format!("phalanx server --dir {} --name {}", dir.display(), begun.name)
}

fn tell(begun: &Begun, what: &str, next: &str, global: &Global) -> Result<(), CliError> {
    if global.json() {
        let done = json!({"cluster": begun.cluster, "server": begun.name, "revision": begun.revision, "removed": begun.gone, "start": next});
        return print(&format!("{done}\n"));
    }
    let mut lines = vec![what.trim_end().to_owned(), format!("Start it: {next}")];
    lines.push(format!("The other nodes look for it at {}.", begun.transport));
    if !begun.gone.is_empty() {
        let names = begun.gone.join(", ");
        lines.push(format!(
            "{names}: servers no more. `phalanx node remove NODE` makes room for new ones of their names."
        ));
    }
    println(&lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_keys_are_named_and_of_many_their_number() {
        let keys: Vec<String> = (0..30).map(|n| format!("k{n}")).collect();
        let said = |count: usize| unconfirmed(keys[..count].iter().map(String::as_str));
        assert_eq!(said(0), "");
        assert!(said(2).ends_with("kept: k0, k1"));
        assert!(said(30).ends_with("k19 and 10 more"));
    }
}
