//! Stands in for `isolated` without the feature `containers`. Such a program cannot clean up after isolated pods.

use std::path::Path;

use phalanx_local::layout::{NodeDir, NodeFile};
use phalanx_node::has_isolated;
use phalanx_sys::errors::Cause;

use crate::NO_CONTAINERS;

pub async fn bypass(_: &Path, _: &NodeFile) -> Result<(), Cause> {
    Err(NO_CONTAINERS.into())
}

pub async fn forget(dir: &Path, _: &NodeFile) -> Result<(), Cause> {
    if has_isolated(&NodeDir(dir.into()).agent()) { Err(NO_CONTAINERS.into()) } else { Ok(()) }
}

pub async fn release_copies(_: &NodeDir) -> Result<(), Cause> {
    Ok(())
}
