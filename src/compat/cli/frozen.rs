//! What a frozen argument type takes from the working one: help texts, and the defaults of later flags.
//!
//! It parses only its released flags. A later one would be dropped silently, or collide with a program's own flag.

use clap::builder::Resettable;
use clap::{Args, Command};

/// Lets a frozen type write `#[command(help_from = &definition::<Working>())]`.
pub trait HelpFrom {
    /// Copies the help texts of the command, its flags and its subcommands.
    fn help_from(self, working: &Command) -> Self;
}

impl HelpFrom for Command {
    fn help_from(self, working: &Command) -> Self {
        let examples = working.get_after_help().or(self.get_after_help()).cloned();

        self.about(Resettable::from(working.get_about().cloned()))
            .long_about(Resettable::from(working.get_long_about().cloned()))
            .after_help(Resettable::from(examples))
            .mut_args(|flag| match working.get_arguments().find(|other| other.get_id() == flag.get_id()) {
                Some(other) if flag.get_help().is_none() => flag.help(Resettable::from(other.get_help().cloned())),
                _ => flag,
            })
            .mut_subcommands(|command| match working.find_subcommand(command.get_name()) {
                Some(other) => command.help_from(other),
                None => command,
            })
    }
}

/// Returns a command with the flags of `T`.
pub fn definition<T: Args>() -> Command {
    T::augment_args(Command::new("phalanx"))
}

/// Returns `T` as it is without any flag.
pub fn defaults<T: Args>(subcommand: Option<&str>) -> T {
    let matches = definition::<T>().no_binary_name(true).try_get_matches_from(subcommand);
    matches.and_then(|matches| T::from_arg_matches(&matches)).expect("a released command gains no required flag")
}

/// Returns the working type with the listed fields of a frozen value, and defaults for all others.
macro_rules! convert {
    ($frozen:ident => $working:ty { $($field:ident),+ $(,)? }) => {{
        let mut working = super::frozen::defaults::<$working>(None);
        $(working.$field = $frozen.$field;)+
        working
    }};
}
pub(super) use convert;
