//! Keeps a container that must not restart from running again after a power failure.
//!
//! The state of a run is not flushed, so a reboot may erase all traces of it. Such a container therefore has a durable
//! record of its latest start.
use std::path::Path;

use phalanx_runtime::SIGKILL_EXIT_CODE;
use phalanx_runtime::blocking::blocking;
use serde::{Deserialize, Serialize};

use super::{Follows, Slot};

#[derive(Serialize, Deserialize)]
struct Start {
    boot: String,
    attempt: u32,
}

impl Slot {
    /// Records that a run is about to start. Returns false if it has already started before a reboot.
    pub(super) async fn claim_run(&self, attempt: u32) -> bool {
        if self.restarts.after(SIGKILL_EXIT_CODE) != Follows::Nothing {
            return true;
        }

        let file = self.agent.layout.pod_containers(self.uid()).join(format!("{}.start.json", self.name()));
        blocking(move || claim(&file, &Start { boot: phalanx_sys::boot_id(), attempt })).await
    }
}

fn claim(file: &Path, start: &Start) -> bool {
    let latest: Option<Start> = std::fs::read(file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    if let Some(latest) = latest.filter(|latest| latest.attempt >= start.attempt) {
        // Within one boot, the runtime knows whether the run has started.
        return latest.boot == start.boot;
    }

    // Pods also run on a full disk.
    if let Err(error) = save(file, start) {
        tracing::warn!(file = %file.display(), %error, "cannot record a start; a power failure may repeat it");
    }
    true
}

fn save(file: &Path, start: &Start) -> std::io::Result<()> {
    crate::disk::replace(file, &serde_json::to_vec(start)?, true)?;
    // The pod's directory may be new too.
    file.ancestors().nth(2).map_or(Ok(()), phalanx_sys::files::sync_directory)
}
