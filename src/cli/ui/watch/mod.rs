//! `phalanx watch`: a terminal UI with k9s key bindings. It shows tables of any resource and the wall, an overview of
//! the nodes and their pods.
//!
//! ```text
//!   keys ──▶ view ──▶ core (screen state) ──▶ side effects ──▶ this module ──▶ feed ──▶ core
//! ```
//! Every action runs a `phalanx` command, so the UI can do no more than the commands can.

mod containers;
mod core;
mod feed;
mod help;
mod keys;
mod page;
mod probe;
mod table;
mod typed;
mod view;
mod wall;

use std::io::{self, IsTerminal};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use clap::Args;
use parking_lot::Mutex;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::draws;
use phalanx_cli_base::own::call;
use phalanx_cli_base::reach::Reach;
use phalanx_cli_base::{CliError, Global};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};

use self::core::{Effect, Screen};
use self::feed::Shown;
use self::page::Source;
use crate::console::machines::Machines;

/// Capacity of the queue of side effects. Key handling waits while it is full.
const EFFECTS_QUEUE: usize = 64;

/// Arguments of `phalanx watch`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx watch                 Show the wall: nodes, their pods and recovery times
  phalanx watch pods -n shop    Show a table; Enter, d, y, l and s work as in k9s

Press ? to list all keys.")]
pub struct WatchArgs {
    /// Resource type to show first, or any input for the `:` prompt [default: the wall]
    #[arg(value_name = "TYPE")]
    pub resource: Option<String>,
}

/// Runs the command.
pub async fn run(args: WatchArgs, global: &Global) -> Result<(), CliError> {
    if !(draws(&io::stdout()) && io::stdin().is_terminal()) {
        return Err(CliError::new("watch requires a terminal; use `phalanx get pods -w` for plain output"));
    }
    // One thread is enough for a terminal UI.
    LocalSet::new().run_until(show(args, global)).await
}

/// Builds the command for an action. `chaos` uses the cluster directory and accepts no connection flags.
fn done_by(words: &[String], global: &Global) -> io::Result<Command> {
    match words.first().is_some_and(|word| word == "chaos") {
        true => call(words, &Global { reach: Reach::default(), ..global.clone() }),
        false => call(words, global),
    }
}

async fn show(args: WatchArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let machines = Arc::new(Machines::near(global, &client.server));
    let (screen, first) = Screen::new(global.namespace.clone(), args.resource.as_deref());
    let shown = Shown { screen: Arc::new(Mutex::new(screen)), begun: Instant::now() };
    let mut following = JoinSet::new();
    following.spawn_local(feed::follow(shown.clone(), global.clone(), "/api/v1/pods", true));
    following.spawn_local(feed::follow(shown.clone(), global.clone(), "/api/v1/nodes", false));
    following.spawn_local(feed::leases(shown.clone(), global.clone(), machines.clone()));
    following.spawn_local(feed::types(shown.clone(), global.clone()));
    following.spawn_local(feed::deaths(shown.clone(), global.clone()));
    let (effects, mut effects_of) = mpsc::channel(EFFECTS_QUEUE);
    for effect in first {
        // The queue is still empty, so this does not block.
        let _ = effects.send(effect).await;
    }
    let drawing = {
        let (shown, global) = (shown.clone(), global.clone());
        phalanx_sys::spawn_blocking(move || {
            view::run(&shown.screen, shown.begun, &effects, |words| call(words, &global))
        })
    };
    // Only the top page is fed. Replacing this set stops the previous feed.
    let mut feeding = JoinSet::new();
    let mut doing = JoinSet::new();
    // One Service at a time.
    let mut asking = JoinSet::new();
    while let Some(effect) = effects_of.recv().await {
        let words: &[String] = match &effect {
            Effect::Feed(Source::Text(words)) | Effect::Do(words) => words,
            _ => &[],
        };
        let mut call = match done_by(words, global) {
            Ok(call) => call,
            Err(error) => {
                shown.screen.lock().notice = error.to_string();
                continue;
            }
        };
        match effect {
            Effect::Feed(source) => {
                feeding = JoinSet::new();
                feeding.spawn_local(feed::page(shown.clone(), global.clone(), source, call));
            }
            Effect::Do(_) => {
                let shown = shown.clone();
                doing.spawn_blocking(move || {
                    let notice = match call.stdin(Stdio::null()).output() {
                        Ok(output) => [output.stdout, output.stderr].concat(),
                        Err(error) => error.to_string().into_bytes(),
                    };
                    shown.screen.lock().notice = String::from_utf8_lossy(&notice).trim().replace('\n', "; ");
                });
            }
            Effect::Fault { machine, fault } => {
                let (machines, shown) = (machines.clone(), shown.clone());
                doing.spawn_local(async move {
                    let notice = match machines.inject_fault(&machine, fault).await {
                        Ok(done) => done["done"].as_str().unwrap_or_default().to_owned(),
                        Err(status) => {
                            if wall::cause_of(fault).is_some() {
                                shown.screen.lock().wall.spared(&machine);
                            }
                            match status.http_code() {
                                404 => {
                                    format!("{machine} is not a node of a local `phalanx up` cluster: nothing was done")
                                }
                                _ => status.message,
                            }
                        }
                    };
                    shown.screen.lock().notice = notice;
                });
            }
            Effect::Ask(path) => {
                asking = JoinSet::new();
                if let Some(path) = path {
                    asking.spawn_local(probe::ask(shown.clone(), global.clone(), path));
                }
            }
            // The view handles these.
            Effect::Quit | Effect::Take(_) | Effect::Copy(_) => {}
        }
    }
    drop((feeding, asking));
    let drawn = drawing.await.map_err(CliError::new)?;
    drawn.map_err(|error| CliError::new(format!("cannot draw on the terminal: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chaos_commands_get_no_connection_flags() {
        let command = phalanx_cli_base::reach::known_to(clap::Command::new("phalanx"));
        let matches = command.try_get_matches_from(["phalanx", "--token=t"]).expect("valid flags");
        let global = Global { reach: Reach::of(&matches).expect("valid flags"), ..Global::default() };
        let words = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let command = done_by(&words, &global).expect("a call");
            command.get_args().map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(words("get pods"), "--token=t get pods");
        assert_eq!(words("chaos crash web-1"), "chaos crash web-1");
    }
}
