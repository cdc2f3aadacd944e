//! The data plane beside nginx, HAProxy, Traefik and CoreDNS, on loopback:
//! `cargo bench -p phalanx-data-plane -- [requests] [memory] [dns]`.
//!
//! This program takes the place of the node, and starts itself as the data plane, sandbox included. All proxies forward
//! to one nginx. It needs nginx, haproxy, traefik, wrk, coredns and dnsperf.
mod memory;
mod peers;
mod site;

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::process::Command;

use self::peers::{Peer, Workspace};
use self::site::{HOST, Site};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// As in the `phalanx` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The contestants take turns this often, and each one's median counts.
const ROUNDS: usize = 5;

fn main() -> Result<()> {
    phalanx_data_plane::run_if_invoked();
    phalanx_sys::open_files::raise();

    let mut parts: Vec<String> = std::env::args().skip(1).filter(|part| !part.starts_with('-')).collect();
    if parts.is_empty() {
        parts = ["requests", "memory", "dns"].map(str::to_owned).into();
    }

    let workspace = Workspace::new()?;
    let backend = workspace.backend()?;
    for part in parts {
        let site = || Site::start(&workspace, backend.http);
        match part.as_str() {
            "requests" => requests(&workspace, &site()?, backend.http)?,
            "memory" => memory::measure(site)?,
            "dns" => dns(&workspace, &site()?)?,
            "serve" => serve(&site()?, backend.http)?,
            _ => return Err(format!("{part} is none of requests, memory, dns and serve").into()),
        }
    }
    Ok(())
}

fn requests(workspace: &Workspace, site: &Site, backend: SocketAddr) -> Result<()> {
    let peers = [workspace.nginx(backend)?, workspace.haproxy(backend)?, workspace.traefik(backend)?];
    for scheme in ["http", "https"] {
        let address = |peer: &Peer| if scheme == "http" { peer.http } else { peer.https };
        let ours = ("phalanx", if scheme == "http" { site.http } else { site.https });
        let all: Vec<_> = peers.iter().map(|peer| (peer.name, address(peer))).chain([ours]).collect();

        compare(&format!("{scheme} requests"), &all, |address| {
            let mut wrk = Command::new("wrk");
            wrk.args(["-t1", "-c64", "-d2s", "-H", &format!("Host: {HOST}"), &format!("{scheme}://{address}/")]);
            figure(&mut wrk, "Requests/sec:", &["Non-2xx", "Socket errors"])
        })?;
    }
    Ok(())
}

fn dns(workspace: &Workspace, site: &Site) -> Result<()> {
    let coredns = workspace.coredns()?;
    let queries = workspace.write("queries", "web.default.svc.cluster.local A\n")?;

    compare("DNS queries", &[(coredns.name, coredns.http), ("phalanx", site.dns)], |address| {
        let mut dnsperf = Command::new("dnsperf");
        dnsperf.args(["-s", &address.ip().to_string(), "-p", &address.port().to_string()]);
        dnsperf.args(["-l", "2", "-c", "4", "-q", "50", "-d"]).arg(&queries);
        figure(&mut dnsperf, "Queries per second:", &["NXDOMAIN", "SERVFAIL"])
    })
}

/// Prints each contestant's median rate, and ours against the best of the others.
fn compare(what: &str, all: &[(&str, SocketAddr)], rate: impl Fn(SocketAddr) -> Result<f64>) -> Result<()> {
    let mut rates: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for _ in 0..ROUNDS {
        for (name, address) in all {
            rates.entry(name).or_default().push(rate(*address)?);
        }
    }

    let mut medians = BTreeMap::new();
    for (name, mut rates) in rates {
        rates.sort_by(f64::total_cmp);
        println!("{what} per second, {name}: {:.0} ({:.0} to {:.0})", rates[ROUNDS / 2], rates[0], rates[ROUNDS - 1]);
        medians.insert(name, rates[ROUNDS / 2]);
    }

    let ours = medians.remove("phalanx").unwrap_or_default();
    println!("{what} against the fastest peer: {:.2}", ours / medians.into_values().fold(0.0, f64::max));
    Ok(())
}

/// Runs a load generator, and returns the number after `label` in its output.
fn figure(command: &mut Command, label: &str, faults: &[&str]) -> Result<f64> {
    let output = command.output().map_err(|error| format!("cannot run {command:?}: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let number = text.split_once(label).and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
    let number = number.filter(|_| !faults.iter().any(|fault| text.contains(fault)));
    Ok(number.ok_or_else(|| format!("{command:?} failed:\n{text}"))?)
}

/// Serves until standard input ends, for a profiler or another load generator.
fn serve(site: &Site, backend: SocketAddr) -> Result<()> {
    println!("{HOST} at http {} https {} dns {} backend {backend}", site.http, site.https, site.dns);
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    Ok(())
}
