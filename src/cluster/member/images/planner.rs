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
use phalanx_controllers::watches::{Hub, Watches};
use phalanx_image::warm::Wanted;
use phalanx_objects::{ApiObject, InformerEvent};
use phalanx_scheduler::successors::{Plan, Successors, TRIES_MAX, node_matters, pod_matters};
use phalanx_sys::spawn_blocking;
use phalanx_transport::AskError;
use tokio::sync::watch;
use tokio::time::sleep;

use super::peers::{ASK_TIMEOUT, Link};
use super::warm::Warm;
use super::{PATH, sharing};
use crate::server::Server;
use crate::tree::task;

/// The pause between two rounds of lists, and the shortest one between two plans.
const ROUND: Duration = Duration::from_secs(5);
/// In a large cluster, the pause between two plans is this multiple of the time that planning took.
const PLAN_PAUSE_FACTOR: u32 = 100;
/// The maximum number of workloads that get a prediction, because each takes a scan of all nodes.
const WORKLOADS_MAX: usize = 10_000;
/// The shortest time for which a node is not asked for an image that it has declined.
const DECLINED_FOR: Duration = Duration::from_secs(60);
/// The maximum number of changed lists that are sent in one round.
const CHANGED_MAX: usize = 500;
/// The number of unchanged lists that are sent in one round, unless [`CYCLE_ROUNDS_MAX`] needs more.
const REPEATS_MIN: usize = 50;
/// Each list is repeated within this many rounds. A restarted node has no list, and removes its warm images after four
/// to five minutes.
const CYCLE_ROUNDS_MAX: usize = 30;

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
    let mut plan_pause = Duration::ZERO;
    while watches.strong_count() > 0 {
        let begun = Instant::now();
        if begun >= next_plan && is_stale.swap(false, Ordering::Relaxed) {
            let watches = watches.clone();
            let declined = lists.declined.keys().cloned().collect();
            if let Ok(Some(plan)) = spawn_blocking(move || plan(&watches, &declined)).await {
                published.send_replace(plan);
            }
            plan_pause = begun.elapsed() * PLAN_PAUSE_FACTOR;
            next_plan = begun + plan_pause;
        }

        let due = lists.due(&published.borrow());
        let next_round = sleep(ROUND);
        let replies = join_all(due.iter().map(|(node, images)| send(link, node, images))).await;

        let now = Instant::now();
        let mut has_changed = lists.expire(plan_pause, now);
        for (node, reply) in due.keys().zip(replies) {
            has_changed |= lists.answered(node, reply, now);
        }
        is_stale.fetch_or(has_changed, Ordering::Relaxed);
        next_round.await;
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

    // Every node gets a list. An empty one makes it drop the images that an earlier plan or leader wanted there.
    let nodes = nodes.informer().objects();
    let mut plan: Plan = nodes.iter().filter_map(|node| Some((node.metadata.name.clone()?, Images::new()))).collect();
    // As on a single machine, whose nodes share one store.
    if nodes.windows(2).all(|pair| image_names(&pair[0]).eq(image_names(&pair[1]))) {
        return Some(plan);
    }

    let mut successors = Successors::new(nodes);
    for claim in claims.informer().objects() {
        successors.volumes.upsert_claim(&claim);
    }
    for volume in volumes.informer().objects() {
        successors.add_volume(&volume);
    }
    let pods: Vec<Arc<Pod>> = pods.informer().objects();
    drop(watches);

    pods.into_iter().for_each(|pod| successors.add(pod));
    let declines = |node: &str, image: &str| declined.contains(&(node.to_owned(), image.to_owned()));
    plan.extend(successors.plan(WORKLOADS_MAX, declines));
    Some(plan)
}

fn image_names(node: &Node) -> impl Iterator<Item = &String> {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    images.flat_map(|image| image.names.iter().flatten())
}

/// Sends a node its list, and returns the images that it declines; `None` if it does not answer.
async fn send(link: &Link, node: &str, images: &Images) -> Option<Vec<String>> {
    let wanted = images.iter().map(|(name, from)| Wanted::new(name.clone(), from.clone())).collect();
    match link.transport.ask(node, PATH, &Warm(wanted), ASK_TIMEOUT).await {
        Ok(declined) => Some(declined),
        // The node keeps no images.
        Err(AskError::NoProc { .. }) => Some(images.keys().cloned().collect()),
        Err(_) => None,
    }
}

/// What the nodes were sent, and what they have declined. Pure.
#[derive(Default)]
struct Lists {
    sent: BTreeMap<String, Sent>,
    round: u64,
    /// How many rounds it takes to repeat all lists.
    cycle_rounds: u32,
    /// When a node last declined an image, by node and image.
    declined: BTreeMap<(String, String), Instant>,
}

/// A node's last list.
struct Sent {
    images: Images,
    round: u64,
    /// The list is empty, and the node has confirmed it. It needs no repeat.
    is_settled: bool,
}

impl Lists {
    /// Starts a round, and returns the lists to send: those that have changed, and the oldest of the others. They are
    /// repeated because a node may have restarted, or may decline an image by now.
    fn due(&mut self, plan: &Plan) -> Plan {
        self.sent.retain(|node, _| plan.contains_key(node));

        let mut changed = Vec::new();
        let mut unchanged = Vec::new();
        for (node, images) in plan {
            match self.sent.get(node).filter(|sent| sent.images == *images) {
                Some(sent) if sent.is_settled => {}
                Some(sent) => unchanged.push((sent.round, (node, images))),
                None => changed.push((node, images)),
            }
        }

        let repeats = REPEATS_MIN.max(unchanged.len().div_ceil(CYCLE_ROUNDS_MAX));
        self.cycle_rounds = unchanged.len().div_ceil(repeats) as u32;
        unchanged.sort_by_key(|(round, _)| *round);
        let repeated = unchanged.into_iter().take(repeats).map(|(_, list)| list);
        let due = changed.into_iter().take(CHANGED_MAX).chain(repeated);
        let due: Plan = due.map(|(node, images)| (node.clone(), images.clone())).collect();

        self.round += 1;
        for (node, images) in &due {
            self.sent.insert(node.clone(), Sent { images: images.clone(), round: self.round, is_settled: false });
        }
        due
    }

    /// Records a node's reply to its last list. Without one, it declines all. Returns whether a refusal is new.
    fn answered(&mut self, node: &str, reply: Option<Vec<String>>, now: Instant) -> bool {
        let Some(sent) = self.sent.get_mut(node) else { return false };
        sent.is_settled = reply.is_some() && sent.images.is_empty();

        let mut has_new = false;
        for name in reply.unwrap_or_else(|| sent.images.keys().cloned().collect()) {
            has_new |= self.declined.insert((node.to_owned(), name), now).is_none();
        }
        has_new
    }

    /// Forgets old refusals, and returns whether there were any. A refusal arrives only with a repeat, so it must last
    /// until the other candidates have had theirs.
    fn expire(&mut self, plan_pause: Duration, now: Instant) -> bool {
        let one_try = ROUND * self.cycle_rounds + ROUND.max(plan_pause);
        let kept_for = DECLINED_FOR.max(one_try * TRIES_MAX as u32);

        let before = self.declined.len();
        self.declined.retain(|_, at| now.duration_since(*at) < kept_for);
        self.declined.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(image: &str) -> Images {
        Images::from([(image.to_owned(), "source".to_owned())])
    }

    /// A plan for this many nodes, each of which has been sent its list.
    fn started(nodes: usize) -> (Plan, Lists) {
        let plan: Plan = (0..nodes).map(|number| (format!("n{number}"), list("web"))).collect();
        let mut lists = Lists::default();
        for _ in 0..=nodes.div_ceil(CHANGED_MAX) {
            assert!(lists.due(&plan).len() <= CHANGED_MAX + REPEATS_MIN.max(nodes.div_ceil(CYCLE_ROUNDS_MAX)));
        }
        (plan, lists)
    }

    #[test]
    fn a_changed_list_is_sent_at_once_and_the_others_take_turns() {
        let (mut plan, mut lists) = started(CYCLE_ROUNDS_MAX * 100);
        let mut repeated = Plan::new();
        for _ in 0..CYCLE_ROUNDS_MAX {
            let due = lists.due(&plan);
            assert_eq!(due.len(), 100);
            repeated.extend(due);
        }
        assert_eq!(repeated, plan);

        plan.insert("n999".to_owned(), list("db"));
        let due = lists.due(&plan);
        assert_eq!((&due["n999"], due.len()), (&list("db"), 101));
    }

    #[test]
    fn an_empty_list_is_repeated_until_it_is_confirmed() {
        let plan = Plan::from([("n0".to_owned(), Images::new())]);
        let mut lists = Lists::default();
        for reply in [None, Some(Vec::new())] {
            assert_eq!(lists.due(&plan), plan);
            assert!(!lists.answered("n0", reply, Instant::now()));
        }
        assert!(lists.due(&plan).is_empty());
    }

    #[test]
    fn a_refusal_lasts_until_the_other_candidates_have_answered() {
        let slow = ROUND * (CYCLE_ROUNDS_MAX as u32 + 1) * TRIES_MAX as u32;
        for (nodes, kept_for) in [(3, DECLINED_FOR), (CYCLE_ROUNDS_MAX * 100, slow)] {
            let (_, mut lists) = started(nodes);
            let now = Instant::now();
            assert!(lists.answered("n0", Some(vec!["web".to_owned()]), now));
            assert!(!lists.answered("n0", None, now), "the same refusal needs no new plan");

            assert!(!lists.expire(Duration::ZERO, now + kept_for - ROUND));
            assert!(lists.expire(Duration::ZERO, now + kept_for));
        }
    }
}
