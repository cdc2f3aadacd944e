//! Handles a member's admin requests, and builds its status report. The socket's protocol and client are in
//! [`phalanx_local::admin`].
//!
//! A status request must return quickly whatever else the member is doing, because clients use it as a liveness check.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_actors::System;
use phalanx_local::stored_settings::POD_CLIENTS;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Direction, Target};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::sharding::program_tree;
use crate::{Shared, encryption, images, outlook};
use phalanx_failover::endpoint::LeaseView;
use phalanx_failover::lease::LeaseState;
use phalanx_local::admin::{ANSWER_DEADLINE, AdminRequest, AdminResponse};
use phalanx_local::status::{Kind, Lease, Links, NodeState, NodeStatus, OldDefault, Problem, Replica};
use phalanx_membership::addresses::placement;
use phalanx_membership::pki::{ca_rotation, token_key};
use phalanx_membership::roster::{MEMBERSHIP_PATH, StatusRequest};
use phalanx_node::Agent;
use phalanx_node::eviction::Pressure;
use phalanx_store::Store;

/// How long to wait for the control plane to get the pods' final status. Less than [`ANSWER_DEADLINE`].
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// In a cluster up to this size, an agent collects the status of all members. Each status lists all of them.
const PEERS_MAX: usize = 32;

/// The handler of a member's admin socket.
#[derive(Clone)]
pub(crate) struct Administration {
    pub member: Shared,
    pub system: System,
    pub agent: Arc<Agent>,
    #[cfg(feature = "containers")]
    pub copies: phalanx_replication::node::Copies,
    /// Receives stop requests. True means that the pods stop too.
    pub stopping: watch::Sender<Option<bool>>,
}

impl Administration {
    pub async fn answer(self, request: AdminRequest) -> AdminResponse {
        match self.execute(request).await {
            Ok(done) => AdminResponse::Ok(done),
            Err(why) => AdminResponse::Error(why),
        }
    }

    async fn execute(&self, request: AdminRequest) -> Result<Value, String> {
        let (member, faults) = (&self.member, self.member.transport.faults());
        Ok(match request {
            AdminRequest::Status => member.status_as_written().await,
            AdminRequest::Leader => {
                let (leader, peers) = tokio::join!(member.status_of_leader(), member.status_of_peers());
                let mut leader = leader?;
                if let Some(fields) = leader.as_object_mut() {
                    fields.insert("peers".to_owned(), peers.into());
                }
                leader
            }
            AdminRequest::Tree => {
                json!(program_tree::rows(&self.system, member.host.get()).await.map_err(|e| e.to_string())?)
            }
            AdminRequest::Stop { pods, returns } => {
                if returns {
                    // Announce the return first: the leader may outlive this node for long enough to declare it lost.
                    member.leases.leave();
                }
                self.stopping.send_replace(Some(pods));
                Value::Null
            }
            AdminRequest::Halt { at_once } => {
                let left = self.agent.halt(&self.system, at_once);
                if left.is_empty() {
                    await_report(self.agent.halt_told(&self.system), self.member.leases.in_touch()).await;
                }
                serde_json::to_value(left).map_err(|e| e.to_string())?
            }
            AdminRequest::Shutdown { grace } => {
                member.shut_down.store(true, Ordering::Relaxed);
                let others = crate::shutdown::other_nodes(&member.me.node.member, &member.roster.members().borrow());
                let report = self.agent.shut_down(&self.system, grace, others).await;
                #[cfg(feature = "containers")]
                match phalanx_launcher::isolated::prepare_release(&member.me.dir).await {
                    Ok(_) => self.copies.stop().await,
                    Err(error) => {
                        return Err(format!("cannot release the replicated volumes: {}", in_one_line(&*error)));
                    }
                }
                json!(report)
            }
            AdminRequest::Token { role, ttl_s } => {
                let token = member.as_server()?.create_token(&member.me.credentials, role, ttl_s).await;
                json!({"token": token.map_err(|error| in_one_line(&error))?})
            }
            AdminRequest::Vote { name, votes } => {
                member.as_server()?.set_vote(&name, votes).await.map_err(|error| in_one_line(&error))?;
                Value::Null
            }
            AdminRequest::Backup => {
                phalanx_backup::take(&member.backup_source()?).await.map_err(|error| in_one_line(&error))?
            }
            AdminRequest::Encryption { forget } => encryption::encryption_report(member, forget).await?,
            AdminRequest::ReplaceAuthority { anew, without_lost } => {
                ca_rotation::step(&member.rotation()?, anew, without_lost).await?
            }
            AdminRequest::ReplaceTokenKey { keep_s, without_lost } => {
                token_key::replace(&member.rotation()?, keep_s, without_lost).await?
            }
            AdminRequest::RemoveMember { name, force } => {
                let removal = member.as_server()?.removal(member.name(), &member.me.credentials);
                let images = images::check_departure(&removal.store, &member.transport, &member.roster, &name);
                removal.remove_checked(&name, force, images).await.map_err(|error| in_one_line(&error))?;
                Value::Null
            }
            AdminRequest::Kubeconfig => Value::String(member.kubeconfig()?),
            AdminRequest::Partition => {
                faults.cut(Target::All, Direction::Both);
                // `phalanx_launcher::unplug` freezes this process next.
                if member.me.dir.unplugged_file().exists() {
                    self.agent.services().vacate().await.map_err(|error| in_one_line(&error))?;
                }
                Value::Null
            }
            AdminRequest::Delay { ms } => {
                faults.delay_direction(Target::All, Direction::Out, Duration::from_millis(ms));
                Value::Null
            }
            AdminRequest::FillDisk => match &member.server {
                Some(server) => {
                    server.faults.low_disk(true);
                    Value::Null
                }
                None => return Err(format!("{} is an agent; only servers have a store", member.name())),
            },
            AdminRequest::Crash { namespace, pod, container } => {
                json!(self.agent.crash(&namespace, &pod, container.as_deref()).await)
            }
            AdminRequest::CrashActor { path } => {
                crash_actor(&self.system, &path)?;
                Value::Null
            }
            AdminRequest::Heal => {
                faults.heal(Target::All);
                if let Some(server) = &member.server {
                    server.faults.low_disk(false);
                }
                Value::Null
            }
        })
    }
}

/// Kills the actor or supervisor at `path`. As after a panic, it gets no chance to clean up.
pub(crate) fn crash_actor(system: &System, path: &str) -> Result<(), String> {
    let node = system.name();
    let unknown = || format!("no actor is running at {path:?} on {node}; `phalanx tree -o json` lists the paths");
    let pid = system.whereis(path.trim_matches('/')).ok_or_else(unknown)?;
    tracing::warn!(path, "killing an actor at the request of `phalanx chaos crash-actor`");
    pid.kill();
    Ok(())
}

/// Waits until the pods' final status has been `reported`, because the client stops all servers next. Gives up after a
/// short time, or if there is no leader.
async fn await_report(reported: impl Future<Output = ()>, mut in_touch: watch::Receiver<bool>) {
    tokio::select! {
        () = reported => {}
        _ = in_touch.wait_for(|in_touch| !in_touch) => {}
        () = tokio::time::sleep(REPORT_TIMEOUT) => {}
    }
}

impl Shared {
    /// Like [`Self::status`], but shows a node as lost only once that is committed, because it cannot be removed
    /// earlier. Adds `castOut`, the members that can never rejoin.
    pub async fn status_as_written(&self) -> Value {
        json!(self.report_as_written().await)
    }

    /// The typed form of [`Self::status_as_written`].
    pub(crate) async fn report_as_written(&self) -> NodeStatus {
        let mut status = self.report();
        let Some(server) = &self.server else { return status };
        status.virtual_ip = server.virtual_ip.status();
        status.public_address = crate::public_address::status(server).await;

        let mut problems = Vec::new();
        // Only on the leader, because another server may lag.
        if !status.leases.is_empty() {
            problems.extend(server.registry().token_key_problem().await.map(|why| Problem::new(Kind::TokenKey, why)));
        }
        status.add_problems(problems);

        let membership = server.membership();
        status.cast_out = membership.outcasts().await.unwrap_or_default();
        let Ok(lost) = membership.lost().await else { return status };
        for lease in &mut status.leases {
            if lease.state == NodeState::Lost && !lost.contains(&lease.node) {
                lease.state = NodeState::Suspect;
            }
        }
        status
    }

    /// Returns the leader's status, including its lease table.
    async fn status_of_leader(&self) -> Result<Value, String> {
        let leader = self.leases.status().borrow().leader.clone();
        let (leader, _) = leader.ok_or("there is no leader")?;
        let answer = self.transport.ask(&leader, MEMBERSHIP_PATH, &StatusRequest, ANSWER_DEADLINE).await;
        serde_json::from_str(&answer.map_err(|e| e.to_string())?).map_err(|e| e.to_string())
    }

    /// On an agent, which has no API server to collect them, returns the statuses of the members that respond in time.
    async fn status_of_peers(&self) -> Vec<Value> {
        if self.server.is_some() || self.roster.members().borrow().len() > PEERS_MAX {
            return Vec::new();
        }

        let mut peers = self.roster.linked();
        peers.retain(|peer| peer.name != self.name() && self.transport.is_connected(&peer.name));
        let asked = peers
            .iter()
            .map(|peer| self.transport.ask(&peer.name, MEMBERSHIP_PATH, &StatusRequest, ANSWER_DEADLINE / 2));
        let answers = futures::future::join_all(asked).await;

        let statuses = peers.iter().zip(answers).filter_map(|(peer, answer)| {
            let status: Value = serde_json::from_str(&answer.ok()?).ok()?;
            // A member speaks only for itself.
            (status["name"] == peer.name).then_some(status)
        });
        statuses.collect()
    }

    /// Returns this member's report for `phalanx status`. On the leader, it includes the lease table.
    pub fn status(&self) -> Value {
        json!(self.report())
    }

    fn report(&self) -> NodeStatus {
        let node = &self.me.node;
        let mut status = NodeStatus::default();
        status.cluster.clone_from(&node.cluster);
        status.name.clone_from(&node.member.name);
        status.server = self.server.is_some();
        status.agent = node.member.agent;
        status.pid = Some(std::process::id().into());
        status.incarnation = Some(self.me.incarnation);
        status.transport = Some(node.member.transport.clone());
        status.api.clone_from(&node.member.api);
        status.admits_all_hosts = self.admits_all_hosts();
        status.generation = Some(1);

        // No other host can reach the pods of a rootless node.
        let stored = self.me.stored_settings.get().into_iter().flatten();
        let stored = stored.filter(|setting| **setting != POD_CLIENTS || status.admits_all_hosts);
        status.old_defaults = stored.map(|setting| OldDefault::new(setting.flag, setting.effect)).collect();

        status.leader = self.leases.status().borrow().leader.as_ref().map(|(name, _)| name.clone());
        status.fenced = Some(self.leases.is_cut_off());
        status.leases = self.leases.leases().into_iter().map(|view| self.lease(view)).collect();
        status.members = self.roster.members().borrow().iter().cloned().map(Into::into).collect();
        status.links = Some(Links::of(self.name(), &self.roster.linked(), &self.transport.peers()));
        status.date_refusals = outlook::refusals(self);
        status.clones = self.clones.lock().warnings(std::time::Instant::now());

        let (cut_off, delay) = self.transport.faults().global_status();
        status.faults.cut_off = Some(cut_off);
        status.faults.delay_ms = Some(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        status.faults.disk_filled = Some(self.server.as_ref().is_some_and(|server| server.faults.disk_low()));

        status.store = self.witness.as_ref().map(|witness| Replica::of_witness(witness.status()));
        if let Some(server) = &self.server {
            status.store = Some(Replica::of_server(server.store.status()));
            status.control_paused = server.memory.is_paused();
            status.memory = json!(server.memory.sample());
            status.lacks_key = encryption::lacks_key(&server.store);
            status.image_copies = Some(self.image_copies.load(Ordering::Relaxed) as u64);
        }

        status.add_problems(self.current_problems());
        status
    }

    /// Returns the raised problems, and those that follow from the state of the member's parts.
    fn current_problems(&self) -> Vec<Problem> {
        let mut all = self.problems.list();
        all.extend(outlook::problems(self));
        all.extend(self.leases.is_denied().then(|| Problem::of(Kind::LeaseDenied)));
        all.extend(self.is_replacing_authority().then(|| Problem::of(Kind::ReplacingAuthority)));
        all.extend(self.shut_down.load(Ordering::Relaxed).then(|| Problem::of(Kind::ShutDown)));
        all.extend(self.me.kept_out.lock().as_ref().map(|(_, why)| Problem::new(Kind::KeptOut, why)));
        if let Some(ip) = placement::missing(&self.me.node.member) {
            all.push(Problem::new(Kind::AddressMissing, format!("its machine does not have the address {ip}")));
        }

        if let Some(agent) = self.agent.get().and_then(std::sync::Weak::upgrade) {
            all.extend(agent.disk_fault().map(|why| Problem::new(Kind::DiskFault, why)));
            all.extend(agent.filling_disks().into_iter().map(|why| Problem::new(Kind::DiskFilling, why)));
            all.extend(agent.pressures().into_iter().map(pressure_problem));
            all.extend(agent.ingress_overloads().into_iter().map(overload_problem));
            all.extend(agent.no_containers().map(|why| Problem::new(Kind::NoContainers, why)));
        }
        if let Some(server) = &self.server {
            all.extend(server.store.staleness().borrow().map(|why| Problem::new(Kind::Stale, why.to_string())));
            all.extend(server.memory.problem().map(|why| Problem::new(Kind::LowMemory, why)));
        }
        all
    }

    fn lease(&self, view: LeaseView) -> Lease {
        let mut lease = Lease::default();
        lease.state = match view.state {
            LeaseState::Held => NodeState::Ready,
            LeaseState::Suspect => NodeState::Suspect,
            LeaseState::Lost => NodeState::Lost,
        };
        lease.lease_age_ms = Some(view.age_ms);
        lease.timeout_ms = Some(view.timeout_ms);
        lease.pods = self.server.as_ref().and_then(|server| server.sessions.pods(&view.node));
        lease.node = view.node;
        lease
    }

    /// Returns whether any host that routes pod addresses and cluster IPs to this node can connect to them.
    pub(crate) fn admits_all_hosts(&self) -> bool {
        let isolated = self.agent.get().and_then(|agent| agent.upgrade()?.isolated());
        let gate = isolated.as_ref().and_then(|isolated| isolated.gate());
        gate.is_some_and(|gate| gate.clients().iter().any(|client| client.prefix_len() == 0))
    }

    /// Returns whether a CA replacement is in progress. Always false except on servers.
    pub(crate) fn is_replacing_authority(&self) -> bool {
        let credentials = &self.me.credentials;
        credentials.roots().is_some_and(|roots| matches!(roots.haste(&credentials.clock), Ok(Some(_))))
    }
}

fn overload_problem(overload: phalanx_ingress::Overload) -> Problem {
    let mut problem = Problem::new(Kind::IngressOverloaded, overload.cause());
    overload.remedy().clone_into(&mut problem.remedy);
    problem.ingress = overload.ingress;
    problem
}

fn pressure_problem(pressure: Pressure) -> Problem {
    let (cause, remedy) = match pressure {
        Pressure::Disk => {
            ("low on disk space or inodes, so new pods are rejected", "free up space there, or enlarge the disk")
        }
        Pressure::Memory => {
            ("low on memory, so new pods without requests are rejected", "stop what uses the memory, or add more")
        }
        Pressure::Pid => {
            ("low on process IDs, so new pods are rejected", "stop what runs many processes, or raise kernel.pid_max")
        }
    };

    let mut problem = Problem::new(Kind::Pressure, format!("{cause} ({})", pressure.condition()));
    remedy.clone_into(&mut problem.remedy);
    problem
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures::FutureExt;
    use tokio::sync::oneshot;
    use tokio::time::Instant;

    use super::*;
    use crate::tests::{World, eventually, token};
    use phalanx_failover::lease::LeaseTimes;
    use phalanx_local::admin;
    use phalanx_node::ShutdownGrace;
    use phalanx_security::TokenRole;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_shut_down_node_reports_that_state_until_its_next_start() {
        let world = World::new();
        let server = world.found("n1").await;
        let says = |member: &Shared| member.status()["shutDown"] == true;
        assert!(!says(server.shared()));
        let request = AdminRequest::Shutdown { grace: ShutdownGrace { total_s: 0, critical_s: 0 } };
        admin::call(&server.shared().me.dir, &request).await.expect("done");
        assert!(says(server.shared()));
        server.stop(true).await;
        let server = world.start("n1", TokenRole::Server, None).await.expect("comes back");
        assert!(!says(server.shared()));
        server.stop(true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_stopping_with_the_whole_cluster_is_not_marked_lost() {
        let world = World::new();
        let server = world.found("n1").await;
        let join = token(&server, TokenRole::Agent, 1).await;
        let worker = world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins");
        let stop = AdminRequest::Stop { pods: true, returns: true };
        admin::call(&worker.shared().me.dir, &stop).await.expect("asked to stop");
        assert!(worker.stop_requested().await, "its pods, too");
        worker.stop(true).await;
        let lease = || server.shared().leases.leases().into_iter().find(|lease| lease.node == "w1").expect("its lease");
        let overdue_ms = 2 * LeaseTimes::default().ttl_ms;
        eventually("silent for longer than others may be", || async { lease().age_ms > overdue_ms }).await;
        assert_ne!(lease().state, LeaseState::Lost);
        server.stop(true).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_reports_no_pods_left_once_the_leader_has_their_final_status() {
        let lease = watch::Sender::new(true);
        let (tell, reported) = oneshot::channel::<()>();
        let mut heard = pin!(await_report(reported.map(drop), lease.subscribe()));
        assert!(heard.as_mut().now_or_never().is_none(), "the leader has not heard it");
        tell.send(()).unwrap();
        let began = Instant::now();
        heard.await;
        assert!(began.elapsed().is_zero());
        // The wait is short if the leader does not respond, and is skipped without a leader.
        await_report(pending(), lease.subscribe()).await;
        let waited = began.elapsed();
        assert!(waited >= REPORT_TIMEOUT && waited < ANSWER_DEADLINE);
        lease.send_replace(false);
        await_report(pending(), lease.subscribe()).await;
        assert_eq!(began.elapsed(), waited);
    }
}
