//! Derives the lines about workloads, Services and webhooks from the fates of their pods. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_api::meta::COMPOSE_PROJECT;
use phalanx_api::webhook::Operation;
use phalanx_failover::surge::original;
use phalanx_failover::verdict::Action;
use phalanx_pods::ties::Tie;
use phalanx_pods::{STATEFUL_NAME, is_exclusive};

use crate::cluster::{Backends, Replica, ReplicaId, key, label};
use crate::dependencies::Preempted;
use crate::explain::{self, outcome};
use crate::platform::more_servers;
use crate::promises::{Needs, Stopped, in_order};
use crate::recovery::{Planner, Recovery};
use crate::report::worsen;
use crate::scenario::Scenario;
use crate::webhooks::{self, LostHook};
use crate::{Cause, Line, Outcome, Remedy, Subject, replication};

/// The label with the ordinal of a StatefulSet's pod.
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

pub fn of_pods(scenario: &Scenario<'_>, needs: &Needs, planner: &mut Planner) -> Vec<Line> {
    let unready = &scenario.cluster.unready;
    let (mut lines, stopped, preempted) =
        if scenario.has_quorum { with_quorum(scenario, planner) } else { without_quorum(scenario) };

    for line in replication::pauses(scenario) {
        worsen(&mut lines, line);
    }

    lines.retain(|line| !unready.contains(&line.subject));
    lines.extend(unready.iter().map(|workload| {
        let Subject { kind, namespace, name } = workload;
        let advice = Remedy::manual(format!("see `phalanx why {}/{name} -n {namespace}`", kind.to_lowercase()));
        Line::new(workload, Outcome::Unknown, Cause::Replicas, "no replica is Ready now").remedied(advice)
    }));
    needs.apply(scenario, &stopped, &preempted, lines)
}

fn with_quorum(scenario: &Scenario<'_>, planner: &mut Planner) -> (Vec<Line>, Stopped, Preempted) {
    let cluster = scenario.cluster;
    let recovery = planner.recover(scenario, scenario.lost);
    let affected = || recovery.fates.keys().map(|id| &cluster.replicas[*id]);
    let workloads: BTreeSet<_> = affected().map(|replica| &replica.workload).collect();
    let services: BTreeSet<_> = affected().flat_map(|replica| &replica.services).collect();

    let hooks = webhooks::lost(scenario);
    let lines = Lines { scenario, recovery: &recovery, hooks };
    let stopped = in_order(cluster, &lines.stopped());

    let mut all: Vec<Line> = workloads.into_iter().map(|workload| lines.workload(workload, planner)).collect();
    all.extend(services.into_iter().filter_map(|service| lines.service(&cluster.backends[service], &stopped, planner)));
    all.extend(lines.hooks.iter().filter(|lost| !lost.hook.is_optional).filter_map(|lost| lines.webhook(lost)));

    let preempted = recovery.fates.iter().filter_map(|(id, fate)| Some((*id, fate.preempted?.0)));
    (all, stopped, preempted.collect())
}

struct Lines<'a> {
    scenario: &'a Scenario<'a>,
    recovery: &'a Recovery,
    hooks: Vec<LostHook<'a>>,
}

impl Lines<'_> {
    fn workload(&self, workload: &Subject, planner: &mut Planner) -> Line {
        let cluster = self.scenario.cluster;
        let replicas = &cluster.workloads[workload];
        let remaining = replicas.iter().filter(|id| self.survives(**id)).count();
        let line = match self.first_back(self.recovery, replicas) {
            Some((_, id)) if remaining == 0 => self.replaced(id, planner),
            _ => self.serving(workload, remaining),
        };

        self.stale_endpoints(workload).filter(|stale| stale.outcome > line.outcome).unwrap_or(line)
    }

    fn serving(&self, workload: &Subject, remaining: usize) -> Line {
        let line = remain(self.scenario, workload, remaining);

        let lost = self.scenario.cluster.workloads[workload].iter().filter(|id| self.scenario.lost.contains(id));
        if let Some(outcome) = lost.filter_map(|id| self.stays_in_dns(*id)).max() {
            let reason = format!("in part: {}, but its headless Service keeps the lost address", line.reason);
            let remedy = Remedy::manual("give its clients a Service with a cluster IP");
            return Line::new(workload, outcome, Cause::Address, reason).remedied(remedy);
        }

        match self.scenario.down_for(Duration::ZERO) {
            Outcome::DownFor { seconds: ..=1 } => line,
            outcome => {
                let reason = format!("{}, but the others get requests until the node is suspect", line.reason);
                Line { outcome, reason, ..line }.remedied(Remedy::manual("lower the setting suspectAfter"))
            }
        }
    }

    /// How long all Services of a lost replica resolve to it. If one does not, the others are taken to be for its peers.
    fn stays_in_dns(&self, id: ReplicaId) -> Option<Outcome> {
        let scenario = self.scenario;
        let replica = &scenario.cluster.replicas[id];

        let stays = replica.services.iter().map(|service| {
            let service = scenario.cluster.backends[service].service;
            let spec = service.spec.as_ref().filter(|spec| spec.cluster_ip.as_deref() == Some("None"))?;
            let pod = replica.pod.spec.as_ref()?;

            if spec.publish_not_ready_addresses == Some(true) && label(&service.metadata, COMPOSE_PROJECT).is_none() {
                return Some(Outcome::DownUntilReturn);
            }
            let has_own_name = pod.hostname.is_some() && pod.subdomain == service.metadata.name;
            has_own_name.then(|| scenario.down_for(scenario.timing.settings.keep_endpoints_for))
        });
        let stay = stays.min()??;

        match scenario.deletion(replica.pod) {
            Some((at, Action::Remove)) => Some(stay.min(scenario.down_for(at))),
            _ => Some(stay),
        }
    }

    /// The line of a workload that depends on the replacement of this replica.
    fn replaced(&self, id: ReplicaId, planner: &mut Planner) -> Line {
        let scenario = self.scenario;
        let fate = &self.recovery.fates[&id];
        let line = explain::line(scenario, id, fate, planner);
        if !self.recovery.is_contested {
            return line;
        }

        // Controllers race, so a winner may come last, and a loser first.
        let mut order = scenario.lost.to_vec();
        order.sort_by_key(|other| {
            (scenario.cluster.replicas[*other].workload == line.subject) == fate.obstacle.is_none()
        });
        let reordered = planner.recover(scenario, &order);

        match self.first_back(&reordered, &scenario.cluster.workloads[&line.subject]) {
            Some((other, _)) if other == outcome(scenario, id, fate) => line,
            _ => contested(&line.subject),
        }
    }

    /// A webhook for EndpointSlices keeps lost pods in their Services.
    fn stale_endpoints(&self, workload: &Subject) -> Option<Line> {
        let cluster = self.scenario.cluster;
        let blocks = |lost: &&LostHook<'_>| {
            let replicas = cluster.workloads[workload].iter();
            let affected = replicas.filter(|id| self.recovery.fates.contains_key(id) && !lost.replicas.contains(id));
            affected.flat_map(|id| &cluster.replicas[*id].services).any(|service| {
                cluster.webhooks.is_called(lost.hook, Operation::Update, cluster.backends[service].slice)
            })
        };

        let lost = self.hooks.iter().filter(blocks).max_by_key(|lost| self.outage(lost))?;
        let reason = format!("the webhook {} blocks changes to its endpoints", lost.hook.name);
        let remedy = explain::for_webhook(self.scenario, lost.replicas.first().copied());
        Some(Line::new(workload, self.outage(lost), Cause::Webhook, reason).remedied(remedy))
    }

    /// A Service has a line only if it can fare worse than its workload.
    fn service(&self, backends: &Backends<'_>, stopped: &Stopped, planner: &mut Planner) -> Option<Line> {
        let cluster = self.scenario.cluster;
        let (namespace, name) = key(&backends.service.metadata);
        let subject = Subject::new("Service", namespace, name);
        let spec = backends.service.spec.as_ref()?;
        let (_, id) = self.first_back(self.recovery, &backends.replicas)?;

        if spec.publish_not_ready_addresses == Some(true) && spec.cluster_ip.as_deref() != Some("None") {
            let line = Line::new(&subject, Outcome::DownUntilReturn, Cause::Address, "lost pods keep getting requests");
            return Some(line.remedied(Remedy::manual("remove publishNotReadyAddresses")));
        }

        let mut siblings = cluster.workloads[&cluster.replicas[id].workload].iter();
        let has_all = siblings.all(|id| backends.replicas.contains(id) || !cluster.replicas[*id].is_serving);
        if has_all || backends.replicas.iter().any(|id| self.survives(*id)) {
            return None;
        }

        if spec.selector.iter().flatten().any(|(label, _)| label == STATEFUL_NAME || label == POD_INDEX) {
            return Some(Line { subject, ..self.one_pod(id, stopped[&id], planner) });
        }
        let reason = "all its endpoints are there, so it depends on the program's own failover";
        Some(Line::new(&subject, Outcome::Unknown, Cause::NotSeen, reason))
    }

    /// The line of a Service that waits for one pod of a StatefulSet.
    fn one_pod(&self, id: ReplicaId, outcome: Outcome, planner: &mut Planner) -> Line {
        let line = explain::line(self.scenario, id, &self.recovery.fates[&id], planner);

        if outcome <= line.outcome {
            line
        } else if self.recovery.is_contested {
            contested(&line.subject)
        } else {
            let reason = "its pod is replaced only when all with lower ordinals are available";
            Line::new(&line.subject, outcome, Cause::Class, reason)
                .remedied(Remedy::manual("get those Ready on other nodes, or use podManagementPolicy: Parallel"))
        }
    }

    fn webhook(&self, lost: &LostHook<'_>) -> Option<Line> {
        let (outcome, id) = self.first_back(self.recovery, lost.replicas)?;
        let subject = Subject::new("Webhook", "", &lost.hook.name);
        let line = Line::new(&subject, outcome, Cause::Webhook, "the writes that this webhook checks are rejected");

        Some(line.remedied(explain::for_webhook(self.scenario, Some(id))))
    }

    fn outage(&self, lost: &LostHook<'_>) -> Outcome {
        match self.first_back(self.recovery, lost.replicas) {
            // A call to a Service without endpoints fails at once.
            None if lost.hook.is_optional => Outcome::KeepsServing,
            None => Outcome::DownUntilReturn,
            Some(_) if lost.hook.is_optional => self.scenario.down_for(lost.hook.timeout),
            Some((outcome, _)) => outcome,
        }
    }

    fn stopped(&self) -> Stopped {
        let scenario = self.scenario;
        let fates = self.recovery.fates.iter().map(|(id, fate)| {
            // Any replacement may lose a race for room, and one without its files is not the same replica.
            let is_doubtful = self.recovery.is_contested
                || matches!(explain::tie(scenario, &scenario.cluster.replicas[*id]), Some(Tie::HostPath { .. }));
            let outcome = outcome(scenario, *id, fate);
            (*id, if is_doubtful { outcome.max(Outcome::Unknown) } else { outcome })
        });
        fates.collect()
    }

    fn survives(&self, id: ReplicaId) -> bool {
        self.scenario.spares(id) && !self.recovery.fates.contains_key(&id)
    }

    /// The replica that is replaced first. A copy of one that is not Ready would not be either.
    fn first_back<'r>(
        &self,
        recovery: &Recovery,
        replicas: impl IntoIterator<Item = &'r ReplicaId>,
    ) -> Option<(Outcome, ReplicaId)> {
        let serving = replicas.into_iter().filter(|id| self.scenario.cluster.replicas[**id].is_serving);
        serving.filter_map(|id| Some((outcome(self.scenario, *id, recovery.fates.get(id)?), *id))).min()
    }
}

/// Without a leader, nothing is replaced, no endpoint changes, and fenced pods stop everywhere.
fn without_quorum(scenario: &Scenario<'_>) -> (Vec<Line>, Stopped, Preempted) {
    let cluster = scenario.cluster;
    let stops = |replica: &Replica<'_>| replica.node == scenario.name || is_exclusive(replica.pod);
    let mut lines = Vec::new();

    for (workload, ids) in &cluster.workloads {
        let replicas = ids.iter().map(|id| &cluster.replicas[*id]);
        let (stopped, running): (Vec<_>, Vec<_>) = replicas.partition(|replica| stops(replica));
        let Some(first) = stopped.first() else { continue };
        let remaining = running.iter().filter(|replica| replica.is_serving).count();

        let down = |reason: &str| {
            Line::new(workload, Outcome::DownUntilReturn, Cause::Quorum, reason).remedied(more_servers(scenario))
        };
        lines.push(if stopped.iter().any(|replica| replica.node != scenario.name) {
            down("fenced pods stop without a quorum")
        } else if remaining == 0 {
            explain::of_volumes(scenario, first).unwrap_or_else(|| down("nothing is replaced without a quorum"))
        } else if stopped.iter().any(|replica| !replica.services.is_empty()) {
            down("in part: without a quorum, its lost replicas keep getting requests")
        } else {
            remain(scenario, workload, remaining)
        });
    }

    let stopped = (0..cluster.replicas.len()).filter(|id| stops(&cluster.replicas[*id]));
    (lines, stopped.map(|id| (id, Outcome::DownUntilReturn)).collect(), Preempted::new())
}

fn contested(subject: &Subject) -> Line {
    Line::new(subject, Outcome::Unknown, Cause::Capacity, "it competes for room with other pods")
        .remedied(explain::more_room())
}

fn remain(scenario: &Scenario<'_>, workload: &Subject, remaining: usize) -> Line {
    let cluster = scenario.cluster;
    // A pod and its extra replica count as one.
    let slots: BTreeSet<_> = cluster.workloads[workload].iter().map(|id| original(cluster.replicas[*id].pod)).collect();
    let all = slots.len().max(remaining);

    let verb = if remaining == 1 { "remains" } else { "remain" };
    Line::new(workload, Outcome::KeepsServing, Cause::Replicas, format!("{remaining} of {all} replicas {verb}"))
}
