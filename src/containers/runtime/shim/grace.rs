//! What a shim does when it gets SIGTERM, as at the end of a machine's shutdown: it passes the stop signal on, and kills
//! the container only after its pod's grace period.
use std::path::Path;
use std::time::Instant;

use super::files::read_json;
use crate::signal::SIGTERM;
use crate::{ContainerSpec, DEFAULT_GRACE_S, ExitStatus, GRACE_FILE};

/// The poll interval while a container stops.
pub(crate) const POLL_MS: u16 = 20;

pub(crate) fn stop_signal(spec: &ContainerSpec) -> i32 {
    spec.stop_signal.unwrap_or(SIGTERM)
}

/// Returns when to kill the container in `dir`, which gets its stop signal now.
pub(crate) fn deadline(dir: &Path) -> Instant {
    let grace_s = read_json(&dir.join(GRACE_FILE)).ok().flatten().unwrap_or(DEFAULT_GRACE_S);
    Instant::now() + phalanx_sys::seconds(grace_s)
}

/// Returns the exit of a container that its shim has stopped. It must not pass for success, or its Job would complete.
pub(crate) fn interrupted(exit: ExitStatus) -> ExitStatus {
    match exit.code {
        0 => {
            ExitStatus::signalled(SIGTERM).because("Terminated", "its shim was stopped, as when the machine shuts down")
        }
        _ => exit,
    }
}
