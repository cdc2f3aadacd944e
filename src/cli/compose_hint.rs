//! Answers `phalanx compose VERB` with the command that does the job.

use std::ffi::OsString;

use clap::error::ErrorKind;

const COMMANDS: [(&str, &str); 7] = [
    ("up", "apply -f ."),
    ("down", "delete -f ."),
    ("ps", "get pods"),
    ("logs", "logs deployment/SERVICE"),
    ("exec", "exec deployment/SERVICE -- COMMAND"),
    ("restart", "rollout restart deployment/SERVICE"),
    ("config", "convert -f ."),
];

/// Returns the usage error for a command line with the unknown command `compose`.
pub fn error(words: &[OsString]) -> clap::Error {
    let known = words.iter().find_map(|word| COMMANDS.into_iter().find(|(verb, _)| word == verb));
    let (verb, command) = known.unwrap_or(COMMANDS[0]);
    let text = format!("the usual commands read Compose files: instead of 'compose {verb}', run `phalanx {command}`\n");
    clap::Error::raw(ErrorKind::InvalidSubcommand, text)
}
