//! Automatic rollback to the previous revision, if an updated pod crashes or does not become ready, and the set opts in.
//!
//! Pure. A rollback happens once, because it only leads to a complete revision.

use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;

use super::core::{View, is_rolling};
use super::identity::revision_of;
use crate::revisions::core::{name, template};
use crate::revisions::probation::last_good;
pub use crate::revisions::rollback::Rollback;
use crate::revisions::rollback::{self, is_wanted};

/// The rollback to perform now, if any, and when to check again.
type Decision = (Option<Rollback>, Option<Timestamp>);

/// Decides about an update in progress.
pub fn decide(view: &View<'_>) -> Decision {
    if view.update.name == view.current.name || !is_wanted(&view.set.metadata) {
        return (None, None);
    }

    back_to(view, (&view.current.name, &view.current.template))
}

/// Replaces [`decide`] while the set's current revision is not complete, as in the minute after an update.
pub fn to_last_good(
    view: &View<'_>,
    newest: &ControllerRevision,
    known: &[Arc<ControllerRevision>],
) -> Option<Decision> {
    let good = last_good(newest, known).filter(|_| view.set.spec.as_ref().is_some_and(is_rolling))?;

    Some(back_to(view, (name(good), &template(good)?)))
}

fn back_to(view: &View<'_>, to: (&str, &PodTemplateSpec)) -> Decision {
    let from = view.update.name.as_str();
    let new = view.pods.iter().map(|pod| &**pod).filter(|pod| revision_of(pod) == from);

    match rollback::after_crash(&view.set.metadata, new.clone(), from, to, view.now) {
        Some(back) => (Some(back), None),
        None => rollback::decide(new, from, to, (view.since, view.now)),
    }
}
