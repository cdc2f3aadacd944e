//! `phalanx authority`: another authority for the cluster at once, and another key for tokens of service accounts, when somebody may have the keys
//! that it has.
//!
//! A server takes one step after the other, see `cluster::replacement` and `cluster::token_key`; this asks for them, and says who holds them up. Must
//! never leave out a node that is lost unless it is told to.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global};
use phalanx_cluster::admin::{self, AdminError, AdminRequest};
use phalanx_cluster::layout::NodeDir;
use serde_json::Value;

use crate::token::servers;

/// Between two looks at who is not ready yet.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// For how long tokens of the key before count if nobody says otherwise: a day to make those anew that people and other machines have.
const KEEP_HOURS: u32 = 24;
/// A year: whoever wants more has no use for another key.
const KEEP_HOURS_MAX: i64 = 8_760;
/// For whoever believes that it is done, or that nothing has changed.
const UNFINISHED: &str =
    "What is to be replaced may still count: repeat the command where a server runs, until it says that it is done";

/// Gives the cluster another authority, which signs its certificates, or another key for tokens.
#[derive(Args, Clone, Debug)]
pub struct AuthorityArgs {
    /// What to do
    #[command(subcommand)]
    pub command: AuthorityCommand,
}

/// What to do with the authority.
#[derive(Subcommand, Clone, Debug)]
pub enum AuthorityCommand {
    /// Makes another authority and another key for tokens now, and ends the trust in the old ones, which every server has on its disk. Run it where a
    /// server runs
    #[command(
        after_help = "Remove the stolen server first. Then all nodes get new certificates while they run, and once they have them, the old authority \
counts no more. Until the command has ended, both count: repeat one that was interrupted.

What was made by the old authority is of no use after that: copies of kubeconfigs, certificates of users, join tokens, tokens of service accounts. \
Pods get new ones. Programs in them that talk to the API may have to be started again. docs/operations.md says what else a thief has.

Examples:
  phalanx node remove n3 --force       n3 was stolen
  phalanx authority replace            the other nodes run
  phalanx authority replace --force    also if some are lost: they stay out until they join anew"
    )]
    Replace {
        /// Go on without nodes that are lost
        #[arg(long)]
        force: bool,
        /// Seconds to wait for nodes that are not ready; with --force it goes on after that, without those that are lost
        #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
        wait: u64,
    },
    /// Makes another key now that signs the tokens of service accounts. Run it where a server runs
    #[command(
        after_help = "Pods, and Secrets with tokens, get new ones within seconds. All others count for a day more, or for as long as --keep says: \
make new ones until then. If somebody may have the key, --now ends all of them at once, and whatever is open by them; `phalanx authority replace` does \
that, too.

Examples:
  phalanx authority replace-token-key              tokens of before count for a day
  phalanx authority replace-token-key --keep 720   for a month
  phalanx authority replace-token-key --now        not any more"
    )]
    ReplaceTokenKey {
        /// Hours for which tokens of before still count
        #[arg(long, value_name = "HOURS", default_value_t = KEEP_HOURS,
            value_parser = clap::value_parser!(u32).range(1..=KEEP_HOURS_MAX))]
        keep: u32,
        /// End them now, also those that still count after earlier changes
        #[arg(long, conflicts_with = "keep")]
        now: bool,
        /// Go on without nodes that are lost
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub async fn run(args: AuthorityArgs, global: &Global) -> Result<(), CliError> {
    let servers = servers(global)?;
    let mut interrupts = Interrupts::listen()?;
    unless(interrupts.next_exit_code(), carry_out(args.command, servers, global)).await
}

async fn carry_out(command: AuthorityCommand, servers: Vec<NodeDir>, global: &Global) -> Result<(), CliError> {
    match command {
        AuthorityCommand::Replace { force, wait } => replace(servers, force, Duration::from_secs(wait), global).await,
        AuthorityCommand::ReplaceTokenKey { keep, now, force } => {
            let keep_s = if now { 0 } else { keep * 3_600 };
            let done = replace_token_key(servers, keep_s, force).await;
            let done = done.map_err(|why| CliError::new(broken_off(&why, true)))?;
            if global.json() { print(&format!("{done}\n")) } else { println(&token_outcome(&done)) }
        }
    }
}

/// Does it, or says what is left to do when somebody interrupts it, and ends with that exit code.
async fn unless(
    interrupted: impl Future<Output = u8>,
    work: impl Future<Output = Result<(), CliError>>,
) -> Result<(), CliError> {
    tokio::select! {
        done = work => done,
        code = interrupted => Err(CliError::Interrupted(format!("interrupted. {UNFINISHED}"), code)),
    }
}

/// Why a call failed, and what is left to do. Only the first one may have changed nothing, if it was refused or nobody was there.
fn broken_off(why: &AdminError, is_first: bool) -> String {
    match (is_first, why) {
        (true, AdminError::Refused(_) | AdminError::NotRunning { .. }) => why.to_string(),
        _ => format!("{why}. {UNFINISHED}"),
    }
}

async fn replace_token_key(servers: Vec<NodeDir>, keep_s: u32, without_lost: bool) -> Result<Value, AdminError> {
    let _progress = Progress::start("Replacing the key for tokens of service accounts");
    let request = AdminRequest::ReplaceTokenKey { keep_s, without_lost };
    admin::call_any(servers, &request).await
}

async fn replace(servers: Vec<NodeDir>, force: bool, wait: Duration, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Replacing the authority");
    let (mut stage, mut since, mut without_lost) = (Value::Null, Instant::now(), false);
    let mut done = loop {
        let (anew, is_late) = (stage.is_null(), since.elapsed() >= wait);
        without_lost |= force && is_late;
        let request = AdminRequest::ReplaceAuthority { anew, without_lost: without_lost || (force && anew) };
        let told = admin::call_any(servers.clone(), &request).await;
        let told = told.map_err(|why| CliError::new(broken_off(&why, anew)))?;
        if told["done"] == true {
            break told;
        }
        let (waits, is_new) = (waits(&told), told["stage"] != stage);
        if is_new {
            (stage, since) = (told["stage"].clone(), Instant::now());
        }
        // Without one somebody else was faster, and it has not begun.
        let Some(text) = stage.as_str() else { continue };
        if waits.is_empty() {
            progress.set(text);
            continue;
        }
        progress.set(format!("{text}; {waits}"));
        if let Some(why) = given_up(&told, &waits, is_late && !is_new) {
            return Err(CliError::new(why));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    };
    drop(progress);
    // A server of an earlier version leaves that to the command.
    let tokens = match done["tokenKey"].take() {
        Value::Null => replace_token_key(servers, 0, force).await,
        replaced => Ok(replaced),
    };
    done["tokenKey"] = tokens.as_ref().cloned().unwrap_or_default();
    let said = if global.json() { print(&format!("{done}\n")) } else { println(&outcome(&done)) };
    said?;
    tokens.map(drop).map_err(|why| {
        CliError::new(format!(
            "the authority was replaced, but not the key for tokens of service accounts: {why}. Do that, too, with `phalanx authority replace-token-key --now`"
        ))
    })
}

/// What there is to do after a change of the key for tokens.
fn token_outcome(done: &Value) -> String {
    let mut text = match done["until"].as_str() {
        Some(until) => format!(
            "Tokens of service accounts have another key. Pods and Secrets get new ones within seconds; make others anew: those of the key before count until {until}"
        ),
        None => "Tokens of service accounts have another key, and those of before count no more. Pods and Secrets get new ones within seconds; make others anew, and start programs in pods again that go on with an old one".to_owned(),
    };
    let behind = reasons(&done["behind"]);
    if !behind.is_empty() {
        text += &format!("\nNot yet heard of it, as far as is known: {behind}");
    }
    let lost = names(done, "lost");
    if !lost.is_empty() {
        text += &format!("\nLost, and to hear of it when they are back: {lost}");
    }
    text
}

/// Who is not ready, and why.
fn waits(told: &Value) -> String {
    reasons(&told["waits"])
}

fn reasons(of: &Value) -> String {
    let of = of.as_object().into_iter().flatten();
    of.map(|(node, why)| format!("{node}: {}", why.as_str().unwrap_or_default())).collect::<Vec<_>>().join("; ")
}

fn names(told: &Value, list: &str) -> String {
    let names = told[list].as_array().into_iter().flatten().filter_map(Value::as_str);
    names.collect::<Vec<_>>().join(", ")
}

/// Why there is no sense in waiting longer, if there is none.
fn given_up(told: &Value, waits: &str, is_late: bool) -> Option<String> {
    let earlier = names(told, "earlier");
    if !earlier.is_empty() {
        return Some(format!(
            "{earlier}: of an earlier version, which cannot be asked for this. The cluster knows the new authority, and trusts the old one for two more years, as at any change; the key for tokens of service accounts is still the old one. To end that at once, upgrade, and repeat the command"
        ));
    }
    is_late.then(|| {
        format!(
            "not done, and the old authority, or the old key for tokens, still counts: {waits}. Start what is lost again, or remove it with `phalanx node remove`, and repeat the command; --force goes on without lost nodes"
        )
    })
}

/// What there is to do now.
fn outcome(done: &Value) -> String {
    let mut text = "The cluster has another authority, and the old one counts no more. What is to be done now:
- copy the kubeconfig from a server again, wherever you have a copy
- make new join tokens, and new certificates for users who had some
- start programs in pods again that talk to the API and do not find it: `phalanx rollout restart`
- make a new backup: an old one would bring the old authority back
- see docs/operations.md for what else was on the disk: Secrets"
        .to_owned();
    if done["tokenKey"].is_object() {
        text += "\n- make tokens of service accounts anew that are used outside of pods: those of before count no more";
    }
    let behind = reasons(&done["tokenKey"]["behind"]);
    if !behind.is_empty() {
        text += &format!("\n- look after who may not have heard yet that old tokens count no more: {behind}");
    }
    let lost = names(done, "lost");
    if !lost.is_empty() {
        text += &format!(
            "\n- {lost}: left out. Remove each with `phalanx node remove`, and have it join with a new token and an empty directory"
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn people_are_told_who_holds_it_up_and_what_is_left_to_do() {
        let told = json!({"waits": {"n2": "it is lost", "w1": "no"}, "earlier": [], "lost": ["n2"]});
        let held_up = waits(&told);
        assert_eq!(held_up, "n2: it is lost; w1: no");
        assert_eq!(given_up(&told, &held_up, false), None, "there is time");
        let late = given_up(&told, &held_up, true).expect("no more time");
        assert!(late.starts_with("not done, ") && late.contains(" still counts: n2: it is lost; w1: no. "), "{late}");
        let earlier = json!({"waits": {"n3": "why"}, "earlier": ["n3"], "lost": []});
        let earlier = given_up(&earlier, "", false).expect("waiting does not help");
        assert!(earlier.starts_with("n3: of an earlier version") && earlier.contains("two more years"), "{earlier}");
        assert!(outcome(&told).contains("\n- n2: left out. ") && !outcome(&json!({"lost": []})).contains("left out"));
        let done = |behind: Value| outcome(&json!({"lost": [], "tokenKey": {"until": null, "behind": behind}}));
        assert!(done(json!({})).contains("\n- make tokens of service accounts anew "), "{}", done(json!({})));
        assert!(done(json!({"n3": "late"})).ends_with("count no more: n3: late"));
    }

    #[tokio::test]
    async fn who_breaks_it_off_hears_that_it_is_not_done() {
        let interrupted = unless(std::future::ready(130), std::future::pending()).await;
        assert!(matches!(interrupted, Err(CliError::Interrupted(_, 130))), "{interrupted:?}");
        assert!(unless(std::future::pending(), std::future::ready(Ok(()))).await.is_ok());

        let ended = || AdminError::NotRunning { dir: "n1".into() };
        let hung_up = AdminError::NoAnswer { dir: "n1".into(), why: "it hung up".into() };
        let is_told = |why: &AdminError, is_first: bool| broken_off(why, is_first).ends_with(UNFINISHED);
        assert!(is_told(&ended(), false) && is_told(&hung_up, false) && is_told(&hung_up, true));
        assert!(!is_told(&ended(), true) && !is_told(&AdminError::Refused("n3: lost".into()), true));
    }

    #[test]
    fn people_are_told_how_long_old_tokens_count() {
        let until = token_outcome(&json!({"until": "2030-01-02T00:00:00Z", "behind": {}, "lost": []}));
        assert!(until.ends_with("those of the key before count until 2030-01-02T00:00:00Z"), "{until}");
        let now = token_outcome(&json!({"until": null, "behind": {"n3": "late"}, "lost": []}));
        assert!(
            now.contains("those of before count no more")
                && now.ends_with("\nNot yet heard of it, as far as is known: n3: late")
        );
        let forced = token_outcome(&json!({"until": null, "behind": {}, "lost": ["n4", "n5"]}));
        assert!(forced.ends_with("\nLost, and to hear of it when they are back: n4, n5"), "{forced}");
    }
}
