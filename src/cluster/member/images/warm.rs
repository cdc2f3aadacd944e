//! Keeps the images of replicated workloads warm on the nodes that would take over their pods.
//!
//! The leader plans with `phalanx_scheduler::successors` and sends each node its list. The node copies the images from
//! its peers, and reports those that it cannot keep, for which the leader chooses another node. No pull secret and no
//! registry is involved.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use parking_lot::Mutex;
use phalanx_actors::ChildSpec;
use phalanx_api::Status;
use phalanx_api::meta::WARM_PREFIX;
use phalanx_image::ImageService;
use phalanx_image::warm::Wanted;
use phalanx_objects::{ApiObject, ListOptions, Registry, from_object};
use phalanx_scheduler::successors::{Plan, Successors};
use phalanx_store::Store;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::peers::{ASK_TIMEOUT, Link};
use super::{PATH, sharing};
use crate::member::server::Server;
use crate::member::tree::task;
use crate::membership::roster::for_servers;

/// The shortest pause between two plans.
const PLAN_PAUSE: Duration = Duration::from_secs(5);
/// In a large cluster, the pause is this multiple of the time that planning took.
const PLAN_PAUSE_FACTOR: u32 = 100;
/// How long a node is not asked for an image that it has declined.
const DECLINED_FOR: Duration = Duration::from_secs(60);
/// How often a node checks that its warm images are still there and current.
const ROUND: Duration = Duration::from_secs(60);
/// The number of objects that are decoded at once.
const PAGE_OBJECTS: usize = 100;

/// The images that a node should keep warm. Only servers may send it.
#[derive(Serialize, Deserialize)]
struct Warm(Vec<Wanted>);

impl Remote for Warm {
    const NAME: &'static str = "Warm";
    /// The names that it could not keep warm in its last attempt.
    type Reply = Vec<String>;
}

/// `member/images/warm`.
pub(super) fn keeper(link: &Arc<Link>, images: &ImageService, budget_bytes: u64) -> ChildSpec {
    let cold = Arc::new(Mutex::new(Vec::new()));
    let (own, declined, servers) = (link.clone(), cold.clone(), link.roster.servers());
    link.transport.serve(PATH, move |peer, Warm(wanted): Warm| {
        let reply = for_servers(&servers, &peer.node).map(|()| {
            if *own.wanted.borrow() != wanted {
                own.wanted.send_replace(wanted);
            }
            declined.lock().clone()
        });
        std::future::ready(reply)
    });
    task("warm", (link.clone(), images.clone(), cold), move |(link, images, cold)| {
        keep(link, images, budget_bytes, cold)
    })
}

async fn keep(link: Arc<Link>, images: ImageService, budget_bytes: u64, cold: Arc<Mutex<Vec<String>>>) {
    let mut changes = link.wanted.subscribe();
    loop {
        let wanted = changes.borrow_and_update().clone();
        match images.keep_warm(&wanted, budget_bytes, link.reserve_for(&images)).await {
            Ok(names) => *cold.lock() = names,
            Err(error) => tracing::warn!(error = in_one_line(&error), "cannot update the warm images"),
        }
        if let Some(agent) = link.agent.upgrade().filter(|_| !wanted.is_empty()) {
            agent.report_images().await;
        }
        let _ = tokio::time::timeout(ROUND, changes.changed()).await;
    }
}

/// `member/images/successors`. Also registers the handler that authorizes nodes, which needs the plan.
pub(super) fn planner(link: &Arc<Link>, server: &Arc<Server>) -> ChildSpec {
    let plan = watch::Sender::new(Plan::new());
    sharing::serve_checks(&link.transport, &server.registry(), plan.subscribe());
    task("successors", (link.clone(), server.clone(), plan), |(link, server, plan)| lead(link, server, plan))
}

/// What the leader remembers between plans.
#[derive(Default)]
struct Memory {
    /// When a node declined an image, by node and image.
    declined: BTreeMap<(String, String), Instant>,
    /// The nodes that may still have a list.
    asked: BTreeSet<String>,
    /// The store revision of the last plan, while that plan is still valid.
    planned_at: Option<u64>,
}

async fn lead(link: Arc<Link>, server: Arc<Server>, published: watch::Sender<Plan>) {
    let (registry, leadership) = (server.registry(), server.store.leadership());
    let (mut memory, mut pause) = (Memory::default(), PLAN_PAUSE);
    loop {
        tokio::time::sleep(pause).await;
        if !leadership.borrow().is_self {
            published.send_replace(Plan::new());
            memory.planned_at = None;
            continue;
        }
        let revision = Some(server.store.revision());
        if memory.planned_at == revision && memory.declined.is_empty() {
            // Repeat the lists, because a node may have restarted, or may decline an image by now.
            let plan = published.borrow().clone();
            memory.send(&link, plan).await;
            continue;
        }
        let begun = Instant::now();
        let planned = memory.plan(&registry).await;
        pause = PLAN_PAUSE.max(begun.elapsed() * PLAN_PAUSE_FACTOR);
        match planned {
            Ok(plan) => {
                memory.planned_at = revision;
                published.send_replace(plan.clone());
                memory.send(&link, plan).await;
            }
            Err(error) => tracing::debug!(%error, "cannot plan the warm images"),
        }
    }
}

impl Memory {
    async fn plan(&mut self, registry: &Registry) -> Result<Plan, Status> {
        self.declined.retain(|_, at| at.elapsed() < DECLINED_FOR);
        let mut nodes = Vec::new();
        each(registry, |node: Node| nodes.push(node)).await?;
        for node in nodes.iter().filter(|node| image_names(node).iter().any(|name| name.starts_with(WARM_PREFIX))) {
            self.asked.extend(node.metadata.name.clone());
        }
        // As on a single machine, whose nodes share one store.
        if nodes.windows(2).all(|pair| image_names(&pair[0]) == image_names(&pair[1])) {
            return Ok(Plan::new());
        }
        let mut successors = Successors::new(nodes);
        each(registry, |claim: PersistentVolumeClaim| {
            successors.volumes.upsert_claim(&claim);
        })
        .await?;
        each(registry, |volume: PersistentVolume| {
            successors.volumes.upsert_volume(&volume);
        })
        .await?;
        each(registry, |pod: Pod| successors.add(pod)).await?;
        let declined = self.declined.clone();
        let plan = move || successors.plan(|node, image| declined.contains_key(&(node.to_owned(), image.to_owned())));
        tokio::task::spawn_blocking(plan).await.map_err(Status::internal)
    }

    async fn send(&mut self, link: &Link, mut plan: Plan) {
        for node in std::mem::replace(&mut self.asked, plan.keys().cloned().collect()) {
            plan.entry(node).or_default();
        }
        let mut replies = Vec::new();
        for (node, images) in plan {
            let wanted = images.iter().map(|(name, from)| Wanted::new(name.clone(), from.clone())).collect();
            let asked = link.transport.ask(&node, PATH, &Warm(wanted), ASK_TIMEOUT);
            replies.push(async move { (node, images, asked.await) });
        }
        for (node, images, reply) in join_all(replies).await {
            let cold = reply.unwrap_or_else(|_| images.into_keys().collect());
            self.declined.extend(cold.into_iter().map(|name| ((node.clone(), name), Instant::now())));
        }
    }
}

fn image_names(node: &Node) -> Vec<&String> {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    images.flat_map(|image| image.names.iter().flatten()).collect()
}

/// Visits all objects of a kind, without holding them all in memory.
pub(super) async fn each<K: ApiObject>(registry: &Registry, mut visit: impl FnMut(K)) -> Result<(), Status> {
    let kind = registry.api::<K>().kind()?.clone();
    let mut options = ListOptions { limit: PAGE_OBJECTS, ..ListOptions::default() };
    loop {
        let page = registry.list(&kind, None, &options).await?;
        page.items.iter().filter_map(|object| from_object::<K>(object).ok()).for_each(&mut visit);
        if page.continue_token.is_empty() {
            return Ok(());
        }
        options.continue_token = page.continue_token;
        tokio::task::yield_now().await;
    }
}
