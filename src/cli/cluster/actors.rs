//! `phalanx actors`: shows the actors of embedding programs, and inspects and repairs their state and work.

mod document;
mod edit;
mod escape;
mod message_pack;
mod state;
mod work;

use std::io::IsTerminal;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::{Columns, align};
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::text::{NONE, human_duration, int_at, list_at, str_at};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_sharding::Repair;
use phalanx_sys::percent;
use serde_json::{Value, json};

use self::work::{PendingArgs, WorkArgs};

const OVERVIEW_PATH: &str = "/phalanx/v1/actors";
const STATE_PATH: &str = "/phalanx/v1/actor-state";

/// Arguments of `phalanx actors`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx actors                      Show each name with its shards, and the stuck actors
  phalanx actors list wallet          List the keys that have saved state
  phalanx actors show wallet ada      Print the state, the alarms and the sends of one entity
  phalanx actors delete wallet ada    Delete them
  phalanx actors pending --failing    List the sends and alarms that fail, to retry or discard one

By default, only cluster administrators may see keys and state.")]
pub struct ActorsArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: Option<ActorsCommand>,
}

/// The subcommands of `phalanx actors`.
#[derive(Subcommand, Clone, Debug)]
pub enum ActorsCommand {
    /// List the keys that have saved state, with its size
    List {
        /// The registered name
        name: String,
    },
    /// Print the saved state of an actor, with its version, alarms and pending sends
    Show(Target),
    /// List the sends and alarms that have not ended, with their age and last error
    Pending(PendingArgs),
    /// Retry a send or an alarm now
    Retry {
        /// The send or alarm
        #[command(flatten)]
        work: WorkArgs,
        /// Also release a send that is held after a restore; its receiver may handle it twice
        #[arg(long)]
        force: bool,
    },
    /// Cancel an alarm, or return a send to its sender's `declined` handler
    Discard {
        /// The send or alarm
        #[command(flatten)]
        work: WorkArgs,
        /// Drop a send without asking its receiver or notifying its sender, which then refunds nothing
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Replace the saved state of an entity, unless it has changed since `show` printed it
    Replace {
        /// The entity
        #[command(flatten)]
        target: Target,
        /// The output of `show` with an edited `state`, or - for standard input. Its alarms and sends are ignored
        #[arg(short, long, value_name = "FILE")]
        filename: PathBuf,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Delete the saved state, alarms and undelivered sends of an actor. A running actor forgets them too
    Delete {
        /// The actor
        #[command(flatten)]
        target: Target,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// One entity or singleton.
#[derive(Args, Clone, Debug)]
pub struct Target {
    /// The registered name
    pub name: String,
    /// The entity's key. A singleton has none
    pub key: Option<String>,
    /// Read KEY as a JSON string, which is how `list` prints unusual keys
    #[arg(long, requires = "key")]
    pub quoted: bool,
}

impl Target {
    fn key(&self) -> Result<String, CliError> {
        parse_key(self.key.as_deref().unwrap_or_default(), self.quoted)
    }

    fn path(&self) -> Result<String, CliError> {
        Ok(format!("{}?key={}", path_of(&self.name)?, percent::encode(&self.key()?)))
    }

    fn describe(&self) -> Result<String, CliError> {
        let name = escape::word(&self.name);
        Ok(if self.key.is_some() { format!("{name} {}", escape::word(&self.key()?)) } else { name })
    }
}

/// Runs the command.
pub async fn run(args: ActorsArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;

    let outcome = match args.command {
        None => overview(&client, global).await,
        Some(ActorsCommand::List { name }) => list(&client, &name, global).await,
        Some(ActorsCommand::Show(target)) => state::show(&client, &target, global).await,
        Some(ActorsCommand::Pending(args)) => work::list(&client, args, global).await,
        Some(ActorsCommand::Retry { work, force }) => {
            let repair = if force { Repair::ForceRetry } else { Repair::Retry };
            work::repair(&client, &work, repair, true, global).await
        }
        Some(ActorsCommand::Discard { work, force, yes }) => {
            let repair = if force { Repair::ForceDiscard } else { Repair::Discard };
            work::repair(&client, &work, repair, yes, global).await
        }
        Some(ActorsCommand::Replace { target, filename, yes }) => {
            state::replace(&client, &target, &filename, yes, global).await
        }
        Some(ActorsCommand::Delete { target, yes }) => delete(&client, &target, yes, global).await,
    };
    outcome.map_err(|error| match error {
        CliError::Server { code, reason, message } => {
            CliError::Server { code, reason, message: escape::line(&message) }
        }
        error => error,
    })
}

async fn overview(client: &ApiClient, global: &Global) -> Result<(), CliError> {
    let overview = match client.get(STATE_PATH).await {
        Err(CliError::Server { code: 403, .. }) => client.get(OVERVIEW_PATH).await?,
        with_keys => with_keys?,
    };

    if is_structured(global) {
        return print_value(&overview, global);
    }
    print(&render(&overview))
}

fn render(overview: &Value) -> String {
    let names = list_at(overview, "/names");
    if names.is_empty() {
        return "The cluster has no actors.\n".to_owned();
    }

    let header = ["NAME", "PLACEMENT", "SHARDS", "INSTANCES", "UNANSWERED", "NODES"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    rows.extend(names.iter().map(row));

    let problems: String = list_at(overview, "/nodes").iter().flat_map(problems).collect();
    let gap = if problems.is_empty() { "" } else { "\n" };
    format!("{}{gap}{problems}", align(&rows))
}

fn row(name: &Value) -> Vec<String> {
    let or_none = |text: &str| if text.is_empty() { NONE.to_owned() } else { escape::line(text) };
    let shards = match int_at(name, "/shards") {
        0 => "-".to_owned(),
        total => format!("{}/{total}", total - int_at(name, "/unassigned")),
    };

    let nodes = name["nodes"].as_object().into_iter().flatten();
    let nodes: Vec<String> = nodes.map(|(node, shards)| format!("{node}={}", list_at(shards, "").len())).collect();
    vec![
        or_none(str_at(name, "/name")),
        or_none(str_at(name, "/placement")),
        shards,
        int_at(name, "/instances").to_string(),
        int_at(name, "/unanswered").to_string(),
        if name["placement"] == "replicated" { "-".to_owned() } else { or_none(&nodes.join(",")) },
    ]
}

/// Returns a line for each problem of a node.
fn problems(report: &Value) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    lines.extend(report["error"].as_str().map(|error| format!("its instances are not counted: {error}")));
    lines.extend(report["problem"].as_str().map(str::to_owned));
    for actor in list_at(report, "/stuck") {
        let age = human_duration(int_at(actor, "/forMs") / 1_000);
        lines.push(format!("stuck for {age}: {}", str_at(actor, "/description")));
    }
    for work in list_at(report, "/failing") {
        lines.push(format!("{}; run `phalanx actors pending --failing`", str_at(work, "/description")));
    }
    for failure in list_at(report, "/failures") {
        let age = human_duration(int_at(failure, "/agoMs") / 1_000);
        lines.push(format!("{age} ago: {}", str_at(failure, "/description")));
    }

    let node = str_at(report, "/node");
    lines.iter().map(|line| escape::line(&format!("{node}: {line}")) + "\n").collect()
}

async fn list(client: &ApiClient, name: &str, global: &Global) -> Result<(), CliError> {
    let first_page = path_of(name)?;
    let mut path = first_page.clone();
    let mut all = Vec::new();
    let mut columns = Columns::default();

    loop {
        let page = client.get(&path).await?;
        let keys = list_at(&page, "/keys");
        if is_structured(global) {
            all.extend_from_slice(keys);
        } else if path != first_page || !keys.is_empty() {
            print(&key_lines(keys, path == first_page, &mut columns))?;
        } else {
            warn(&format!("{} has no saved state.", escape::word(name)));
        }

        let Some(next) = page["next"].as_str() else { break };
        path = format!("{first_page}?after={}", percent::encode(next));
    }

    if is_structured(global) { print_value(&json!({"keys": all}), global) } else { Ok(()) }
}

fn key_lines(keys: &[Value], with_header: bool, columns: &mut Columns) -> String {
    let header = with_header.then(|| ["KEY".to_owned(), "BYTES".to_owned()]);
    let rows = keys.iter().map(|key| [escape::word(str_at(key, "/key")), int_at(key, "/bytes").to_string()]);
    let rows: Vec<[String; 2]> = header.into_iter().chain(rows).collect();

    rows.iter().for_each(|row| columns.fit(row));
    rows.iter().map(|row| columns.line(row)).collect()
}

async fn delete(client: &ApiClient, target: &Target, is_confirmed: bool, global: &Global) -> Result<(), CliError> {
    let path = target.path()?;
    let actor = target.describe()?;
    if !is_confirmed {
        confirm(&format!("Delete the saved state, alarms and undelivered sends of {actor}?"), "deleted")?;
    }

    let deleted = client.delete(&path, &json!({})).await?;
    if is_structured(global) {
        return print_value(&deleted, global);
    }
    println(&format!("saved state of {actor} deleted"))
}

fn confirm(question: &str, done: &str) -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::new(format!("nothing was {done}; confirm with --yes")));
    }
    warn(&format!("{question} [y/N]"));

    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::new(format!("nothing was {done}"))),
    }
}

fn parse_key(key: &str, is_quoted: bool) -> Result<String, CliError> {
    if !is_quoted {
        return Ok(key.to_owned());
    }
    serde_json::from_str(key)
        .map_err(|error| CliError::new(format!("with --quoted, KEY must be a JSON string, such as '\"a b\"': {error}")))
}

fn path_of(name: &str) -> Result<String, CliError> {
    if name.is_empty() {
        return Err(CliError::new("the name is empty; `phalanx actors` lists the names"));
    }
    Ok(format!("{STATE_PATH}/{}", percent::encode(name)))
}

fn is_structured(global: &Global) -> bool {
    matches!(global.output(), Output::Json | Output::Yaml)
}

/// Prints JSON if that was requested, and otherwise YAML.
fn print_value(value: &Value, global: &Global) -> Result<(), CliError> {
    print(&if global.json() { escape::json(value)? } else { escape::yaml(value)? })
}
