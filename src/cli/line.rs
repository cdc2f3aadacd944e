//! The command line as people write it for kubectl, where a switch may be told its value: `--ignore-not-found=true`, `-A=true`, `-v=8`.
//!
//! Pure. What a switch is stands in the commands alone: a line is read as it is, and only what clap cannot read is looked at here.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches};

use super::reach::{self, Reach};
use super::{Cli, Output};

/// From this level on kubectl says what goes to the server and back.
const VERY_VERBOSE: u8 = 6;

/// What kubectl's flags may say that is so anyway, each behind its command; the last is behind many.
const SO_ANYWAY: [(&str, &str); 6] = [
    ("apply", "--openapi-patch=true"),
    ("apply", "--overwrite=true"),
    ("diff", "--concurrency=1"),
    ("get", "--server-print=true"),
    ("replace", "--wait=true"),
    ("", "--allow-missing-template-keys=true"),
];

/// All commands with all their flags.
pub fn command() -> clap::Command {
    reach::known_to(Cli::command())
}

/// Reads a command line, the program's name first.
///
/// # Errors
/// Clap's, which help and version are, too.
pub fn parse(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
    loop {
        let error = match read(&words) {
            Ok(cli) => return Ok(cli),
            Err(error) => error,
        };
        // Each turn takes one value away, so there are no more of them than words.
        match told(&error, &words) {
            Some((at, Some(switch))) => words[at] = switch.into(),
            Some((at, None)) => drop(words.remove(at)),
            None => return Err(error),
        }
    }
}

fn read(words: &[OsString]) -> Result<Cli, clap::Error> {
    let mut command = command();
    let matches = command.try_get_matches_from_mut(words)?;
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    cli.global.reach = Reach::of(&matches).map_err(|why| command.error(ErrorKind::ArgumentConflict, why))?;
    if let Some(template) = cli.global.reach.template() {
        cli.global.output = Some(Output::Template(template));
    }
    Ok(cli)
}

fn context(error: &clap::Error, kind: ContextKind) -> Option<&str> {
    match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    }
}

/// Which word tells a switch its value, and what means the same: the switch alone, or nothing.
fn told(error: &clap::Error, words: &[OsString]) -> Option<(usize, Option<String>)> {
    let switch = context(error, ContextKind::InvalidArg)?;
    match (error.kind(), switch) {
        (ErrorKind::TooManyValues, _) => {
            let value = context(error, ContextKind::InvalidValue)?;
            let word = OsString::from(format!("{switch}={value}"));
            let at = words.iter().position(|known| *known == word)?;
            Some((at, is_on(value)?.then(|| switch.to_owned())))
        }
        // Behind a letter that takes no value, clap takes the equals sign for another one.
        (ErrorKind::UnknownArgument, "-=") => {
            let is_it = |at: &usize| {
                // There may be thousands of words, and each look costs as much as reading the line.
                let word = words[*at].to_string_lossy();
                word.starts_with('-')
                    && word.contains('=')
                    && read(&words[..=*at]).is_err_and(|error| context(&error, ContextKind::InvalidArg) == Some("-="))
            };
            let at = (0..words.len()).find(is_it)?;
            let (letters, value) = words[at].to_str()?.strip_prefix('-')?.split_once('=')?;
            Some((at, short(letters, value)?))
        }
        (ErrorKind::UnknownArgument, "--v") => {
            let level = |word: &OsString| Some(word.to_str()?.strip_prefix("--v=")?.to_owned());
            let (at, level) = words.iter().enumerate().find_map(|(at, word)| Some((at, level(word)?)))?;
            Some((at, short("v", &level)?))
        }
        (ErrorKind::UnknownArgument, flag) => {
            let said = |word: &OsString| {
                let word = word.to_str()?;
                let (name, value) = word.split_once('=').unwrap_or((word, "true"));
                (name == flag).then(|| format!("{name}={value}"))
            };
            let (at, said) = words.iter().enumerate().find_map(|(at, word)| Some((at, said(word)?)))?;
            let is_behind = |command: &str| command.is_empty() || words[..at].iter().any(|word| word == command);
            SO_ANYWAY.iter().any(|(command, so)| *so == said && is_behind(command)).then_some((at, None))
        }
        _ => None,
    }
}

/// Go's words for it.
fn is_on(value: &str) -> Option<bool> {
    match value.to_lowercase().as_str() {
        "true" | "t" | "1" => Some(true),
        "false" | "f" | "0" => Some(false),
        _ => None,
    }
}

/// What `-LETTERS=VALUE` means, where the last letter is that of a switch: these letters, or nothing. `-v` has levels, of which we know two.
fn short(letters: &str, value: &str) -> Option<Option<String>> {
    let (before, last) = letters.split_at_checked(letters.len().checked_sub(1)?)?;
    let last = match (last, value.parse::<u8>()) {
        ("v", Ok(0)) => "",
        ("v", Ok(VERY_VERBOSE..)) => "vv",
        ("v", Ok(_)) => "v",
        _ if is_on(value)? => last,
        _ => "",
    };
    let meant = format!("{before}{last}");
    Some((!meant.is_empty()).then(|| format!("-{meant}")))
}

#[cfg(all(test, feature = "kubectl"))]
mod tests {
    use super::*;
    use crate::cli::Command;

    fn read(line: &str) -> Result<Command, clap::Error> {
        parse(line.split(' ').map(OsString::from).collect()).map(|cli| cli.command)
    }

    #[test]
    fn every_verb_takes_them_and_those_that_have_such_a_flag_keep_their_own() {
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

    #[test]
    fn a_switch_may_be_told_its_value() {
        let line = "phalanx delete pod a --ignore-not-found=true --all-namespaces=False --force=false --wait=false";
        let Ok(Command::Delete(args)) = read(line) else { panic!("not understood") };
        assert!(args.ignore_not_found && !args.all_namespaces && !args.force && !args.wait);
        for line in ["phalanx delete pod a --force=maybe", "phalanx get pods --nope=true"] {
            assert_eq!(read(line).expect_err("refused").exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn so_may_one_that_is_a_letter() {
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
    fn a_flag_may_say_what_is_so_anyway_and_nothing_else() {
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
    fn what_stands_behind_two_dashes_is_not_ours() {
        let Ok(Command::Run(args)) = read("phalanx run a --image i --command=true -- x --command=true") else {
            panic!("not understood")
        };
        assert!(args.command);
        assert_eq!(args.arguments, ["x", "--command=true"]);
    }
}
