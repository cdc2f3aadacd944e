//! Monitors on paths (OTP `erlang:monitor/2`). A monitor reports exactly once that the path is gone or its node is
//! lost. This module has both sides, and the link carries the frames.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use parking_lot::Mutex;
use phalanx_actors::Exit;
use tokio::sync::oneshot;

use crate::{event::NodeName, link::Link};

/// What a [`Monitor`] resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Down {
    /// The monitored node.
    pub node: NodeName,
    /// The monitored path.
    pub path: String,
    /// Why the monitor fired:
    ///
    /// - `NoProc`: nothing was at the path when the monitor was set.
    /// - `NoConnection`: the connection was lost, so the state of the path is unknown.
    /// - `Shutdown`: the path is no longer served.
    /// - Otherwise, the exit reason of the actor exposed at the path.
    pub reason: Exit,
}

/// A future that resolves exactly once, when its target goes down. The monitor is active from its creation, and
/// dropping it cancels it.
#[must_use = "dropping a monitor cancels it"]
pub struct Monitor {
    pub(crate) node: NodeName,
    pub(crate) path: String,
    pub(crate) fired: oneshot::Receiver<Exit>,
    pub(crate) cancel: Option<Box<dyn FnOnce() + Send>>,
}

impl Future for Monitor {
    type Output = Down;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Down> {
        let reason = ready!(Pin::new(&mut self.fired).poll(cx));
        self.cancel = None;
        Poll::Ready(Down {
            node: self.node.clone(),
            path: self.path.clone(),
            // The sender is dropped unused only when the connection is lost.
            reason: reason.unwrap_or(Exit::NoConnection),
        })
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if let Some(cancel) = self.cancel.take() {
            cancel();
        }
    }
}

impl fmt::Debug for Monitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Monitor({} on {})", self.path, self.node)
    }
}

/// The observer of a locally served path.
pub(crate) struct Watcher {
    fired: AtomicBool,
    sink: Sink,
}

enum Sink {
    Local(Mutex<Option<oneshot::Sender<Exit>>>),
    Remote { link: Weak<Link>, id: u64 },
}

impl Watcher {
    pub(crate) fn local(sender: oneshot::Sender<Exit>) -> Self {
        Self::new(Sink::Local(Mutex::new(Some(sender))))
    }

    pub(crate) fn remote(link: Weak<Link>, id: u64) -> Self {
        Self::new(Sink::Remote { link, id })
    }

    fn new(sink: Sink) -> Self {
        Self { fired: AtomicBool::new(false), sink }
    }

    /// Reports the exit. Only the first report has an effect.
    pub(crate) fn fire(&self, reason: Exit) {
        if self.fired.swap(true, Ordering::AcqRel) {
            return;
        }
        match &self.sink {
            Sink::Local(sender) => {
                if let Some(sender) = sender.lock().take() {
                    // The monitor may have been dropped.
                    let _ = sender.send(reason);
                }
            }
            Sink::Remote { link, id } => {
                if let Some(link) = link.upgrade() {
                    link.report_down(*id, &reason);
                }
            }
        }
    }
}
