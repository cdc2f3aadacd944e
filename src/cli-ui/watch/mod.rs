//! `phalanx watch`: the wall of the console in a terminal, and tables of everything, with the keys of k9s.
//!
//! ```text
//!   keys ──▶ view ──▶ core (what is on the screen) ──▶ wishes ──▶ here ──▶ feed ──▶ core
//! ```
//! What a key asks for is done by this program's own commands, so it can do what they can, and no more.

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

use self::core::{Screen, Wish};
use self::feed::Shown;
use self::page::Source;
use crate::console::machines::Machines;

/// Wishes that wait; keys wait when it is full.
const WISHES_QUEUE: usize = 64;

/// Shows machines, pods and all else in the terminal, live.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx watch                 the wall: machines, their pods, and a stopwatch when one dies
  phalanx watch pods -n shop    a table; Enter, d, y, l, s and others do what they do in k9s

? shows all keys.")]
pub struct WatchArgs {
    /// Type of objects to begin with, or any line that `:` takes [default: the wall]
    #[arg(value_name = "TYPE")]
    pub resource: Option<String>,
}

/// Runs the command.
pub async fn run(args: WatchArgs, global: &Global) -> Result<(), CliError> {
    if !(draws(&io::stdout()) && io::stdin().is_terminal()) {
        return Err(CliError::new("watch draws on a terminal; `phalanx get pods -w` prints lines"));
    }
    // One thread suffices for what people can read.
    LocalSet::new().run_until(show(args, global)).await
}

/// The call that does what a wish says. `chaos` finds the cluster in a directory, and takes no flags of the way to a server.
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
    let (wishes, mut wished) = mpsc::channel(WISHES_QUEUE);
    for wish in first {
        // There is room for the first.
        let _ = wishes.send(wish).await;
    }
    let drawing = {
        let (shown, global) = (shown.clone(), global.clone());
        tokio::task::spawn_blocking(move || {
            view::run(&shown.screen, shown.begun, &wishes, |words| call(words, &global))
        })
    };
    // Only the page on top is filled: what follows another ends with it.
    let mut feeding = JoinSet::new();
    let mut doing = JoinSet::new();
    // One Service at a time.
    let mut asking = JoinSet::new();
    while let Some(wish) = wished.recv().await {
        let words: &[String] = match &wish {
            Wish::Feed(Source::Text(words)) | Wish::Do(words) => words,
            _ => &[],
        };
        let mut call = match done_by(words, global) {
            Ok(call) => call,
            Err(error) => {
                shown.screen.lock().said = error.to_string();
                continue;
            }
        };
        match wish {
            Wish::Feed(source) => {
                feeding = JoinSet::new();
                feeding.spawn_local(feed::page(shown.clone(), global.clone(), source, call));
            }
            Wish::Do(_) => {
                let shown = shown.clone();
                doing.spawn_blocking(move || {
                    let said = match call.stdin(Stdio::null()).output() {
                        Ok(output) => [output.stdout, output.stderr].concat(),
                        Err(error) => error.to_string().into_bytes(),
                    };
                    shown.screen.lock().said = String::from_utf8_lossy(&said).trim().replace('\n', "; ");
                });
            }
            Wish::Harm { machine, fault } => {
                let (machines, shown) = (machines.clone(), shown.clone());
                doing.spawn_local(async move {
                    let said = match machines.harm(&machine, fault).await {
                        Ok(done) => done["done"].as_str().unwrap_or_default().to_owned(),
                        Err(status) => {
                            if fault == "kill" {
                                shown.screen.lock().wall.spared(&machine);
                            }
                            match status.http_code() {
                                404 => format!("{machine} is not a machine of `phalanx up` here: nothing was done"),
                                _ => status.message,
                            }
                        }
                    };
                    shown.screen.lock().said = said;
                });
            }
            Wish::Ask(path) => {
                asking = JoinSet::new();
                if let Some(path) = path {
                    asking.spawn_local(probe::ask(shown.clone(), global.clone(), path));
                }
            }
            // Those are for who draws.
            Wish::Quit | Wish::Take(_) | Wish::Copy(_) => {}
        }
    }
    drop((feeding, asking));
    let drawn = drawing.await.map_err(CliError::new)?;
    drawn.map_err(|error| CliError::new(format!("the terminal could not be drawn on: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_harm_is_told_nothing_of_the_way_to_a_server() {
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
