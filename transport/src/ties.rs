//! Monitors and links between the actors of two nodes, and the remote pids that they use. All of this state belongs to
//! one connection and ends with it.
//!
//! ```text
//!  pid of a reference ──► remote pid ──Monitor──► exit watch on the peer's actor
//!                                   ◄───Down────
//!  ctx.link(remote pid) ────────────────LINK────► the peer links its actor to a remote pid for ours
//!  either actor exits   ────────────────EXIT────► its remote pid exits, which ends the link
//! ```
//! Never call into actors while holding a lock, because they call back under their own locks.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use phalanx_actors::{Exit, ExitWatch, Pid, Proxy, RemotePid};

use crate::{
    decode,
    endpoint::Node,
    event::LossReason,
    frame::{FrameError, Kind, MonitorPath, Signal, encode, signal},
    link::{CloseCode, Link},
    outbox::PushError,
};

/// The maximum path length of an actor that links to a remote one, in bytes. The other node stores the path while the
/// link exists.
const LINK_PATH_BYTES_MAX: usize = 1 << 10;

/// An actor with this many undelivered exit signals accepts no more remote links. Otherwise a peer could queue signals
/// without bound by repeatedly linking and then exiting or reconnecting.
const SIGNALS_WAITING_MAX: usize = 1_024;

/// The memory cost of a link on the passive side, in bytes: a remote pid, its raw and displayed path, and table
/// entries.
pub(crate) const LINK_BYTES: usize = 3 << 10;

/// The substitute for an exit reason that comes from a newer version or is too long to send.
pub(crate) fn unreadable() -> Exit {
    Exit::Error("an exit reason that cannot be sent between nodes".into())
}

/// Decodes an exit reason. An unknown one becomes an `Exit::Error`.
pub(crate) fn read_exit(bytes: &[u8]) -> Exit {
    decode::from_slice(bytes).map_or_else(|_| unreadable(), bounded)
}

/// Text in a peer's exit reason is truncated to this many bytes, because it is stored as long as the pid is referenced.
pub(crate) const EXIT_TEXT_BYTES_MAX: usize = 1 << 10;

/// The maximum nesting of a peer's exit reason. Each supervisor that gives up adds one level.
const EXIT_DEPTH_MAX: usize = 8;

/// Truncates a peer's exit reason to the limits.
pub(crate) fn bounded(exit: Exit) -> Exit {
    fn cut(mut text: String) -> String {
        if text.len() > EXIT_TEXT_BYTES_MAX {
            let end = (0..=EXIT_TEXT_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end));
            text.truncate(end.unwrap_or_default());
            text.push('…');
            text.shrink_to_fit();
        }
        text
    }
    fn within(exit: Exit, depth: usize) -> Exit {
        if depth == 0 {
            return unreadable();
        }
        match exit {
            Exit::Panic { message, location } => Exit::Panic { message: cut(message), location: location.map(cut) },
            Exit::Error(text) => Exit::Error(cut(text)),
            Exit::ShutdownWith(text) => Exit::ShutdownWith(cut(text)),
            Exit::RestartIntensity { child, last } => {
                Exit::RestartIntensity { child: cut(child), last: Box::new(within(*last, depth - 1)) }
            }
            Exit::StartFailed { child, reason } => {
                Exit::StartFailed { child: cut(child), reason: Box::new(within(*reason, depth - 1)) }
            }
            Exit::ArbiterStuck { path, doing } => {
                Exit::ArbiterStuck { path: cut(path.into()).into(), doing: cut(doing.into()).into() }
            }
            short @ (Exit::Normal
            | Exit::Shutdown
            | Exit::Killed
            | Exit::NoProc
            | Exit::NoConnection
            | Exit::ArbiterGone
            | Exit::Ignore) => short,
        }
    }
    within(exit, EXIT_DEPTH_MAX)
}

/// Encodes an exit reason.
pub(crate) fn write_exit(exit: &Exit) -> Vec<u8> {
    rmp_serde::to_vec(exit).unwrap_or_default()
}

#[derive(Debug)]
pub(crate) struct Ties {
    /// `None` once the connection is lost.
    near: Mutex<Option<Near>>,
    /// The peer's monitors on local actors, by the peer's ids. The value is `None` while a monitor is being set.
    far: Mutex<HashMap<u64, Option<ExitWatch>>>,
    max: usize,
}

/// The remote pids for the peer's actors.
#[derive(Debug, Default)]
struct Near {
    /// Keyed by path and id, so that a reference with a wrong path cannot affect the actor that has its id.
    remote_pids: HashMap<Key, Entry>,
    /// The remote pids that are monitored on the peer, by local monitor id.
    watches: HashMap<u64, RemotePid>,
    /// How many remote pids have been created.
    made: u64,
    /// Links that local actors created to remote pids.
    ours: BTreeSet<LinkEnds>,
    /// Links that the peer's actors created to local actors.
    theirs: BTreeSet<LinkEnds>,
}

/// The serial of the remote pid and the id of the local actor.
type LinkEnds = (u64, u64);

impl Near {
    /// Removes a link, whichever side created it.
    fn unlinked(&mut self, ends: LinkEnds) {
        self.ours.remove(&ends);
        self.theirs.remove(&ends);
    }

    /// Removes all links of a remote pid.
    fn all_unlinked(&mut self, serial: u64) {
        for links in [&mut self.ours, &mut self.theirs] {
            while let Some(ends) = links.range((serial, 0)..=(serial, u64::MAX)).next().copied() {
                links.remove(&ends);
            }
        }
    }
}

/// The path and id of one of the peer's actors.
type Key = (Arc<str>, u64);

#[derive(Debug)]
struct Entry {
    /// Distinguishes successive remote pids for the same actor.
    serial: u64,
    remote_pid: RemotePid,
    watch: Option<u64>,
}

impl Ties {
    pub(crate) fn new(max: usize) -> Self {
        Self { near: Mutex::new(Some(Near::default())), far: Mutex::default(), max }
    }

    /// Returns the number of the peer's monitors on local actors.
    pub(crate) fn far_watches(&self) -> usize {
        self.far.lock().len()
    }

    pub(crate) fn has_far_watch(&self, id: u64) -> bool {
        self.far.lock().contains_key(&id)
    }

    /// Handles a `Down` from the peer.
    pub(crate) fn down(&self, id: u64, reason: &Exit) {
        let remote_pid = self.near.lock().as_mut().and_then(|near| near.watches.remove(&id));
        if let Some(remote_pid) = remote_pid {
            remote_pid.exit(reason);
        }
    }

    /// Removes a peer's monitor that was canceled or has fired.
    pub(crate) fn end_far_watch(&self, id: u64) {
        let watch = self.far.lock().remove(&id);
        // Drop outside the lock, because this locks the actor's pid.
        drop(watch);
    }

    /// Handles the loss of the connection.
    pub(crate) fn end(&self) {
        let near = self.near.lock().take();
        let far = std::mem::take(&mut *self.far.lock());
        drop(far);
        let mut remote_pids: Vec<Entry> = near.map(|near| near.remote_pids.into_values().collect()).unwrap_or_default();
        // Exit in creation order.
        remote_pids.sort_unstable_by_key(|entry| entry.serial);
        for entry in remote_pids {
            entry.remote_pid.exit(&Exit::NoConnection);
        }
    }

    fn remote_pid(&self, key: &Key) -> Option<(u64, RemotePid)> {
        let near = self.near.lock();
        let Entry { serial, remote_pid, .. } = near.as_ref()?.remote_pids.get(key)?;
        Some((*serial, remote_pid.clone()))
    }

    fn unlinked(&self, ends: LinkEnds) {
        if let Some(near) = self.near.lock().as_mut() {
            near.unlinked(ends);
        }
    }
}

impl Link {
    /// Returns a monitored remote pid for one of the peer's actors. `links_max` limits the links with this peer.
    pub(crate) fn watched_pid(self: &Arc<Self>, path: &Arc<str>, pid: u64, links_max: usize) -> Pid {
        self.pid(path, pid, true, links_max)
            .map_or_else(|| lost_pid(path, pid, &self.peer.node, &Exit::NoConnection), |(pid, ..)| pid)
    }

    /// Returns the pid, its handle and its serial. Returns `None` if the connection is lost or the monitor limit is
    /// reached. Unmonitored pids exist only for links, which have their own limit.
    fn pid(
        self: &Arc<Self>,
        path: &Arc<str>,
        id: u64,
        watched: bool,
        links_max: usize,
    ) -> Option<(Pid, RemotePid, u64)> {
        let mut ties = self.ties.near.lock();
        let near = ties.as_mut()?;
        let key = (path.clone(), id);
        let known = near
            .remote_pids
            .get(&key)
            .and_then(|entry| Some((entry.remote_pid.pid()?, entry.remote_pid.clone(), entry.serial)));
        let (pid, remote_pid, serial) = match known {
            Some(known) => known,
            None => {
                near.made += 1;
                let serial = near.made;
                let to = ToPeer { link: Arc::downgrade(self), key: key.clone(), serial, links_max };
                let (pid, remote_pid) = Pid::remote(id, shown_path(path, &self.peer.node), Arc::new(to));
                let entry = Entry { serial, remote_pid: remote_pid.clone(), watch: None };
                if let Some(old) = near.remote_pids.insert(key.clone(), entry) {
                    // The old pid is unreferenced, but its proxy has not been dropped yet.
                    near.all_unlinked(old.serial);
                    if let Some(watch) = old.watch {
                        near.watches.remove(&watch);
                        self.send_demonitor(watch);
                    }
                }
                (pid, remote_pid, serial)
            }
        };
        let entry = near.remote_pids.get_mut(&key);
        if let Some(entry) = entry.filter(|entry| watched && entry.watch.is_none()) {
            let watch = self.next_monitor_id();
            // Send under the lock, so that a `Demonitor` cannot overtake it.
            let monitor = MonitorPath { id: watch, path, pid: Some(id) };
            let sent = encode(Kind::Monitor, &monitor, self.frame_bytes);
            let room = near.watches.len() < self.ties.max;
            if !(room && sent.is_ok_and(|frame| self.control.push_unbounded(&frame).is_ok())) {
                // The pid is useless without a monitor. Unlock before dropping it, since this may be the last
                // reference.
                drop(ties);
                drop(pid);
                return None;
            }
            entry.watch = Some(watch);
            near.watches.insert(watch, remote_pid.clone());
        }
        Some((pid, remote_pid, serial))
    }

    /// Removes a remote pid that is unreferenced or has exited.
    fn forget_remote_pid(&self, key: &Key, serial: u64) {
        let mut ties = self.ties.near.lock();
        let Some(near) = ties.as_mut() else {
            return;
        };
        if near.remote_pids.get(key).is_some_and(|entry| entry.serial == serial)
            && let Some(entry) = near.remote_pids.remove(key)
        {
            near.all_unlinked(serial);
            if let Some(watch) = entry.watch
                && near.watches.remove(&watch).is_some()
            {
                self.send_demonitor(watch);
            }
        }
    }

    /// Handles a link from one of the peer's actors to a local one. Returns an exit reason to send back if the link
    /// fails.
    fn take_link(
        self: &Arc<Self>,
        node: &Node,
        (path, id): (&str, u64),
        target: Option<&Pid>,
    ) -> Result<Option<Exit>, FrameError> {
        if path.len() > LINK_PATH_BYTES_MAX {
            return Err(FrameError::LinkPath { bytes: path.len(), limit: LINK_PATH_BYTES_MAX });
        }
        let Some(target) = target else {
            return Ok(Some(Exit::NoProc));
        };
        if target.signals_waiting() >= SIGNALS_WAITING_MAX {
            return Ok(Some(Exit::Error(format!("{} is not processing the exit signals of its links", target.path()))));
        }
        let max = node.limits.links;
        let Some((_pid, remote_pid, serial)) = self.pid(&path.into(), id, false, max) else {
            // The connection is lost, which the remote actor will learn anyway.
            return Ok(None);
        };
        let ends = (serial, target.id());
        // Record the link before creating it, so that an immediate exit finds it.
        if let Some(near) = self.ties.near.lock().as_mut() {
            if near.theirs.len() >= max && !near.theirs.contains(&ends) {
                return Err(FrameError::Links(max));
            }
            near.theirs.insert(ends);
        }
        if remote_pid.linked(target) {
            return Ok(None);
        }
        self.ties.unlinked(ends);
        Ok(Some(Exit::NoProc))
    }

    /// Sends the peer a link from a local actor to a remote pid. Returns false at the link limit.
    fn make_link(&self, to: &ToPeer, by: &Pid) -> bool {
        let mut ties = self.ties.near.lock();
        let Some(near) = ties.as_mut() else {
            // The connection is lost, so the remote pid will exit.
            return true;
        };
        if near.remote_pids.get(&to.key).is_none_or(|entry| entry.serial != to.serial) {
            // The remote pid exited in the meantime and sends its own signal.
            return true;
        }
        let ends = (to.serial, by.id());
        let room = near.ours.len() < to.links_max || near.ours.contains(&ends);
        let fits = room && by.path().len() <= LINK_PATH_BYTES_MAX;
        if fits {
            near.ours.insert(ends);
            // Send under the lock, so that this cannot overtake the unlink that freed its slot.
            to.send(signal::LINK, Some(by), None);
        }
        fits
    }

    fn send_demonitor(&self, watch: u64) {
        if let Ok(frame) = encode(Kind::Demonitor, &(watch,), self.frame_bytes) {
            // If the outbox is closed, the peer drops the monitor anyway.
            let _ = self.control.push_unbounded(&frame);
        }
    }

    /// Sends a signal. There are only a few per remote pid, and remote pids are bounded.
    pub(crate) fn send_signal(&self, signal: &Signal<'_>) {
        let frame = encode(Kind::Signal, signal, self.frame_bytes).or_else(|_| {
            let reason = write_exit(&unreadable());
            encode(Kind::Signal, &Signal { reason: &reason, ..*signal }, self.frame_bytes)
        });
        if let Ok(frame) = frame
            && self.control.push_unbounded(&frame) == Err(PushError::Full)
        {
            // An exit signal must never be lost. Closing the connection delivers `NoConnection` instead.
            let text = "the peer is not reading its link signals";
            self.close(CloseCode::Protocol, LossReason::Protocol(text.into()), text);
        }
    }

    /// Sets the peer's monitor on a local actor.
    pub(crate) fn watch_for_peer(self: &Arc<Self>, id: u64, pid: &Pid) {
        self.ties.far.lock().insert(id, None);
        let link = Arc::downgrade(self);
        let watch = pid.on_exit(move |reason| {
            if let Some(link) = link.upgrade() {
                link.report_down(id, reason);
            }
        });
        match watch {
            None => self.report_down(id, &Exit::NoProc),
            Some(watch) => {
                let mut far = self.ties.far.lock();
                let unused = match far.get_mut(&id) {
                    Some(slot) => slot.replace(watch),
                    // In the meantime the actor exited, the peer canceled the monitor, or the connection was lost.
                    None => Some(watch),
                };
                drop(far);
                drop(unused);
            }
        }
    }

    /// Handles a signal from the peer to a local actor.
    pub(crate) fn take_signal(self: &Arc<Self>, node: &Node, taken: &Signal<'_>) -> Result<(), FrameError> {
        let target = || node.shared.find(taken.path, taken.pid).filter(|_| node.shared.allows(&self.peer));
        match (taken.what, taken.from) {
            (signal::STOP, _) => {
                if let Some(target) = target() {
                    target.pid().stop(read_exit(taken.reason));
                }
            }
            (signal::KILL, _) => {
                if let Some(target) = target() {
                    target.pid().kill();
                }
            }
            (signal::LINK, Some((from, from_pid))) => {
                let target = target();
                let refused = self.take_link(node, (from, from_pid), target.as_ref().map(|target| target.pid()))?;
                if let Some(exit) = refused {
                    self.send_signal(&Signal {
                        path: from,
                        pid: Some(from_pid),
                        from: taken.pid.map(|pid| (taken.path, pid)),
                        what: signal::EXIT,
                        reason: &write_exit(&exit),
                    });
                }
            }
            (signal::UNLINK, Some((from, from_pid))) => {
                if let (Some(target), Some((serial, remote_pid))) =
                    (node.shared.any(taken.path, taken.pid), self.ties.remote_pid(&(from.into(), from_pid)))
                {
                    self.ties.unlinked((serial, target.pid().id()));
                    remote_pid.unlinked(target.pid());
                }
            }
            (signal::EXIT, Some((from, from_pid))) => {
                if let Some((_, remote_pid)) = self.ties.remote_pid(&(from.into(), from_pid)) {
                    remote_pid.exit(&read_exit(taken.reason));
                }
            }
            (what, _) => {
                tracing::debug!(node = %self.peer.node, what, "ignored a signal that this version does not know")
            }
        }
        Ok(())
    }
}

/// Returns the displayed path of a remote pid. No local path looks like it.
fn shown_path(path: &str, node: &str) -> Arc<str> {
    format!("{path}@{node}").into()
}

/// Returns an exited pid for an actor that is unreachable or whose node has restarted.
pub(crate) fn lost_pid(path: &str, pid: u64, node: &str, exit: &Exit) -> Pid {
    let (pid, remote_pid) = Pid::remote(pid, shown_path(path, node), Arc::new(ToNobody));
    remote_pid.exit(exit);
    pid
}

/// Forwards operations on a remote pid to the peer.
struct ToPeer {
    link: Weak<Link>,
    key: Key,
    serial: u64,
    links_max: usize,
}

impl ToPeer {
    fn send(&self, what: u8, from: Option<&Pid>, reason: Option<&Exit>) {
        let Some(link) = self.link.upgrade() else {
            return;
        };
        let reason = reason.map(write_exit).unwrap_or_default();
        let from = from.map(|from| (from.path(), from.id()));
        let (path, pid) = &self.key;
        link.send_signal(&Signal { path, pid: Some(*pid), from, what, reason: &reason });
    }
}

impl ToPeer {
    /// Tells the peer that a link has ended on this side.
    fn send_end(&self, what: u8, local: &Pid, reason: Option<&Exit>) {
        let Some(link) = self.link.upgrade() else {
            return;
        };
        let mut ties = link.ties.near.lock();
        if let Some(near) = ties.as_mut() {
            near.unlinked((self.serial, local.id()));
        }
        // Send under the lock, so that the next link cannot overtake it.
        self.send(what, Some(local), reason);
    }

    /// Rejects a link without telling the peer. Only `by` sees the remote actor as unreachable.
    fn refuse(&self, link: &Link, by: &Pid) {
        if let Some((_, remote_pid)) = link.ties.remote_pid(&self.key).filter(|(serial, _)| *serial == self.serial) {
            remote_pid.unlinked(by);
        }
        let (path, pid) = &self.key;
        let (_pid, nobody) = Pid::remote(*pid, shown_path(path, &link.peer.node), Arc::new(ToNobody));
        if nobody.linked(by) {
            nobody.exit(&Exit::NoConnection);
        }
    }
}

impl Proxy for ToPeer {
    fn stop(&self, reason: Exit) {
        self.send(signal::STOP, None, Some(&reason));
    }

    fn kill(&self) {
        self.send(signal::KILL, None, None);
    }

    fn linked(&self, by: &Pid) {
        if let Some(link) = self.link.upgrade()
            && !link.make_link(self, by)
        {
            self.refuse(&link, by);
        }
    }

    fn unlinked(&self, by: &Pid) {
        self.send_end(signal::UNLINK, by, None);
    }

    fn exited(&self, from: &Pid, reason: &Exit) {
        self.send_end(signal::EXIT, from, Some(reason));
    }
}

impl Drop for ToPeer {
    fn drop(&mut self) {
        if let Some(link) = self.link.upgrade() {
            link.forget_remote_pid(&self.key, self.serial);
        }
    }
}

/// The proxy of a pid that has already exited.
struct ToNobody;

impl Proxy for ToNobody {
    fn stop(&self, _: Exit) {}
    fn kill(&self) {}
    fn linked(&self, _: &Pid) {}
    fn unlinked(&self, _: &Pid) {}
    fn exited(&self, _: &Pid, _: &Exit) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_exit_is_truncated_at_char_boundary_and_in_depth() {
        // One ASCII byte followed by two-byte characters, so that the limit falls inside a character.
        let text = format!("x{}", "é".repeat(EXIT_TEXT_BYTES_MAX));
        let Exit::Error(cut) = bounded(Exit::Error(text)) else { panic!("another kind") };
        assert_eq!(cut, format!("x{}…", "é".repeat((EXIT_TEXT_BYTES_MAX - 1) / 2)));
        let short = Exit::Panic { message: "boom".into(), location: Some("a.rs:1".into()) };
        assert_eq!(bounded(short.clone()), short);
        let deep = (0..100).fold(short, |exit, _| Exit::StartFailed { child: "c".into(), reason: Box::new(exit) });
        let mut depth = 0;
        let mut exit = bounded(deep);
        while let Exit::StartFailed { reason, .. } = exit {
            (exit, depth) = (*reason, depth + 1);
        }
        assert_eq!((exit, depth), (unreadable(), EXIT_DEPTH_MAX));
    }
}
