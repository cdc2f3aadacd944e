//! Faults that tests and chaos commands inject into a store's disk. A server without faults pays one atomic load per write.
//! Network faults are injected by the transport.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::log::rows::Rows;

/// Clones share the same switches.
#[derive(Clone, Debug, Default)]
pub struct StoreFaults {
    disk_full: Arc<AtomicBool>,
    disk_low: watch::Sender<bool>,
    no_snapshots: Arc<AtomicBool>,
    slow_ms: Arc<AtomicU64>,
    virtual_time: Arc<AtomicBool>,
    log: Arc<OnceLock<Mutex<Rows>>>,
}

impl StoreFaults {
    /// Makes every write to the log or a snapshot fail with ENOSPC, or work again.
    pub fn disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::SeqCst);
    }

    /// Makes only snapshot writes fail for lack of space, or work again.
    pub fn no_snapshots(&self, none: bool) {
        self.no_snapshots.store(none, Ordering::SeqCst);
    }

    /// Treats the disk as nearly full, so that new data is rejected before it is written.
    pub fn low_disk(&self, low: bool) {
        self.disk_low.send_replace(low);
    }

    /// Makes each write to the log take this long.
    pub fn slow_disk(&self, write: Duration) {
        self.slow_ms.store(u64::try_from(write.as_millis()).unwrap_or(u64::MAX), Ordering::SeqCst);
    }

    /// For simulations; call before starting the store. The store then uses no threads of its own, and a slow disk
    /// takes virtual time. A full disk would block everything in this mode.
    pub fn virtual_time(&self) {
        self.virtual_time.store(true, Ordering::SeqCst);
    }

    /// For simulations; call before starting the store. The log is kept in this value, and survives a restart with the
    /// same value. As on a disk, unwritten data is lost when the server stops.
    pub fn log_in_memory(&self) {
        self.log.get_or_init(Mutex::default);
    }

    /// Flips the bit selected by `which` in the in-memory log of a stopped server. Returns false if the log is empty.
    pub fn damage_log(&self, which: u64) -> bool {
        self.log_rows().is_some_and(|mut rows| rows.damage(which))
    }

    /// The rows of the log, if it is in memory.
    pub(super) fn log_rows(&self) -> Option<MutexGuard<'_, Rows>> {
        self.log.get().map(|rows| rows.lock())
    }

    pub(super) fn is_virtual_time(&self) -> bool {
        self.virtual_time.load(Ordering::SeqCst)
    }

    /// Blocks for the injected write delay.
    pub(super) fn write_slowly(&self) {
        let ms = self.slow_ms.load(Ordering::SeqCst);
        if ms > 0 && !self.is_virtual_time() {
            std::thread::sleep(Duration::from_millis(ms));
        }
    }

    /// Waits for the injected write delay in virtual time, before the write.
    pub(super) async fn write_later(&self) {
        let ms = self.slow_ms.load(Ordering::SeqCst);
        if ms > 0 && self.is_virtual_time() {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Whether [`low_disk`](Self::low_disk) is set.
    pub fn disk_low(&self) -> bool {
        *self.disk_low.borrow()
    }

    /// Notifies when [`low_disk`](Self::low_disk) is called.
    pub(crate) fn disk_low_changes(&self) -> watch::Receiver<bool> {
        self.disk_low.subscribe()
    }

    pub(super) fn check_write(&self) -> io::Result<()> {
        full(self.disk_full.load(Ordering::SeqCst))
    }

    pub(super) fn check_snapshot(&self) -> io::Result<()> {
        self.check_write().and_then(|()| full(self.no_snapshots.load(Ordering::SeqCst)))
    }
}

fn full(is_full: bool) -> io::Result<()> {
    match is_full {
        true => Err(io::Error::from_raw_os_error(nix::errno::Errno::ENOSPC as i32)),
        false => Ok(()),
    }
}
