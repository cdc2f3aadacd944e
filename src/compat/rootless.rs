//! The released items of `phalanx_rootless`.

pub use phalanx_rootless::{PodHost, enter, ids, is_rootless, run_if_invoked};
