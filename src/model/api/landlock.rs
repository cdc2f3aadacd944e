//! The pod annotation `landlock.phalanx.dev/<container>`, which confines a container with Landlock. Kubernetes has no
//! field for this, and once used a similar annotation for AppArmor. The value is parsed by [`Landlock`], which is
//! defined outside this crate so that the runtime can use it without being recompiled whenever a kind changes.

pub use phalanx_sys::landlock::Landlock;

/// The annotation's prefix. The container name follows it.
pub const PREFIX: &str = "landlock.phalanx.dev/";
