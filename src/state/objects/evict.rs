//! Evicts pods: deletes them if their PodDisruptionBudget allows it. The budget arithmetic is in
//! [`phalanx_api::disruption`].

use std::collections::HashMap;

use futures::future::BoxFuture;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::delete::check;
use super::{DeleteOptions, Deleted, ListOptions, Registry, Write, WriteOptions, scale};
use phalanx_api::disruption::{DISRUPTION_TARGET, Member};
use phalanx_api::kinds::{parse_group_version, pod_has_ended};
use phalanx_api::replicas::{Candidate, one_each};
use phalanx_api::webhook::{Asked, Operation};
use phalanx_api::{Cause, Kind, LabelSelector, Object, Status, disruption, meta};

/// The number of attempts for an eviction that conflicts with others on the same budget.
const ATTEMPTS: usize = 16;

impl Registry {
    /// Deletes a pod, unless that would violate its disruption budget.
    ///
    /// # Errors
    /// 429 if the budget currently allows no disruption, and as [`Registry::delete`].
    // Not `async`, for the same reason as `delete`.
    pub fn evict<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: &'a str,
        name: &'a str,
        options: &'a DeleteOptions,
    ) -> BoxFuture<'a, Result<Deleted, Status>> {
        Box::pin(self.evict_one(kind, namespace, name, options))
    }

    /// Returns the pod that a controller would get by creating `new` after the eviction of `old`. Stores nothing.
    ///
    /// # Errors
    /// As [`Registry::create`], if admission or a quota would reject it.
    pub fn try_replacement<'a>(
        &'a self,
        kind: &'a Kind,
        old: &'a Object,
        new: Object,
    ) -> BoxFuture<'a, Result<Object, Status>> {
        Box::pin(async move {
            let options = WriteOptions { dry_run: true, ..WriteOptions::default() };
            let (admitted, _) = self.complete_new(kind, meta::namespace(old), new, &options, None).await?;
            self.fits_instead_of(kind, old, &admitted).await?;
            Ok(admitted)
        })
    }

    async fn evict_one(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Deleted, Status> {
        let pod = self.get(kind, Some(namespace), name).await?;
        // A caller that may not delete the pod must not consume its budget.
        self.ask_guard(&Write { kind, subresource: "", old: Some(&pod), new: None })?;
        // Nor must a request whose preconditions fail.
        check(kind, &pod, options)?;
        let eviction = json!({
            "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name, "namespace": namespace},
        });
        let asked = Asked {
            kind,
            subresource: "eviction",
            operation: Operation::Create,
            namespace,
            name,
            old: None,
            manager: "",
            dry_run: options.dry_run,
            user: &Value::Null,
        };
        self.ask_about(&asked, &eviction).await?;
        let mut options = options.clone();
        if !disruption::is_over(&pod) {
            // Update the budget with the cluster's permissions, because the caller, such as a node, may lack them. Skip
            // webhooks, because other writes in the namespace are blocked meanwhile.
            let cluster = Registry { guard: None, ..self.unasked() };
            cluster.spend(kind, namespace, &pod, options.dry_run).await?;
            // Ignore an error here: a problem with the pod makes the deletion below fail too.
            if !options.dry_run
                && let Ok(announced) = cluster.announce(kind, namespace, name, &options).await
            {
                let version = announced["metadata"]["resourceVersion"].as_str().map(str::to_owned);
                options.resource_version = options.resource_version.and(version);
            }
        }
        // Policies and webhooks admit the eviction, so they are not called again for the resulting deletion.
        self.unasked().delete(kind, Some(namespace), name, &options).await
    }

    /// Sets the pod's `DisruptionTarget` condition, unless it already has one with its own reason.
    async fn announce(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Object, Status> {
        let now = meta::time(Timestamp::now());
        let with_condition = |pod: &Object| -> Result<Object, Status> {
            check(kind, pod, options)?;
            let mut status = pod["status"].clone();
            let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
            if !conditions.iter().any(|of| of["type"] == DISRUPTION_TARGET && of["status"] == "True") {
                conditions.retain(|of| of["type"] != DISRUPTION_TARGET);
                conditions.push(json!({
                    "type": DISRUPTION_TARGET, "status": "True", "reason": "EvictionByEvictionAPI",
                    "message": "Eviction API: evicting", "lastTransitionTime": now,
                }));
                status["conditions"] = conditions.into();
            }
            Ok(status)
        };
        self.update_status_from(kind, namespace, name, with_condition).await
    }

    /// Deducts the pod from its budget. A dry run only checks.
    async fn spend(&self, pods: &Kind, namespace: &str, pod: &Object, dry_run: bool) -> Result<(), Status> {
        let Some(kind) = self.kinds.by_kind("policy", "v1", "PodDisruptionBudget").cloned() else { return Ok(()) };
        let as_system = WriteOptions::default();
        // Each eviction counts all pods of the application. Serialize them: during a drain there are many, and all but
        // one would conflict.
        let _turn = self.turn(namespace).await;
        for _ in 0..ATTEMPTS {
            let budgets = self.list(&kind, Some(namespace), &ListOptions::default()).await?.items;
            let mut own = budgets.into_iter().filter(|budget| disruption::is_for(budget, pod));
            let Some(mut budget) = own.next() else { return Ok(()) };
            if own.next().is_some() {
                return Err(Status::internal(
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
                ));
            }
            let now = Timestamp::now();
            let label = LabelSelector::from_object(&budget["spec"]["selector"])?;
            let all = self.list(pods, Some(namespace), &ListOptions { label, ..ListOptions::default() }).await?.items;
            let selected = one_each(all.iter(), Candidate::of);
            let mut owners = Owners::default();
            for pod in selected.iter().filter(|pod| !pod_has_ended(text(&pod["status"], "phase"))) {
                let owner = meta::controller(pod).unwrap_or(&Value::Null);
                owners.add(text(owner, "uid"), || owner.clone());
            }
            let scale = if disruption::needs_scale(&budget) { self.wanted_pods(namespace, &owners).await? } else { 0 };
            let count = disruption::count(&budget, selected.iter().map(|pod| Member::of(pod)), scale, now);
            if !disruption::is_ready(pod) {
                let always = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
                // An unhealthy pod does not count toward the budget, so evicting it costs nothing.
                if always || (count.desired > 0 && count.healthy >= count.desired) {
                    return Ok(());
                }
            }
            if count.allowed() == 0 {
                return Err(refusal(meta::name(&budget), &count));
            }
            if dry_run {
                return Ok(());
            }
            let status = disruption::status(&budget, &count, meta::name(pod), now);
            budget["status"] = status;
            let name = meta::name(&budget).to_owned();
            let written = self.update(&kind, Some(namespace), &name, Some("status"), budget, &as_system).await;
            match written {
                Err(status) if status.http_code() == 409 => {}
                written => return written.map(drop),
            }
        }
        Err(Status::too_many_requests("too many concurrent evictions; try again", 1))
    }

    /// The total desired replicas of these owners. A pod without a scalable controller counts as one.
    ///
    /// # Errors
    /// Returns an error if a controller cannot be read.
    pub async fn wanted_pods(&self, namespace: &str, owners: &Owners) -> Result<i64, Status> {
        // Two ReplicaSets can belong to the same Deployment.
        let mut scales: HashMap<String, i64> = HashMap::new();
        let mut others = owners.alone;
        for (reference, pods) in owners.controllers.values() {
            match self.scale_above(namespace, reference).await? {
                Some((owner, replicas)) => drop(scales.insert(meta::uid(&owner).to_owned(), replicas)),
                None => others += pods,
            }
        }
        Ok(others + scales.values().sum::<i64>())
    }

    /// The object whose scale governs pods with this controller, and its desired replicas. For a ReplicaSet, this is
    /// its Deployment.
    async fn scale_above(&self, namespace: &str, reference: &Object) -> Result<Option<(Object, i64)>, Status> {
        let Some(own) = self.scale_at(namespace, reference).await? else { return Ok(None) };
        let above = meta::controller(&own.0)
            .filter(|above| text(reference, "kind") == "ReplicaSet" && text(above, "kind") == "Deployment");
        let above = match above {
            Some(above) => self.scale_at(namespace, above).await?,
            None => None,
        };
        Ok(Some(above.unwrap_or(own)))
    }

    /// The referenced object and its scale. `None` if it has no scale or no longer exists.
    async fn scale_at(&self, namespace: &str, reference: &Object) -> Result<Option<(Object, i64)>, Status> {
        let (group, version) = parse_group_version(text(reference, "apiVersion"));
        let Some(kind) = self.served().by_kind(group, version, text(reference, "kind")).cloned() else {
            return Ok(None);
        };
        if !kind.namespaced || !kind.subresources.iter().any(|part| part.name == "scale") {
            return Ok(None);
        }
        match self.get_local(&kind, Some(namespace), text(reference, "name")).await {
            Ok(found) if meta::uid(&found) == text(reference, "uid") => {
                let replicas = scale::of(&kind, &found)["spec"]["replicas"].as_i64().unwrap_or(0);
                Ok(Some((found, replicas)))
            }
            Err(status) if status.http_code() != 404 => Err(status),
            _ => Ok(None),
        }
    }
}

/// The controllers of a set of pods, for [`Registry::wanted_pods`].
#[derive(Debug, Default)]
pub struct Owners {
    /// By UID: each controller's owner reference and its number of pods.
    controllers: HashMap<String, (Object, i64)>,
    alone: i64,
}

impl Owners {
    /// Adds a pod. `uid` is its controller's UID, or empty if it has none. `reference` is called once for each
    /// controller.
    pub fn add(&mut self, uid: &str, reference: impl FnOnce() -> Object) {
        if uid.is_empty() {
            self.alone += 1;
        } else if let Some((_, pods)) = self.controllers.get_mut(uid) {
            *pods += 1;
        } else {
            self.controllers.insert(uid.to_owned(), (reference(), 1));
        }
    }
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or_default()
}

fn refusal(budget: &str, count: &disruption::Count) -> Status {
    let (desired, healthy) = (count.desired, count.healthy);
    let mut status = Status::too_many_requests("Cannot evict pod as it would violate the pod's disruption budget.", 0);
    let cause = Cause {
        reason: "DisruptionBudget".to_owned(),
        message: format!("The disruption budget {budget} needs {desired} healthy pods and has {healthy} currently"),
        field: String::new(),
    };
    status.details.get_or_insert_with(Box::default).causes.push(cause);
    status
}
