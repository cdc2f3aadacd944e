//! Compiles the Erlang contestants into a temporary directory and starts their nodes.
//!
//! The user's cookie file and `.erlang` are not used, and no epmd is left running.

use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the OTP release on the path, with its emulator version and flavor (jit or emu), if there is one.
pub fn release() -> Option<String> {
    let code = "io:format(\"Erlang/OTP ~s (erts ~s, ~s)\", [erlang:system_info(otp_release), erlang:system_info(version), \
                try erlang:system_info(emu_flavor) catch _:_ -> emu end]), halt().";
    let output =
        Command::new("erl").args(["-noshell", "-noinput", "-eval", code]).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Writes and compiles a module.
pub fn compile(folder: &Path, module: &str, source: &str) -> Result<(), String> {
    let file = folder.join(format!("{module}.erl"));
    std::fs::write(&file, source).map_err(|e| format!("cannot write {}: {e}", file.display()))?;
    let output = Command::new("erlc").arg("-o").arg(folder).arg(&file).output().map_err(|e| format!("erlc: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("erlc: {}", String::from_utf8_lossy(&output.stdout)))
}

/// Returns the command for an emulator that runs `module:main/0`. The caller may add arguments.
pub fn node(folder: &Path, module: &str, schedulers: usize) -> Command {
    let mut command = Command::new("erl");
    command
        .args(["+S", &format!("{schedulers}:{schedulers}"), "+P", "4000000", "-noshell", "-pa"])
        .arg(folder)
        .args(["-s", module, "main"])
        // The cookie and the profile are read from the home directory.
        .env("HOME", folder)
        .env_remove("ERL_FLAGS")
        .env_remove("ERL_AFLAGS")
        .env_remove("ERL_ZFLAGS");
    command
}
