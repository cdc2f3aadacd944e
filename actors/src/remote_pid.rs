//! Remote pids: local [`Pid`]s that represent processes on other nodes, so that monitors, links, `exited` and `stop`
//! work on them as usual.
//!
//! This module knows nothing about networks. A transport creates the pid, reports the process's exit through
//! [`RemotePid`], and receives local requests through a [`Proxy`].

use crate::exit::Exit;
use crate::pid::{Pid, WeakPid};
use crate::spec::Mailbox;
use std::fmt;
use std::sync::Arc;

/// Forwards operations on a remote pid to the real process.
///
/// The methods are called on the requesting thread, so they must not block. No lock of this crate is held during a
/// call.
///
/// The proxy is dropped when the remote pid exits or its last reference is dropped; the transport can then stop
/// tracking the process. The drop may happen under a lock of this crate, so `Drop` must not use pids.
pub trait Proxy: Send + Sync + 'static {
    /// Asks the process to stop with this reason. See [`Pid::stop`].
    fn stop(&self, reason: Exit);
    /// Kills the process. See [`Pid::kill`].
    fn kill(&self);
    /// Reports that `by` linked itself to the process.
    fn linked(&self, by: &Pid);
    /// Reports that `by` removed its link to the process.
    fn unlinked(&self, by: &Pid);
    /// Sends the process an exit signal, because the linked process `from` has exited.
    fn exited(&self, from: &Pid, reason: &Exit);
}

/// The transport's handle to a remote pid. It is a weak reference: only the pid's clones, monitors and links keep the
/// pid alive.
#[derive(Clone)]
pub struct RemotePid(WeakPid);

impl Pid {
    /// Creates a pid for a process on another node. `id` and `path` are for display and need not be unique, because
    /// remote pids are not registered.
    pub fn remote(id: u64, path: impl Into<Arc<str>>, proxy: Arc<dyn Proxy>) -> (Pid, RemotePid) {
        let pid = Pid::new(id, path.into(), Mailbox::NONE);
        pid.set_proxy(proxy);
        let remote_pid = RemotePid(pid.downgrade());
        (pid, remote_pid)
    }
}

impl RemotePid {
    /// Returns the pid if it is still referenced.
    pub fn pid(&self) -> Option<Pid> {
        self.0.upgrade()
    }

    /// Reports to monitors and links that the process has exited or is unreachable ([`Exit::NoConnection`]). Only the
    /// first reason is used.
    pub fn exit(&self, reason: &Exit) {
        if let Some(pid) = self.0.upgrade() {
            pid.set_exit(reason);
        }
    }

    /// Records that the remote process linked itself to `local`, without calling [`Proxy::linked`]. Returns false if
    /// `local` has already exited; the proxy is not notified of that exit.
    pub fn linked(&self, local: &Pid) -> bool {
        // An unreferenced pid counts as exited and cannot be linked.
        self.0.upgrade().is_some_and(|pid| pid.linked_from_elsewhere(local))
    }

    /// Records that the remote process removed its link to `local`.
    pub fn unlinked(&self, local: &Pid) {
        if let Some(pid) = self.0.upgrade() {
            local.forget_link(&pid);
            pid.forget_link(local);
        }
    }
}

impl fmt::Debug for RemotePid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RemotePid({:?})", self.0.upgrade())
    }
}
