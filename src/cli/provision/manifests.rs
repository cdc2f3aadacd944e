//! The manifests of a cluster file. They are read here as `phalanx apply` reads them, and applied by that command on a
//! server, so the API need not be reachable from this machine.

use std::path::Path;
use std::time::Duration;

use phalanx_api::{FieldValidation, Kinds, conform_object};
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{name, namespace, str_at};
use phalanx_cli_kubectl::manifest::Filename;
use serde_json::{Value, json};

use crate::dry_run::{DryRun, Verdict};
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

    /// Finds out whether applying would change something, or fail. Without a server to ask, it only parses the objects.
    pub async fn check(&self, fleet: &Fleet<'_>, server: Option<&str>, run: &mut DryRun) -> Verdict {
        let mut verdict = Verdict { differs: true, is_incomplete: true, ..Verdict::default() };
        if let Some(server) = server {
            match self.send(fleet, server, self.call("--dry-run=server").with_errors()).await {
                Ok((output, _)) => verdict = run.judge(&self.objects, &output),
                Err(error) => verdict.warnings.push(format!("no dry run was possible on {error}")),
            }
        }

        if verdict.is_incomplete && verdict.refusals.is_empty() {
            // Another version may have other fields.
            let is_certain = fleet.file.other_version().is_none();
            let list = if is_certain { &mut verdict.refusals } else { &mut verdict.warnings };
            list.extend(parse_errors(&self.objects));
        }
        verdict
    }

    /// Applies the objects, and reports those that have changed. A Compose service may `wait` for another.
    pub async fn apply(&self, fleet: &Fleet<'_>, server: &str, wait: Duration) -> Result<(), CliError> {
        let applied = self.send(fleet, server, self.call("--dry-run=none").lasting(wait)).await;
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
        // A DaemonSet would wait for its pod on a skipped node.
        let can_finish = |object: &Value| object["kind"] != "DaemonSet" || fleet.facts.skipped.is_empty();
        for workload in self.objects.iter().filter(|object| rolls_out(object) && can_finish(object)) {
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

    fn call(&self, mode: &str) -> Call {
        let mut arguments = vec!["apply", "-f", "-", mode];
        arguments.extend(self.is_compose.then_some("--whole-project"));
        Call::phalanx(&arguments)
    }

    async fn send(&self, fleet: &Fleet<'_>, server: &str, call: Call) -> Result<(String, String), CliError> {
        if self.objects.is_empty() {
            return Ok(Default::default());
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": self.objects}).to_string();
        let (remote, call) = fleet.on(server, call);
        remote.call_with(&call, list.as_bytes()).await
    }
}

/// Returns the unknown and mistyped fields of the objects whose kinds are built in.
fn parse_errors(objects: &[Value]) -> Vec<String> {
    let kinds = Kinds::builtin();
    let error = |object: &Value| {
        let version = str_at(object, "/apiVersion");
        // The group of a custom kind has a dot.
        let why = match kinds.of(object) {
            Some(kind) => conform_object(kind, object.clone(), FieldValidation::Strict).err()?.message,
            None if version.contains('.') => return None,
            None => format!("there is no such kind in version {version:?}"),
        };
        Some(format!("{} {:?}: {why}", str_at(object, "/kind"), name(object)))
    };
    objects.iter().filter_map(error).collect()
}

fn rolls_out(object: &Value) -> bool {
    object["apiVersion"] == "apps/v1"
        && ["Deployment", "DaemonSet", "StatefulSet"].contains(&str_at(object, "/kind"))
        && object["spec"]["paused"] != true
        && object["spec"]["updateStrategy"]["type"] != "OnDelete"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_kinds_are_parsed_without_a_cluster() {
        let errors = |version: &str, kind: &str, field: &str| {
            parse_errors(&[json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a"}, field: {}})]).concat()
        };

        assert_eq!(errors("v1", "ConfigMap", "data"), "");
        assert_eq!(errors("example.org/v1", "Widget", "anything"), "");
        assert!(errors("v1", "ConfigMap", "dta").contains("unknown field \"dta\""));
        assert!(errors("apps/v1", "Deploymnet", "spec").contains("no such kind"));
    }
}
