//! The invariants, one per module. Each records what clients observed, and describes any violation.
//!
//! Only the async functions, which run after the faults, wait or send requests; the rest is pure.

pub mod acknowledged;
pub mod alarms;
pub mod answered;
pub mod bank;
pub mod callbacks;
pub mod converges;
pub mod events;
pub mod exclusive;
pub mod harm;
pub mod idempotent;
pub mod instances;
pub mod leader;
pub mod linearizable;
pub mod refunds;
pub mod revisions;
pub mod watches;

use acknowledged::Acknowledged;
use alarms::Alarms;
use answered::Answered;
use bank::Bank;
use callbacks::Callbacks;
use events::Events;
use exclusive::Exclusive;
use harm::Harm;
use idempotent::Idempotent;
use instances::Instances;
use leader::Leader;
use linearizable::Linearizable;
use refunds::Refunds;
use revisions::Revisions;
use watches::Watches;

#[derive(Default)]
pub struct Invariants {
    pub acknowledged: Acknowledged,
    pub alarms: Alarms,
    pub answered: Answered,
    pub bank: Bank,
    pub callbacks: Callbacks,
    pub events: Events,
    pub exclusive: Exclusive,
    pub harm: Harm,
    pub idempotent: Idempotent,
    pub instances: Instances,
    pub leader: Leader,
    pub linearizable: Linearizable,
    pub refunds: Refunds,
    pub revisions: Revisions,
    pub watches: Watches,
}

impl Invariants {
    /// Returns all violations of a finished run, and the number of histories that exceeded the search budget.
    pub fn check(&self) -> (Vec<String>, u64) {
        let of =
            |name: &'static str, broken: Vec<String>| broken.into_iter().map(move |what| format!("{name}: {what}"));
        let (unordered, undecided) = self.linearizable.check();
        let broken = of("acknowledged writes survive", self.acknowledged.broken.clone())
            .chain(of("requests succeed in fault-free periods", self.answered.broken.clone()))
            .chain(of("exclusive pods run at most once", self.exclusive.broken.clone()))
            .chain(of("no container is stopped that Kubernetes would leave running", self.harm.broken.clone()))
            .chain(of("each actor key behaves as one counter", self.instances.check()))
            .chain(of("a replaced instance does nothing", self.callbacks.broken.clone()))
            .chain(of("idempotent calls take effect once", self.idempotent.check()))
            .chain(of("alarms take effect once", self.alarms.broken.clone()))
            .chain(of("the money adds up and every transfer ends", self.bank.broken.iter().cloned().collect()))
            .chain(of("each transfer is credited, refunded or listed", self.refunds.broken.iter().cloned().collect()))
            .chain(of("no event is lost silently", self.events.broken.clone()))
            .chain(of("at most one server leads", self.leader.broken.clone()))
            .chain(of("histories are linearizable", unordered))
            .chain(of("revisions increase and are unique", self.revisions.broken.clone()))
            .chain(of("watches deliver everything once and in order", self.watches.check(&self.revisions.changes)))
            .collect();
        (broken, undecided)
    }
}
