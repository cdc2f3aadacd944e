//! Keeps a container that must not restart from running again after a power failure.
//!
//! The state of a run is not flushed, so a reboot may erase all traces of it. Such a container therefore has a durable
//! record of its latest start.
use std::path::{Path, PathBuf};

use phalanx_runtime::SIGKILL_EXIT_CODE;
use phalanx_runtime::blocking::blocking;
use phalanx_sys::boot_id;
use serde::{Deserialize, Serialize};

use super::{Follows, Slot};

#[derive(Serialize, Deserialize)]
struct Start {
    boot: String,
    attempt: u32,
}

impl Slot {
    /// Whether this run was started in an earlier boot. Within one boot, the runtime knows that.
    pub(super) async fn ran_before_reboot(&self, attempt: u32) -> bool {
        let Some(file) = self.start_file() else { return false };
        blocking(move || load(&file).is_some_and(|start| start.attempt >= attempt && start.boot != boot_id())).await
    }

    /// Records that a run is about to start.
    pub(super) async fn record_start(&self, attempt: u32) {
        let Some(file) = self.start_file() else { return };

        // Pods also run on a full disk.
        if let Err(error) = blocking(move || save(&file, &Start { boot: boot_id(), attempt })).await {
            tracing::warn!(pod = self.uid(), %error, "cannot record a start; a power failure may repeat it");
        }
    }

    /// `None` for a container that would restart anyway.
    fn start_file(&self) -> Option<PathBuf> {
        let runs_once = self.restarts.after(SIGKILL_EXIT_CODE) == Follows::Nothing;
        runs_once.then(|| self.agent.layout.pod_containers(self.uid()).join(format!("{}.start.json", self.name())))
    }
}

fn load(file: &Path) -> Option<Start> {
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

fn save(file: &Path, start: &Start) -> std::io::Result<()> {
    // The pod's directory may be new too. Its entry is flushed at the same time as the file.
    file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let flush_entry = || file.ancestors().nth(2).map_or(Ok(()), phalanx_sys::files::sync_directory);

    std::thread::scope(|scope| {
        let flushing = std::thread::Builder::new().spawn_scoped(scope, flush_entry);
        crate::disk::replace(file, &serde_json::to_vec(start)?, true)?;
        flushing.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(flush_entry)
    })
}
