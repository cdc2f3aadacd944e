//! Links and monitors.
//!
//! Never lock two pids at once: another thread may be linking the same two in the opposite order.

use super::{MonitorRef, Pid, SIGNAL, Signal, Watcher};
use crate::actor::Down;
use crate::exit::Exit;
use std::collections::VecDeque;

impl Pid {
    /// Delivers the exit of the linked process `from`. Does nothing if the link has been removed, which is checked
    /// under the lock that `unlink` takes.
    pub(super) fn linked_exited(&self, from: &Pid, reason: &Exit) {
        let mut control = self.0.control.lock();
        if control.exit.is_some() {
            return;
        }
        let Some(ties) = control.ties.as_mut().filter(|ties| ties.links.contains(from)) else { return };
        ties.links.retain(|link| link != from);
        match ties.proxy.clone() {
            None => ties.signals.push_back(Signal::Exit { from: from.clone(), reason: reason.clone() }),
            Some(proxy) => {
                drop(control);
                return proxy.exited(from, reason);
            }
        }
        drop(control);
        self.raise(SIGNAL);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        {
            let mut control = self.0.control.lock();
            if control.exit.is_some() {
                return;
            }
            let ties = control.ties();
            match ties.proxy.clone() {
                None => ties.signals.push_back(signal),
                Some(proxy) => {
                    drop(control);
                    if let Signal::Exit { from, reason } = signal {
                        proxy.exited(&from, &reason);
                    }
                    return;
                }
            }
        }
        self.raise(SIGNAL);
    }

    /// Takes the oldest exit of a linked process, and leaves the other signals queued.
    pub(crate) fn next_link_exit(&self) -> Option<Signal> {
        let mut control = self.0.control.lock();
        let signals = &mut control.ties.as_mut()?.signals;
        let at = signals.iter().position(|signal| matches!(signal, Signal::Exit { .. }))?;
        signals.remove(at)
    }

    /// Notifies the process again of the signals that it has left queued.
    pub(crate) fn repeat_signals(&self) {
        if self.signals_waiting() > 0 {
            self.raise(SIGNAL);
        }
    }

    /// Registers `by` as a monitor of this process. If it has already exited, that is reported immediately.
    pub(crate) fn monitored_by(&self, by: &Pid) -> MonitorRef {
        let mut control = self.0.control.lock();
        if control.exit.is_none() {
            let watch = control.watch(Watcher::Monitor(by.clone()));
            return MonitorRef { target: self.clone(), watch };
        }
        let watch = control.ties().next_watch();
        let reason = control.gone();
        drop(control);
        let monitor = MonitorRef { target: self.clone(), watch };
        by.signal(Signal::Down(Down { monitor: monitor.clone(), pid: self.clone(), reason }));
        monitor
    }

    /// Links in both directions. Linking the same pair again has no effect.
    pub(crate) fn link(&self, other: &Pid) {
        if self == other {
            return;
        }
        // Link this side first, so that the signal finds the link if the other process exits in the meantime.
        if !self.0.control.lock().add_link(other) {
            return;
        }
        let proxy = {
            let mut control = other.0.control.lock();
            if control.exit.is_some() {
                let reason = control.gone();
                drop(control);
                if self.forget_link(other) {
                    self.signal(Signal::Exit { from: other.clone(), reason });
                }
                return;
            }
            if !control.add_link(self) {
                return;
            }
            control.ties().proxy.clone()
        };
        if let Some(proxy) = proxy {
            proxy.linked(self);
        }
    }

    /// Removes the link and discards any queued exit signal from `other`.
    pub(crate) fn unlink(&self, other: &Pid) {
        let linked = self.forget_link(other);
        let flushed = self.flush_exits(other);
        other.forget_link(self);
        if linked && let Some(proxy) = other.proxy() {
            proxy.unlinked(self);
        }
        drop(flushed);
    }

    /// Removes the queued exit signals from `other`. The caller must drop them outside the lock, because they may hold
    /// the last reference to a pid.
    fn flush_exits(&self, other: &Pid) -> Vec<Signal> {
        let mut control = self.0.control.lock();
        let Some(ties) = &mut control.ties else { return Vec::new() };
        let of_other = |signal: &Signal| matches!(signal, Signal::Exit { from, .. } if from == other);
        if !ties.signals.iter().any(of_other) {
            return Vec::new();
        }
        let (gone, kept): (Vec<_>, _) = std::mem::take(&mut ties.signals).into_iter().partition(of_other);
        ties.signals = VecDeque::from(kept);
        gone
    }

    /// Removes this side of a link and returns whether it existed.
    pub(crate) fn forget_link(&self, other: &Pid) -> bool {
        let mut control = self.0.control.lock();
        let Some(ties) = &mut control.ties else { return false };
        let at = ties.links.iter().position(|pid| pid == other);
        let link = at.map(|at| ties.links.remove(at));
        // Outside the lock: it may be the last reference.
        drop(control);
        link.is_some()
    }
}
