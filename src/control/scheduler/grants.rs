//! Writes the device allocations of pods' claims before the pods are bound.
//!
//! [`super::devices`] decides the allocations. Part of the scheduler's actor.

use std::mem;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use phalanx_actors::Ctx;

use super::actor::Scheduler;
use super::core::{NodeIndex, Snapshot};
use super::devices::{DeviceView, Grant, Place};
use super::fit::{Causes, Unschedulable};
use super::gangs::{GangWaits, Places};
use super::plugins::dynamic_resources::{has_claims, noted};
use super::requests::PodInfo;
use super::volumes::{VolumeView, claims_of};
use phalanx_pods::devices::device_claims;
use phalanx_pods::unschedulable::Reason;

/// The maximum number of pods or gangs whose claims are being written. Further pods with claims are retried shortly.
const GRANTS_IN_FLIGHT: usize = 256;

impl Scheduler {
    /// Reads a pending pod, including the requirements of its claims.
    pub(super) fn read(&mut self, pod: &Pod) -> PodInfo {
        read(&self.snapshot, &self.volumes, &mut self.devices, pod)
    }

    /// Rereads a pod just before it is placed, since other pods may have taken devices meanwhile.
    pub(super) fn read_again(&mut self, pod: PodInfo) -> PodInfo {
        if !has_claims(&pod) {
            return pod;
        }
        let Some(known) = self.claimants.get(&pod.uid).cloned() else { return pod };
        let pod = self.read(&known);
        self.queue.renew(&pod);
        pod
    }

    /// Requeues the pending pods whose claims have changed and, if devices were freed, those that lacked devices.
    pub(super) fn follow_claims(&mut self) {
        let (volumes_changed, news) = (mem::take(&mut self.volumes_changed), self.devices.take_news());
        if volumes_changed || news.is_about_claims() {
            let is_concerned =
                |pod: &&Arc<Pod>| (volumes_changed && claims_of(pod).next().is_some()) || news.concerns(pod);
            let pods: Vec<Arc<Pod>> = self.claimants.values().filter(is_concerned).cloned().collect();
            for pod in pods {
                let info = self.read(&pod);
                self.queue.add(info);
            }
        }
        if news.has_free {
            self.queue.eased(Causes::DEVICES, self.now_ms());
        }
    }

    /// Whether a pod with claims must wait because too many claims are being written.
    pub(super) fn has_to_queue(&self, pod: &PodInfo) -> bool {
        self.granting >= GRANTS_IN_FLIGHT && has_claims(pod)
    }

    /// Allocates the claims of a placed pod, whose capacity stays reserved meanwhile. Returns false if they are already
    /// allocated and reserved for it.
    pub(super) fn grant(&mut self, pod: &PodInfo, node: NodeIndex, ctx: &mut Ctx<Self>) -> bool {
        if !has_claims(pod) {
            return false;
        }
        let Some(known) = self.claimants.get(&pod.uid) else { return false };
        match self.devices.grant(known, place_of(&self.snapshot, node)) {
            Grant::Ready => return false,
            Grant::Gone => {
                let (now_ms, eased) = (self.now_ms(), self.snapshot.forget(&pod.uid));
                self.queue.again(&pod.uid, now_ms);
                self.queue.eased(eased, now_ms);
            }
            Grant::Write(claims) => self.write_claims(vec![Arc::clone(&pod.uid)], claims, ctx),
        }
        true
    }

    /// Places the pods of a gang so that all their claims can be satisfied together. Also returns the claims to write
    /// before any pod is bound, which is none if all are allocated.
    pub(super) fn place_together(&mut self, pods: &[PodInfo]) -> (Result<Places, GangWaits>, Vec<ResourceClaim>) {
        let (claimants, volumes, devices) = (&self.claimants, &self.volumes, &mut self.devices);
        let mut place = |snapshot: &mut Snapshot, pod: &PodInfo| {
            let known = if has_claims(pod) { claimants.get(&pod.uid) } else { None };
            let Some(known) = known else { return snapshot.place(pod) };
            let pod = read(snapshot, volumes, devices, known);
            let why = match &pod.volumes.waits {
                Some(why) => why.clone(),
                None => {
                    let node = snapshot.place(&pod)?;
                    if devices.equip(known, place_of(snapshot, node)) {
                        return Ok(node);
                    }
                    Reason::NoDevices.text().into_owned()
                }
            };
            let nodes = snapshot.node_count();
            let reasons = [(why, nodes)].into();
            Err(Unschedulable { nodes, reasons, causes: Causes::DEVICES, ..Unschedulable::default() })
        };
        let placed = self.snapshot.place_gang_by(pods, &mut place);
        let claims = self.devices.end_trial(placed.is_ok());
        (placed, claims)
    }

    /// Deallocates the claims that are reserved only for these unschedulable pods, whose nodes may be full or gone by
    /// now. Returns false if there are none.
    pub(super) fn give_back(&mut self, pods: &[PodInfo], ctx: &mut Ctx<Self>) -> bool {
        let with_claims = pods.iter().filter(|pod| has_claims(pod));
        let known: Vec<Arc<Pod>> = with_claims.filter_map(|pod| self.claimants.get(&pod.uid)).cloned().collect();
        let claims = self.devices.returned(&known);
        let has_some = !claims.is_empty();
        if has_some {
            self.write_claims(pods.iter().map(|pod| Arc::clone(&pod.uid)).collect(), claims, ctx);
        }
        has_some
    }

    /// Writes claims, and then retries the pods.
    pub(super) fn write_claims(&mut self, pods: Vec<Arc<str>>, claims: Vec<ResourceClaim>, ctx: &mut Ctx<Self>) {
        self.granting += 1;
        let objects = Arc::clone(&self.deps.objects);
        let write = async move {
            let mut written = Vec::with_capacity(claims.len());
            for claim in claims {
                let result = objects.write_claim(&claim).await;
                written.push((claim, result));
            }
            written
        };
        ctx.pipe(write, move |scheduler: &mut Scheduler, written, ctx| {
            scheduler.granting -= 1;
            let mut is_done = true;
            for (claim, result) in written {
                if let Err(status) = &result {
                    let claim = claim.metadata.name.as_deref().unwrap_or_default();
                    tracing::debug!(claim, %status, "cannot write the allocation of a claim; retrying");
                    is_done = false;
                }
                scheduler.devices.settle(&claim, result.ok());
            }
            scheduler.follow_claims();
            let now_ms = scheduler.now_ms();
            for uid in &pods {
                match is_done {
                    true => scheduler.queue.again(uid, now_ms),
                    false => scheduler.queue.refused(uid, now_ms),
                }
            }
            scheduler.work(ctx);
        });
    }
}

fn read(snapshot: &Snapshot, volumes: &VolumeView, devices: &mut DeviceView, pod: &Pod) -> PodInfo {
    let nodes = snapshot.nodes.iter().filter(|node| node.present);
    let needs = devices.needs(pod, nodes.map(|node| (&*node.name, &node.labels)));
    noted(snapshot.read(pod).with_volumes(volumes.needs(pod)), needs)
}

fn place_of(snapshot: &Snapshot, node: NodeIndex) -> Place<'_> {
    let facts = &snapshot.nodes[node as usize];
    (&*facts.name, &facts.labels)
}

/// Whether a pod's placement depends on volume claims or ResourceClaims.
pub(super) fn uses_claims(pod: &Pod) -> bool {
    claims_of(pod).next().is_some() || device_claims(pod).next().is_some()
}
