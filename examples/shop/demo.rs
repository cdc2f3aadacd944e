//! Runs the shop as three processes on loopback, kills one under load, and checks that no acknowledged write is lost.

use std::cell::Cell;
use std::error::Error;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use futures::future::try_join_all;
use phalanx::actors::LEASE_MIN;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::billing::Ledger;
use super::cart::Items;
use super::client::send;
use super::service::Receipt;

const NAMES: [&str; 3] = ["a", "b", "c"];
const CARTS: usize = 12;
/// How long the load runs before the kill, without the killed node, and after its restart.
const PHASE: Duration = Duration::from_millis(2500);
/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(30);
/// The timeout for a node to start, and for a request with all its retries.
const TIMEOUT: Duration = Duration::from_secs(60);

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

pub async fn run() -> Result {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (mut terminate, mut hangup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    // A signal drops the scenario, and with it the processes and their directory.
    tokio::select! {
        result = scenario() => return result,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Err("interrupted".into())
}

async fn scenario() -> Result {
    let begun = Instant::now();
    let mut shop = Shop::new()?;
    shop.start(&[0, 1, 2]).await?;
    println!("three nodes formed a cluster in {:.1?}; {CARTS} clients are filling their carts", begun.elapsed());

    let (nodes, is_over) = (shop.http.clone(), Cell::new(false));
    let clients = try_join_all((0..CARTS).map(|cart| fill(&nodes, cart, &is_over)));
    let (filled, ()) = tokio::try_join!(clients, kill_and_restart(&mut shop, &is_over))?;

    let longest = filled.iter().map(|(_, longest)| *longest).max().unwrap_or_default();
    println!("no cart was unavailable for more than {longest:.0?}, with a lease of {LEASE_MIN:?}");
    for (cart, (acknowledged, _)) in filled.iter().enumerate() {
        let items: Items = call(&nodes, cart, "GET", &format!("/carts/{cart}"), "").await?;
        if !items.keys().copied().eq(0..*acknowledged) {
            return Err(format!("cart {cart} acknowledged {acknowledged} items, but has {:?}", items.keys()).into());
        }
    }
    let payments: Vec<u64> = Ledger(shop.ledger()).entries()?.iter().map(|entry| entry.request).collect();
    if payments != [1, 2] {
        return Err(format!("the payments 1 and 2 were acknowledged, but the ledger has {payments:?}").into());
    }
    let total: u64 = filled.iter().map(|(acknowledged, _)| acknowledged).sum();
    println!("all {total} acknowledged items and both payments are there, each exactly once");
    Ok(())
}

/// Kills the node that runs billing and its share of the carts, and starts it again.
async fn kill_and_restart(shop: &mut Shop, is_over: &Cell<bool>) -> Result {
    sleep(PHASE).await;
    let old: Receipt = call(&shop.http, 0, "PUT", "/payments/1", "250").await?;
    let victim = NAMES.iter().position(|name| *name == old.node).ok_or("billing runs on an unknown node")?;
    shop.kill(victim);
    println!("killed node {} with SIGKILL; it ran billing with the fencing token {}", old.node, old.token);

    let new: Receipt = call(&shop.http, 0, "PUT", "/payments/2", "400").await?;
    println!("billing now runs on node {} with the fencing token {}", new.node, new.token);
    if new.token <= old.token {
        return Err("the fencing token did not increase".into());
    }
    sleep(PHASE).await;

    shop.start(&[victim]).await?;
    println!("restarted node {}", old.node);
    sleep(PHASE).await;
    is_over.set(true);
    Ok(())
}

/// Adds items to a cart through all nodes in turn. Returns their number, and the longest wait for one.
async fn fill(nodes: &[SocketAddr], cart: usize, is_over: &Cell<bool>) -> Result<(u64, Duration)> {
    let (mut request, mut longest) = (0_u64, Duration::ZERO);
    while !is_over.get() {
        let (path, begun) = (format!("/carts/{cart}/items/{request}"), Instant::now());
        call::<Receipt>(nodes, cart + request as usize, "PUT", &path, "apple").await?;
        (request, longest) = (request + 1, longest.max(begun.elapsed()));
        sleep(PAUSE).await;
    }
    Ok((request, longest))
}

/// Sends a request to the node `turn`, and repeats it on the next one until it succeeds.
async fn call<T: DeserializeOwned>(
    nodes: &[SocketAddr],
    mut turn: usize,
    method: &str,
    path: &str,
    body: &str,
) -> Result<T> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let mut last = String::from("no response");
    while let Ok(response) =
        tokio::time::timeout_at(deadline, send(nodes[turn % nodes.len()], method, path, body)).await
    {
        match response {
            Ok((200, body)) => return Ok(serde_json::from_str(&body)?),
            Ok((status, reason)) => last = format!("status {status}: {reason}"),
            Err(error) => last = error.to_string(),
        }
        if tokio::time::Instant::now() >= deadline {
            break;
        }
        turn += 1;
        sleep(PAUSE).await;
    }
    Err(format!("{method} {path} did not succeed within {TIMEOUT:?}: {last}").into())
}

/// The processes of the shop. Dropping it kills them and removes their files.
struct Shop {
    dir: TempDir,
    secret: String,
    peers: Vec<SocketAddr>,
    api: Vec<SocketAddr>,
    http: Vec<SocketAddr>,
    processes: [Option<Child>; NAMES.len()],
}

impl Shop {
    fn new() -> io::Result<Self> {
        // All ports stay bound until the last one is chosen, so that they differ.
        let mut reserved = Vec::new();
        while reserved.len() < 3 * NAMES.len() {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            if UdpSocket::bind(listener.local_addr()?).is_ok() {
                reserved.push(listener);
            }
        }
        let mut peers = reserved.iter().map(TcpListener::local_addr).collect::<io::Result<Vec<_>>>()?;
        let (http, api) = (peers.split_off(2 * NAMES.len()), peers.split_off(NAMES.len()));
        let (dir, secret) = (tempfile::tempdir()?, uuid::Uuid::new_v4().to_string());
        Ok(Self { dir, secret, peers, api, http, processes: Default::default() })
    }

    fn ledger(&self) -> PathBuf {
        self.dir.path().join("ledger")
    }

    /// Starts `shop serve` for each of these nodes, and waits until all serve HTTP.
    async fn start(&mut self, nodes: &[usize]) -> Result {
        let peers: Vec<String> = self.peers.iter().map(SocketAddr::to_string).collect();
        for &node in nodes {
            let process = Command::new(env::current_exe()?)
                .arg("serve")
                .env_clear()
                .env("RUST_LOG", env::var("RUST_LOG").unwrap_or_else(|_| "error".into()))
                .env("SHOP_NAME", NAMES[node])
                .env("SHOP_DIR", self.dir.path().join(NAMES[node]))
                .env("SHOP_PEERS", peers.join(","))
                .env("SHOP_SECRET", &self.secret)
                .env("SHOP_LISTEN", &peers[node])
                .env("SHOP_API", self.api[node].to_string())
                .env("SHOP_HTTP", self.http[node].to_string())
                .env("SHOP_LEDGER", self.ledger())
                .env("SHOP_ACTOR_LEASE_MS", LEASE_MIN.as_millis().to_string())
                .env("SHOP_START_TIMEOUT_MS", TIMEOUT.as_millis().to_string())
                .spawn()?;
            self.processes[node] = Some(process);
        }
        for &node in nodes {
            while send(self.http[node], "GET", "/healthz", "").await.is_err() {
                for process in self.processes.iter_mut().flatten() {
                    if let Some(status) = process.try_wait()? {
                        return Err(format!("a node has exited ({status})").into());
                    }
                }
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    fn kill(&mut self, node: usize) {
        if let Some(mut process) = self.processes[node].take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Shop {
    fn drop(&mut self) {
        (0..NAMES.len()).for_each(|node| self.kill(node));
        // A node keeps its pods' tokens in a directory on a tmpfs, with a link to its owner. A killed one leaves it.
        let Ok(dir) = self.dir.path().canonicalize() else { return };
        let is_ours = |path: &Path| fs::read_link(path.join(".owner")).is_ok_and(|owner| owner.starts_with(&dir));
        for entry in ["/run", "/dev/shm"].into_iter().flat_map(fs::read_dir).flatten().flatten() {
            if is_ours(&entry.path()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }
}
