//! The facts about a macOS machine that Linux has in `/proc`.
//!
//! Runs sysctl(8) once for each value, because the system call has no safe wrapper among our dependencies.

use std::process::Command;
use std::sync::LazyLock;

/// The ID of the current boot.
pub(crate) static BOOT_ID: LazyLock<Option<String>> = LazyLock::new(|| read("kern.bootsessionuuid"));
/// The number of files that one process may open, whatever its hard limit is.
pub(crate) static OPEN_FILES_MAX: LazyLock<Option<u64>> = LazyLock::new(|| read("kern.maxfilesperproc")?.parse().ok());
/// The size of the machine's memory.
pub static MEMORY_BYTES: LazyLock<Option<u64>> = LazyLock::new(|| read("hw.memsize")?.parse().ok());

fn read(name: &str) -> Option<String> {
    let output = Command::new("/usr/sbin/sysctl").args(["-n", name]).output().ok()?;
    let value = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| value.trim().to_owned())
}
