//! The parts of [`Pid`] that a transport needs: exit callbacks, and support for [`crate::RemotePid`].
//!
//! Callbacks never run while a lock is held.

use super::{Cell, Pid, Signal, Watcher};
use crate::exit::Exit;
use crate::remote_pid::Proxy;
use std::fmt;
use std::sync::{Arc, Weak};

/// A weak reference to a pid.
#[derive(Clone)]
pub(crate) struct WeakPid(Weak<Cell>);

impl WeakPid {
    pub(crate) fn upgrade(&self) -> Option<Pid> {
        self.0.upgrade().map(Pid)
    }
}

/// An exit callback registered with [`Pid::on_exit`]. Dropping it cancels the callback.
#[must_use = "dropping it cancels the callback"]
pub struct ExitWatch {
    pid: Pid,
    watch: u64,
}

impl Drop for ExitWatch {
    fn drop(&mut self) {
        self.pid.forget_watcher(self.watch);
    }
}

impl fmt::Debug for ExitWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ExitWatch({:?})", self.pid)
    }
}

impl Pid {
    /// Calls `f` when the process exits, on the thread where that happens. `f` must not block. If it panics, the panic
    /// is logged and no actor exits.
    ///
    /// Dropping the returned value cancels the callback. Returns `None`, without calling `f`, if the process has
    /// already exited.
    pub fn on_exit(&self, f: impl FnOnce(&Exit) + Send + 'static) -> Option<ExitWatch> {
        let mut control = self.0.control.lock();
        if control.exit.is_some() {
            return None;
        }
        let watch = control.watch(Watcher::Call(Box::new(f)));
        drop(control);
        Some(ExitWatch { pid: self.clone(), watch })
    }

    pub(crate) fn downgrade(&self) -> WeakPid {
        WeakPid(Arc::downgrade(&self.0))
    }

    pub(crate) fn set_proxy(&self, proxy: Arc<dyn Proxy>) {
        let mut control = self.0.control.lock();
        let ties = control.ties();
        ties.proxy = Some(proxy);
        ties.elsewhere = true;
    }

    pub(super) fn proxy(&self) -> Option<Arc<dyn Proxy>> {
        self.0.control.lock().ties.as_ref()?.proxy.clone()
    }

    /// Records that the remote process behind this pid linked itself to `local`. Returns false if `local` has exited.
    pub(crate) fn linked_from_elsewhere(&self, local: &Pid) -> bool {
        {
            let mut control = local.0.control.lock();
            if control.exit.is_some() {
                return false;
            }
            control.add_link(self);
        }
        let mut control = self.0.control.lock();
        if control.exit.is_none() {
            control.add_link(local);
            return true;
        }
        // The remote pid exited in the meantime.
        let reason = control.gone();
        drop(control);
        if local.forget_link(self) {
            local.signal(Signal::Exit { from: self.clone(), reason });
        }
        true
    }
}
