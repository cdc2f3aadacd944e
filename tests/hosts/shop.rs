//! `examples/shop` on three machines, under load, through partitions, a kill, a freeze and a rolling upgrade.
//!
//! The nodes are this test binary, started again as an unprivileged user, because the example's own binary would link
//! all of Phalanx once more. Every machine has a client for every key, so a partitioned node still gets requests.

#[path = "../../examples/shop/billing.rs"]
mod billing;
#[path = "../../examples/shop/cart.rs"]
mod cart;
#[path = "../../examples/shop/client.rs"]
mod client;
#[path = "../../examples/shop/service.rs"]
mod service;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::json;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

use self::billing::Ledger;
use self::cart::Items;
use self::service::Receipt;
use super::faults::{self, Fault};
use super::ready;
use super::shop_history::History;
use super::shop_probe;
use super::world::{TIMEOUT, World};

const MACHINES: [usize; 3] = [0, 1, 2];
const CARTS: usize = 12;
/// The key of a singleton.
const BILLING: &str = "";
/// The user and group of the nodes.
const NOBODY: u32 = 65534;
/// The shop's address in each machine's own network namespace.
const HTTP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
/// The path of the history. It is set only for a node.
const HISTORY: &str = "SHOP_TEST_HISTORY";
/// The longest pause between two requests of one client.
const PAUSE_MS_MAX: u64 = 300;
/// The request timeout during faults, after which a client sends its request again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

#[test]
fn shop_loses_no_update_when_a_follower_or_the_leader_is_partitioned() {
    let Some(shop) = Shop::open(RETRY_AFTER) else { return };
    for is_leader in [false, true] {
        let (leader, live) = (faults::leader(&shop.world), shop.history().live);
        let hosted = |machine: &usize| live.iter().filter(|one| one.node == shop.name(*machine)).count();
        let victim = if is_leader { leader } else { others(leader).into_iter().max_by_key(hosted).expect("two") };
        let partition = faults::apart(&shop.world, &[victim]);
        shop.until_served(&others(victim));
        drop(partition);
        shop.until_recovered();
    }
    shop.verify();
}

#[test]
fn shop_loses_no_update_when_a_node_is_killed_or_frozen() {
    let Some(mut shop) = Shop::open(RETRY_AFTER) else { return };
    let victim = shop.billing_machine();
    shop.record("halted", victim);
    faults::stop(&mut shop.world, &[victim], Signal::SIGKILL);
    shop.until_served(&others(victim));
    shop.record("restarted", victim);
    shop.world.running[victim] = launch(&shop.world, victim, "1");
    shop.until_recovered();

    let victim = shop.billing_machine();
    let frozen = shop.freeze(victim);
    // The others take over only after its lease has ended.
    shop.until_served(&others(victim));
    // Its clients retry, so it wakes up to requests that were sent after its successors started.
    shop.until_each_client(&[victim], "a timeout on the frozen node", |attempt| attempt.response.is_err());
    shop.until_served(&others(victim));
    shop.record("resumed", victim);
    drop(frozen);
    shop.until_recovered();
    shop.world.wait_for("the frozen instances stopped", |_| shop.history().halted.is_empty());
    shop.verify();
}

#[test]
fn shop_is_upgraded_machine_by_machine_without_a_failed_request() {
    let Some(mut shop) = Shop::open(TIMEOUT) else { return };
    let begun = Instant::now();
    for machine in MACHINES {
        spread_workers(&shop.world);
        let has_worker = |world: &World| assert!(!ready(world).is_empty(), "no Ready worker: {:?}", world.list("pods"));
        shop.load.is_restarting[machine].store(true, Ordering::SeqCst);
        faults::signal(&shop.world, machine, Signal::SIGTERM);
        let (mut old, mut status) = (shop.world.running.remove(machine), None);
        shop.world.wait_for("the old version exited", |world| {
            has_worker(world);
            status = old.try_wait().expect("a child");
            status.is_some()
        });
        assert!(status.is_some_and(|status| status.success()), "{status:?}: {}", shop.world.log(machine));

        let new = launch(&shop.world, machine, "2");
        shop.world.running.insert(machine, new);
        shop.world.wait_for("the new version serving", |world| {
            has_worker(world);
            get(world, machine, "/healthz").is_some()
        });
        shop.load.is_restarting[machine].store(false, Ordering::SeqCst);
        shop.world.wait_for("the new message handled by the new version, and rejected by the old", |world| {
            let history = fs::read_to_string(history_file(world)).expect("the history");
            let is_logged = |at: usize| history.contains(&shop_probe::outcome(shop.name(at), at <= machine));
            MACHINES.into_iter().all(is_logged)
        });
        shop.until_recovered();
    }
    shop.world.wait_for("version 2 everywhere, with both workers", |world| {
        let nodes = world.list("nodes");
        let upgraded = nodes.iter().filter(|node| node["metadata"]["annotations"]["phalanx.dev/task-version"] == "2");
        upgraded.count() == MACHINES.len() && ready(world).len() == 2
    });

    // A node that restarts may refuse or close a connection, but it must not respond with an error.
    let is_excused = |attempt: &Attempt| attempt.was_restarting && attempt.response.is_err();
    let attempts = shop.verify();
    let failed = attempts.iter().filter(|one| one.begun >= begun && !one.is_acknowledged() && !is_excused(one));
    let failed: Vec<&Attempt> = failed.collect();
    assert!(failed.is_empty(), "{} of {} requests failed: {failed:#?}", failed.len(), attempts.len());
}

/// Runs `shop serve` if [`launch`] started this process, and otherwise does nothing.
#[test]
#[ignore = "child process"]
fn node_process() {
    let Some(history) = std::env::var_os(HISTORY) else { return };
    // As a prefix, it also matches `shop_probe`.
    let instances = Targets::new().with_target(module_path!(), LevelFilter::DEBUG);
    let history = fmt::layer().json().flatten_event(true).with_writer(append(Path::new(&history)));
    let log = fmt::layer().with_ansi(false).with_writer(io::stderr).with_filter(LevelFilter::WARN);
    tracing_subscriber::registry().with(history.with_filter(instances)).with(log).init();
    let is_new = std::env::var("SHOP_VERSION").is_ok_and(|version| version == "2");
    let app = shop_probe::register(service::app().expect("the shop's settings"), is_new);
    tokio::runtime::Runtime::new().expect("a runtime").block_on(service::serve(app)).expect("a clean shutdown");
}

/// The shop's cluster, and its clients.
struct Shop {
    world: World,
    load: Arc<Load>,
    /// One thread on each machine.
    clients: Vec<JoinHandle<()>>,
    stop_clients: DropGuard,
}

impl Shop {
    /// Starts version 1 and the load. Returns `None` if the test is skipped.
    fn open(request_timeout: Duration) -> Option<Self> {
        let mut world = World::with(&["nft"], MACHINES.len())?;
        fs::set_permissions(world.dir(), fs::Permissions::from_mode(0o755)).expect("opened to others");
        let give_away = |path: &Path| chown(path, Some(NOBODY), Some(NOBODY)).expect("root");
        for file in [history_file(&world), ledger_file(&world)] {
            File::create(&file).expect("created");
            give_away(&file);
        }
        File::create(program_file(&world)).expect("created");
        let binary = std::env::current_exe().expect("this binary");
        for machine in MACHINES {
            // The build directory may be closed to other users.
            world.machines[machine].must(&format!(
                "mount --bind '{}' '{}'",
                binary.display(),
                program_file(&world).display()
            ));
            fs::create_dir(world.node_dir(machine)).expect("created");
            give_away(&world.node_dir(machine));
            // The node keeps its pods' tokens there. This way they end with the machine.
            world.machines[machine].must("mount -t tmpfs tmpfs /dev/shm");
            let node = launch(&world, machine, "1");
            world.running.push(node);
        }
        world.wait_for("all nodes serving", |world| MACHINES.iter().all(|at| get(world, *at, "/healthz").is_some()));

        for (node, machine) in world.list("nodes").iter().zip(&world.machines) {
            assert_eq!(node["status"]["addresses"][0]["address"], machine.address, "it listens on 0.0.0.0");
        }

        let (history, stop) = (history_file(&world), CancellationToken::new());
        let load = Load { history, request_timeout, attempts: Mutex::default(), is_restarting: Default::default() };
        let load = Arc::new(load);
        let clients = MACHINES.map(|machine| {
            let (enter, load, stop) = (world.machines[machine].network(), load.clone(), stop.clone());
            std::thread::spawn(move || {
                enter();
                block_on(stop.run_until_cancelled(join_all(keys().map(|key| load.client(machine, key)))));
            })
        });
        let shop = Self { world, load, clients: clients.into(), stop_clients: stop.drop_guard() };
        shop.until_recovered();
        Some(shop)
    }

    fn name(&self, machine: usize) -> &str {
        &self.world.machines[machine].name
    }

    fn history(&self) -> History {
        read_history(&self.world)
    }

    fn record(&self, message: &str, machine: usize) {
        let line = format!("{}\n", json!({"message": message, "node": self.name(machine)}));
        append(&self.load.history).write_all(line.as_bytes()).expect("written");
    }

    fn billing_machine(&self) -> usize {
        let history = self.history();
        MACHINES.into_iter().find(|at| history.last_node(BILLING) == Some(self.name(*at))).expect("billing has started")
    }

    /// Freezes a node while it does not hold the ledger's lock. A real database would end its session instead.
    fn freeze(&self, machine: usize) -> Fault<'_> {
        let ledger = File::open(ledger_file(&self.world)).expect("the ledger");
        ledger.lock().expect("locked");
        self.record("halted", machine);
        let frozen = faults::freeze(&self.world, machine);
        let Fault::Frozen([pid, _]) = &frozen else { unreachable!("it is a freeze") };
        self.world.wait_for("all its threads stopped", |_| {
            let mut threads = fs::read_dir(format!("/proc/{pid}/task")).expect("it exists").flatten();
            threads.all(|one| fs::read_to_string(one.path().join("status")).is_ok_and(|of| of.contains("State:\tT")))
        });
        frozen
    }

    /// Waits until every client on these machines has begun and ended an attempt that is `wanted`.
    fn until_each_client(&self, machines: &[usize], what: &str, wanted: impl Fn(&Attempt) -> bool) {
        let since = Instant::now();
        self.world.wait_until_gone(what, |_| {
            let attempts = self.load.attempts.lock();
            let recent = || attempts.iter().filter(|one| one.begun >= since && machines.contains(&one.machine));
            let done: BTreeSet<_> = recent().filter(|one| wanted(one)).map(|one| (one.machine, &one.key)).collect();
            if done.len() == machines.len() * keys().count() {
                return String::new();
            }
            format!("only {done:?}; the last other attempt: {:?}", recent().rfind(|one| !wanted(one)))
        });
    }

    fn until_served(&self, machines: &[usize]) {
        self.until_each_client(machines, "every key served", Attempt::is_acknowledged);
    }

    /// Waits until all machines serve, and the instances are not all on one of them.
    fn until_recovered(&self) {
        self.until_served(&MACHINES);
        self.world.wait_for("instances on several machines", |_| {
            let live = self.history().live;
            live.iter().any(|one| one.node != live[0].node)
        });
    }

    /// Stops the load, checks every acknowledgment against the history and the saved state, and returns all attempts.
    fn verify(self) -> Vec<Attempt> {
        let Self { world, load, clients, stop_clients } = self;
        drop(stop_clients);
        clients.into_iter().for_each(|client| client.join().expect("the clients ran"));

        let entries = Ledger(ledger_file(&world)).entries().expect("the ledger");
        assert!(entries.is_sorted_by_key(|entry| entry.token), "an earlier instance wrote after a later one");
        let payments: BTreeSet<u64> = entries.iter().map(|entry| entry.request).collect();
        assert_eq!(payments.len(), entries.len(), "a payment was recorded twice");
        let mut saved = BTreeMap::from([(BILLING.to_owned(), payments)]);
        for cart in keys().filter(|key| key != BILLING) {
            let mut body = None;
            world.wait_for("the cart's items", |world| {
                body = get(world, 0, &format!("/carts/{cart}"));
                body.is_some()
            });
            let items: Items = serde_json::from_str(&body.expect("it was waited for")).expect("items");
            saved.insert(cart, items.into_keys().collect());
        }

        let (history, attempts) = (read_history(&world), std::mem::take(&mut *load.attempts.lock()));
        for attempt in &attempts {
            let Ok((200, body)) = &attempt.response else { continue };
            assert!(saved[&attempt.key].contains(&attempt.request), "an acknowledged update is lost: {attempt:?}");
            let Receipt { node, token } = serde_json::from_str(body).expect("a receipt");
            let is_current = history.may_acknowledge(&attempt.key, (&node, token), attempt.sent_at);
            assert!(is_current, "an instance acknowledged a request after its successor had started: {attempt:?}");
        }
        attempts
    }
}

/// What the clients share with the test.
struct Load {
    history: PathBuf,
    request_timeout: Duration,
    attempts: Mutex<Vec<Attempt>>,
    /// For each machine, whether its node is between SIGTERM and serving again.
    is_restarting: [AtomicBool; MACHINES.len()],
}

/// One HTTP request, and its outcome.
#[derive(Debug)]
struct Attempt {
    machine: usize,
    key: String,
    request: u64,
    begun: Instant,
    /// The length of the history before the request was sent.
    sent_at: u64,
    was_restarting: bool,
    response: io::Result<(u16, String)>,
}

impl Load {
    /// Writes to `key` through the node of `machine` forever. Repeats each request until it is acknowledged.
    async fn client(&self, machine: usize, key: String) {
        let collection = if key == BILLING { "/payments".to_owned() } else { format!("/carts/{key}/items") };
        let is_restarting = || self.is_restarting[machine].load(Ordering::SeqCst);
        let mut request = machine as u64;
        loop {
            tokio::time::sleep(Duration::from_millis(rand::random_range(0..PAUSE_MS_MAX))).await;
            let (path, begun, was_restarting) = (format!("{collection}/{request}"), Instant::now(), is_restarting());
            let sent_at = fs::metadata(&self.history).map_or(0, |history| history.len());
            let response = tokio::time::timeout(self.request_timeout, client::send(HTTP, "PUT", &path, "1")).await;
            let response = response.unwrap_or_else(|elapsed| Err(elapsed.into()));
            let was_restarting = was_restarting || is_restarting();
            let attempt = Attempt { machine, key: key.clone(), request, begun, sent_at, was_restarting, response };
            if attempt.is_acknowledged() {
                // The machines' ids are interleaved, so they never collide.
                request += MACHINES.len() as u64;
            }
            self.attempts.lock().push(attempt);
        }
    }
}

impl Attempt {
    fn is_acknowledged(&self) -> bool {
        matches!(self.response, Ok((200, _)))
    }
}

/// Starts a node, and returns its `nsenter` process without waiting for it.
fn launch(world: &World, machine: usize, version: &str) -> Child {
    let peers: Vec<String> = world.machines.iter().map(|peer| format!("{}:7443", peer.address)).collect();
    let (host, user) = (&world.machines[machine], NOBODY.to_string());
    let log = world.dir().join(format!("{}.log", host.name));
    host.command("setpriv")
        .args(["--clear-groups", "--reuid", &user, "--regid", &user])
        .arg(program_file(world))
        .args(["--exact", "hosts::shop::node_process", "--ignored", "--nocapture"])
        .env(HISTORY, history_file(world))
        .env("SHOP_NAME", &host.name)
        .env("SHOP_DIR", world.node_dir(machine))
        .env("SHOP_PEERS", peers.join(","))
        .env("SHOP_SECRET", "0123456789abcdef")
        .env("SHOP_HTTP", HTTP.to_string())
        .env("SHOP_LEDGER", ledger_file(world))
        .env("SHOP_VERSION", version)
        .stdout(append(&log))
        .stderr(append(&log))
        .spawn()
        .expect("nsenter of util-linux")
}

/// Waits until the two workers are Ready on different nodes. A drain stops all pods of its node at once, and pods that
/// were created while only one node was Ready share that node.
fn spread_workers(world: &World) {
    world.wait_for("two workers on different nodes", |world| match ready(world).as_slice() {
        [one, other] if one["spec"]["nodeName"] == other["spec"]["nodeName"] => {
            world.phalanx(0, &["delete", "pod", one["metadata"]["name"].as_str().expect("a name")]);
            false
        }
        pods => pods.len() == 2,
    });
}

/// Returns the body of a successful GET request to the node of a machine.
fn get(world: &World, machine: usize, path: &str) -> Option<String> {
    let (enter, path) = (world.machines[machine].network(), path.to_owned());
    let client = std::thread::spawn(move || {
        enter();
        block_on(async { tokio::time::timeout(TIMEOUT, client::send(HTTP, "GET", &path, "")).await })
    });
    match client.join().expect("the client ran") {
        Ok(Ok((200, body))) => Some(body),
        _ => None,
    }
}

/// Panics if a key has had two live instances.
fn read_history(world: &World) -> History {
    let text = fs::read_to_string(history_file(world)).expect("the history");
    History::replay(&text).unwrap_or_else(|violation| panic!("{violation}\n{text}"))
}

fn keys() -> impl Iterator<Item = String> {
    (0..CARTS).map(|cart| format!("cart-{cart}")).chain([BILLING.to_owned()])
}

fn others(machine: usize) -> Vec<usize> {
    MACHINES.into_iter().filter(|other| *other != machine).collect()
}

fn history_file(world: &World) -> PathBuf {
    world.dir().join("history")
}

fn program_file(world: &World) -> PathBuf {
    world.dir().join("shop")
}

fn ledger_file(world: &World) -> PathBuf {
    world.dir().join("ledger")
}

fn append(path: &Path) -> File {
    File::options().create(true).append(true).open(path).expect("a writable file")
}

/// Runs a future on the calling thread, so that its sockets are in that thread's network namespace.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(future)
}
