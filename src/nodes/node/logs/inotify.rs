//! Wakes the followers of logs. `inotify/other.rs` replaces this module on systems other than Linux.
//!
//! All followers share one inotify instance, because a user may have only 128. A watch ends with its first event, so a
//! busy log causes no event for each line. No task is needed: one of the waiting followers reads the events for all.
use std::collections::HashMap;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

/// The buffer size for inotify events.
const EVENTS_BYTES: usize = 4_096;

/// Creates its inotify instance for the first watch.
#[derive(Default)]
pub(crate) struct Watcher(Mutex<Option<Arc<Instance>>>);

impl Watcher {
    /// Watches for the next change of a file in `dir`. Fails if the user has too many instances or watches.
    pub(super) fn watch(&self, dir: &Path) -> io::Result<Watch> {
        let instance = match &mut *self.0.lock() {
            Some(instance) => instance.clone(),
            none => none.insert(Arc::new(Instance::new()?)).clone(),
        };

        // Locked first, so that the event cannot be handled before the watch is known.
        let mut watches = instance.watches.lock();
        let changes = WatchFlags::CREATE | WatchFlags::MODIFY | WatchFlags::MOVE;
        // Without `MASK_ADD`, the kernel would clear the mask of another follower's watch for a moment.
        let flags = changes | WatchFlags::ONESHOT | WatchFlags::MASK_ADD;
        let descriptor = inotify::add_watch(instance.events.get_ref(), dir, flags)?;
        watches.retain(|_, followers| !followers.is_closed());
        let ended = watches.entry(descriptor).or_default().subscribe();
        drop(watches);

        Ok(Watch { instance, ended })
    }
}

/// If it is dropped, the kernel keeps its one watch for the directory until that changes or is removed.
pub(super) struct Watch {
    instance: Arc<Instance>,
    ended: watch::Receiver<()>,
}

impl Watch {
    /// Resolves once the directory may have changed since this watch began.
    pub(super) async fn changed(mut self) {
        tokio::select! {
            _ = self.ended.changed() => {}
            Err(error) = self.instance.dispatch() => tracing::debug!(%error, "cannot wait for the changes of a log"),
        }
    }
}

struct Instance {
    events: AsyncFd<OwnedFd>,
    /// Held by the follower that reads the events, so that an event does not wake all followers.
    reading: tokio::sync::Mutex<()>,
    /// By watch descriptor. Removing an entry wakes its followers.
    watches: Mutex<HashMap<i32, watch::Sender<()>>>,
}

impl Instance {
    fn new() -> io::Result<Self> {
        let events = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because some types can close their descriptor; this one cannot"
        )]
        let events = AsyncFd::with_interest(events, Interest::READABLE)?;
        Ok(Self { events, reading: tokio::sync::Mutex::default(), watches: Mutex::default() })
    }

    /// Wakes the followers of changed directories. Returns only on an error, and loses no event if it is cancelled.
    async fn dispatch(&self) -> io::Result<()> {
        let _reading = self.reading.lock().await;
        loop {
            self.events.async_io(Interest::READABLE, |_| self.read_events()).await?;
        }
    }

    fn read_events(&self) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
        let mut events = inotify::Reader::new(self.events.get_ref(), &mut buffer);
        loop {
            let event = events.next()?;
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.watches.lock().clear();
            } else {
                self.watches.lock().remove(&event.wd());
            }
            if events.is_buffer_empty() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_change_wakes_only_the_followers_of_its_directory() {
        let watcher = Watcher::default();
        let silent = tempfile::tempdir().unwrap();
        let busy = tempfile::tempdir().unwrap();
        let mut reader = pin!(watcher.watch(silent.path()).unwrap().changed());
        assert!(futures::poll!(&mut reader).is_pending());

        let follower = || watcher.watch(busy.path()).unwrap().changed();
        let followers = futures::future::join(follower(), follower());
        fs::write(busy.path().join("0.log"), "line").unwrap();
        tokio::select! {
            biased;
            () = reader => panic!("its directory has not changed"),
            _ = followers => {}
        }
    }

    #[tokio::test]
    async fn an_overflow_of_the_queue_wakes_a_follower_whose_event_was_lost() {
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        let watcher = Watcher::default();
        let lost = tempfile::tempdir().unwrap();
        let watch = watcher.watch(lost.path()).unwrap();

        // The kernel merges equal events, so two files take turns.
        let busy = tempfile::tempdir().unwrap();
        let files = ["a", "b"].map(|name| fs::File::create(busy.path().join(name)).unwrap());
        inotify::add_watch(watch.instance.events.get_ref(), busy.path(), WatchFlags::MODIFY).unwrap();
        for mut file in files.iter().cycle().take(limit.trim().parse().unwrap()) {
            io::Write::write_all(&mut file, b"x").unwrap();
        }

        fs::write(lost.path().join("0.log"), "line").unwrap();
        let instance = watch.instance.clone();
        watch.changed().await;
        assert!(instance.watches.lock().is_empty());
    }
}
