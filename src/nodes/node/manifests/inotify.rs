//! Watches a directory for changes. `inotify/other.rs` replaces this module on systems other than Linux.
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Files are read after this long without a write, so that a writer can finish.
const QUIET: Duration = Duration::from_millis(100);
/// The buffer size for inotify events.
const EVENTS_BYTES: usize = 4_096;

pub(super) struct Watch(AsyncFd<OwnedFd>);

impl Watch {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let watch = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        let changes = WatchFlags::CREATE
            | WatchFlags::MODIFY
            | WatchFlags::CLOSE_WRITE
            | WatchFlags::MOVE
            | WatchFlags::DELETE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;
        inotify::add_watch(&watch, path, changes | WatchFlags::ONLYDIR)?;
        #[expect(
            deprecated,
            reason = "the replacement is unsafe because some types can close their descriptor; this one cannot"
        )]
        let watch = AsyncFd::with_interest(watch, Interest::READABLE)?;
        Ok(Self(watch))
    }

    /// Resolves after a change, once the directory is quiet again.
    pub(super) async fn changed(&mut self) -> io::Result<()> {
        self.events().await?;
        while let Ok(more) = tokio::time::timeout(QUIET, self.events()).await {
            more?;
        }
        Ok(())
    }

    /// Waits for inotify events and consumes them.
    async fn events(&mut self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            let taken = ready.try_io(|watch| {
                let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
                let mut events = inotify::Reader::new(watch.get_ref(), &mut buffer);
                let mut event = events.next()?.events();
                while !events.is_buffer_empty() {
                    event |= events.next()?.events();
                }
                Ok(event)
            });
            match taken {
                Ok(Ok(events))
                    if events.intersects(ReadFlags::DELETE_SELF | ReadFlags::MOVE_SELF | ReadFlags::IGNORED) =>
                {
                    return Err(io::Error::new(io::ErrorKind::NotFound, "the directory was removed"));
                }
                Ok(taken) => return taken.map(drop),
                Err(_) => {}
            }
        }
    }
}
