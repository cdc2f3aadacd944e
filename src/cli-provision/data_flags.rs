//! The flags `--restore` and `--move-volumes-to`. They are not in [`ApplyOptions`](crate::ApplyOptions), because programs
//! construct that struct, and `plan` takes them too.

use clap::{ArgMatches, Args, Command, FromArgMatches};

/// The flags of `phalanx cluster plan` and `apply` that restore or move data.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
#[command(about = None, long_about = None)]
pub struct DataFlags {
    /// Restore the cluster on fresh machines, from a name at the destination of backup.yaml, s3://BUCKET/KEY or a local
    /// file [default: the latest backup]
    #[arg(long, value_name = "BACKUP")]
    pub(crate) restore: Option<Option<String>>,
    /// Move the local volumes of the hosts that are removed to this node
    #[arg(long, value_name = "NODE")]
    pub(crate) move_volumes_to: Option<String>,
}

impl DataFlags {
    /// Adds the flags to the subcommands of `phalanx cluster`.
    pub fn add_to(cluster: Command) -> Command {
        let flags = Self::augment_args(Command::new("flags"));
        cluster.mut_subcommands(|command| command.args(flags.get_arguments().cloned()))
    }

    /// Reads the flags from the matches of `phalanx cluster`. Returns `None` if none was given.
    pub fn of(cluster: &ArgMatches) -> Option<Self> {
        let (_, matches) = cluster.subcommand()?;
        Self::from_arg_matches(matches).ok().filter(|flags| *flags != Self::default())
    }
}
