//! The steps on a cluster's store.
//!
//! The cluster's version is the number of the last step that has run, and 0 without its key. It is part of the store, so
//! the leader of a restored cluster continues from the version of the backup.

mod step_1_fencing;
mod step_2_ip_addresses;
mod step_3_replicated_class;

use futures::future::BoxFuture;
use phalanx_objects::Registry;
use phalanx_store::{Consistency, Store, Txn};

use crate::UpgradeError;

type Step = for<'a> fn(&'a Registry, &'a dyn Store) -> BoxFuture<'a, Result<(), UpgradeError>>;

const STEPS: &[Step] = &[step_1_fencing::run, step_2_ip_addresses::run, step_3_replicated_class::run];

/// The number of the newest step that this version knows.
pub const VERSION: u32 = STEPS.len() as u32;
/// The key of the cluster's version.
pub const VERSION_KEY: &str = "/phalanx/upgrade-step";

/// A member's name, and the newest step that it knows. That is 0 if it has not answered.
pub type Report = (String, u32);

/// What the leader does next.
#[derive(Debug, PartialEq, Eq)]
enum Decision<'a> {
    Run(u32),
    WaitFor(&'a str),
    Done,
}

/// Returns the cluster's version.
///
/// # Errors
/// It is higher than [`VERSION`], or cannot be read.
pub async fn version(store: &dyn Store, consistency: Consistency) -> Result<u32, UpgradeError> {
    let (Some(found), _) = store.get(VERSION_KEY, consistency).await? else { return Ok(0) };
    let stored: u32 = serde_json::from_slice(&found.value).map_err(|_| UpgradeError::Damaged)?;

    if stored > VERSION { Err(UpgradeError::Newer { stored }) } else { Ok(stored) }
}

/// Runs the steps that all members know, in order. Returns a member that holds up the next one, or `None` once all have
/// run. Only the leader calls this, after the cluster has its initial objects.
///
/// # Errors
/// A step has failed, and can be repeated.
pub async fn advance(
    registry: &Registry,
    store: &dyn Store,
    reports: &[Report],
) -> Result<Option<String>, UpgradeError> {
    loop {
        let stored = version(store, Consistency::Linearizable).await?;
        let number = match decide(stored, reports) {
            Decision::Run(number) => number,
            Decision::WaitFor(member) => return Ok(Some(member.to_owned())),
            Decision::Done => return Ok(None),
        };

        STEPS[number as usize - 1](registry, store).await?;
        store.txn(Txn::put(VERSION_KEY, number.to_string())).await?;
        tracing::debug!(number, "ran an upgrade step");
    }
}

fn decide(stored: u32, reports: &[Report]) -> Decision<'_> {
    if stored >= VERSION {
        return Decision::Done;
    }

    match reports.iter().find(|(_, known)| *known <= stored) {
        Some((member, _)) => Decision::WaitFor(member),
        None => Decision::Run(stored + 1),
    }
}

#[cfg(test)]
mod tests;
