//! How a container is confined by Landlock: an annotation of its pod, `landlock.phalanx.dev/<container>`, since Kubernetes has no field for it. It
//! once had such an annotation for AppArmor. What its value says is in [`Landlock`], which the runtime reads, too: the runtime must not be compiled again
//! whenever a kind changes.

pub use phalanx_sys::landlock::Landlock;

/// What the name of the annotation begins with; the container's follows.
pub const PREFIX: &str = "landlock.phalanx.dev/";
