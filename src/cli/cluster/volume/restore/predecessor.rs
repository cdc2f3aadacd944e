//! Keeps a restore in a recreated namespace from passing over the backups of the deleted one.
//!
//! The leader cannot do that, because it answers on the claim, whose users may not know of those backups.

use jiff::Timestamp;
use phalanx_api::volume_data::Snapshot;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::harmless;

use crate::volume::backup::earlier_hint;
use crate::volume::snapshots::Source;

/// Fails if the user can list backups of `claim` from both this namespace and a deleted one.
pub(super) async fn require_none(client: &ApiClient, claim: &str) -> Result<(), CliError> {
    // The restore itself reports an unreadable destination.
    let source = Source { client, namespace: &client.namespace, has_deleted: true };
    let Ok(all) = source.read(Some(claim)).await else { return Ok(()) };
    let own = Source { has_deleted: false, ..source }.read(Some(claim)).await.unwrap_or_default();
    let Some((earlier, current)) = candidates(&all.items, &own.items) else { return Ok(()) };

    let describe = |snapshot: &Snapshot| {
        format!("{} of {}", harmless(&snapshot.id), Timestamp::from_second(snapshot.time_s).unwrap_or_default())
    };
    Err(CliError::new(format!(
        "{claim} has had earlier data in a deleted namespace with this name, so choose a backup with --snapshot. The \
         latest of that namespace is {}, and of this one {}. {}",
        describe(earlier),
        describe(current),
        earlier_hint(&client.namespace)
    )))
}

/// The latest backup that the namespace may not restore, and the latest of its `own`.
fn candidates<'a>(all: &'a [Snapshot], own: &'a [Snapshot]) -> Option<(&'a Snapshot, &'a Snapshot)> {
    let earlier = all.iter().rfind(|snapshot| own.iter().all(|other| other.namespace_uid != snapshot.namespace_uid));
    earlier.zip(own.last())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_backups_of_another_namespace_make_a_choice() {
        let all = [("old", 1), ("old", 2), ("new", 3), ("new", 4)].map(|(uid, time_s)| Snapshot {
            namespace_uid: uid.to_owned(),
            time_s,
            ..Snapshot::default()
        });

        assert_eq!(candidates(&all, &all[2..]), Some((&all[1], &all[3])));
        assert_eq!(candidates(&all, &all), None, "the leader lists the lineages of inherited backups");
        assert_eq!(candidates(&all[2..], &all[3..]), None, "one has expired between the listings");
        assert_eq!(candidates(&all, &[]), None);
    }
}
