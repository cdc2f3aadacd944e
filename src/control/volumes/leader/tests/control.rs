//! The real control plane, on a store of one server.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use phalanx_actors::{Strategy, SupervisorRef, SupervisorSpec, System};
use phalanx_api::volume_data::{MOMENT_FEATURE, NODE_DIRECTORY, annotate};
use phalanx_api::{Kinds, Status};
use phalanx_controllers::watches::Watches;
use phalanx_controllers::{ControlDeps, control_children};
use phalanx_objects::{ApiObject, Recorder, Registry, WriteOptions};
use phalanx_store::{KeyValue, MemoryNetwork, ReplicatedStore, Store, StoreConfig, Txn};
use rand::RngExt;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::world::{CLAIMS, Choice, NODES, Shared};
use crate::leader::{Cluster, child};

pub const NAMESPACE: Option<&str> = Some("default");
const ROUND: Duration = Duration::from_secs(2);
/// How long a user waits for a command.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The chance that containers write in a round.
const WRITE_CHANCE: f64 = 0.03;

pub struct Control {
    pub world: Shared,
    pub registry: Registry,
    pub watches: Watches,
    server: Server,
    system: System,
    term: SupervisorRef,
    backup: Backup,
    restores: u64,
}

struct Server {
    store: ReplicatedStore,
    _dir: TempDir,
}

/// A backup of the cluster, with the choices whose requests it may contain.
#[derive(Default)]
struct Backup {
    keys: Vec<KeyValue>,
    choices: Vec<Vec<Choice>>,
}

impl Server {
    async fn start(keys: &[KeyValue]) -> (Self, Registry) {
        let dir = tempfile::tempdir().unwrap();
        let config = StoreConfig::new("model", 1, "s1", "memory", dir.path(), MemoryNetwork::new().transport(1));
        config.faults.virtual_time();
        config.faults.log_in_memory();

        let store = config.start().await.unwrap();
        store.bootstrap().await.unwrap();
        store.wait_for_leader(Duration::from_secs(60)).await.unwrap();
        for entry in keys {
            store.txn(Txn::create(&*entry.key, entry.value.clone())).await.unwrap();
        }

        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        (Self { store, _dir: dir }, registry)
    }
}

impl Control {
    pub async fn found(world: Shared) -> Self {
        let (server, registry) = Server::start(&[]).await;
        let system = System::builder("s1").local().build().unwrap();
        let (term, watches) = lead(&system, &registry, &world, 0).await;
        let mut control =
            Self { world, registry, watches, server, system, term, backup: Backup::default(), restores: 0 };

        for name in NODES {
            let annotations = json!({NODE_DIRECTORY: format!("/{name}")});
            let metadata =
                json!({"name": name, "labels": {"kubernetes.io/hostname": name}, "annotations": annotations});
            let mut node: Node = control.create(None, json!({"metadata": metadata})).await.unwrap();

            let status = json!({
                "allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"},
                "conditions": [{"type": "Ready", "status": "True"}],
                "declaredFeatures": [MOMENT_FEATURE],
            });
            node.status = serde_json::from_value(status).unwrap();
            control.registry.api().update_status(&node, &WriteOptions::default()).await.unwrap();
        }
        control.save().await;
        control
    }

    pub async fn create<K: ApiObject>(&self, namespace: Option<&str>, object: Value) -> Result<K, Status> {
        let object = serde_json::from_value(object).unwrap();
        self.registry.api().create(namespace, &object, &WriteOptions::default()).await
    }

    /// Sets or removes an annotation of a claim. Like a patch, it does not fail for a conflict.
    pub async fn annotate(&self, name: &str, key: &str, value: Option<String>) -> Result<(), Status> {
        self.world.lock().note(format!("{name} gets {key}={value:?}"));
        let claims = self.registry.api::<PersistentVolumeClaim>();
        loop {
            let mut claim = claims.get(NAMESPACE, name).await?;
            annotate(&mut claim.metadata, key, value.clone());
            match claims.update(&claim, &WriteOptions::default()).await {
                Err(status) if status.http_code() == 409 => {}
                written => return written.map(drop),
            }
        }
    }

    /// Runs at least one round. Returns whether the condition was met in time.
    pub async fn run_until(&self, is_met: impl Fn(&Self) -> bool) -> bool {
        let end = Instant::now() + WAIT_MAX;
        while Instant::now() < end {
            self.run_for(ROUND).await;
            if is_met(self) {
                return true;
            }
        }
        false
    }

    pub async fn run_for(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            sleep(ROUND).await;
            self.sync_nodes().await;

            let mut world = self.world.lock();
            if world.random.random_bool(WRITE_CHANCE) {
                world.write();
            }
        }
    }

    pub async fn change_leader(&mut self) {
        self.term.stop().await;
        (self.term, self.watches) = lead(&self.system, &self.registry, &self.world, self.restores).await;
    }

    pub async fn save(&mut self) {
        self.backup.keys = self.server.store.copy().await.unwrap().prefix("").collect();
        self.backup.choices = CLAIMS.map(|claim| self.world.lock().claim(claim).choices.clone()).into();
    }

    /// Replaces the servers by new ones, from the last backup of the cluster.
    pub async fn restore(&mut self) {
        self.stop().await;
        (self.server, self.registry) = Server::start(&self.backup.keys).await;
        self.restores += 1;

        for (claim, choices) in CLAIMS.into_iter().zip(&self.backup.choices) {
            self.world.lock().claim(claim).choices.extend(choices.clone());
        }
        (self.term, self.watches) = lead(&self.system, &self.registry, &self.world, self.restores).await;
    }

    pub async fn stop(&self) {
        self.term.stop().await;
        self.server.store.abort().await;
    }
}

/// Starts the scheduler and all controllers.
async fn lead(system: &System, registry: &Registry, world: &Shared, first_term: u64) -> (SupervisorRef, Watches) {
    let deps = ControlDeps {
        registry: registry.clone(),
        recorder: Recorder::start(registry.clone()),
        runtime: Handle::current(),
        servers: watch::Sender::default().subscribe(),
        root: watch::Sender::new("root".into()).subscribe(),
        meter: Arc::new(|_| Box::pin(async { None })),
        adapters: Arc::new(|_| Box::pin(async { Ok(None) })),
        ports: None,
        ingress_checks: phalanx_ingress::CHECKS,
        profiles: Vec::new(),
        fault: None,
    };
    let (mut children, watches) = control_children(&deps);

    let edge = Arc::new(world.clone());
    let world = world.clone();
    let clock = Arc::new(move || world.lock().now_s());
    let cluster = Cluster { workers: edge.clone(), vaults: edge, first_term, clock };
    cluster.record_restore(registry).await;
    children.push(child(cluster, registry, &deps.recorder, &watches));

    let spec = children.into_iter().fold(SupervisorSpec::new("control", Strategy::OneForOne), SupervisorSpec::child);
    (system.start(spec).await.unwrap(), watches)
}
