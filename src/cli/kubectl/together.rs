//! Works on several objects at once, so that a command does not wait for a round trip and a flush for each.
//!
//! `apply`, `create` and `replace` do not use this: an object of a manifest may depend on any earlier one.

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use phalanx_cli_base::CliError;
use serde_json::Value;

use crate::discovery::Resource;

/// The size of a batch. Each of its requests needs a connection, and so a TLS handshake.
const AT_ONCE: usize = 8;

/// Runs `work` on batches of consecutive items that `are_alike`, and reports the results in the order of the items.
///
/// # Errors
/// The first error of `report`. Work that has begun is still finished and reported, and no more begins.
pub async fn run<T, R>(
    items: Vec<T>,
    are_alike: impl Fn(&T, &T) -> bool,
    work: impl AsyncFn(T) -> R,
    mut report: impl FnMut(R) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut items = items.into_iter().peekable();

    while let Some(first) = items.next() {
        let mut batch = vec![first];
        while batch.len() < AT_ONCE
            && let Some(next) = items.next_if(|next| are_alike(&batch[0], next))
        {
            batch.push(next);
        }

        let mut results = FuturesOrdered::new();
        for item in batch {
            results.push_back(work(item));
        }

        let mut reported = Ok(());
        while let Some(result) = results.next().await {
            reported = reported.and(report(result));
        }
        reported?;
    }
    Ok(())
}

/// The `are_alike` of selected objects.
pub fn of_one_kind(one: &Result<(Resource, Value), CliError>, other: &Result<(Resource, Value), CliError>) -> bool {
    matches!((one, other), (Ok((one, _)), Ok((other, _))) if one == other)
}

/// The `are_alike` of work that changes nothing, or whose items have one kind.
pub fn always<T>(_: &T, _: &T) -> bool {
    true
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_batch_has_one_kind_and_is_reported_in_order() {
        let start = Instant::now();
        let mut items = vec![('a', 3), ('a', 1), ('b', 1)];
        items.extend([('a', 1); AT_ONCE + 1]);
        let work = async |(kind, seconds)| {
            let begun = start.elapsed().as_secs();
            sleep(Duration::from_secs(seconds)).await;
            (kind, seconds, begun)
        };

        let mut reported = Vec::new();
        let report = |result| {
            reported.push(result);
            Ok(())
        };
        run(items, |one, other| one.0 == other.0, work, report).await.unwrap();

        let expected = [&[('a', 3, 0), ('a', 1, 0), ('b', 1, 3)][..], &[('a', 1, 4); AT_ONCE], &[('a', 1, 5)]];
        assert_eq!(reported, expected.concat());
    }

    #[tokio::test]
    async fn after_an_error_whatever_was_done_is_reported_and_nothing_begins() {
        let done = RefCell::new(Vec::new());
        let work = async |item| {
            tokio::task::yield_now().await;
            done.borrow_mut().push(item);
            item
        };

        let mut reported = Vec::new();
        let report = |item| {
            reported.push(item);
            if item == 0 { Ok(()) } else { Err(CliError::new(format!("item {item}"))) }
        };
        let error = run((0..2 * AT_ONCE).collect(), always, work, report).await.unwrap_err();

        assert_eq!(error.to_string(), "item 1");
        assert_eq!(reported, Vec::from_iter(0..AT_ONCE));
        assert_eq!(done.borrow().len(), AT_ONCE);
    }
}
