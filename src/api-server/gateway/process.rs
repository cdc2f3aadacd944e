//! `/metrics`: this server's metrics and process statistics, in the Prometheus text format.
//!
//! Requires a role that names the path, such as `system:monitoring`. The process metrics have the standard names, so
//! `phalanx bench api` can read them from other API servers too. The metrics of other members are at
//! `nodes/NAME/proxy/metrics`.

#[cfg(target_os = "linux")]
use std::fmt::Write;

use axum::response::Response;
use phalanx_api::{Status, discovery};
use phalanx_sys::metrics::{MEDIA_TYPE, quoted};

use super::respond;
use super::routes::Gate;
use super::user::User;

const PATH: &str = "/metrics";

/// Returns `None` for any other path.
///
/// # Errors
/// 403 if the user lacks permission.
pub async fn answer(gate: &Gate, user: &User, path: &str) -> Result<Option<Response>, Status> {
    if path != PATH {
        return Ok(None);
    }
    gate.authorizer.path(user, "get", path).await?;
    let counted = gate.cluster_view.figures().await;
    let text = counted.unwrap_or_else(|| gate.registry.metrics().text() + &process_metrics());
    Ok(Some(respond::of(200, MEDIA_TYPE, text)))
}

/// The resource usage of this process, in the Prometheus text format.
#[cfg(target_os = "linux")]
pub fn process_metrics() -> String {
    use phalanx_runtime::proc;

    let pid = std::process::id().cast_signed();
    let stat = proc::stat(pid);
    let cpu_ns = stat.as_ref().map_or(0, |stat| stat.cpu_ticks * proc::NS_PER_TICK);
    let began_s = stat.as_ref().and_then(proc::began_s);
    text(cpu_ns, proc::resident_bytes(pid), proc::open_files(pid), began_s) + &build()
}

/// Only Linux reports the resource usage.
#[cfg(not(target_os = "linux"))]
pub fn process_metrics() -> String {
    build()
}

/// The version metric, under the name that all Kubernetes components use.
fn build() -> String {
    let version = discovery::version();
    let labels = [("git_version", "gitVersion"), ("major", "major"), ("minor", "minor"), ("platform", "platform")]
        .map(|(label, field)| format!("{label}={}", quoted(version[field].as_str().unwrap_or_default())));
    let name = "kubernetes_build_info";
    format!("# HELP {name} The version of the Kubernetes API.\n# TYPE {name} gauge\n{name}{{{}}} 1\n", labels.join(","))
}

/// Unknown values are omitted.
#[cfg(target_os = "linux")]
fn text(cpu_ns: u64, resident_bytes: u64, open_files: Option<usize>, began_s: Option<f64>) -> String {
    let metrics = [
        ("cpu_seconds_total", "counter", "Total user and system CPU time spent in seconds.", Some(cpu_ns as f64 / 1e9)),
        ("resident_memory_bytes", "gauge", "Resident memory size in bytes.", Some(resident_bytes as f64)),
        ("open_fds", "gauge", "Number of open file descriptors.", open_files.map(|files| files as f64)),
        ("start_time_seconds", "gauge", "Start time of the process since unix epoch in seconds.", began_s),
    ];
    let mut text = String::new();
    for (name, kind, help, value) in metrics {
        if let Some(value) = value {
            let name = format!("process_{name}");
            // Writing to a `String` never fails.
            let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_metric_line_starts_with_its_name() {
        let text = text(1_230_000_000, 4096, Some(7), None);
        let metrics: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            metrics,
            ["process_cpu_seconds_total 1.23", "process_resident_memory_bytes 4096", "process_open_fds 7"]
        );
    }

    #[test]
    fn process_starts_after_boot_and_has_open_files() {
        let text = process_metrics();
        let value = |name: &str| -> f64 {
            let line =
                text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{name}\n{text}"));
            line.trim().parse().unwrap()
        };
        let age_s = jiff::Timestamp::now().as_second() as f64 - value("process_start_time_seconds ");
        assert!((-2.0..1e6).contains(&age_s), "{age_s}");
        assert!(value("process_open_fds ") > 2.0);
        assert!(text.contains("\nkubernetes_build_info{git_version=\"v1."), "{text}");
    }
}
