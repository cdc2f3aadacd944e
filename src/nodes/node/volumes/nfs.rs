//! Prepares the mount point of an NFS volume. The pod's sandbox mounts it, so an unresponsive server blocks only that
//! pod.
use std::path::Path;

use k8s_openapi::api::core::v1::{NFSVolumeSource, Volume};
use phalanx_runtime::NfsMount;

use super::mounts::{Inside, Made};
use super::{Cause, POD_MODE, directory, is_root};

pub(super) fn mount_point(
    volume: &Volume,
    of: &NFSVolumeSource,
    read_only: bool,
    options: Vec<String>,
    home: &Path,
) -> Result<Made, Cause> {
    if !is_root() {
        return Err(Cause::Mount("only a node that runs as root can mount NFS".to_owned()));
    }
    let (path, read_only) = (home.join(&volume.name), read_only || of.read_only == Some(true));
    directory(&path, POD_MODE, None).map_err(Cause::io(&path))?;
    let mount = NfsMount {
        volume: volume.name.clone(),
        path: path.clone(),
        server: of.server.clone(),
        export: of.path.clone(),
        read_only,
        options,
    };
    Ok(Made { inside: Some(Inside::Nfs(mount)), ..Made::at(path, read_only) })
}
