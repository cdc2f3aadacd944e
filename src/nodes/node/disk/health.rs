//! Detects that the agent's disk hangs or fails.
//!
//! A fault only keeps new pods away and suspends exec probes, and ends with the next successful check. It must never
//! stop a container. A full disk is not a fault: `eviction` handles that.
use std::fs::File;
use std::io;
use std::time::{Duration, SystemTime};

use nix::errno::Errno;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::Layout;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// On an idle node, a check writes to the device only this often, to spare flash memory.
const FLUSH_INTERVAL: Duration = Duration::from_secs(30);
/// A check hangs after this many seconds. They are counted one by one, so that a pause of the process counts as one.
const HANG_SECONDS: u32 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// Why no container can start on this disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    /// The reason of the node's condition.
    pub reason: &'static str,
    pub message: String,
}

/// The state of the agent's disk.
pub(crate) struct DiskHealth {
    layout: Layout,
    fault: watch::Sender<Option<Fault>>,
    wanted: Notify,
    checked: Notify,
}

impl DiskHealth {
    pub fn new(layout: Layout) -> Self {
        Self { layout, fault: watch::Sender::default(), wanted: Notify::new(), checked: Notify::new() }
    }

    pub fn fault(&self) -> Option<Fault> {
        self.fault.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<Fault>> {
        self.fault.subscribe()
    }

    /// Checks the disk now, and returns whether that succeeded within a second.
    pub async fn responds(&self) -> bool {
        let checked = self.checked.notified();
        self.wanted.notify_one();
        timeout(SECOND, checked).await.is_ok() && self.fault().is_none()
    }

    /// Checks the disk periodically. Never returns.
    pub async fn monitor(&self) {
        let mut flushed_at = Instant::now();
        loop {
            let is_in_doubt = self.fault().is_some() || !self.layout.writer.is_empty();
            let flushes = is_in_doubt || flushed_at.elapsed() >= FLUSH_INTERVAL;
            if flushes {
                flushed_at = Instant::now();
            }

            let layout = self.layout.clone();
            let task = phalanx_sys::spawn_blocking(move || check(&layout, flushes));
            self.observe(async { task.await? }).await;

            let _ = timeout(CHECK_INTERVAL, self.wanted.notified()).await;
        }
    }

    /// Waits for one check, however long it takes, and publishes its result.
    async fn observe(&self, check: impl Future<Output = io::Result<()>>) {
        let mut check = std::pin::pin!(check);
        let mut seconds = 0;
        let result = loop {
            if let Ok(result) = timeout(SECOND, &mut check).await {
                break result;
            }
            seconds += 1;
            if seconds == HANG_SECONDS {
                self.publish(Some(("DiskNotResponding", "does not respond")));
            }
        };

        self.publish(match result.err().and_then(|error| error.raw_os_error()).map(Errno::from_raw) {
            Some(Errno::EROFS) => Some(("ReadOnlyFilesystem", "is read-only")),
            Some(Errno::EIO | Errno::ENODEV | Errno::ENXIO | Errno::ESTALE) => {
                Some(("DiskFailed", "returns I/O errors"))
            }
            _ => None,
        });
        self.checked.notify_waiters();
    }

    fn publish(&self, found: Option<(&'static str, &str)>) {
        let dir = self.layout.root().display();
        let fault = found.map(|(reason, symptom)| Fault {
            reason,
            message: format!("the file system of {dir} {symptom}, so no container can start"),
        });
        // Not logged, because the log may be on this disk.
        if fault != self.fault() {
            self.fault.send_replace(fault);
        }
    }
}

/// Without `flushes`, asks the file system for write access but changes nothing. Blocks.
fn check(layout: &Layout, flushes: bool) -> io::Result<()> {
    // This file never exists, but a frozen file system blocks the call before it finds that out.
    let _ = std::fs::remove_file(layout.root().join("disk-check"));

    // `statvfs` does not show that an error has made ext4 read-only. Opening a file does.
    let file = File::options().write(true).open(layout.lock())?;
    if flushes {
        file.set_modified(SystemTime::now())?;
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_errors_of_the_disk_are_faults() {
        let health = DiskHealth::new(Layout::new("/data".into()));
        let after = async |errno: Errno| {
            health.observe(async { Err(errno.into()) }).await;
            health.fault()
        };

        assert!(after(Errno::EROFS).await.unwrap().message.contains("/data is read-only"));
        assert_eq!(after(Errno::EIO).await.unwrap().reason, "DiskFailed");
        for errno in [Errno::EMFILE, Errno::ENOENT, Errno::ENOSPC] {
            assert_eq!(after(errno).await, None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_hang_is_a_fault_but_a_stall_or_a_paused_process_is_not() {
        let health = DiskHealth::new(Layout::new("/data".into()));
        let check = async {
            tokio::time::sleep(5 * SECOND).await;
            tokio::time::advance(600 * SECOND).await;
            assert!(!health.responds().await);
            assert_eq!(health.fault(), None);

            tokio::time::sleep(5 * SECOND).await;
            assert_eq!(health.fault().unwrap().reason, "DiskNotResponding");
            Ok(())
        };
        health.observe(check).await;
        assert_eq!(health.fault(), None);
    }
}
