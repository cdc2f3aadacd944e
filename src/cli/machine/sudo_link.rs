//! Makes `sudo phalanx` work where sudo does not search `/usr/local/bin`, as on RHEL.
//!
//! `install.sh` and the `host.sh` of cluster files create the same link.

use std::io;
use std::os::unix::fs::symlink;
use std::path::Path;

use phalanx_cli_base::error::warn;

use crate::service::BINARY;
use crate::systemd;

/// Not in `/usr/bin`, which is the place of a package's binary.
pub(crate) const LINK: &str = "/usr/sbin/phalanx";

/// Creates the link if this machine needs it. The node works without it, so a failure is only a warning.
pub(crate) async fn ensure() {
    let Ok(search_path) = systemd::output("sudo", &["-n", "printenv", "PATH"]).await else { return };
    if let Err(error) = create(Path::new(LINK), Path::new(BINARY), &search_path) {
        warn(&format!("warning: cannot create {LINK}: {error}; write `sudo {BINARY}` for `sudo phalanx`"));
    }
}

/// Removes the link if it points to `binary`, and that is gone.
pub(crate) fn remove(link: &Path, binary: &Path) -> io::Result<()> {
    if link.read_link().is_ok_and(|target| target == binary) && !binary.exists() {
        std::fs::remove_file(link)?;
    }
    Ok(())
}

fn create(link: &Path, binary: &Path, search_path: &str) -> io::Result<()> {
    let is_found = std::env::split_paths(search_path).any(|dir| dir.join("phalanx").exists());
    if is_found || !binary.exists() { Ok(()) } else { symlink(binary, link) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_exists_only_while_sudo_needs_it_and_replaces_nothing() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let binary = dir.path().join("phalanx");
        let link = dir.path().join("link");
        std::fs::write(&binary, "")?;

        create(&link, &binary, &format!("/nowhere:{}", dir.path().display()))?;
        assert!(!link.is_symlink());

        create(&link, &binary, "/nowhere")?;
        remove(&link, &binary)?;
        assert_eq!(link.read_link()?, binary);

        assert!(create(&link, dir.path(), "/nowhere").is_err());
        remove(&link, Path::new("/nowhere/phalanx"))?;
        assert_eq!(link.read_link()?, binary);

        std::fs::remove_file(&binary)?;
        remove(&link, &binary)?;
        assert!(!link.is_symlink());
        Ok(())
    }
}
