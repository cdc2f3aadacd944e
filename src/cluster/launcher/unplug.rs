//! The silent death of a local node.
//!
//! The kernel closes the sockets of a killed process, which a machine without power cannot do. So the node's processes
//! are frozen instead. They never run again, and are killed when the node is next started, stopped or killed.
use super::{LocalCluster, LocalError, processes, running};

impl LocalCluster {
    /// Silences a node and everything that it runs, without closing a connection or informing the cluster. Returns the
    /// number of its processes. Blocks.
    pub fn unplug(&self, name: &str) -> Result<usize, LocalError> {
        if self.node(name)?.pid.is_none() {
            return Err(LocalError::Other(format!("{name} was not running")));
        }
        self.check_permission(name)?;

        let dir = self.dir.node(name);
        let file = dir.unplugged_file();
        let failed = |error| LocalError::Other(format!("cannot write {}: {error}", file.display()));
        std::fs::write(&file, "").map_err(failed)?;

        Ok(processes::freeze_node(running(&dir), &dir.0))
    }

    /// Removes what [`Self::unplug`] has left of a node, if anything.
    pub(super) async fn clear_unplugged(&self, name: &str) -> Result<(), LocalError> {
        if !self.dir.node(name).unplugged_file().exists() {
            return Ok(());
        }
        self.check_permission(name)?;

        let cluster = self.clone();
        let node = name.to_owned();
        // This fails only on a panic, which has been logged.
        let _ = phalanx_sys::spawn_blocking(move || cluster.kill_processes(&node)).await;
        self.forget(name).await
    }
}
