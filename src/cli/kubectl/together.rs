//! Works on several objects at once, so that a command does not wait for a round trip and a flush for each.
//!
//! Objects that the user has named are changed in that order, because one may depend on another: the last binding to be
//! deleted may be the user's own. Those of a selector have no such order.

use futures::StreamExt;
use futures::stream::FuturesOrdered;
use phalanx_cli_base::{CliError, text};
use serde_json::Value;

use crate::discovery::{Resource, Target};

/// The size of a batch. Each of its requests needs a connection, and so a TLS handshake.
const AT_ONCE: usize = 8;

/// How many objects a command works on at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    OneByOne,
    /// Consecutive objects of one kind.
    Batches,
}

impl Pace {
    /// Returns the pace for changing these targets.
    pub fn of(targets: &[Target]) -> Self {
        if targets.iter().all(|target| target.names.is_empty()) { Self::Batches } else { Self::OneByOne }
    }
}

/// What a command works on.
pub trait Item {
    /// Its resource and name, if they are known.
    fn object(&self) -> Option<(&Resource, &str)>;
}

impl Item for (Resource, Value) {
    fn object(&self) -> Option<(&Resource, &str)> {
        Some((&self.0, text::name(&self.1)))
    }
}

impl<T: Item, E> Item for Result<T, E> {
    fn object(&self) -> Option<(&Resource, &str)> {
        self.as_ref().ok()?.object()
    }
}

/// Runs `work` on each item, and reports the results in the order of the items.
///
/// # Errors
/// The first error of `report`. Work that has begun is still finished and reported, and no more begins.
pub async fn run<T: Item, R>(
    items: Vec<T>,
    pace: Pace,
    work: impl AsyncFn(T) -> R,
    mut report: impl FnMut(R) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut items = items.into_iter().peekable();

    while let Some(first) = items.next() {
        let mut batch = vec![first];
        while pace == Pace::Batches
            && batch.len() < AT_ONCE
            && let Some(next) = items.next_if(|next| resource(next) == resource(&batch[0]))
        {
            batch.push(next);
        }

        let mut names = Vec::new();
        let mut results = FuturesOrdered::new();
        for item in batch {
            names.push(item.object().map(|(resource, name)| resource.display(name)));
            results.push_back(work(item));
        }

        let mut first_error = None;
        let mut unreported = Vec::new();
        for name in names {
            if let Some(Err(error)) = results.next().await.map(&mut report) {
                first_error.get_or_insert(error);
                unreported.extend(name);
            }
        }
        if let Some(error) = first_error {
            return Err(naming(error, &unreported));
        }
    }
    Ok(())
}

fn resource(item: &impl Item) -> Option<&Resource> {
    item.object().map(|(resource, _)| resource)
}

/// Adds the objects to an error that stands for several, because any of them may have been changed.
fn naming(error: CliError, objects: &[String]) -> CliError {
    match error {
        CliError::Message(_) | CliError::Unreachable { .. } if objects.len() > 1 => {
            CliError::new(format!("{error}; there is no result for {}", objects.join(", ")))
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use serde_json::json;
    use tokio::time::{Instant, sleep};

    use super::*;

    fn item(kind: &str, name: impl ToString) -> (Resource, Value) {
        let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name.to_string()}});
        (Resource::of(&object), object)
    }

    /// Each item takes as many seconds as its name says. Returns when each began, in the order of the reports.
    async fn beginnings(items: Vec<(Resource, Value)>, pace: Pace) -> Vec<(u64, u64)> {
        let start = Instant::now();
        let work = async |(_, object): (Resource, Value)| {
            let begun = start.elapsed().as_secs();
            let seconds = text::name(&object).parse().unwrap();
            sleep(Duration::from_secs(seconds)).await;
            (seconds, begun)
        };

        let mut reported = Vec::new();
        let report = |result| {
            reported.push(result);
            Ok(())
        };
        run(items, pace, work, report).await.unwrap();
        reported
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_has_one_kind_and_is_reported_in_order() {
        let mut items = vec![item("Pod", 3), item("Pod", 1), item("Secret", 1)];
        items.extend(vec![item("Pod", 1); AT_ONCE + 1]);

        let expected = [&[(3, 0), (1, 0), (1, 3)][..], &[(1, 4); AT_ONCE], &[(1, 5)]];
        assert_eq!(beginnings(items, Pace::Batches).await, expected.concat());
    }

    #[tokio::test(start_paused = true)]
    async fn named_objects_are_changed_in_their_order() {
        let selected = Target::new(item("Pod", "").0, Vec::new());
        let named = Target::new(item("Pod", "").0, vec!["3".to_owned(), "1".to_owned()]);
        assert_eq!(Pace::of(std::slice::from_ref(&selected)), Pace::Batches);

        let pace = Pace::of(&[selected, named]);
        assert_eq!(beginnings(vec![item("Pod", 3), item("Pod", 1)], pace).await, [(3, 0), (1, 3)]);
    }

    #[tokio::test]
    async fn after_an_error_each_begun_object_is_reported_or_named_and_no_more_begin() {
        let done = Cell::new(0);
        let work = async |(_, object): (Resource, Value)| {
            tokio::task::yield_now().await;
            done.set(done.get() + 1);
            text::name(&object).parse::<usize>().unwrap()
        };

        let mut reported = Vec::new();
        let report = |number| {
            reported.push(number);
            if [1, 3].contains(&number) { Err(CliError::new(format!("lost {number}"))) } else { Ok(()) }
        };
        let items = (0..2 * AT_ONCE).map(|number| item("Pod", number)).collect();
        let error = run(items, Pace::Batches, work, report).await.unwrap_err();

        assert_eq!(error.to_string(), "lost 1; there is no result for pod/1, pod/3");
        assert_eq!(reported, Vec::from_iter(0..AT_ONCE));
        assert_eq!(done.get(), AT_ONCE);
    }
}
