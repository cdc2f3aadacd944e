//! What other objects decide about a new one: the built-in admission plugins of Kubernetes that clients rely on. What the object itself
//! decides is in `api`.
//!
//! One file each; [`Registry::admit`] says for what each is, and in which order they have their say, which is Kubernetes' own. Administrators' own
//! rules come after these: policies that change an object before it is checked, and those that allow it after that.

mod client_request;
mod default_class;
mod limit_ranger;
mod pod_security;
mod policies;
mod policy_parameters;
mod priority;
mod runtime_class;
mod service_account;
mod time_zone;
mod volume_growth;

use std::sync::Arc;

use serde_json::Value;

pub(super) use policies::{Policies, Rights, Written};

use super::decoded::Decoded;
use super::{Registry, WriteOptions, codec};
use phalanx_api::pod_security::Policy;
use phalanx_api::{Cause, Kind, Object, Status, failover, meta, warnings};
use phalanx_store::{Consistency, RangeRequest};

/// What other objects say that new ones ask about.
#[derive(Default)]
pub(super) struct Consulted {
    objects: Decoded<Object>,
    lists: Decoded<Vec<Object>>,
    /// Of namespaces, with what is wrong about them.
    standards: Decoded<(Policy, Vec<Cause>)>,
}

/// What is asked for.
struct Request<'a> {
    kind: &'a Kind,
    namespace: &'a str,
    /// A user of the API asks, and no part of the cluster.
    by_user: bool,
}

impl Registry {
    /// Completes a new object from others.
    ///
    /// # Errors
    /// 403 in Kubernetes' words for what another object forbids.
    pub(super) async fn admit(
        &self,
        kind: &Kind,
        namespace: &str,
        object: &mut Object,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        let request = &Request { kind, namespace, by_user: options.by_user };
        match (kind.group.as_str(), kind.kind.as_str()) {
            // It runs already, as its node's manifest says.
            ("", "Pod") if meta::annotation(object, meta::MIRROR).is_some() => Ok(()),
            ("", "Pod") => {
                let admitted = async {
                    limit_ranger::admit(self, request, object).await?;
                    service_account::admit(self, request, object).await?;
                    priority::admit(self, request, object).await?;
                    self.tell_place(object);
                    self.admit_fencing(object).await?;
                    runtime_class::admit(self, request, object).await
                };
                Box::pin(admitted).await
            }
            ("", "PersistentVolumeClaim") => {
                Box::pin(limit_ranger::admit(self, request, object)).await?;
                Box::pin(default_class::admit(self, &default_class::STORAGE, object)).await
            }
            ("networking.k8s.io", "Ingress") => {
                Box::pin(default_class::admit(self, &default_class::INGRESS, object)).await
            }
            ("scheduling.k8s.io", "PriorityClass") => Box::pin(priority::admit_class(self, request, object)).await,
            ("batch", "CronJob") => time_zone::admit(request, object),
            _ => Ok(()),
        }
    }

    /// Whether its namespace allows an object as it will be stored, after policies and webhooks have changed it. Who writes it is told what is odd.
    ///
    /// # Errors
    /// As [`Registry::admit`]; 422 for a namespace that wants what nobody knows.
    pub(super) async fn admit_as_it_is(
        &self,
        kind: &Kind,
        namespace: &str,
        old: Option<&Object>,
        new: &Object,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        // Nobody reads what is said to the cluster's own parts.
        if self.notes.is_some() {
            warnings(kind, old, new).into_iter().for_each(|warning| self.warn(warning));
        }
        if old.is_none() && kind.is("certificates.k8s.io", "CertificateSigningRequest") {
            client_request::admit(kind, new)?;
        }
        // Only users are refused: a controller must keep creating pods from a template that was stored before this rule.
        let causes = if options.by_user { failover::validate(kind, old, new) } else { Vec::new() };
        if !causes.is_empty() {
            return Err(Status::invalid(kind, meta::name(new), causes));
        }
        let request = &Request { kind, namespace, by_user: options.by_user };
        if policies::is_policy_or_binding(kind) {
            Box::pin(policy_parameters::check(self, request, old, new)).await?;
        }
        pod_security::check(self, request, old, new).await
    }

    /// Whether other objects allow this change.
    ///
    /// # Errors
    /// As [`Registry::admit`].
    pub(super) async fn admit_update(
        &self,
        kind: &Kind,
        namespace: &str,
        old: &Object,
        new: &Object,
        options: &WriteOptions,
    ) -> Result<(), Status> {
        let request = &Request { kind, namespace, by_user: options.by_user };
        let changed = |field: &str| old["spec"][field] != new["spec"][field];
        match (kind.group.as_str(), kind.kind.as_str()) {
            ("", "Pod") if asked(old) != asked(new) => Box::pin(limit_ranger::check(self, request, new)).await,
            ("", "PersistentVolumeClaim") if changed("resources") => {
                Box::pin(volume_growth::check(self, request, old, new)).await?;
                Box::pin(limit_ranger::check(self, request, new)).await
            }
            ("scheduling.k8s.io", "PriorityClass") if old["globalDefault"] != new["globalDefault"] => {
                Box::pin(priority::admit_class(self, request, new)).await
            }
            ("batch", "CronJob") if changed("timeZone") => time_zone::admit(request, new),
            _ => Ok(()),
        }
    }

    /// An object of a kind that is no custom one, if this server knows it; it may be behind.
    async fn consult(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> Result<Option<Arc<Object>>, Status> {
        match self.key_value(kind, namespace, name, Consistency::Local).await? {
            Some(kv) => self.consulted.objects.of(std::slice::from_ref(&kv), || codec::decode(kind, &kv)).map(Some),
            None => Ok(None),
        }
    }

    /// All objects of such a kind, in one namespace or in all, likewise.
    async fn consult_all(&self, kind: &Kind, namespace: Option<&str>) -> Result<Arc<Vec<Object>>, Status> {
        let range = RangeRequest::prefix(&codec::prefix(kind, namespace));
        let read = self.store.range(range, Consistency::Local).await.map_err(codec::store_status)?.kvs;
        self.consulted.lists.of(&read, || Ok(read.iter().filter_map(|kv| codec::legible(kind, kv)).collect()))
    }
}

/// What the containers of a pod ask for.
fn asked(pod: &Object) -> Vec<&Value> {
    let containers = pod["spec"]["containers"].as_array();
    containers.into_iter().flatten().map(|container| &container["resources"]).collect()
}
