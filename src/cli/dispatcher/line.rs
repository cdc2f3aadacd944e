//! Parses the command line, including kubectl's forms for boolean flags: `--ignore-not-found=true`, `-A=true`, `-v=8`.
//!
//! The arguments go to clap unchanged. Only an argument that clap rejects is rewritten, so no second list of boolean
//! flags is needed. The settings in a node's `--config` file are appended as flags.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches};
use phalanx_cli_base::Output;
use phalanx_cli_base::reach::{self, Reach};
use phalanx_cli_cluster::config;

use super::commands::Cli;
use super::{compose_hint, help};

/// The verbosity level from which kubectl logs requests and responses.
const VERY_VERBOSE: u8 = 6;

/// kubectl flags that are accepted and ignored because they name the only behavior, by command (empty: any).
const IGNORED_FLAGS: [(&str, &str); 6] = [
    ("apply", "--openapi-patch=true"),
    ("apply", "--overwrite=true"),
    ("diff", "--concurrency=1"),
    ("get", "--server-print=true"),
    ("replace", "--wait=true"),
    ("", "--allow-missing-template-keys=true"),
];

/// Returns the command tree with all flags.
pub fn command() -> clap::Command {
    reach::known_to(Cli::command())
}

/// Parses a command line that starts with the program name.
///
/// # Errors
/// Returns clap's error, also for `--help` and `--version`.
pub fn parse(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
    loop {
        let error = match read(&words) {
            Ok(cli) => return Ok(cli),
            Err(error) => error,
        };
        // Each iteration removes one value, so the loop ends.
        match rewrite_flag(&error, &words) {
            Some((at, Some(switch))) => words[at] = switch.into(),
            Some((at, None)) => drop(words.remove(at)),
            None => {
                let follows_compose =
                    |verb: &&str| words.iter().take_while(|it| *it != *verb).any(|it| it == "compose");
                let verb = context(&error, ContextKind::InvalidSubcommand).filter(follows_compose);
                let hint = verb.map(compose_hint::error);
                return Err(hint.unwrap_or_else(|| with_groups(error, &words)));
            }
        }
    }
}

/// Renders a help text again, with the commands in groups. Other command lines do not pay for that.
fn with_groups(error: clap::Error, words: &[OsString]) -> clap::Error {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::grouped(command()).try_get_matches_from(words).err().unwrap_or(error)
        }
        _ => error,
    }
}

fn read(words: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = match words {
        #[cfg(feature = "demo")]
        [_, name] if name == "demo-server" => only_demo_server(),
        _ => command(),
    };
    let mut matches = command.try_get_matches_from_mut(words)?;
    let added = config::added_arguments(&matches);
    let added = added.map_err(|why| clap::Error::raw(ErrorKind::InvalidValue, format!("{why}\n")))?;
    if !added.is_empty() {
        matches = command.try_get_matches_from_mut(words.iter().cloned().chain(added.into_iter().map(Into::into)))?;
    }
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    cli.global.reach = Reach::of(&matches).map_err(|why| command.error(ErrorKind::ArgumentConflict, why))?;
    if let Some(template) = cli.global.reach.template() {
        cli.global.output = Some(Output::Template(template));
    }
    Ok(cli)
}

/// The part of the command tree that the demo's pods need. Building all of it would delay each failover.
#[cfg(feature = "demo")]
fn only_demo_server() -> clap::Command {
    use clap::Args;

    let server = phalanx_cli_demo::demo_server::DemoServerArgs::augment_args(clap::Command::new("demo-server"));
    phalanx_cli_base::Global::augment_args(clap::Command::new("phalanx")).subcommand(server)
}

fn context(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    }
}

/// Finds the argument that gives a boolean flag a value. Returns its index and its replacement (`None`: remove it).
fn rewrite_flag(error: &clap::Error, words: &[OsString]) -> Option<(usize, Option<String>)> {
    let switch = context(error, ContextKind::InvalidArg)?;
    match (error.kind(), switch) {
        (ErrorKind::TooManyValues, _) => {
            let value = context(error, ContextKind::InvalidValue)?;
            let word = OsString::from(format!("{switch}={value}"));
            let at = words.iter().position(|known| *known == word)?;
            Some((at, parse_bool(value)?.then(|| switch.to_owned())))
        }
        // After a short flag without a value, clap parses `=` as another short flag.
        (ErrorKind::UnknownArgument, "-=") => {
            let is_culprit = |at: &usize| {
                // Filter first: there may be thousands of arguments, and each check parses the line again.
                let word = words[*at].to_string_lossy();
                word.starts_with('-')
                    && word.contains('=')
                    && read(&words[..=*at]).is_err_and(|error| context(&error, ContextKind::InvalidArg) == Some("-="))
            };
            let at = (0..words.len()).find(is_culprit)?;
            let (letters, value) = words[at].to_str()?.strip_prefix('-')?.split_once('=')?;
            Some((at, short(letters, value)?))
        }
        (ErrorKind::UnknownArgument, "--v") => {
            let level = |word: &OsString| Some(word.to_str()?.strip_prefix("--v=")?.to_owned());
            let (at, level) = words.iter().enumerate().find_map(|(at, word)| Some((at, level(word)?)))?;
            Some((at, short("v", &level)?))
        }
        (ErrorKind::UnknownArgument, flag) => {
            let given = |word: &OsString| {
                let word = word.to_str()?;
                let (name, value) = word.split_once('=').unwrap_or((word, "true"));
                (name == flag).then(|| format!("{name}={value}"))
            };
            let (at, given) = words.iter().enumerate().find_map(|(at, word)| Some((at, given(word)?)))?;
            let follows = |command: &str| command.is_empty() || words[..at].iter().any(|word| word == command);
            IGNORED_FLAGS.iter().any(|(command, so)| *so == given && follows(command)).then_some((at, None))
        }
        _ => None,
    }
}

/// Parses a boolean as Go does.
fn parse_bool(value: &str) -> Option<bool> {
    match value.to_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// Rewrites `-LETTERS=VALUE`, whose last letter is a boolean flag. The levels of `-v` map to `-v` and `-vv`.
fn short(letters: &str, value: &str) -> Option<Option<String>> {
    let (before, last) = letters.split_at_checked(letters.len().checked_sub(1)?)?;
    let last = match (last, value.parse::<u8>()) {
        ("v", Ok(0)) => "",
        ("v", Ok(VERY_VERBOSE..)) => "vv",
        ("v", Ok(_)) => "v",
        _ if parse_bool(value)? => last,
        _ => "",
    };
    let rewritten = format!("{before}{last}");
    Some((!rewritten.is_empty()).then(|| format!("-{rewritten}")))
}

#[cfg(all(test, feature = "kubectl"))]
mod tests {
    use super::*;
    use crate::cli::commands::Command;

    fn read(line: &str) -> Result<Command, clap::Error> {
        parse(line.split(' ').map(OsString::from).collect()).map(|cli| cli.command)
    }

    #[test]
    fn connection_flags_work_on_every_verb_without_shadowing_its_own_flags() {
        command().debug_assert();
        let read = |text: &str| parse(text.split(' ').map(Into::into).collect());
        for text in [
            "phalanx -s h:1 get pods",
            "phalanx get pods -s=h:1",
            "phalanx -s x rollout status a -s h:1",
            "phalanx create token robot -s h:1",
            "phalanx set image deploy/web web=nginx -s h:1",
        ] {
            assert_eq!(read(text).expect(text).global.reach.words().collect::<Vec<_>>(), ["--server=h:1"], "{text}");
        }
        let own = read("phalanx --user k create rolebinding r --role r --user eve").expect("understood");
        assert_eq!(own.global.reach.words().collect::<Vec<_>>(), ["--user=k"]);
        for text in ["phalanx up --token x", "phalanx --server x up", "phalanx get pods --request-timeout soon"] {
            assert_eq!(read(text).expect_err(text).exit_code(), 2, "{text}");
        }
        let form = read("phalanx run a --image i --template {{.kind}}").expect("understood").global.output();
        assert!(matches!(form, Output::Template(_)));
        let listed = reach::options();
        assert!(listed.contains("-s, --server <URL>") && listed.contains("--context <NAME>"), "{listed}");
    }

    #[cfg(feature = "demo")]
    #[test]
    fn the_demo_server_is_parsed_as_by_the_whole_command_tree() {
        let parsed = |tree: clap::Command| {
            let matches = tree.try_get_matches_from(["phalanx", "demo-server"]).expect("understood");
            format!("{:?}", Cli::from_arg_matches(&matches).expect("complete"))
        };

        assert_eq!(parsed(only_demo_server()), parsed(command()));
    }

    #[test]
    fn a_compose_command_names_its_equivalent() {
        for (line, advice) in [("phalanx compose up -d", "apply"), ("phalanx compose down", "delete")] {
            let error = read(line).expect_err("no command");
            assert!(
                error.exit_code() == 2 && error.to_string().contains(&format!("`phalanx {advice} -f .`")),
                "{error}"
            );
        }
    }

    #[test]
    fn a_boolean_flag_accepts_an_explicit_value() {
        let line = "phalanx delete pod a --ignore-not-found=true --all-namespaces=False --force=false --wait=false";
        let Ok(Command::Delete(args)) = read(line) else { panic!("not understood") };
        assert!(args.ignore_not_found && !args.all_namespaces && !args.force && !args.wait);
        for line in ["phalanx delete pod a --force=maybe", "phalanx get pods --nope=true"] {
            assert_eq!(read(line).expect_err("refused").exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn a_short_boolean_flag_accepts_an_explicit_value() {
        let Ok(Command::Get(args)) = read("phalanx get pods -n=1 -Aw=false -l=a=1 --no-headers=true") else {
            panic!("not understood")
        };
        assert!(args.all_namespaces && !args.watch && args.no_headers);
        assert_eq!(args.selector, "a=1");
        for (flag, level) in [("-v=0", 0), ("-v=3", 1), ("-v=8", 2), ("--v=6", 2), ("-vv", 2)] {
            let words = ["phalanx", "get", "pods", flag].map(OsString::from);
            assert_eq!(parse(words.into()).expect(flag).global.verbose, level, "{flag}");
        }
        for line in ["phalanx get pods -A=maybe", "phalanx get pods -Z=true", "phalanx get pods --v=loud"] {
            assert_eq!(read(line).expect_err("refused").exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn compatibility_flags_accept_only_their_default_value() {
        for (line, is_understood) in [
            ("phalanx apply -f a --overwrite --openapi-patch=true", true),
            ("phalanx get pods --server-print=true -o name --allow-missing-template-keys", true),
            ("phalanx replace -f a --wait", true),
            ("phalanx apply -f a --overwrite=false", false),
            ("phalanx get pods --overwrite", false),
            ("phalanx diff -f a --concurrency=5", false),
        ] {
            assert_eq!(read(line).is_ok(), is_understood, "{line}");
        }
    }

    #[test]
    fn arguments_after_a_double_dash_are_passed_through() {
        let Ok(Command::Run(args)) = read("phalanx run a --image i --command=true -- x --command=true") else {
            panic!("not understood")
        };
        assert!(args.command);
        assert_eq!(args.arguments, ["x", "--command=true"]);
    }
}
