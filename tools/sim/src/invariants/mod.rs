//! The invariants, one per module. Each records what clients observed, and describes any violation.
//!
//! Only `converges` and `instances::every_key_answers` send requests; the rest is pure.

pub mod acknowledged;
pub mod answered;
pub mod converges;
pub mod exclusive;
pub mod harm;
pub mod instances;
pub mod leader;
pub mod linearizable;
pub mod revisions;
pub mod watches;

use acknowledged::Acknowledged;
use answered::Answered;
use exclusive::Exclusive;
use harm::Harm;
use instances::Instances;
use leader::Leader;
use linearizable::Linearizable;
use revisions::Revisions;
use watches::Watches;

#[derive(Default)]
pub struct Invariants {
    pub acknowledged: Acknowledged,
    pub answered: Answered,
    pub exclusive: Exclusive,
    pub harm: Harm,
    pub instances: Instances,
    pub leader: Leader,
    pub linearizable: Linearizable,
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
            .chain(of("at most one server leads", self.leader.broken.clone()))
            .chain(of("histories are linearizable", unordered))
            .chain(of("revisions increase and are unique", self.revisions.broken.clone()))
            .chain(of("watches deliver everything once and in order", self.watches.check(&self.revisions.changes)))
            .collect();
        (broken, undecided)
    }
}
