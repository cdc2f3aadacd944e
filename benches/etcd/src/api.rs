//! Measures Phalanx's full Kubernetes API for an extra column: runs `phalanx bench api` against three servers of
//! `phalanx up`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use tokio::process::Command;

use crate::cluster::SERVERS;
use crate::table::Column;

/// The number of watchers that start concurrently.
const BEGINNERS: usize = 64;
/// As many objects as a single client makes in a few seconds.
const OBJECTS_OF_ONE: usize = 1_000;

/// A cluster that is stopped on drop.
struct Up<'a> {
    program: &'a Path,
    dir: PathBuf,
}

impl Drop for Up<'_> {
    fn drop(&mut self) {
        let down = std::process::Command::new(self.program)
            .args(["down", "--now", "--dir"])
            .arg(&self.dir)
            .stdout(Stdio::null())
            .status();
        if !down.is_ok_and(|status| status.success()) {
            eprintln!("`phalanx down` failed: check whether the cluster in {} is still running", self.dir.display());
        }
    }
}

impl Up<'_> {
    async fn start(&self) -> Result<(), String> {
        let mut command = Command::new(self.program);
        let servers = SERVERS.to_string();
        command.args(["up", "--detach", "--runtime", "process", "--nodes", servers.as_str()]);
        command.args(["--servers", servers.as_str(), "--dir"]);
        // Discard its output, so that stdout has only the table.
        let status = command.arg(&self.dir).stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true).status();
        match status.await {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(format!("`phalanx up` failed: {status}")),
            Err(error) => Err(format!("cannot run {}: {error}", self.program.display())),
        }
    }

    /// Runs `phalanx bench api` and returns its results.
    async fn bench(&self, objects: usize, clients: usize, watchers: u32) -> Result<Value, String> {
        let numbers = [
            ("--objects", objects.to_string()),
            ("--clients", clients.to_string()),
            ("--watchers", watchers.to_string()),
        ];
        let mut command = Command::new(self.program);
        command.args(["bench", "api", "--output", "json", "--dir"]).arg(&self.dir);
        for (flag, number) in &numbers {
            command.arg(flag).arg(number);
        }
        let done = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
        let done = done.map_err(|error| format!("cannot run {}: {error}", self.program.display()))?;
        if !done.status.success() {
            return Err(format!("`phalanx bench api` failed: {}", String::from_utf8_lossy(&done.stderr).trim()));
        }
        serde_json::from_slice(&done.stdout)
            .map_err(|error| format!("invalid output from `phalanx bench api`: {error}"))
    }
}

/// Starts a cluster in `folder`, measures it and stops it.
pub async fn column(
    program: &Path,
    folder: &Path,
    objects: u32,
    watchers: u32,
    clients: &[usize],
) -> Result<Column, String> {
    let up = Up { program, dir: folder.join("api") };
    up.start().await?;
    let mut results = BTreeMap::new();
    let mut note = |name: String, rows: &Value, place: &str| match rows.pointer(place).and_then(Value::as_f64) {
        Some(value) => {
            results.insert(name, value);
            Ok(())
        }
        None => Err(format!("the output of `phalanx bench api` has no {place}")),
    };
    for clients in clients {
        let objects = (objects as usize).min(OBJECTS_OF_ONE * clients);
        let rows = up.bench(objects, *clients, 0).await?;
        note(format!("writes-{clients}"), &rows, "/create/per_second")?;
        note(format!("p99-{clients}"), &rows, "/create/p99_ms")?;
    }
    let rows = up.bench(BEGINNERS, BEGINNERS, watchers).await?;
    note("event-p50".to_owned(), &rows, "/event/p50_ms")?;
    note("event-p99".to_owned(), &rows, "/event/p99_ms")?;
    Ok(Column { title: "Phalanx's full Kubernetes API, HTTPS".to_owned(), results })
}
