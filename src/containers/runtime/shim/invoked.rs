//! Dispatches the subcommands with which this binary starts itself as a shim or another runtime helper.
//!
//! For any other invocation, the only cost is a check of the arguments and the environment.
use std::path::Path;
use std::process::ExitCode;

use phalanx_sys::{open_files, priority};
use rustix::process::getpid;

use super::files::SHIM_ERROR_FILE;
use crate::process::{exec, shim};
use crate::{added, signal};

/// Runs a shim and does not return if this process was started as one. A program that embeds Phalanx with the `process`
/// or `oci` runtime must call this first in `main`, before it starts any thread.
pub fn run_shim_if_invoked() {
    open_files::restore();
    #[cfg(feature = "containers")]
    crate::oci::leave_own_profile();
    let added = added::runtime();
    if let Some(runtime) = added {
        runtime.run_if_called();
    }
    let mut args = std::env::args_os().skip(1);
    let Some(first) = args.next() else { return };
    if first == shim::SHIM_COMMAND {
        priority::give_up(getpid());
        signal::hear_all();
        let code = shim::shim_main(args);
        std::process::exit(if code == ExitCode::SUCCESS { 0 } else { 1 });
    }
    if first == exec::EXEC_COMMAND {
        priority::give_up(getpid());
        signal::hear_all();
        std::process::exit(exec::exec_main(args));
    }
    if let Some(runtime) = added {
        runtime.run_if_invoked(&first, &mut args);
    }
    #[cfg(feature = "containers")]
    phalanx_rootless::run_if_invoked(&first, &mut args);
    #[cfg(feature = "containers")]
    crate::oci::run_if_invoked(&first, args);
}

/// Whether this process was started as a container's shim, but its `main` did not call [`run_shim_if_invoked`].
#[doc(hidden)]
pub fn has_missed_call() -> bool {
    let mut args = std::env::args_os().skip(1);
    // The program may have its own subcommand with this name.
    args.next().is_some_and(|first| first == shim::SHIM_COMMAND)
        && args.next().is_some_and(|dir| Path::new(&dir).join(SHIM_ERROR_FILE).exists())
}
