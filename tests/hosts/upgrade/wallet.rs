//! The entities of the upgraded cluster: `examples/auction` as an agent, and a client that deposits into a wallet.
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::{AGENT, PROGRAM, Version};
use crate::hosts::faults;
use crate::hosts::world::{TIMEOUT, World};

const ADDRESS: &str = "10.20.0.5:8080";
const PAUSE: Duration = Duration::from_millis(100);

pub fn launch(world: &World, version: Version, token: Option<&str>) -> Child {
    let host = &world.machines[PROGRAM];
    let log = || File::options().create(true).append(true).open(world.dir().join("h5.log")).unwrap();
    let program = match version {
        Version::Released => "auction",
        Version::Current => "auction-rebuilt",
    };

    let mut node = host.command(faults::released(program));
    node.envs([("AUCTION_HTTP", ADDRESS), ("AUCTION_NAME", &host.name), ("AUCTION_ROLE", "agent")]);
    node.envs([("AUCTION_LISTEN", "10.20.0.5:7443"), ("NO_COLOR", "1")]);
    node.env("AUCTION_DIR", world.node_dir(PROGRAM)).envs(token.map(|token| ("AUCTION_JOIN", token)));
    node.stdout(log()).stderr(log()).spawn().unwrap()
}

/// Deposits one cent after another. The program has only one node, so each request is repeated until it succeeds.
pub struct Deposits {
    confirmed: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    client: Option<JoinHandle<()>>,
}

impl Deposits {
    pub fn start(world: &World) -> Self {
        let mut deposits = Self { confirmed: Arc::default(), stop: Arc::default(), client: None };
        let confirmed = deposits.confirmed.clone();
        let stop = deposits.stop.clone();
        let enter = world.machines[AGENT].network();

        deposits.client = Some(std::thread::spawn(move || {
            enter();
            while !stop.load(Ordering::SeqCst) {
                if deposit(confirmed.load(Ordering::SeqCst)).is_ok_and(|answer| answer.starts_with("HTTP/1.0 200")) {
                    confirmed.fetch_add(1, Ordering::SeqCst);
                }
                std::thread::sleep(PAUSE);
            }
        }));
        deposits.wait_for_more(world);
        deposits
    }

    pub fn wait_for_more(&self, world: &World) {
        let before = self.confirmed.load(Ordering::SeqCst);
        world.wait_for("more deposits", |_| self.confirmed.load(Ordering::SeqCst) > before + 1);
    }

    /// Checks that each deposit was saved exactly once.
    pub fn finish(mut self, world: &World) {
        self.stop.store(true, Ordering::SeqCst);
        self.client.take().unwrap().join().unwrap();

        // The last request may have had no answer.
        let last = self.confirmed.load(Ordering::SeqCst);
        let curl = |arguments: &str| world.machines[AGENT].must(&format!("curl -sf {arguments}"));
        curl(&format!("-X POST -H 'Idempotency-Key: {last}' {ADDRESS}/wallets/ada/deposit/1"));
        assert_eq!(curl(&format!("{ADDRESS}/wallets/ada")), format!(r#"{{"cents":{}}}"#, last + 1));
        println!("each of {} deposits was saved once", last + 1);
    }
}

impl Drop for Deposits {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

fn deposit(key: u64) -> io::Result<String> {
    let mut stream = TcpStream::connect(ADDRESS)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "POST /wallets/ada/deposit/1 HTTP/1.0\r\nidempotency-key: {key}\r\n\r\n")?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}
