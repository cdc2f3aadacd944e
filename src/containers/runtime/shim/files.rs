//! The files in the state directory of a container or sandbox, through which the agent and the shim find each other
//! after a restart.
//!
//! Each runtime adds its own files (see `process::protocol` and `oci::wire`). This module never creates the directory,
//! so a removed directory stays removed.
//!
//! A container whose environment contains Secrets has an in-memory directory ([`ContainerSpec::private_dir`]). Its
//! command line and environment are stored there in [`PRIVATE_FILE`] instead of in the spec file. They therefore never
//! reach the disk, while the container's exit status still survives a reboot.
use std::fs::{DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::ContainerSpec;

/// The [`ContainerSpec`], written by the agent before the container starts.
pub const SPEC_FILE: &str = "spec.json";
/// The `SandboxSpec` of an isolated pod, in the sandbox's directory.
pub const SANDBOX_FILE: &str = "sandbox.json";
/// The part of the spec that must not be written to disk.
pub const PRIVATE_FILE: &str = "private.json";
/// Held (flock) by the living shim.
pub const LOCK_FILE: &str = "lock";
/// The shim's socket.
pub const SOCKET_FILE: &str = "shim.sock";
/// The [`ExitStatus`](crate::ExitStatus), written once by the shim, or by the agent when the shim was killed.
pub const EXIT_FILE: &str = "exit.json";
/// The shim's own stderr.
pub const SHIM_ERROR_FILE: &str = "shim.err";
/// The container may write its termination message here.
pub const TERMINATION_LOG_FILE: &str = "termination-log";

/// Atomically replaces a state file. Does not sync it, so it may be lost on a power failure.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<File> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    std::fs::rename(&temporary, path)?;
    Ok(file)
}

/// See [`PRIVATE_FILE`].
#[derive(Serialize, Deserialize)]
struct Private {
    command: Vec<String>,
    args: Vec<String>,
    env: Vec<(String, String)>,
}

/// Writes a container's spec for its shim and for later agents.
pub fn write_spec(spec: &ContainerSpec) -> io::Result<()> {
    let file = spec.dir.join(SPEC_FILE);
    let Some(place) = &spec.private_dir else { return write_json(&file, spec).map(drop) };
    DirBuilder::new().recursive(true).mode(0o700).create(place)?;
    let mut open = spec.clone();
    let private = Private {
        command: std::mem::take(&mut open.command),
        args: std::mem::take(&mut open.args),
        env: std::mem::take(&mut open.env),
    };
    write_json(&place.join(PRIVATE_FILE), &private)?;
    write_json(&file, &open).map(drop)
}

/// Reads the spec of the container whose state is in `dir`, or returns `None` if there is none. After a reboot the
/// private part is missing.
pub fn read_spec(dir: &Path) -> io::Result<Option<ContainerSpec>> {
    let Some(mut spec) = read_json::<ContainerSpec>(&dir.join(SPEC_FILE))? else { return Ok(None) };
    let private = spec.private_dir.as_ref().map(|place| read_json::<Private>(&place.join(PRIVATE_FILE)));
    if let Some(Private { command, args, env }) = private.transpose()?.flatten() {
        (spec.command, spec.args, spec.env) = (command, args, env);
    }
    Ok(Some(spec))
}

/// Returns `None` if the file does not exist.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_spec_is_stored_separately_and_its_loss_is_detected() {
        let place = tempfile::tempdir().unwrap();
        let (dir, memory) = (place.path().join("c"), place.path().join("memory/c"));
        std::fs::create_dir(&dir).unwrap();
        let open = ContainerSpec { id: "u_c_0".into(), dir: dir.clone(), ..ContainerSpec::default() };
        let spec = ContainerSpec {
            command: vec!["serve".into()],
            args: vec!["--key=s3cr3t".into()],
            env: vec![("KEY".into(), "s3cr3t".into())],
            ..open
        };
        assert!(read_spec(&dir).unwrap().is_none());
        write_spec(&spec).unwrap();
        assert_eq!(read_spec(&dir).unwrap().as_ref(), Some(&spec), "as ever, where there is nothing to hide");

        let hidden = ContainerSpec { private_dir: Some(memory.clone()), ..spec };
        write_spec(&hidden).unwrap();
        assert!(!std::fs::read_to_string(dir.join(SPEC_FILE)).unwrap().contains("s3cr3t"));
        assert_eq!(read_spec(&dir).unwrap(), Some(hidden));
        std::fs::remove_dir_all(&memory).unwrap();
        let left = read_spec(&dir).unwrap().unwrap();
        assert_eq!((&*left.id, left.env.len(), left.args.len()), ("u_c_0", 0, 0), "an ended container is known still");
    }
}
