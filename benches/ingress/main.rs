//! The data plane beside nginx, HAProxy and CoreDNS, on loopback:
//! `cargo bench -p phalanx-data-plane -- [requests] [http2] [handshakes] [crowd] [memory] [dns]`.
//!
//! This program takes the place of the node, and starts itself as the data plane, sandbox included. All proxies forward
//! to one nginx. It needs nginx, haproxy, wrk, h2load, coredns and dnsperf.
mod cpu;
mod memory;
mod peers;
mod site;
mod turns;
mod visitors;

use std::error::Error;
use std::net::SocketAddr;
use std::process::Command;

use self::peers::{FILES, LARGE, Peer, Workspace};
use self::site::{HOST, Site};
use self::turns::{OURS, Turns};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// As in the `phalanx` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PARTS: [&str; 6] = ["requests", "http2", "handshakes", "crowd", "memory", "dns"];

fn main() -> Result<()> {
    phalanx_data_plane::run_if_invoked();
    phalanx_sys::open_files::raise();

    let mut parts: Vec<String> = std::env::args().skip(1).filter(|part| !part.starts_with('-')).collect();
    if parts.is_empty() {
        parts = PARTS.map(str::to_owned).into();
    }

    let workspace = Workspace::new()?;
    let backend = workspace.backend()?;
    for part in parts {
        let site = || Site::start(&workspace, backend.http);
        match part.as_str() {
            "requests" | "http2" | "handshakes" | "crowd" => proxies(&part, &workspace, &site()?, &backend)?,
            "memory" => memory::measure(site)?,
            "dns" => dns(&workspace, &site()?, &backend)?,
            "serve" => serve(&site()?, backend.http)?,
            _ => return Err(format!("{part} is neither serve nor one of {}", PARTS.join(", ")).into()),
        }
    }
    Ok(())
}

fn proxies(part: &str, workspace: &Workspace, site: &Site, backend: &Peer) -> Result<()> {
    let peers = [workspace.nginx(backend.http)?, workspace.haproxy(backend.http)?];
    let all = |address: fn(&Peer) -> SocketAddr, ours| {
        Vec::from_iter(peers.iter().map(|peer| (peer.name, address(peer))).chain([(OURS, ours)]))
    };
    let plain = all(|peer| peer.http, site.http);
    let secure = all(|peer| peer.https, site.https);

    match part {
        "handshakes" => compare("new TLS connections per second", &secure, backend, visitors::handshakes),
        "crowd" => {
            let turns = Turns::take(&secure, backend, visitors::beside_a_crowd)?;
            turns.print_figures("1 s divided by the p99 beside 1,000 slow visitors");
            Ok(())
        }
        "http2" => FILES.iter().try_for_each(|(name, _)| {
            compare(&format!("HTTP/2 requests per second, {name}"), &secure, backend, |address| h2load(address, name))
        }),
        _ => [("http", plain), ("https", secure)].iter().try_for_each(|(scheme, all)| {
            FILES.iter().try_for_each(|(name, _)| {
                let what = format!("{scheme} requests per second, {name}");
                compare(&what, all, backend, |address| wrk(scheme, address, name))
            })
        }),
    }
}

fn wrk(scheme: &str, address: SocketAddr, file: &str) -> Result<f64> {
    let mut wrk = Command::new("wrk");
    wrk.args([
        "-t1",
        connections(file),
        "-d2s",
        "-H",
        &format!("Host: {HOST}"),
        &format!("{scheme}://{address}/{file}"),
    ]);
    figure(&mut wrk, "Requests/sec:", &["Non-2xx", "Socket errors"])
}

fn h2load(address: SocketAddr, file: &str) -> Result<f64> {
    let streams = if file == LARGE { "-m1" } else { "-m8" };
    let mut h2load = Command::new("h2load");
    h2load.args(["-c8", streams, "-D2", "-H", &format!(":authority: {HOST}"), &format!("https://{address}/{file}")]);

    // It counts only the responses with a status below 400.
    Ok(figure(&mut h2load, " done,", &["Application protocol: http/1.1"])? / 2.0)
}

/// With many large downloads at once, few would end within a run.
fn connections(file: &str) -> &'static str {
    if file == LARGE { "-c8" } else { "-c64" }
}

fn dns(workspace: &Workspace, site: &Site, backend: &Peer) -> Result<()> {
    let coredns = workspace.coredns()?;
    let queries = workspace.write("queries", "web.default.svc.cluster.local A\n")?;

    compare("DNS queries per second", &[(coredns.name, coredns.http), (OURS, site.dns)], backend, |address| {
        let mut dnsperf = Command::new("dnsperf");
        dnsperf.args(["-s", &address.ip().to_string(), "-p", &address.port().to_string()]);
        dnsperf.args(["-l", "2", "-c", "4", "-q", "50", "-d"]).arg(&queries);
        figure(&mut dnsperf, "Queries per second:", &["NXDOMAIN", "SERVFAIL"])
    })
}

/// Prints each contestant's rate and CPU time, and ours against the best of the others.
fn compare(
    what: &str,
    all: &[(&str, SocketAddr)],
    backend: &Peer,
    rate: impl Fn(SocketAddr) -> Result<f64>,
) -> Result<()> {
    let turns = Turns::take(all, backend, rate)?;
    turns.print_figures(what);
    turns.print_cpu(what);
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
