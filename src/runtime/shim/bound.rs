//! What ends a fenced container: the end of its lease, also while its agent is frozen, dead or restarting.
//!
//! ```text
//! agent ── with each renewal of the lease ──> a file in memory: until when it is held
//!       ── holds ──> a lock, which the kernel gives back when it dies; it counts where there is no such file
//!                   ▲ both are looked at by the shims of fenced containers, and by the guards of `containerd`
//! ```
//! A process that is frozen (SIGSTOP, a debugger, swap) keeps its locks and says nothing, so its shims know the time themselves. It is that of
//! `CLOCK_BOOTTIME`, which goes on while the machine sleeps and which nobody can set (clock_gettime(2)). Where all servers sleep with the machine it
//! is that of `CLOCK_MONOTONIC`, which does not go on.
//!
//! The file must lie in memory: whoever writes it renews the lease, and must not wait for a disk.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use tokio::sync::Notify;

use crate::ContainerSpec;

/// How often it is looked whether the agent lives, in milliseconds. Much less than the time between a lease's last renewal and its end.
const LOOK_MS: u16 = 50;
/// No more often than this, in milliseconds: what was killed may take its time.
const LOOK_MS_MIN: u16 = 5;

/// Marks a time of `CLOCK_MONOTONIC` in the file.
const STANDS_STILL: u64 = 1 << 63;

/// Milliseconds of this clock; 0 where there is none.
fn now_ms(clock: ClockId) -> u64 {
    let now = clock_gettime(clock).map(Duration::from).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

// ---- the agent's side -----------------------------------------------------------------------------------------------------------

/// The end of a pod's own lease, on the clock that shims read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deadline(u64);

impl Deadline {
    /// That of a pod whose fence is lifted.
    pub const NEVER: Self = Self(!STANDS_STILL);

    pub fn now() -> Self {
        Self(now_ms(ClockId::CLOCK_BOOTTIME))
    }

    #[must_use]
    pub fn after(self, time: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)).min(Self::NEVER.0))
    }

    pub fn left(self) -> Duration {
        Duration::from_millis(left_of(self.0))
    }

    /// The deadline in a lease file; `None` where it cannot be read.
    pub fn read(lease: &Path) -> Option<Self> {
        let mut until_ms = [0; 8];
        File::open(lease).and_then(|file| file.read_exact_at(&mut until_ms, 0)).ok()?;
        Some(Self(u64::from_le_bytes(until_ms)))
    }

    /// Replaces a lease file, or a link to one.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn write(self, lease: &Path) -> io::Result<()> {
        let next = lease.with_extension("next");
        std::fs::write(&next, self.0.to_le_bytes())?;
        std::fs::rename(next, lease)
    }
}

/// Until when a node holds its lease, for its shims. Nothing is written before somebody needs it.
#[derive(Debug, Default)]
pub struct LeaseFile {
    /// 0 where nobody has said.
    until_ms: AtomicU64,
    /// What was said last. Not for shims yet where the lease had been over before.
    latest_ms: AtomicU64,
    /// It was renewed since then.
    renewed: Notify,
    file: OnceLock<(PathBuf, File)>,
    is_inherited: bool,
}

impl LeaseFile {
    /// Continues the file of the node's previous agent, if its lease is still held: the containers that it guards run on.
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

    /// For how many milliseconds shims take the lease as held.
    pub fn left_ms(&self) -> u64 {
        left_of(self.until_ms.load(Ordering::SeqCst))
    }

    /// The lease is held until then, in milliseconds of `CLOCK_BOOTTIME`. Never blocks.
    ///
    /// Once it has been over, shims hear of it again with [`LeaseFile::settle`], however long that takes: the pods may run elsewhere, and an agent that
    /// has stood still would start them again before it knows.
    pub fn hold_until(&self, until_ms: u64) {
        self.latest_ms.store(until_ms, Ordering::SeqCst);
        match self.is_over() {
            true => self.renewed.notify_one(),
            false => self.settle(),
        }
    }

    /// Resolves when the lease is held again after it has been over, and nobody has settled that. The node itself may not know: it was renewed in the
    /// very moment of its end.
    pub async fn held_again(&self) {
        loop {
            self.renewed.notified().await;
            if self.is_over() && left_of(self.latest_ms.load(Ordering::SeqCst)) > 0 {
                return;
            }
        }
    }

    /// Whether the lease is over, or has been and nobody has settled that: shims end what is exclusive.
    pub fn is_over(&self) -> bool {
        let until_ms = self.until_ms.load(Ordering::SeqCst);
        until_ms != 0 && left_of(until_ms) == 0
    }

    /// What was exclusive while the lease was over has ended. Others may begin.
    pub fn settle(&self) {
        self.until_ms.store(self.latest_ms.load(Ordering::SeqCst), Ordering::SeqCst);
        self.write();
    }

    /// The same in milliseconds of `CLOCK_MONOTONIC`: the lease does not lapse while the machine sleeps.
    pub fn hold_awake_until(&self, until_ms: u64) {
        self.hold_until(until_ms | STANDS_STILL);
    }

    /// The file, which is made by the first who asks. `None` where nobody says until when the lease is held, or where there is no `place` in memory.
    ///
    /// # Errors
    /// It cannot be written, or the lease is over: a shim that is started now may look only when others may begin again.
    pub fn open(&self, place: impl FnOnce() -> io::Result<Option<PathBuf>>) -> io::Result<Option<&Path>> {
        match self.until_ms.load(Ordering::SeqCst) {
            0 => return Ok(None),
            until_ms if left_of(until_ms) == 0 => return Err(over()),
            _ => {}
        }
        if self.file.get().is_none() {
            let Some(path) = place()? else { return Ok(None) };
            // As it is: somebody else may have been quicker, and a shim may be reading it.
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
            tracing::warn!(path = %path.display(), %error, "exclusive pods end: they cannot be told that the lease is held");
        }
    }
}

// ---- the shim's side ------------------------------------------------------------------------------------------------------------

/// What a container must not outlive.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Bound<'a> {
    /// See [`ContainerSpec::bound_to`].
    pub lock: Option<&'a Path>,
    /// See [`ContainerSpec::lease`].
    pub lease: Option<&'a Path>,
}

impl<'a> Bound<'a> {
    pub fn of(spec: &'a ContainerSpec) -> Self {
        Self { lock: spec.bound_to.as_deref(), lease: spec.lease.as_deref() }
    }

    /// Whether it has to end.
    pub fn is_over(&self) -> bool {
        match self.lease.and_then(left_ms) {
            // Who reads while the agent writes may find half of it, and looks again.
            Some(left) => left == 0 && self.lease.and_then(left_ms) == Some(0),
            None => self.lock.is_some_and(is_abandoned),
        }
    }

    /// Asked before anything is started: an agent that has stood still finds its container dead, and would start it again before it hears that the pod
    /// runs elsewhere.
    ///
    /// # Errors
    /// It would have to end at once.
    pub fn allows_start(&self) -> io::Result<()> {
        match self.is_over() {
            false => Ok(()),
            true => Err(over()),
        }
    }

    /// In how many milliseconds to look again; `None` where there is nothing to look for.
    pub fn next_look_ms(&self) -> Option<u16> {
        // A moment after the end, and not a moment before it.
        let end_ms = self.lease.and_then(left_ms).unwrap_or(u64::MAX).saturating_add(1);
        let look_ms = u16::try_from(end_ms).map_or(LOOK_MS, |end_ms| end_ms.clamp(LOOK_MS_MIN, LOOK_MS));
        (self.lock.is_some() || self.lease.is_some()).then_some(look_ms)
    }
}

fn over() -> io::Error {
    io::Error::other("this node may have been declared lost, and the pod run elsewhere")
}

/// Whether nobody holds the lock: the agent that what runs here is bound to is dead. A file that cannot be opened is nobody's.
fn is_abandoned(lock: &Path) -> bool {
    match File::open(lock) {
        // Given back at once, with the file.
        Ok(file) => file.try_lock().is_ok(),
        Err(_) => true,
    }
}

/// For how long the lease is held still. `None` for a file that cannot be read: then the lock has to do.
fn left_ms(lease: &Path) -> Option<u64> {
    Deadline::read(lease).map(|Deadline(until_ms)| left_of(until_ms))
}

fn left_of(until_ms: u64) -> u64 {
    let clock = if until_ms & STANDS_STILL == 0 { ClockId::CLOCK_BOOTTIME } else { ClockId::CLOCK_MONOTONIC };
    (until_ms & !STANDS_STILL).saturating_sub(now_ms(clock))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_lease_outlives_its_agent_and_the_next_one_continues_it() {
        let dir = tempfile::tempdir().unwrap();
        let (lock, path) = (dir.path().join("lock"), dir.path().join("lease"));
        let bound = Bound { lock: Some(&lock), lease: Some(&path) };
        Deadline::now().after(Duration::from_secs(60)).write(&path).unwrap();
        assert!(!bound.is_over(), "nobody holds the lock");
        let next = LeaseFile::inherited(path.clone());
        assert!(next.left_ms() > 0);
        next.hold_until(1);
        assert!(bound.is_over());
        assert_eq!(LeaseFile::inherited(path.clone()).left_ms(), 0);
        Deadline::NEVER.write(&path).unwrap();
        assert!(!bound.is_over());
    }

    #[test]
    fn a_shim_knows_by_itself_when_the_lease_of_a_frozen_agent_is_over() {
        let dir = tempfile::tempdir().unwrap();
        let (lock, path) = (dir.path().join("lock"), dir.path().join("lease"));
        let held = File::create(&lock).unwrap();
        held.lock_shared().unwrap();
        let now_ms = || now_ms(ClockId::CLOCK_BOOTTIME);
        let lease = LeaseFile::default();
        assert_eq!(lease.open(|| panic!("nobody renews")).unwrap(), None);
        assert!(!lease.is_over(), "nobody has said that it ever was held");
        lease.hold_until(now_ms() + 60_000);
        assert_eq!(lease.open(|| Ok(Some(path.clone()))).unwrap(), Some(&*path));
        assert_eq!(lease.open(|| panic!("there is one")).unwrap(), Some(&*path));

        let bound = Bound { lock: Some(&lock), lease: Some(&path) };
        assert!(!bound.is_over() && bound.allows_start().is_ok());
        assert_eq!(bound.next_look_ms(), Some(LOOK_MS));
        // Renewed, and then not any more. The agent's lock stays held.
        lease.hold_until(now_ms() + 20);
        assert!(bound.next_look_ms().is_some_and(|ms| ms <= 21), "on time, and not with the next look");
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
