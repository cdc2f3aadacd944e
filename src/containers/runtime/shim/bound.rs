//! Fencing in the shim: kills a fenced container when its lease expires, even if the agent is frozen, dead or
//! restarting.
//!
//! ```text
//! agent ── on each lease renewal ──> an in-memory file with the expiry time
//!       ── holds ──> a lock that the kernel releases when the agent dies; used if there is no such file
//!                   ▲ both are polled by the shims of fenced containers and by the guards of `containerd`
//! ```
//! A frozen agent (SIGSTOP, a debugger, swapping) keeps its locks and cannot act, so the shims check the expiry time
//! themselves. It is measured on `CLOCK_BOOTTIME`, which keeps running during suspend and cannot be set
//! (clock_gettime(2)). If all servers are suspended together with this machine, it is measured on `CLOCK_MONOTONIC`,
//! which stops during suspend.
//!
//! The file must be in memory, because the task that writes it also renews the lease and must not wait for a disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use phalanx_sys::clock::{AWAKE, WITH_SUSPEND};
use tokio::sync::Notify;

use crate::ContainerSpec;

/// The poll interval in milliseconds. It is much shorter than the time from a lease's last renewal to its expiry.
const POLL_MS: u16 = 50;
/// The minimum poll interval in milliseconds, since killed processes may take a while to exit.
const POLL_MS_MIN: u16 = 5;

/// The flag bit that marks a `CLOCK_MONOTONIC` time in the file.
const MONOTONIC_FLAG: u64 = 1 << 63;

/// Returns the clock's time in milliseconds, or 0 if the clock is unavailable.
fn now_ms(clock: ClockId) -> u64 {
    let now = clock_gettime(clock).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

// ---- the agent's side -----------------------------------------------------------------------------------------------------------

/// The expiry time of a pod's own lease, on the clock that shims read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deadline(u64);

impl Deadline {
    /// The deadline of a pod that is no longer fenced.
    pub const NEVER: Self = Self(!MONOTONIC_FLAG);

    /// Returns a deadline that expires now.
    pub fn now() -> Self {
        Self(now_ms(WITH_SUSPEND))
    }

    /// Returns the deadline that is `time` later.
    #[must_use]
    pub fn after(self, time: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)).min(Self::NEVER.0))
    }

    /// Returns the time until the deadline.
    pub fn left(self) -> Duration {
        Duration::from_millis(left_of(self.0))
    }

    /// Reads the deadline from a lease file. Returns `None` if it cannot be read.
    pub fn read(lease: &Path) -> Option<Self> {
        let mut until_ms = [0; 8];
        File::open(lease).and_then(|file| file.read_exact_at(&mut until_ms, 0)).ok()?;
        Some(Self(u64::from_le_bytes(until_ms)))
    }

    /// Replaces a lease file, or a link to one.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(self, lease: &Path) -> io::Result<()> {
        let next = lease.with_extension("next");
        std::fs::write(&next, self.0.to_le_bytes())?;
        std::fs::rename(next, lease)
    }
}

/// Publishes the expiry time of a node's lease to its shims. The file is not written until a container needs it.
#[derive(Debug, Default)]
pub struct LeaseFile {
    /// The published expiry time, or 0 if none has been set.
    until_ms: AtomicU64,
    /// The latest expiry time. After an expiry it is not published until `settle` is called.
    latest_ms: AtomicU64,
    /// Notified when the lease is renewed after an expiry.
    renewed: Notify,
    file: OnceLock<(PathBuf, File)>,
    is_inherited: bool,
}

impl LeaseFile {
    /// Takes over the file of the node's previous agent if its lease is still valid, so that its fenced containers keep
    /// running.
    pub fn inherited(path: PathBuf) -> Self {
        let mut lease = Self::default();
        let held = Deadline::read(&path).filter(|until| !until.left().is_zero());
        if let Some((Deadline(until_ms), file)) =
            held.and_then(|until| Some((until, File::options().write(true).open(&path).ok()?)))
        {
            lease.until_ms.store(until_ms, Ordering::SeqCst);
            lease.latest_ms.store(until_ms, Ordering::SeqCst);
            (lease.file, lease.is_inherited) = ((path, file).into(), true);
        }
        lease
    }

    /// Whether it continues the lease of the previous agent.
    pub fn is_inherited(&self) -> bool {
        self.is_inherited
    }

    /// Returns the remaining lease time as the shims see it, in milliseconds.
    pub fn left_ms(&self) -> u64 {
        left_of(self.until_ms.load(Ordering::SeqCst))
    }

    /// Sets the expiry time, in milliseconds of `CLOCK_BOOTTIME`. Never blocks.
    ///
    /// After an expiry, shims do not see new times until [`LeaseFile::settle`] is called, however long that takes. The
    /// pods may be running elsewhere, and an agent that was frozen would otherwise restart them before it learns that.
    pub fn hold_until(&self, until_ms: u64) {
        self.latest_ms.store(until_ms, Ordering::SeqCst);
        match self.is_over() {
            true => self.renewed.notify_one(),
            false => self.settle(),
        }
    }

    /// Resolves when the lease has been renewed after an expiry that is not yet settled. The node itself may have
    /// missed the expiry, if the renewal arrived at that very moment.
    pub async fn held_again(&self) {
        loop {
            self.renewed.notified().await;
            if self.is_over() && left_of(self.latest_ms.load(Ordering::SeqCst)) > 0 {
                return;
            }
        }
    }

    /// Whether the lease has expired, or an earlier expiry is not yet settled. In both cases shims kill exclusive pods.
    pub fn is_over(&self) -> bool {
        let until_ms = self.until_ms.load(Ordering::SeqCst);
        until_ms != 0 && left_of(until_ms) == 0
    }

    /// Declares that the exclusive pods affected by the expiry have stopped, so that new ones may start.
    pub fn settle(&self) {
        self.until_ms.store(self.latest_ms.load(Ordering::SeqCst), Ordering::SeqCst);
        self.write();
    }

    /// Like [`LeaseFile::hold_until`], in milliseconds of `CLOCK_MONOTONIC`, so the lease does not expire during
    /// suspend.
    pub fn hold_awake_until(&self, until_ms: u64) {
        self.hold_until(until_ms | MONOTONIC_FLAG);
    }

    /// Returns the file's path, creating the file on the first call. Returns `None` if no expiry time has been set, or
    /// if `place` finds no in-memory location.
    ///
    /// # Errors
    /// The file cannot be written, or the lease has expired. A shim that started now might not check the file until
    /// after the expiry is settled.
    pub fn open(&self, place: impl FnOnce() -> io::Result<Option<PathBuf>>) -> io::Result<Option<&Path>> {
        match self.until_ms.load(Ordering::SeqCst) {
            0 => return Ok(None),
            until_ms if left_of(until_ms) == 0 => return Err(over()),
            _ => {}
        }
        if self.file.get().is_none() {
            let Some(path) = place()? else { return Ok(None) };
            // Do not truncate: another caller may have created the file, and a shim may be reading it.
            let file = File::options().write(true).create(true).truncate(false).open(&path)?;
            let _ = self.file.set((path, file));
            self.write();
        }
        Ok(self.file.get().map(|(path, _)| &**path))
    }

    fn write(&self) {
        let Some((path, file)) = self.file.get() else { return };
        let until_ms = self.until_ms.load(Ordering::SeqCst);
        if let Err(error) = file.write_all_at(&until_ms.to_le_bytes(), 0) {
            tracing::warn!(path = %path.display(), %error, "cannot write the lease file: exclusive pods will be killed");
        }
    }
}

// ---- the shim's side ------------------------------------------------------------------------------------------------------------

/// The lock and lease that a container must not outlive.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Bound<'a> {
    /// See [`ContainerSpec::bound_to`].
    pub lock: Option<&'a Path>,
    /// See [`ContainerSpec::lease`].
    pub lease: Option<&'a Path>,
}

impl<'a> Bound<'a> {
    /// Returns the lock and the lease that `spec` names.
    pub fn of(spec: &'a ContainerSpec) -> Self {
        Self { lock: spec.bound_to.as_deref(), lease: spec.lease.as_deref() }
    }

    /// Whether the container must be killed.
    pub fn is_over(&self) -> bool {
        match self.lease.and_then(left_ms) {
            // A read that races with the agent's write may be torn, so confirm with a second read.
            Some(left) => left == 0 && self.lease.and_then(left_ms) == Some(0),
            None => self.lock.is_some_and(is_abandoned),
        }
    }

    /// Checked before starting any process. An agent that was frozen finds its container dead, and would restart it
    /// before learning that the pod runs elsewhere.
    ///
    /// # Errors
    /// The container would have to be killed immediately.
    pub fn allows_start(&self) -> io::Result<()> {
        match self.is_over() {
            false => Ok(()),
            true => Err(over()),
        }
    }

    /// Returns the delay until the next check in milliseconds, or `None` if the container is not fenced.
    pub fn next_look_ms(&self) -> Option<u16> {
        // Wake just after the expiry, not just before it.
        let end_ms = self.lease.and_then(left_ms).unwrap_or(u64::MAX).saturating_add(1);
        let poll_ms = u16::try_from(end_ms).map_or(POLL_MS, |end_ms| end_ms.clamp(POLL_MS_MIN, POLL_MS));
        (self.lock.is_some() || self.lease.is_some()).then_some(poll_ms)
    }
}

fn over() -> io::Error {
    io::Error::other("this node may have been declared lost, and the pod may be running elsewhere")
}

/// Whether the lock is free, which means that the agent is dead. A file that cannot be opened counts as free.
fn is_abandoned(lock: &Path) -> bool {
    match File::open(lock) {
        // Closing the file releases the lock again.
        Ok(file) => file.try_lock().is_ok(),
        Err(_) => true,
    }
}

/// Returns the remaining lease time, or `None` if the file cannot be read. The caller then falls back to the lock.
fn left_ms(lease: &Path) -> Option<u64> {
    Deadline::read(lease).map(|Deadline(until_ms)| left_of(until_ms))
}

fn left_of(until_ms: u64) -> u64 {
    let clock = if until_ms & MONOTONIC_FLAG == 0 { WITH_SUSPEND } else { AWAKE };
    (until_ms & !MONOTONIC_FLAG).saturating_sub(now_ms(clock))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn lease_survives_agent_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (lock, path) = (dir.path().join("lock"), dir.path().join("lease"));
        let bound = Bound { lock: Some(&lock), lease: Some(&path) };
        Deadline::now().after(Duration::from_secs(60)).write(&path).unwrap();
        assert!(!bound.is_over(), "the lock is not held");
        let next = LeaseFile::inherited(path.clone());
        assert!(next.left_ms() > 0);
        next.hold_until(1);
        assert!(bound.is_over());
        assert_eq!(LeaseFile::inherited(path.clone()).left_ms(), 0);
        Deadline::NEVER.write(&path).unwrap();
        assert!(!bound.is_over());
    }

    #[test]
    fn shim_detects_lease_expiry_of_a_frozen_agent() {
        let dir = tempfile::tempdir().unwrap();
        let (lock, path) = (dir.path().join("lock"), dir.path().join("lease"));
        let held = File::create(&lock).unwrap();
        held.lock_shared().unwrap();
        let now_ms = || now_ms(ClockId::CLOCK_BOOTTIME);
        let lease = LeaseFile::default();
        assert_eq!(lease.open(|| panic!("the lease is not renewed")).unwrap(), None);
        assert!(!lease.is_over(), "the lease was never held");
        lease.hold_until(now_ms() + 60_000);
        assert_eq!(lease.open(|| Ok(Some(path.clone()))).unwrap(), Some(&*path));
        assert_eq!(lease.open(|| panic!("there is one")).unwrap(), Some(&*path));

        let bound = Bound { lock: Some(&lock), lease: Some(&path) };
        assert!(!bound.is_over() && bound.allows_start().is_ok());
        assert_eq!(bound.next_look_ms(), Some(POLL_MS));
        // Renew once and then stop renewing. The agent's lock stays held.
        lease.hold_until(now_ms() + 20);
        assert!(bound.next_look_ms().is_some_and(|ms| ms <= 21), "at the deadline, not at the next poll");
        while !bound.is_over() {
            std::thread::sleep(Duration::from_millis(1));
        }
        assert!(bound.allows_start().is_err(), "nothing begins that has to end");
        assert!(lease.held_again().now_or_never().is_none());
        for _ in 0..1_000 {
            lease.hold_until(now_ms() + 60_000);
        }
        assert!(bound.allows_start().is_err() && lease.open(|| Ok(None)).is_err(), "what ran may run elsewhere");
        assert!(lease.is_over());
        assert!(lease.held_again().now_or_never().is_some(), "somebody has to settle it");
        lease.hold_until(now_ms() + 60_000);
        lease.settle();
        assert!(!bound.is_over() && !lease.is_over());
        assert!(lease.held_again().now_or_never().is_none());
        lease.hold_awake_until(super::now_ms(ClockId::CLOCK_MONOTONIC) + 60_000);
        assert!(!bound.is_over());
        lease.hold_awake_until(1);
        assert!(bound.is_over());
        std::fs::remove_file(&path).unwrap();
        assert!(!bound.is_over(), "the lock is held");
        drop(held);
        assert!(bound.is_over());
        assert!(Bound { lock: Some(&lock), lease: None }.next_look_ms().is_some());
        assert!(Bound::default().next_look_ms().is_none() && !Bound::default().is_over());
    }
}
