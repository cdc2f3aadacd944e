//! Measures the cost of creating an object: decoding and validation alone, and the full path through the registry into
//! a single server's store.
//!
//! The Raft log is on tmpfs if available, so that the disk is not measured. For HTTP, replication and controllers, use
//! `phalanx bench api`. Run with `cargo bench -p phalanx-objects --bench creates` on an idle machine, or under `perf
//! record -g`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use phalanx_api::{Decoded, FieldValidation, Kind, Kinds, decode};
use phalanx_objects::{Registry, WriteOptions};
use phalanx_store::store_of_one;
use serde_json::{Value, json};

const OBJECTS: usize = 20_000;
/// The number of concurrent clients.
const CLIENTS: usize = 64;
/// A tmpfs directory.
const MEMORY: &str = "/dev/shm";

/// Builds the object with the given number.
type Make = fn(usize) -> Value;

fn main() {
    tokio::runtime::Runtime::new().expect("a runtime").block_on(run());
}

async fn run() {
    let dir = if Path::new(MEMORY).is_dir() { tempfile::tempdir_in(MEMORY) } else { tempfile::tempdir() };
    let dir = dir.expect("a directory");
    let store = store_of_one(dir.path()).await.expect("a store");
    let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
    registry.ensure_bootstrap().await.expect("a namespace");

    println!("{OBJECTS} objects, {CLIENTS} concurrent clients");
    let kinds = [("ConfigMap", config_map as Make), ("Pod", pod)];
    for (name, body) in kinds {
        let kind = registry.kinds().by_kind("", "v1", name).expect("a kind").clone();
        let bodies: Arc<[Vec<u8>]> = (0..OBJECTS).map(|n| serde_json::to_vec(&body(n)).expect("JSON")).collect();
        let before = Meter::start();
        for body in &*bodies {
            read(registry.kinds(), &kind, body);
        }
        before.tell(name, "decode, validate");
        let before = Meter::start();
        create(&registry, &kind, &bodies).await;
        before.tell(name, "created");
    }
    store.shutdown().await;
}

fn read(kinds: &Kinds, kind: &Kind, body: &[u8]) -> Value {
    let read = decode(kinds, None, body, Some(kind), FieldValidation::Warn);
    let Decoded { object, .. } = read.expect("an object");
    object
}

async fn create(registry: &Registry, kind: &Arc<Kind>, bodies: &Arc<[Vec<u8>]>) {
    let next = Arc::new(AtomicUsize::new(0));
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        let (registry, kind) = (registry.clone(), Arc::clone(kind));
        let (bodies, next) = (Arc::clone(bodies), Arc::clone(&next));
        clients.push(tokio::spawn(async move {
            let options = WriteOptions { by_user: true, ..WriteOptions::default() };
            while let Some(body) = bodies.get(next.fetch_add(1, Ordering::Relaxed)) {
                let created =
                    registry.create(&kind, Some("default"), read(registry.kinds(), &kind, body), &options).await;
                created.expect("created");
            }
        }));
    }
    for client in clients {
        client.await.expect("no panic");
    }
}

/// The same ConfigMap as in `phalanx bench api`.
fn config_map(n: usize) -> Value {
    json!({"metadata": {"name": format!("object-{n:07}")}, "data": {"value": "x".repeat(256)}})
}

fn pod(n: usize) -> Value {
    let resources = json!({"requests": {"cpu": "100m", "memory": "64Mi"}});
    let probe = json!({"httpGet": {"path": "/", "port": 80}});
    let container = json!({"name": "web", "image": "nginx:1", "ports": [{"containerPort": 80}], "resources": resources, "readinessProbe": probe});
    json!({"metadata": {"name": format!("pod-{n:07}"), "labels": {"app": "web"}}, "spec": {"containers": [container]}})
}

/// Measures wall time and CPU time.
struct Meter {
    began: Instant,
    used: Option<Duration>,
}

impl Meter {
    fn start() -> Meter {
        Meter { began: Instant::now(), used: used() }
    }

    fn tell(self, name: &str, what: &str) {
        let rate = OBJECTS as f64 / self.began.elapsed().as_secs_f64();
        let each = self.used.zip(used()).map(|(before, now)| (now - before).as_secs_f64() * 1e6 / OBJECTS as f64);
        let each = each.map_or_else(|| "?".to_owned(), |each| format!("{each:.1}"));
        println!("{name:<10} {what:<17} {rate:>9.0} per second, {each:>6} us of CPU each");
    }
}

/// Returns this process's CPU time, with a resolution of 10 ms, if the system reports it.
fn used() -> Option<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The program name may contain spaces and parentheses.
    let fields = stat.rsplit_once(')')?.1.split_whitespace();
    let ticks: u64 = fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(10 * ticks))
}
