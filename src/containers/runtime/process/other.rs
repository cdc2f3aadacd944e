//! Replaces `process` on systems other than Linux. Without subreapers and `/proc`, a container could outlive its pod,
//! so this runtime starts none.
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;

use crate::{Container, ContainerSpec, Runtime, RuntimeError};

const UNSUPPORTED: &str = "the runtime process requires Linux; run the pod as a task, or on a Linux node";

/// Refuses to run containers.
#[non_exhaustive]
pub struct ProcessRuntime;

impl ProcessRuntime {
    /// # Errors
    /// Always fails.
    pub fn new() -> io::Result<Self> {
        Err(io::Error::new(io::ErrorKind::Unsupported, UNSUPPORTED))
    }

    /// Creates a runtime that cannot start containers.
    pub fn with_binary(_binary: PathBuf) -> Self {
        Self
    }

    /// Has no effect on this system.
    #[must_use]
    pub fn owned_by(self, _owner: String) -> Self {
        self
    }
}

#[async_trait]
impl Runtime for ProcessRuntime {
    fn name(&self) -> &'static str {
        "process"
    }

    async fn start(&self, _: ContainerSpec) -> Result<Arc<dyn Container>, RuntimeError> {
        Err(RuntimeError::Config(UNSUPPORTED.to_owned()))
    }

    async fn adopt(&self, _: &Path) -> Result<Option<Arc<dyn Container>>, RuntimeError> {
        Ok(None)
    }
}

/// No container has a shim.
pub fn is_held(_dir: &Path) -> bool {
    false
}

/// Returns the number of containers killed: none.
pub fn kill_node_processes(_containers: &Path) -> usize {
    0
}
