//! Tracks whether a pod has a new sandbox in which its init containers have yet to run.
//!
//! A file records that before the sandbox is created, so that the next agent knows it too. It need not be flushed: after
//! a power failure, the sandbox is new again.
use std::path::PathBuf;

use parking_lot::Mutex;
use phalanx_runtime::blocking::blocking;
use phalanx_runtime::{Runtime, RuntimeError, Sandbox, SandboxSpec};

pub(super) struct Renewal {
    file: PathBuf,
    stage: Mutex<Stage>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    None,
    /// The Pod actor has to restart all containers.
    Due,
    /// It has reset them. The file stays until one starts, because their statuses are saved by then.
    Seen,
}

impl Renewal {
    pub fn new(file: PathBuf) -> Self {
        Self { file, stage: Mutex::new(Stage::None) }
    }

    pub fn is_due(&self) -> bool {
        *self.stage.lock() == Stage::Due
    }

    pub fn seen(&self) {
        *self.stage.lock() = Stage::Seen;
    }

    /// Records that nothing keeps a container from starting any more.
    pub async fn container_starts(&self) {
        if *self.stage.lock() == Stage::Seen {
            self.enter(Stage::None).await;
        }
    }

    /// Finds or creates the sandbox of a pod whose init containers have begun.
    pub async fn create_sandbox(&self, runtime: &dyn Runtime, spec: SandboxSpec) -> Result<Sandbox, RuntimeError> {
        let is_seen = *self.stage.lock() == Stage::Seen;
        let was_due = !is_seen && tokio::fs::try_exists(&self.file).await.unwrap_or(false);
        if runtime.find_sandbox(&spec.dir).await.is_none() {
            self.record(true).await;
        }

        let sandbox = runtime.create_sandbox(spec).await;
        if was_due || sandbox.as_ref().is_ok_and(|sandbox| sandbox.created) {
            self.enter(Stage::Due).await;
        } else if !is_seen {
            self.enter(Stage::None).await;
        }
        sandbox
    }

    async fn enter(&self, stage: Stage) {
        *self.stage.lock() = stage;
        self.record(stage != Stage::None).await;
    }

    async fn record(&self, is_due: bool) {
        let file = self.file.clone();
        let done = blocking(move || if is_due { std::fs::write(file, "") } else { std::fs::remove_file(file) }).await;
        if let Some(error) = done.err().filter(|error| error.kind() != std::io::ErrorKind::NotFound) {
            tracing::warn!(file = %self.file.display(), %error, "cannot record whether a pod has a new sandbox");
        }
    }
}
