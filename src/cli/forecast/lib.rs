//! Forecasts what happens to each workload if a machine loses power.
//!
//! ```text
//!   Api ──gather──▶ Facts ──▶ Cluster ──for each machine──▶ Scenario ──▶ Recovery ──▶ lines ──▶ Forecast
//!                                        timing: when a pod is replaced ─┤            ├─ explain: reason, remedy
//!                                        webhooks, images, volumes ──────┤            ├─ promises: declared needs
//!                                        replication: takeovers, pauses ─┘            ├─ dependencies: depends_on
//!                                                                                     └─ platform: quorum, addresses
//! ```
//! The forecast runs the cluster's own decisions on a copy of its objects: the workload classes, the verdicts on a silent
//! node's pods, the scheduler, and the matching of webhooks. Everything except [`gather`] is pure.
//! `tests/programs/drill.py` compares it with real failures.
#![forbid(unsafe_code)]

mod cluster;
mod dependencies;
mod explain;
mod facts;
mod images;
mod lines;
mod platform;
mod promises;
mod recovery;
mod replication;
mod report;
mod scenario;
#[cfg(test)]
mod tests;
mod timing;
mod volumes;
mod webhooks;

use self::cluster::Cluster;
pub use self::facts::{Facts, GatherError, gather};
use self::promises::Needs;
use self::recovery::Planner;
pub use self::report::{Cause, Forecast, Line, Loss, Outcome, Remedy, Subject};
use self::scenario::Scenario;

/// Forecasts the loss of each machine.
pub fn forecast(facts: &Facts) -> Forecast {
    let cluster = Cluster::new(facts);
    let needs = Needs::new(&cluster);
    let mut planner = Planner::new(facts);
    let mut outages = timing::outages(facts);

    let mut nodes = Vec::new();
    for name in cluster.machines() {
        let scenario = Scenario::new(&cluster, name, &mut outages);
        let mut lines = platform::lines(&scenario);
        lines.extend(lines::of_pods(&scenario, &needs, &mut planner));

        if !facts.not_seen.is_empty() {
            lines.iter_mut().for_each(|line| doubt(line, name));
        }
        nodes.push(Loss { name: name.to_owned(), lines });
    }

    let mut forecast = Forecast { nodes, not_seen: facts.not_seen.clone(), limits: limits(&cluster) };
    forecast.sort();
    forecast
}

/// Whatever was not read could change any outcome.
fn doubt(line: &mut Line, node: &str) {
    if line.outcome != Outcome::Unknown {
        line.reason = format!("probably {}: {}", line.outcome.text(node), line.reason);
        line.outcome = Outcome::Unknown;
        line.cause = Cause::NotSeen;
    }
}

fn limits(cluster: &Cluster<'_>) -> Vec<String> {
    let mut limits = Vec::from_iter(platform::limit(cluster));
    limits.push("dependencies that are not declared, and how long a program takes to start");
    limits.push("whether a quota, a policy, or a missing ConfigMap or Secret stops a new pod");
    limits.push("a database's own failover, and anything outside the cluster, such as a registry");
    limits.extend(cluster.webhooks.limit());

    limits.into_iter().map(str::to_owned).collect()
}
