//! Finds the revision of a template, and the revisions to prune.
//!
//! Pure. A revision holds a strategic merge patch that restores its template; `kubectl rollout undo` sends it
//! unchanged. Follows Kubernetes' `pkg/controller/history`.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use serde_json::{Value, json};

use crate::deployment::template::{template_hash, with_both_account_fields};

/// The label with a pod's revision: its hash in a DaemonSet, its name in a StatefulSet.
pub const POD_REVISION: &str = "controller-revision-hash";
/// The default of `revisionHistoryLimit`.
const HISTORY_DEFAULT: usize = 10;

/// The result of searching for a template's revision.
#[derive(Clone, Debug, PartialEq)]
pub enum Found {
    /// The template is that of the newest revision.
    Newest(Arc<ControllerRevision>),
    /// The workload has gone back to an older revision. Holds it with its new number, to be written.
    Again(Box<ControllerRevision>),
    /// No revision has this template. Holds the number for a new one.
    None(i64),
}

/// The patch that restores a template.
pub fn data(template: &PodTemplateSpec) -> Value {
    let mut template = phalanx_api::untyped(template).unwrap_or_default();
    if let Some(fields) = template.as_object_mut() {
        fields.insert("$patch".to_owned(), "replace".into());
    }
    json!({"spec": {"template": template}})
}

/// The template that a revision stands for.
pub fn template(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let template = revision.data.as_ref()?.0.pointer("/spec/template")?;
    phalanx_api::typed_of(template).ok()
}

pub fn name(revision: &ControllerRevision) -> &str {
    revision.metadata.name.as_deref().unwrap_or_default()
}

/// Sorts revisions, the oldest first.
pub fn sort(revisions: &mut [Arc<ControllerRevision>]) {
    revisions.sort_by(|a, b| {
        let created = |of: &ControllerRevision| of.metadata.creation_timestamp.as_ref().map(|at| at.0);
        (a.revision, created(a), name(a)).cmp(&(b.revision, created(b), name(b)))
    });
}

/// Finds the revision with `data` in `known`, which must be sorted.
pub fn find(known: &[Arc<ControllerRevision>], data: &Value) -> Found {
    let next = known.last().map_or(1, |newest| newest.revision.saturating_add(1));
    let normalized = |data: &Value| {
        let template: PodTemplateSpec = phalanx_api::typed_of(data.pointer("/spec/template")?).ok()?;
        Some((template.metadata, with_both_account_fields(template.spec?)))
    };
    let is_equivalent = |own: &Value| normalized(own).is_some_and(|own| Some(own) == normalized(data));
    let holds = |revision: &&Arc<ControllerRevision>| {
        revision.data.as_ref().is_some_and(|own| own.0 == *data || is_equivalent(&own.0))
    };
    match known.iter().rev().find(holds) {
        Some(same) if same.revision.saturating_add(1) == next => Found::Newest(Arc::clone(same)),
        Some(same) => Found::Again(Box::new(ControllerRevision { revision: next, ..(**same).clone() })),
        None => Found::None(next),
    }
}

/// A new revision of the workload `of`, with `template`. The label `hash_label` gets the hash in its name.
pub fn new(
    of: &ObjectMeta,
    owner: OwnerReference,
    template: &PodTemplateSpec,
    hash_label: &str,
    number: i64,
    collisions: i32,
) -> ControllerRevision {
    // Treat zero collisions like no count, so that both give the same name.
    let hash = template_hash(template, Some(collisions).filter(|collisions| *collisions > 0));
    let mut labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
    labels.insert(hash_label.to_owned(), hash.clone());
    let mut annotations = of.annotations.clone();
    if let Some(annotations) = &mut annotations {
        annotations.remove(phalanx_api::release::RELEASE);
    }

    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{}-{hash}", of.name.as_deref().unwrap_or_default())),
            namespace: of.namespace.clone(),
            labels: Some(labels),
            annotations,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        data: Some(RawExtension(data(template))),
        revision: number,
    }
}

/// The oldest unused revisions beyond `limit`. `known` must be sorted.
pub fn surplus(
    known: &[Arc<ControllerRevision>],
    limit: Option<i32>,
    in_use: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Arc<ControllerRevision>> {
    let old: Vec<&Arc<ControllerRevision>> = known.iter().filter(|revision| !in_use(revision)).collect();
    let kept = limit.map_or(HISTORY_DEFAULT, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
    let surplus = old.len().saturating_sub(kept);
    old.into_iter().take(surplus).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ownership::controller_reference;

    fn of_image(image: &str) -> PodTemplateSpec {
        let value =
            json!({"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "c", "image": image}]}});
        serde_json::from_value(value).unwrap()
    }

    fn made(image: &str, number: i64) -> Arc<ControllerRevision> {
        let of = ObjectMeta { name: Some("db".to_owned()), uid: Some("u".to_owned()), ..ObjectMeta::default() };
        let owner = controller_reference("apps/v1", "StatefulSet", &of);
        Arc::new(new(&of, owner, &of_image(image), "hash", number, 0))
    }

    #[test]
    fn a_revision_returns_its_template_and_hash() {
        let revision = made("a", 1);
        assert_eq!(template(&revision), Some(of_image("a")));
        let hash = &revision.metadata.labels.as_ref().unwrap()["hash"];
        assert_eq!(name(&revision), format!("db-{hash}"));
        assert_eq!(revision.data.as_ref().unwrap().0["spec"]["template"]["$patch"], "replace");
        assert_ne!(name(&revision), name(&made("b", 1)));
    }

    #[test]
    fn a_template_matches_restores_or_creates_a_revision() {
        let mut known = vec![made("b", 2), made("a", 1)];
        assert_eq!(find(&[], &data(&of_image("a"))), Found::None(1));
        sort(&mut known);
        assert_eq!(known[0].revision, 1);
        assert_eq!(find(&known, &data(&of_image("b"))), Found::Newest(made("b", 2)));
        assert_eq!(find(&known, &data(&of_image("a"))), Found::Again(Box::new((*made("a", 3)).clone())));
        assert_eq!(find(&known, &data(&of_image("c"))), Found::None(3));
    }

    #[test]
    fn the_service_account_alias_does_not_make_a_new_revision() {
        let mut stored = of_image("a");
        stored.spec.get_or_insert_default().service_account_name = Some("robot".to_owned());
        let defaulted = PodTemplateSpec { spec: stored.spec.clone().map(with_both_account_fields), ..stored.clone() };
        assert_ne!(stored, defaulted);
        let revision =
            Arc::new(ControllerRevision { data: Some(RawExtension(data(&stored))), ..(*made("a", 1)).clone() });
        assert_eq!(find(std::slice::from_ref(&revision), &data(&defaulted)), Found::Newest(revision.clone()));
        let older = ControllerRevision { data: Some(RawExtension(data(&defaulted))), ..(*made("a", 0)).clone() };
        assert_eq!(find(&[Arc::new(older), revision.clone()], &data(&defaulted)), Found::Newest(revision));
        assert!(crate::deployment::template::same_template(&stored, &defaulted));
    }

    #[test]
    fn the_oldest_revisions_are_deleted_first_and_never_one_in_use() {
        let known: Vec<_> = (1..=5).map(|number| made(&number.to_string(), number)).collect();
        let numbers = |limit| -> Vec<i64> {
            surplus(&known, limit, |revision| revision.revision == 1).iter().map(|revision| revision.revision).collect()
        };
        assert_eq!((numbers(Some(2)), numbers(Some(0)), numbers(None)), (vec![2, 3], vec![2, 3, 4, 5], vec![]));
        assert!(numbers(Some(-1)).is_empty());
    }

    /// Running pods are labeled with it.
    #[test]
    fn the_name_of_a_revision_never_changes() {
        assert_eq!(name(&made("a", 1)), "db-76987d5cc");
    }
}
