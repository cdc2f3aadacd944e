//! The services of a project that run in the cluster, but are not among a command's objects.
//!
//! They keep running, as with Docker. One that has left the file gives up a published port that the file now uses, but
//! only after the release is up: until then the older Service has the port, so a failed release costs no request.

use std::collections::BTreeSet;

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::list_at;
use phalanx_compose::{Build, SERVICE, live};
use serde_json::json;

use super::Projects;
use crate::delete::remove;
use crate::manifest::Intent;

/// What a Compose file has besides the objects that a command selects from it.
#[derive(Default)]
pub(crate) struct Outline {
    pub builds: Vec<Build>,
    /// The names of all its services, also those that a profile or `-l` leaves out.
    pub services: BTreeSet<String>,
}

/// The command that deletes a service. With `all`, its pods would go first, and their replacements would run once more.
pub(super) fn removal(workload: &Intent) -> String {
    let Intent { resource, namespace, name, .. } = workload;
    format!(
        "`phalanx delete {},svc,cm,secret --cascade=foreground -n {namespace} -l {SERVICE}={name}`",
        resource.plural
    )
}

impl Projects {
    /// The namespaces of the projects.
    pub fn namespaces(&self) -> BTreeSet<&str> {
        self.wanted.iter().map(|new| new.namespace.as_str()).collect()
    }

    /// Names the services that `delete` leaves running.
    pub fn warn_of_remaining(&self) {
        for old in self.others().filter(|old| live::is_workload(&old.object)) {
            remark(&format!(
                "Warning: {} keeps running, because it is not in the file or its profile is not active; remove it with {}",
                old.resource.display(&old.name),
                removal(old)
            ));
        }
    }

    /// The Services of services that have left the file, each with a port that another one now publishes.
    pub fn superseded(&self) -> impl Iterator<Item = (&Intent, u64)> {
        // Converted manifests do not tell which services have left.
        let left = self.others().filter(|old| self.may_pass_ports && !self.declared.is_empty() && !self.declares(old));

        left.filter_map(|old| {
            Some((old, self.wanted.iter().find_map(|new| live::shared_port(&new.object, &old.object))?))
        })
    }

    /// All ports of the [superseded](Self::superseded) Services.
    pub fn passing_ports(&self) -> Vec<u16> {
        let ports = self.superseded().flat_map(|(old, _)| list_at(&old.object, "/spec/ports"));
        ports.filter_map(|port| u16::try_from(port["port"].as_u64()?).ok()).collect()
    }

    /// Deletes the [superseded](Self::superseded) Services.
    pub async fn pass_ports(&self, client: &ApiClient) -> Result<(), CliError> {
        for (old, port) in Vec::from_iter(self.superseded()) {
            if self.remove_later(client, old).await? {
                continue;
            }
            remove(client, old, &json!({})).await?;
            remark(&format!("{} deleted, because another service takes port {port}", old.resource.display(&old.name)));
        }
        Ok(())
    }

    /// Whether the file still has the service of this object.
    pub(super) fn declares(&self, old: &Intent) -> bool {
        live::service(&old.object).is_some_and(|service| self.declared.contains(service))
    }

    fn others(&self) -> impl Iterator<Item = &Intent> {
        self.live.iter().filter(|old| self.is_whole && live::is_converted(&old.object) && !self.has_service(old))
    }
}
