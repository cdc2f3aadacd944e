//! The manifests of a cluster file. They are read here as `phalanx apply` reads them, and applied by that command on a
//! server, so the API need not be reachable from this machine.

use std::path::Path;
use std::time::Duration;

use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{name, namespace, str_at};
use phalanx_cli_kubectl::manifest::Filename;
use serde_json::{Value, json};

use crate::file::ClusterFile;
use crate::fleet::Fleet;
use crate::ssh::Call;

const KUSTOMIZATIONS: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];

/// One entry of `manifests`.
pub struct Manifest {
    pub source: String,
    objects: Vec<Value>,
    is_compose: bool,
}

impl Manifest {
    /// Reads a file, a directory, a kustomization or a URL.
    pub fn read(file: &ClusterFile, source: &str) -> Result<Self, CliError> {
        let mut path = file.resolve(Path::new(source));
        if KUSTOMIZATIONS.iter().any(|name| path.ends_with(name)) {
            path.set_file_name(".");
        }
        let mut files = Filename::default();
        let local = path.to_string_lossy().into_owned();
        match KUSTOMIZATIONS.iter().any(|name| path.join(name).exists()) {
            true => files.kustomize = Some(local),
            false => files.filename = vec![if source.contains("://") { source.to_owned() } else { local }],
        }
        let documents = files.documents()?.into_iter().collect::<Result<Vec<_>, _>>().map_err(CliError::new)?;
        let is_compose = documents.iter().any(|document| document.place.is_compose());
        let objects = documents.into_iter().map(|document| document.object).collect();
        Ok(Self { source: source.to_owned(), objects, is_compose })
    }

    /// Returns whether applying would change something. Without a server to ask, it would.
    pub async fn differs(&self, fleet: &Fleet<'_>, server: Option<&str>) -> bool {
        let Some(server) = server else { return true };
        // A dry run fails if a namespace or a type does not exist yet.
        let tried = self.send(fleet, server, "--dry-run=server", Duration::ZERO).await;
        !tried.is_ok_and(|(output, _)| output.lines().all(|line| line.contains(" unchanged")))
    }

    /// Applies the objects, and reports those that have changed. A Compose service may `wait` for another.
    pub async fn apply(&self, fleet: &Fleet<'_>, server: &str, wait: Duration) -> Result<(), CliError> {
        let applied = self.send(fleet, server, "--dry-run=none", wait).await;
        let (output, errors) = applied.map_err(|why| CliError::Message(format!("{}: on {why}", self.source)))?;
        let notes =
            errors.lines().map(str::trim).filter(|line| line.starts_with("Warning") || line.ends_with(" deleted"));
        for line in output.lines().filter(|line| !line.ends_with(" unchanged")).chain(notes) {
            remark(&format!("{:8}{line}", ""));
        }
        Ok(())
    }

    /// Waits until the workloads have rolled out.
    pub async fn wait(&self, fleet: &Fleet<'_>, server: &str, timeout: Duration) -> Result<(), CliError> {
        for workload in self.objects.iter().filter(|object| rolls_out(object)) {
            let target = format!("{}/{}", str_at(workload, "/kind").to_lowercase(), name(workload));
            let namespace = Some(namespace(workload)).filter(|own| !own.is_empty()).unwrap_or("default");
            let flags = [format!("--namespace={namespace}"), format!("--timeout={}", timeout.as_secs())];
            let call = Call::phalanx(&["rollout", "status", &target, &flags[0], &flags[1]]).lasting(timeout);
            if let Err(why) = fleet.call(server, call).await {
                let why =
                    fleet.call(server, Call::phalanx(&["why", &target, &flags[0]])).await.unwrap_or(why.to_string());
                return Err(CliError::Message(format!("{target} is not ready:\n{}", why.trim_end())));
            }
        }
        Ok(())
    }

    async fn send(
        &self,
        fleet: &Fleet<'_>,
        server: &str,
        mode: &str,
        wait: Duration,
    ) -> Result<(String, String), CliError> {
        if self.objects.is_empty() {
            return Ok(Default::default());
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": self.objects}).to_string();
        let mut arguments = vec!["apply", "-f", "-", mode];
        arguments.extend(self.is_compose.then_some("--whole-project"));
        let (remote, call) = fleet.on(server, Call::phalanx(&arguments).lasting(wait));
        remote.call_with(&call, list.as_bytes()).await
    }
}

fn rolls_out(object: &Value) -> bool {
    object["apiVersion"] == "apps/v1"
        && ["Deployment", "DaemonSet", "StatefulSet"].contains(&str_at(object, "/kind"))
        && object["spec"]["paused"] != true
        && object["spec"]["updateStrategy"]["type"] != "OnDelete"
}
