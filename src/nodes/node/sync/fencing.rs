//! Stops fenced pods when their lease ends, and restarts them if they are still assigned to this node.
//!
//! ```text
//!   running ── lease ends ──▶ stopping ──▶ parked ── lease is back, and the pod still assigned ──▶ running
//! ```
//! A parked pod keeps its assignment, volumes, address and logs until its object is deleted. Part of `sync`; see
//! `phalanx_failover` for the whole design.

use std::time::Duration;

use jiff::Timestamp;
use phalanx_actors::{Ctx, Handler, Message, Reply};
use tokio::time::Instant;

use super::{Fence, SyncActor, Unfence, own_grace, stopped};
use crate::disk::Assignment;
use phalanx_agent_api::PodId;
use phalanx_failover::pod_lease::{LeaseStep, PodLease};
use phalanx_pods::failover::{Fencing, fencing};
use phalanx_runtime::shim::bound::Deadline;

/// How often the pods' own leases are checked.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// The state of renewing the pods' own leases.
#[derive(Default)]
pub(super) struct Renewals {
    is_checking: bool,
    is_asking: bool,
    asked: Option<Instant>,
}

struct CheckLeases;
impl Message for CheckLeases {
    type Reply = ();
}

fn needs_node_lease(known: &Assignment) -> bool {
    fencing(&known.pod) == Fencing::NodeLease
}

fn own_lease(known: &Assignment) -> Option<PodLease> {
    match fencing(&known.pod) {
        Fencing::Lease(length) if known.stop.is_none_or(|stop| stop.fenced) => Some(PodLease(length)),
        _ => None,
    }
}

impl SyncActor {
    /// Whether the pod's fence lets its containers start. If not, requests the missing lease or session.
    pub(super) fn is_unfenced(&mut self, known: &Assignment, ctx: &mut Ctx<Self>) -> bool {
        match fencing(&known.pod) {
            // Its fence was lifted while it was stopping, or before an agent's restart.
            Fencing::Off if known.is_fenced() => self.is_synced,
            Fencing::Off => true,
            Fencing::NodeLease => {
                self.resync_if_stale();
                self.trusted
            }
            Fencing::Lease(length) => {
                if !std::mem::replace(&mut self.renewals.is_checking, true) {
                    ctx.send_after(Duration::ZERO, CheckLeases);
                }
                PodLease(length).step(self.agent.leases.left(known.uid())) == LeaseStep::Run
            }
        }
    }

    /// Starts a parked pod again, if its fence allows that.
    pub(super) fn resume(&mut self, known: Assignment, ctx: &mut Ctx<Self>) {
        if self.parked.contains(known.uid()) && self.is_unfenced(&known, ctx) {
            self.parked.remove(known.uid());
            let resumed = Assignment { stop: None, accepted_at: Timestamp::now(), ..known };
            self.agent.assignments.put(resumed.clone());
            self.launch(&resumed, ctx);
        }
    }

    /// Starts a new session if the current one is older than the lease, since its pods may have been reassigned.
    fn resync_if_stale(&mut self) {
        if self.lease_held && std::mem::take(&mut self.is_stale) {
            self.resync.restart();
        }
    }

    fn fence(&mut self, pods: Vec<(Assignment, u64)>, ctx: &mut Ctx<Self>) {
        for (known, grace_seconds) in pods {
            if known.stop.is_some_and(|stop| stop.fenced && stop.grace_seconds <= grace_seconds) {
                continue;
            }
            let known = stopped(known, grace_seconds, true);
            self.agent.assignments.put(known.clone());
            if !self.parked.contains(known.uid()) {
                self.ensure_cleanup(&known, ctx);
            }
        }
    }

    fn renew(&mut self, pods: Vec<PodId>, within: Duration, ctx: &mut Ctx<Self>) {
        (self.renewals.is_asking, self.renewals.asked) = (true, Some(Instant::now()));
        let (control, asked) = (self.agent.control.clone(), Deadline::now());
        let answer = async move { tokio::time::timeout(within, control.renew_leases(pods)).await };
        ctx.pipe(answer, move |actor, answer, ctx| {
            actor.renewals.is_asking = false;
            let Ok(Ok(renewed)) = answer else { return tracing::debug!("the leases of pods were not renewed") };
            for uid in renewed {
                let Some(known) = actor.agent.assignments.find(&uid) else { continue };
                let Some(lease) = own_lease(&known) else { continue };
                let was_waiting = lease.step(actor.agent.leases.left(&uid)) != LeaseStep::Run;
                actor.agent.leases.extend(&uid, asked.after(lease.holds_for()));
                match known.is_fenced() {
                    true => actor.resume(known, ctx),
                    false if was_waiting => actor.launch(&known, ctx),
                    false => {}
                }
            }
        });
    }
}

impl Handler<CheckLeases> for SyncActor {
    fn handle(&mut self, _: CheckLeases, ctx: &mut Ctx<Self>) -> Reply<()> {
        let all = self.agent.assignments.all().into_iter();
        let leased: Vec<(PodLease, Assignment)> = all.filter_map(|known| Some((own_lease(&known)?, known))).collect();
        let Some(shortest) = leased.iter().map(|(lease, _)| *lease).min() else {
            self.renewals.is_checking = false;
            return ().into();
        };
        ctx.send_after(CHECK_EVERY, CheckLeases);
        let (mut ending, mut waits) = (Vec::new(), false);
        for (lease, known) in &leased {
            let LeaseStep::Stop { grace } = lease.step(self.agent.leases.left(known.uid())) else { continue };
            waits = true;
            // A pod without a status has never started, and is only waiting for its first lease.
            if !self.parked.contains(known.uid()) && self.agent.layout.read_status(known.uid()).is_some() {
                // The first grace period stands until the lease is over; its last second is no reason to kill early.
                let grace_seconds = grace.as_secs_f64().ceil() as u64;
                if known.stop.is_none() || grace_seconds == 0 {
                    ending.push((known.clone(), grace_seconds.min(own_grace(&known.pod))));
                }
            }
        }
        if !ending.is_empty() {
            tracing::warn!(pods = ending.len(), "stopping fenced pods: their leases were not renewed");
            self.fence(ending, ctx);
        }
        let is_due = waits || self.renewals.asked.is_none_or(|asked| asked.elapsed() >= shortest.renew_every());
        if is_due && !self.renewals.is_asking {
            let id = |known: &Assignment| PodId {
                namespace: known.namespace().to_owned(),
                name: known.name().to_owned(),
                uid: known.uid().to_owned(),
            };
            self.renew(leased.iter().map(|(_, known)| id(known)).collect(), shortest.answer_within(), ctx);
        }
        ().into()
    }
}

impl Handler<Fence> for SyncActor {
    fn handle(&mut self, _: Fence, ctx: &mut Ctx<Self>) -> Reply<usize> {
        (self.lease_held, self.trusted) = (false, false);
        let all = self.agent.assignments.all().into_iter();
        let running = all.filter(|known| needs_node_lease(known) && !self.parked.contains(known.uid()));
        let pods: Vec<(Assignment, u64)> = running.map(|known| (known, 0)).collect();
        let count = pods.len();
        self.fence(pods, ctx);
        count.into()
    }
}

impl Handler<Unfence> for SyncActor {
    fn handle(&mut self, _: Unfence, _: &mut Ctx<Self>) -> Reply<()> {
        if !std::mem::replace(&mut self.lease_held, true) {
            self.is_stale = true;
            // Resync only if a pod needs it: on a slow link the lease lapses often, and no session would last.
            match self.agent.assignments.all().iter().any(needs_node_lease) {
                true => self.resync_if_stale(),
                false => self.resync.retry.notify_waiters(),
            }
        }
        ().into()
    }
}
