//! The shared state of one simulation: the machines, the pace and the record.

use std::io;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::Mutex;
use phalanx_store::ServerId;

use crate::members::{Cluster, End};
use crate::nodes::{Nodes, is_node};
use crate::notes::Notes;
use crate::pace::{Pace, Storms};
use crate::packets::Wires;
use crate::plan::Plan;
use crate::program::Program;
use crate::servers::Servers;
use crate::weather::Weather;

pub struct World {
    pub servers: Servers,
    /// If the run's plan asks for any.
    pub nodes: Option<Nodes>,
    pub pace: Pace,
    pub storms: Mutex<Storms>,
    notes: Arc<Notes>,
}

impl World {
    pub fn new(plan: &Plan) -> io::Result<World> {
        let (notes, weather) = (Arc::new(Notes::begin()), Weather::new(plan));
        let wires = plan.has_transport().then(|| Wires::new(weather.clone(), plan.seed));
        let cluster = (plan.nodes > 0).then(|| Arc::new(Cluster::new(notes.clone(), plan)));
        let nodes = wires.clone().zip(cluster.clone()).map(|(wires, cluster)| Nodes::new(wires, cluster));
        let servers = Servers::new(plan, weather, wires, cluster)?;
        Ok(World { servers, nodes, pace: Pace::default(), storms: Mutex::default(), notes })
    }

    /// Starts or ends a calm period, for both the clients and the network.
    pub fn set_calm(&self, is_calm: bool) {
        self.servers.weather.set_calm(is_calm);
        self.pace.set_calm(is_calm);
    }

    /// Returns the number of the current calm period, if any.
    pub fn calm(&self) -> Option<u64> {
        self.pace.is_calm().then(|| self.storms.lock().count)
    }

    /// Returns the program, in a run with actors.
    pub fn program(&self) -> Option<&Program> {
        self.nodes.as_ref()?.cluster.program.as_ref()
    }

    /// All members of a cluster with nodes, whether or not they run.
    pub fn machines(&self) -> Vec<ServerId> {
        self.nodes.iter().flat_map(|nodes| nodes.cluster.members()).collect()
    }

    /// Returns the running machines: servers, the witness and nodes.
    pub fn up(&self) -> Vec<ServerId> {
        let nodes = self.nodes.iter().flat_map(Nodes::up);
        self.servers.voters().into_iter().chain(nodes).collect()
    }

    /// The machines that are down, and may start again.
    pub fn down(&self) -> Vec<ServerId> {
        let nodes = self.nodes.iter().flat_map(Nodes::down);
        self.servers.down().into_iter().chain(nodes).collect()
    }

    /// Starts a machine that is down. Does nothing to one that runs.
    pub async fn start_again(&self, id: ServerId) -> Result<(), String> {
        match &self.nodes {
            Some(nodes) if is_node(id) => nodes.start(id),
            _ => self.servers.start_again(id).await,
        }
    }

    /// Simulates a power loss.
    pub async fn crash(&self, id: ServerId) {
        self.stop(id, End::PowerLoss).await;
    }

    /// Ends a machine's process.
    pub async fn stop(&self, id: ServerId, how: End) {
        match &self.nodes {
            Some(nodes) if is_node(id) => nodes.stop(id, how).await,
            _ => self.servers.stop(id, how).await,
        }
    }

    /// Ends all machines.
    pub async fn end(&self) {
        for id in self.machines().into_iter().filter(|id| is_node(*id)) {
            self.crash(id).await;
        }
        self.servers.end().await;
    }
}

impl Deref for World {
    type Target = Notes;

    fn deref(&self) -> &Notes {
        &self.notes
    }
}
