//! The probes of one node. Each port and address is probed at its own pace, so that a slow pod delays no other.

use std::future::pending;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_actors::Backoff;
use phalanx_controllers::pods::failover::Doubt;
use phalanx_controllers::pods::is_ready;
use phalanx_controllers::pods::tasks::is_task;
use phalanx_failover::replies::{Kernel, Port, Replies};
use phalanx_failover::single::{Reply, Round, Silence};
use phalanx_failover::taints::is_not_ready;
use phalanx_gateway::is_remote;
use phalanx_launcher::is_unplugged;
use phalanx_network::reaction;
use phalanx_node::{passes_readiness_probes, readiness_port};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::sockets::{answers_ping, connect, refuses};
use super::targets::{Targets, address, has_pod_network, pod_ranges};
use super::{BUSY_POLL, Detector, PODS_MAX};

/// The pauses between two probes. They start short, because pods often die just after their agent.
const PAUSES: Backoff = Backoff::doubling(Duration::from_millis(100), Duration::from_secs(1));
/// The pause between two datagrams to one of the two addresses. Linux sends a host only one refusal a second.
const DATAGRAM_PAUSE: Duration = Duration::from_secs(2);
/// How long a pod keeps its traffic while a connection to it is not accepted.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a pod keeps its traffic while its readiness probes are unanswered, unless they have proved to be slower.
const READINESS_WAIT: Duration = Duration::from_secs(1);
/// How long the pods of a node have to react to a connection, for a pod without such probes.
const REACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// For a pod without a known port. Its kernel refuses the connection, also behind the host's firewall.
const DISCARD_PORT: u16 = 9;

/// The probes of one node. Their results are forgotten when they end.
pub(super) struct Probes<'a> {
    node: String,
    detector: &'a Detector,
    /// `None` if the node runs on this machine, or cannot be probed at all.
    transport: Option<SocketAddr>,
    ranges: Vec<IpNet>,
    record: Mutex<Record>,
    /// Notified whenever a program on that machine is seen to run.
    reacted: Notify,
}

#[derive(Default)]
struct Record {
    replies: Replies,
    /// In the order of the ports of `replies`.
    ports: Vec<PodPort>,
}

struct PodPort {
    uid: String,
    address: SocketAddr,
    /// What the node controller was last told.
    serves: bool,
}

impl<'a> Probes<'a> {
    pub fn new(node: &str, detector: &'a Detector) -> Self {
        let transport = transport_of(node, detector).filter(|transport| is_remote(transport.ip()));
        let object = detector.watches.nodes.informer().get(node);

        Self {
            node: node.to_owned(),
            detector,
            transport,
            ranges: object.as_deref().map(pod_ranges).unwrap_or_default(),
            record: Mutex::default(),
            reacted: Notify::new(),
        }
    }

    /// `served` are the pods behind Services. Never returns.
    pub async fn run(self, served: Targets) {
        self.read_nodes();

        let mut pods = Vec::new();
        for (pod, address) in served.values() {
            let port = self.add(pod, *address, is_ready(pod));
            pods.push(self.probe_port(port, Arc::clone(pod), *address));
        }

        let follow_nodes = async {
            loop {
                sleep(BUSY_POLL).await;
                self.read_nodes();
            }
        };
        tokio::select! {
            _ = join_all(pods), if !served.is_empty() => {}
            () = self.probe_kernel() => {}
            () = self.judge_singles(&served) => {}
            () = follow_nodes => {}
        }
    }

    /// Changes the record, and tells the node controller which pods serve.
    fn update(&self, change: impl FnOnce(&mut Replies)) {
        let mut record = self.record.lock();
        let Record { replies, ports } = &mut *record;
        change(replies);

        for (index, port) in ports.iter_mut().enumerate() {
            let serves = replies.serves(index);
            if std::mem::replace(&mut port.serves, serves) != serves {
                self.detector.watches.answers.set(&self.node, &port.uid, serves);
            }
        }
    }

    /// Returns the index of the new port.
    fn add(&self, pod: &Pod, address: SocketAddr, may_serve: bool) -> usize {
        let is_in_range = self.ranges.iter().any(|range| range.contains(&address.ip()));

        let mut record = self.record.lock();
        record.replies.ports.push(Port::new(is_in_range, may_serve));
        record.ports.push(PodPort { uid: uid(pod).to_owned(), address, serves: false });
        record.ports.len() - 1
    }

    fn read_nodes(&self) {
        let nodes = self.detector.watches.nodes.informer();
        let node = nodes.get(&self.node);
        let own = nodes.get(&self.detector.leases.own_name());
        let is_connected = [&node, &own].iter().all(|end| end.as_deref().is_some_and(has_pod_network));

        self.update(|replies| {
            replies.is_not_ready = node.as_deref().is_none_or(is_not_ready);
            replies.has_pod_network = is_connected && self.in_range().is_some();
        });
    }

    /// The transport's port at the first address of the node's pod range.
    fn in_range(&self) -> Option<SocketAddr> {
        let first = self.ranges.iter().map(IpNet::network).find(|ip| ip.is_ipv4() && is_remote(*ip))?;
        Some(SocketAddr::new(first, self.transport?.port()))
    }

    /// Uses no TCP port, because this node's rules may lead that to a Service's pod on another machine.
    async fn probe_kernel(&self) {
        if self.transport.is_none() {
            self.update(|replies| replies.at_address.answers_ping = true);
        }

        tokio::join!(
            self.probe_address(self.transport, |replies| &mut replies.at_address),
            self.probe_address(self.in_range(), |replies| &mut replies.in_range),
        );
    }

    async fn probe_address(&self, address: Option<SocketAddr>, kernel: fn(&mut Replies) -> &mut Kernel) {
        let Some(address) = address else { return pending().await };

        let pings = async {
            for round in 0..=u32::MAX {
                let answers = answers_ping(address.ip()).await;
                self.update(|replies| kernel(replies).answers_ping = answers);
                sleep(PAUSES.delay(round, 0.0)).await;
            }
        };
        let datagrams = async {
            loop {
                let is_refused = refuses(address).await;
                self.update(|replies| kernel(replies).refuses = is_refused);
                sleep(DATAGRAM_PAUSE).await;
            }
        };
        tokio::select! {
            () = pings => {}
            () = datagrams => {}
        }
    }

    async fn probe_port(&self, port: usize, pod: Arc<Pod>, address: SocketAddr) {
        let mut wait = READINESS_WAIT;
        // The oldest connection without a reaction. It is kept, because a busy program may need several rounds.
        let mut waiting: Option<TcpStream> = None;

        for round in 0.. {
            let may_serve = self.record.lock().replies.ports[port].may_serve();
            let (reply, mut stream) = match &waiting {
                _ if may_serve => connect(address, CONNECT_TIMEOUT).await,
                None => connect(address, Silence::ROUND).await,
                // It does not show that the kernel still answers, but more connections would fill the pod's backlog.
                Some(_) => (Reply::None, None),
            };
            let is_accepted = stream.is_some();
            self.update(|replies| {
                replies.ports[port].replied(reply);
                if round == 0 {
                    replies.ports[port].presume(is_accepted);
                }
            });

            let reacted = Notify::new();
            let check = async {
                // The kernel of a hung machine accepts connections too.
                let passes =
                    may_serve && is_accepted && self.check(port, &pod, address.ip(), &reacted, &mut wait).await;
                self.update(|replies| replies.ports[port].checked(passes));
                sleep(PAUSES.delay(round, 0.0)).await;
            };
            // All at once, because a server may handle only one connection at a time. The check comes first, so that
            // it misses no reaction.
            tokio::select! {
                biased;
                () = check => {}
                () = self.await_reaction(port, &mut stream, &reacted) => {}
                () = self.await_reaction(port, &mut waiting, &reacted) => {}
            }
            waiting = waiting.or(stream);
        }
    }

    /// Checks the readiness of a pod that has accepted a connection. It loses its traffic if that takes over `wait`.
    async fn check(&self, port: usize, pod: &Pod, ip: IpAddr, reacted: &Notify, wait: &mut Duration) -> bool {
        let began = Instant::now();
        let any_reaction = self.reacted.notified();
        let mut verdict = pin!(async {
            match passes_readiness_probes(pod, ip).await {
                Some(passes) => passes,
                // A busy pod may not react, so any pod of the machine will do.
                None => tokio::select! {
                    () = reacted.notified() => true,
                    () = any_reaction => true,
                    () = sleep(REACTION_TIMEOUT) => false,
                },
            }
        });

        let passes = match timeout(*wait, &mut verdict).await {
            Ok(passes) => passes,
            Err(_) => {
                self.update(|replies| replies.ports[port].presume(false));
                verdict.await
            }
        };
        if passes {
            *wait = (*wait).max(2 * began.elapsed());
        }
        passes
    }

    /// Records a program's reaction on the connection, if there is one, and then closes it. Never returns.
    async fn await_reaction(&self, port: usize, connection: &mut Option<TcpStream>, reacted: &Notify) {
        if let Some(stream) = connection {
            reaction(stream).await;
            *connection = None;

            self.update(|replies| replies.ports[port].replied(Reply::Reacted));
            reacted.notify_one();
            if self.record.lock().replies.speaks_for_machine(port) {
                self.reacted.notify_waiters();
            }
        }
        pending().await
    }

    /// Records a round for each single replica that the node controller lists.
    async fn judge_singles(&self, served: &Targets) {
        let Detector { leases, watches, dir, .. } = self.detector;
        let mut added = FuturesUnordered::new();

        for turn in 0.. {
            let mut pods = watches.singles.on(&self.node);
            while pods.is_empty() {
                sleep(BUSY_POLL).await;
                pods = watches.singles.on(&self.node);
            }

            let mut ports = Vec::new();
            for pod in &pods {
                let address = self.port_of(pod, served);
                let mut port = address.and_then(|address| self.find(pod, address));
                if let Some(address) = address.filter(|_| port.is_none() && added.len() < PODS_MAX) {
                    let index = self.add(pod, address, false);
                    added.push(self.probe_port(index, Arc::clone(pod), address));
                    port = Some(index);
                }
                ports.push(port);
            }

            let needs_peers = self.record.lock().replies.needs_peers();
            leases.ask_about(&self.node, self.in_range().filter(|_| needs_peers), turn);
            tokio::select! {
                () = sleep(Silence::ROUND) => {}
                Some(()) = added.next() => {}
            }

            // The kernel still answers for an unplugged local node.
            let is_off = match dir {
                Some(own) => is_unplugged(&self.node, own).await,
                None => false,
            };
            self.end_round(&pods, &ports, is_off);
        }
    }

    fn end_round(&self, pods: &[Arc<Pod>], ports: &[Option<usize>], is_off: bool) {
        let Detector { leases, watches, .. } = self.detector;
        let is_reached = leases.is_reached(&self.node);
        let lacks_majority = !self.detector.has_majority();

        let node = watches.nodes.informer().get(&self.node);

        let mut record = self.record.lock();
        for (pod, port) in pods.iter().zip(ports) {
            // A task ends and hangs with its node's process, whatever else answers on that machine.
            let is_task = node.as_ref().is_some_and(|node| is_task(pod, node));
            let replies = if is_off || is_task { Round::default() } else { record.replies.runs(*port) };
            let should_listen = readiness_port(pod).is_some() && (is_ready(pod) || Doubt::of(pod).is_some());
            watches.singles.record(&self.node, pod, Round { should_listen, is_reached, lacks_majority, ..replies });
        }
        record.replies.begin_round();
    }

    /// The port that best shows whether a single replica runs.
    fn port_of(&self, pod: &Pod, served: &Targets) -> Option<SocketAddr> {
        let of_service = || Some(served.get(uid(pod))?.1.port());
        let port = readiness_port(pod).or_else(of_service).unwrap_or(DISCARD_PORT);
        Some(SocketAddr::new(address(pod, &self.node)?, port))
    }

    fn find(&self, pod: &Pod, address: SocketAddr) -> Option<usize> {
        self.record.lock().ports.iter().position(|port| port.address == address && port.uid == uid(pod))
    }
}

impl Drop for Probes<'_> {
    fn drop(&mut self) {
        self.detector.watches.answers.forget(&self.node);
    }
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn transport_of(node: &str, detector: &Detector) -> Option<SocketAddr> {
    detector.members.borrow().iter().find(|member| member.name == node)?.transport.parse().ok()
}
