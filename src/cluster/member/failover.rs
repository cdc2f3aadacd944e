//! The external inputs of the leader's failure detector: the configured timeouts, and proof that a node on this machine
//! was killed. See [`phalanx_failover`] for the whole design.
//!
//! `chaos kill`, `chaos stop` and their counterparts in an embedded cluster leave a file in the node's directory, which
//! the node removes before it starts anything. The leader reads it only once its own detector has found the node
//! silent, so the proof never shortens detection.

pub(crate) mod fencing;
mod prober;

use std::collections::HashMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use phalanx_actors::{Actor, Backoff, ChildSpec, Ctx, Exit};
use tokio::sync::watch;

use phalanx_api::failover::Settings;
use phalanx_controllers::nodes::node_dead;
use phalanx_controllers::watches::Watches;
use phalanx_failover::endpoint::LeaseEndpoint;
use phalanx_failover::lease::{LeaseState, VOUCHED_MS};
use phalanx_failover::majority::{Presence, has_majority};
use phalanx_failover::taints::is_out_of_service;
use phalanx_failover::timeout::TimeoutRange;
use phalanx_local::layout::NodeDir;
use phalanx_objects::{InformerEvent, Registry};
use phalanx_security::join::MemberRecord;

pub(crate) use self::prober::range_answers;

/// How often the directories of silent nodes are checked for proof.
const PROOF_POLL: Duration = Duration::from_millis(50);

/// The actor `control/detector`.
#[derive(Clone)]
pub(super) struct Detector {
    pub registry: Registry,
    pub watches: Watches,
    pub leases: LeaseEndpoint,
    pub members: watch::Receiver<Vec<MemberRecord>>,
    /// This server's own directory.
    pub dir: Option<NodeDir>,
}

impl Detector {
    pub fn child(self) -> ChildSpec {
        ChildSpec::actor("detector", move || self.clone()).backoff(Backoff::default())
    }

    /// Whether enough machines are in touch with the leader for it to conclude anything from another's silence.
    pub fn has_majority(&self) -> bool {
        let overdue = self.leases.overdue();
        has_majority(self.leases.leases().iter().map(|lease| {
            // A node that has announced a restart keeps its lease, although nothing is heard from it.
            let is_unheard = lease.age_ms > VOUCHED_MS && overdue.contains(&lease.node);
            if lease.state == LeaseState::Held && !is_unheard {
                Presence::InTouch
            } else {
                Presence::of_absent(self.watches.nodes.informer().get(&lease.node).as_deref())
            }
        }))
    }

    async fn follow_settings(self) {
        let (mut nodes, mut settings) = (self.watches.nodes.subscribe(), self.watches.failover_settings.subscribe());
        let has_own = |node: &Node| own_range(node, Settings::default()).is_some();
        loop {
            tokio::select! {
                Some(_) = settings.recv() => {}
                Some(event) = nodes.recv() => match event {
                    InformerEvent::Applied { new, old: Some(old) } if new.metadata.annotations != old.metadata.annotations => {}
                    InformerEvent::Applied { new, old: None } if has_own(&new) => {}
                    InformerEvent::Resynced => {}
                    _ => continue,
                },
                else => return,
            }
            let Ok(cluster) = self.registry.failover_settings().await else { continue };
            let all = self.watches.nodes.informer().objects();
            let own = all.iter().filter_map(|node| Some((node.metadata.name.clone()?, own_range(node, cluster)?)));
            self.leases.set_timeouts(range(&cluster), own.collect::<HashMap<_, _>>());
            if let Ok(per_second) = self.registry.heartbeats_per_second().await {
                self.leases.set_heartbeat_rate(per_second);
            }
        }
    }

    async fn follow_proofs(self, own: NodeDir) {
        loop {
            let silent = self.leases.silent();
            if silent.is_empty() {
                self.leases.node_fell_silent().await;
                continue;
            }
            for name in silent {
                let proof = NodeDir(own.0.with_file_name(&name)).killed_file();
                let node = self.watches.nodes.informer().get(&name);
                if node.is_some_and(|node| is_out_of_service(&node)) || !proof.exists() {
                    continue;
                }
                self.leases.proven_dead(&name);
                if let Err(status) = node_dead(&self.registry, &name, || proof.exists()).await {
                    tracing::debug!(node = name, %status, "cannot record that a node is dead");
                }
            }
            tokio::time::sleep(PROOF_POLL).await;
        }
    }
}

impl Actor for Detector {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        ctx.pipe(self.clone().follow_settings(), |_, (), ctx| ctx.stop(Exit::Error("the watches ended".to_owned())));
        ctx.spawn(prober::run(self.clone()));
        if let Some(own) = self.dir.clone().filter(NodeDir::is_in_cluster) {
            ctx.spawn(self.clone().follow_proofs(own));
        }
        Ok(())
    }
}

fn range(settings: &Settings) -> TimeoutRange {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    TimeoutRange { min_ms: ms(settings.suspect_after), max_ms: ms(settings.suspect_after_max) }
}

/// A node's timeout range, if its annotations make it differ from the cluster's.
fn own_range(node: &Node, cluster: Settings) -> Option<TimeoutRange> {
    let annotations = node.metadata.annotations.as_ref()?;
    Some(range(&cluster.for_node(|key| annotations.get(key).map(String::as_str)))).filter(|own| *own != range(&cluster))
}
