//! The leader's side of warm images: plans with `phalanx_scheduler::successors`, and sends each node its list.
//!
//! ```text
//!   the term's watches ──a change that matters──▶ plan ──▶ Lists ──changed lists, and a few repeats──▶ nodes
//!                                                  ▲                                                    │
//!                                                  └───────────────── declined images ──────────────────┘
//! ```
//! A plan reads the objects that the controllers have decoded, and takes at most a hundredth of a core on average.
//! Nodes never ask for their list.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, Pod};
use phalanx_actors::ChildSpec;
use phalanx_api::meta::WARM_PREFIX;
use phalanx_controllers::watches::{Hub, Watches};
use phalanx_image::warm::Wanted;
use phalanx_objects::{ApiObject, InformerEvent};
use phalanx_scheduler::successors::{Plan, Successors, node_matters, pod_matters};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::peers::{ASK_TIMEOUT, Link};
use super::warm::Warm;
use super::{PATH, sharing};
use crate::member::server::Server;
use crate::member::tree::task;

/// The pause between two rounds of lists, and the shortest one between two plans.
const ROUND: Duration = Duration::from_secs(5);
/// In a large cluster, the pause between two plans is this multiple of the time that planning took.
const PLAN_PAUSE_FACTOR: u32 = 100;
/// How long a node is not asked for an image that it has declined.
const DECLINED_FOR: Duration = Duration::from_secs(60);
/// The maximum number of changed lists that are sent in one round.
const CHANGED_MAX: usize = 500;
/// The maximum number of unchanged lists that are sent in one round.
const REPEATS_MAX: usize = 50;

/// The names of images, each with a node that runs it.
type Images = BTreeMap<String, String>;

/// `member/images/successors`. Also registers the handler that authorizes nodes, which needs the plan.
pub(super) fn child(link: &Arc<Link>, server: &Arc<Server>) -> ChildSpec {
    let plan = watch::Sender::new(Plan::new());
    sharing::serve_checks(&link.transport, &server.registry(), plan.subscribe());
    task("successors", (link.clone(), server.clone(), plan), |(link, server, plan)| run(link, server, plan))
}

async fn run(link: Arc<Link>, server: Arc<Server>, published: watch::Sender<Plan>) {
    let mut terms = server.watches.subscribe();
    loop {
        published.send_replace(Plan::new());
        // The sender is in `server`, so the wait cannot fail.
        let _ = terms.wait_for(|watches| watches.strong_count() > 0).await;
        let watches = terms.borrow().clone();

        // A new leader has more urgent work.
        sleep(ROUND).await;
        let is_stale = AtomicBool::new(true);
        tokio::select! {
            () = note_changes(&watches, &is_stale) => {}
            () = lead(&link, &watches, &is_stale, &published) => {}
        }
    }
}

/// Sets `is_stale` after each change that may affect the plan, until the term ends.
async fn note_changes(watches: &Weak<Watches>, is_stale: &AtomicBool) {
    let Some(watches) = watches.upgrade() else { return };
    let pods = follow(&watches.pods, is_stale, pod_matters);
    let nodes = follow(&watches.nodes, is_stale, node_matters);
    let claims = follow(&watches.claims, is_stale, |_, _| true);
    let volumes = follow(&watches.volumes, is_stale, |_, _| true);
    // The watches must end with their term.
    drop(watches);

    tokio::join!(pods, nodes, claims, volumes);
}

fn follow<'a, K: ApiObject>(
    hub: &Hub<K>,
    is_stale: &'a AtomicBool,
    matters: fn(&K, &K) -> bool,
) -> impl Future<Output = ()> + use<'a, K> {
    let mut events = hub.subscribe();
    async move {
        while let Some(event) = events.recv().await {
            if !matches!(&event, InformerEvent::Applied { new, old: Some(old) } if !matters(old, new)) {
                is_stale.store(true, Ordering::Relaxed);
            }
        }
    }
}

/// Plans and sends the lists, until the term ends.
async fn lead(link: &Link, watches: &Weak<Watches>, is_stale: &AtomicBool, published: &watch::Sender<Plan>) {
    let mut lists = Lists::default();
    let mut next_plan = Instant::now();
    while watches.strong_count() > 0 {
        let begun = Instant::now();
        if begun >= next_plan && is_stale.swap(false, Ordering::Relaxed) {
            let watches = watches.clone();
            let declined = lists.declined.keys().cloned().collect();
            if let Ok(Some(plan)) = spawn_blocking(move || plan(&watches, &declined)).await {
                published.send_replace(plan);
            }
            next_plan = begun + begun.elapsed() * PLAN_PAUSE_FACTOR;
        }

        let due = lists.due(&published.borrow());
        let declined = join_all(due.into_iter().map(|(node, images)| send(link, node, images))).await;
        if lists.update_declined(declined.into_iter().flatten(), Instant::now()) {
            is_stale.store(true, Ordering::Relaxed);
        }
        sleep(ROUND).await;
    }
}

/// Returns `None` if the term has ended, or if the watches are not synced; their initial lists then count as changes.
fn plan(watches: &Weak<Watches>, declined: &BTreeSet<(String, String)>) -> Option<Plan> {
    let watches = watches.upgrade()?;
    let Watches { pods, nodes, claims, volumes, .. } = &*watches;
    let is_synced = pods.informer().is_synced()
        && nodes.informer().is_synced()
        && claims.informer().is_synced()
        && volumes.informer().is_synced();
    if !is_synced {
        return None;
    }

    // An empty list makes a node drop the images that an earlier leader wanted there.
    let nodes = nodes.informer().objects();
    let warm = nodes.iter().filter(|node| image_names(node).any(|name| name.starts_with(WARM_PREFIX)));
    let mut plan: Plan = warm.filter_map(|node| Some((node.metadata.name.clone()?, Images::new()))).collect();
    // As on a single machine, whose nodes share one store.
    if nodes.windows(2).all(|pair| image_names(&pair[0]).eq(image_names(&pair[1]))) {
        return Some(plan);
    }

    let mut successors = Successors::of_shared(nodes);
    for claim in claims.informer().objects() {
        successors.volumes.upsert_claim(&claim);
    }
    for volume in volumes.informer().objects() {
        successors.volumes.upsert_volume(&volume);
    }
    let pods: Vec<Arc<Pod>> = pods.informer().objects();
    drop(watches);

    pods.into_iter().for_each(|pod| successors.add_shared(pod));
    plan.extend(successors.plan(|node, image| declined.contains(&(node.to_owned(), image.to_owned()))));
    Some(plan)
}

fn image_names(node: &Node) -> impl Iterator<Item = &String> {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    images.flat_map(|image| image.names.iter().flatten())
}

/// Sends a node its list, and returns the node with each image that it declines. A node that fails declines all.
async fn send(link: &Link, node: String, images: Images) -> Vec<(String, String)> {
    let wanted = images.iter().map(|(name, from)| Wanted::new(name.clone(), from.clone())).collect();
    let reply = link.transport.ask(&node, PATH, &Warm(wanted), ASK_TIMEOUT).await;
    let declined = reply.unwrap_or_else(|_| images.into_keys().collect());
    declined.into_iter().map(|name| (node.clone(), name)).collect()
}

/// What the nodes were sent, and what they have declined. Pure.
#[derive(Default)]
struct Lists {
    /// Each node's last list, and the round in which it was sent.
    sent: BTreeMap<String, (u64, Images)>,
    round: u64,
    /// When a node last declined an image, by node and image.
    declined: BTreeMap<(String, String), Instant>,
}

impl Lists {
    /// Starts a round, and returns the lists to send: those that have changed, and the oldest of the others. They are
    /// repeated because a node may have restarted, or may decline an image by now.
    fn due(&mut self, plan: &Plan) -> Plan {
        let none = Images::new();
        self.sent.retain(|node, (_, images)| !images.is_empty() || plan.contains_key(node));
        let dropped = self.sent.keys().filter(|node| !plan.contains_key(*node)).map(|node| (node, &none));

        let mut changed = Vec::new();
        let mut unchanged = Vec::new();
        for (node, images) in plan.iter().chain(dropped) {
            match self.sent.get(node) {
                Some((round, sent)) if sent == images => unchanged.push((*round, (node, images))),
                _ => changed.push((node, images)),
            }
        }
        unchanged.sort_by_key(|(round, _)| *round);
        let repeats = unchanged.into_iter().take(REPEATS_MAX).map(|(_, list)| list);
        let due = changed.into_iter().take(CHANGED_MAX).chain(repeats);
        let due: Plan = due.map(|(node, images)| (node.clone(), images.clone())).collect();

        self.round += 1;
        self.sent.extend(due.iter().map(|(node, images)| (node.clone(), (self.round, images.clone()))));
        due
    }

    /// Records the replies of a round, and forgets old ones. Returns whether that affects the plan.
    fn update_declined(&mut self, declined: impl IntoIterator<Item = (String, String)>, now: Instant) -> bool {
        let mut has_new = false;
        for key in declined {
            has_new |= self.declined.insert(key, now).is_none();
        }

        let before = self.declined.len();
        self.declined.retain(|_, at| now.duration_since(*at) < DECLINED_FOR);
        has_new || self.declined.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(image: &str) -> Images {
        Images::from([(image.to_owned(), "source".to_owned())])
    }

    #[test]
    fn a_changed_list_is_sent_at_once_and_the_others_take_turns() {
        let mut plan: Plan = (0..2 * CHANGED_MAX).map(|number| (format!("n{number:04}"), list("web"))).collect();
        let mut lists = Lists::default();
        assert_eq!(lists.due(&plan).len(), CHANGED_MAX);
        assert_eq!(lists.due(&plan).len(), CHANGED_MAX + REPEATS_MAX);

        let mut repeated = Plan::new();
        for _ in 0..plan.len() / REPEATS_MAX {
            let due = lists.due(&plan);
            assert_eq!(due.len(), REPEATS_MAX);
            repeated.extend(due);
        }
        assert_eq!(repeated, plan);

        plan.insert("n0998".to_owned(), list("db"));
        plan.remove("n0999");
        let due = lists.due(&plan);
        assert_eq!((&due["n0998"], &due["n0999"], due.len()), (&list("db"), &Images::new(), 2 + REPEATS_MAX));
        lists.due(&plan);
        assert!(!lists.sent.contains_key("n0999"));
    }

    #[test]
    fn only_a_new_or_expired_refusal_needs_another_plan() {
        let refusal = || [("n1".to_owned(), "web".to_owned())];
        let begin = Instant::now();
        let mut lists = Lists::default();

        assert!(!lists.update_declined([], begin));
        assert!(lists.update_declined(refusal(), begin));
        assert!(!lists.update_declined(refusal(), begin + ROUND));
        assert!(!lists.update_declined([], begin + DECLINED_FOR));
        assert!(lists.update_declined([], begin + ROUND + DECLINED_FOR));
    }
}
