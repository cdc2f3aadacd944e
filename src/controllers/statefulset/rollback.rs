//! Automatic rollback to the previous revision, if an updated pod does not become ready and the set opts in.
//!
//! Pure. A rollback happens once, because the set then has no other revision to go back to.

use jiff::Timestamp;

use super::core::View;
use super::identity::revision_of;
pub use crate::revisions::rollback::Rollback;
use crate::revisions::rollback::{self, is_wanted};

/// Returns the rollback to perform now, if any, and when to check again.
pub fn decide(view: &View<'_>) -> (Option<Rollback>, Option<Timestamp>) {
    let (from, to) = (view.update.name.as_str(), view.current);
    if from == to.name || !is_wanted(&view.set.metadata) {
        return (None, None);
    }
    let new = view.pods.iter().map(|pod| &**pod).filter(|pod| revision_of(pod) == from);
    rollback::decide(new, from, (&to.name, &to.template), (view.since, view.now))
}
