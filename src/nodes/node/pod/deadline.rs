//! Enforces `activeDeadlineSeconds`, which can also be set or shortened on a running pod.
use std::time::Duration;

use jiff::Timestamp;
use phalanx_actors::{Ctx, Handler, Message, Reply, TimerRef};

use super::PodActor;
use crate::control_plane::EventType;
use crate::disk::Assignment;
use crate::status::Failure;
use crate::sync::own_grace;

/// The pending deadline.
#[derive(Default)]
pub(super) struct Deadline {
    seconds: Option<i64>,
    timer: Option<TimerRef>,
}

/// The deadline has passed.
struct DeadlineExceeded;
impl Message for DeadlineExceeded {
    type Reply = ();
}

impl PodActor {
    /// Sets the timer for the pod's current deadline.
    pub(super) fn watch_deadline(&mut self, assignment: &Assignment, ctx: &mut Ctx<Self>) {
        let seconds = assignment.pod.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
        if seconds == self.deadline.seconds {
            return;
        }
        let active = Timestamp::now().duration_since(assignment.accepted_at);
        let active = Duration::try_from(active).unwrap_or_default();
        let left = seconds.map(|seconds| Duration::from_secs(seconds.max(0).unsigned_abs()).saturating_sub(active));
        let timer = left.map(|left| ctx.send_after(left, DeadlineExceeded));
        if let Some(before) = std::mem::replace(&mut self.deadline, Deadline { seconds, timer }).timer {
            before.cancel();
        }
    }
}

impl Handler<DeadlineExceeded> for PodActor {
    fn handle(&mut self, _: DeadlineExceeded, ctx: &mut Ctx<Self>) -> Reply<()> {
        let Some(assignment) = self.assignment.clone() else { return ().into() };
        let over = self.status.as_ref().and_then(|status| status.phase.as_deref());
        if !self.done && !over.is_some_and(phalanx_pods::has_ended) {
            let (reason, message) =
                ("DeadlineExceeded", "Pod was active on the node longer than the specified deadline".to_owned());
            self.agent.recorder.pod(&assignment.pod, None, EventType::Normal, reason, message.clone());
            self.failed = Some(Failure { reason: reason.to_owned(), message, disruption: false });
            self.stop_within(own_grace(&assignment.pod));
            self.evaluate(ctx);
        }
        ().into()
    }
}
