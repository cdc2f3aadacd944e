//! The Compose networks of a Service's pods, and who shares one. Pure.
//!
//! A Service holds them, because every node and its name server have all Services, and because a change of networks
//! then replaces no pod. `policies` separates the members, and `dns` resolves their names across namespaces.
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, Service};
use phalanx_api::meta::{COMPOSE_PROJECT, INTERNAL_ONLY, ISOLATED, JOINABLE, NETWORKS};

use crate::stable::SERVICE;

/// The prefix of a network that the project uses but does not define.
const EXTERNAL: &str = "external:";
const ALL_NAMESPACES: &str = "*";

/// The networks of one Compose service.
#[derive(Debug, Hash)]
pub(crate) struct Membership {
    namespace: String,
    project: String,
    /// Whether the Service lists them. Otherwise it is in its project's default network.
    is_listed: bool,
    networks: BTreeSet<String>,
    /// Those of `networks` that are external.
    external: BTreeSet<String>,
    /// See [`JOINABLE`].
    joinable: BTreeSet<String>,
}

impl Membership {
    /// Returns `None` unless the Service lists networks or has the name of its Compose service.
    pub fn of(service: &Service) -> Option<Self> {
        let labels = service.metadata.labels.as_ref()?;
        let project = labels.get(COMPOSE_PROJECT)?;
        let listed = annotation(service, NETWORKS);
        if listed.is_none() && labels.get(SERVICE) != service.metadata.name.as_ref() {
            return None;
        }

        let default = format!("{project}-default");
        let entries = listed.unwrap_or(&default).split(',');
        let joinable = annotation(service, JOINABLE).into_iter().flat_map(|names| names.split(','));
        Some(Self {
            namespace: service.metadata.namespace.clone().unwrap_or_default(),
            project: project.clone(),
            is_listed: listed.is_some(),
            networks: entries.clone().map(|entry| entry.trim_start_matches(EXTERNAL).to_owned()).collect(),
            external: entries.filter_map(|entry| entry.strip_prefix(EXTERNAL)).map(str::to_owned).collect(),
            joinable: joinable.map(str::to_owned).collect(),
        })
    }

    /// Whether the two services are in one network.
    pub fn meets(&self, other: &Self) -> bool {
        if self.namespace == other.namespace {
            // A project's Services are written one at a time, and those that are still to come must not be cut off.
            let is_changing = self.project == other.project && self.is_listed != other.is_listed;
            return is_changing || !self.networks.is_disjoint(&other.networks);
        }

        // One side must ask for it, or two copies of a project in different namespaces would meet. Both writers need
        // rights, or a tenant could join a network by guessing its name.
        let joins = |one: &Self, host: &Self| !one.external.is_disjoint(&host.networks);
        (joins(self, other) || joins(other, self)) && self.may_join(other) && other.may_join(self)
    }

    fn may_join(&self, other: &Self) -> bool {
        self.joinable.contains(ALL_NAMESPACES) || self.joinable.contains(&other.namespace)
    }
}

/// Whether a Service closes its pods to those of other networks.
pub(crate) fn isolates(service: &Service) -> bool {
    annotation(service, ISOLATED) == Some("true")
}

/// Whether a Service's pods may connect only to those of their networks.
pub(crate) fn is_internal_only(service: &Service) -> bool {
    isolates(service) && annotation(service, INTERNAL_ONLY) == Some("true")
}

/// Whether a Service's selector matches a pod of its namespace.
pub(crate) fn selects(service: &Service, pod: &Pod) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    selector.zip(pod.metadata.labels.as_ref()).is_some_and(|(selector, labels)| {
        !selector.is_empty() && selector.iter().all(|(key, value)| labels.get(key) == Some(value))
    })
}

fn annotation<'a>(service: &'a Service, key: &str) -> Option<&'a str> {
    service.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
