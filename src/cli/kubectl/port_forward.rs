//! `phalanx port-forward`: forwards local ports to a pod.
//!
//! Each local connection gets its own connection to the server, so that none blocks another. It uses SPDY/3.1, the only
//! Kubernetes port forwarding protocol that supports half-closed connections.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Bytes, BytesMut};
use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, println, warn};
use phalanx_cli_base::{CliError, Global, text};
use phalanx_runtime::spdy::{Decoder, Encoder, Frame, Headers};
use phalanx_sys::percent;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::pod::{self, Chosen, Search};

const ERROR_STREAM: u32 = 1;
const DATA_STREAM: u32 = 3;
const READ_BYTES: usize = 32 * 1024;
/// Delay after a failed `accept`, which usually means too many open files.
const ACCEPT_RETRY: std::time::Duration = std::time::Duration::from_millis(100);

/// Arguments of `phalanx port-forward`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx port-forward web-1 8080         Forward localhost:8080 to the pod's port 8080
  phalanx port-forward web-1 9000:80      Forward localhost:9000 to port 80
  phalanx port-forward web-1 :80          Pick a free local port and print it
  phalanx port-forward svc/web 8080:http  Forward to one pod behind a Service's port http")]
pub struct PortForwardArgs {
    /// A pod, or TYPE/NAME of a workload or Service, such as deploy/web or svc/web
    #[arg(value_name = "POD|TYPE/NAME")]
    pub pod: String,

    /// Ports, as REMOTE, LOCAL:REMOTE or :REMOTE. REMOTE is a number or a name; for a Service, it is a Service port
    #[arg(value_name = "[LOCAL:]REMOTE", required = true, value_parser = parse_ports)]
    pub ports: Vec<Ports>,

    /// Addresses to listen on; localhost means 127.0.0.1 and ::1
    #[arg(long, value_name = "ADDRESS", default_value = LOCALHOST, value_delimiter = ',', value_parser = parse_address)]
    pub address: Vec<String>,

    /// How long to wait for TYPE/NAME to have a pod, such as 1m [default: do not wait]
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub pod_running_timeout: u64,
}

const LOCALHOST: &str = "localhost";

/// A local port and a remote port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports {
    /// 0 picks a free port; `None` uses the remote port's number.
    pub local: Option<u16>,
    /// A number, or a name.
    pub remote: String,
}

fn parse_ports(text: &str) -> Result<Ports, String> {
    let (local, remote) = text.split_once(':').map_or((None, text), |(local, remote)| (Some(local), remote));
    let local = match local {
        Some("") => Some(0),
        Some(number) => Some(number.parse().map_err(|_| "expected a local port from 0 to 65535")?),
        None => None,
    };
    let is_name = remote.contains(|c: char| c.is_ascii_lowercase())
        && remote.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if !is_name && remote.parse::<u16>().ok().filter(|port| *port > 0).is_none() {
        return Err("expected a port from 1 to 65535, or its name".to_owned());
    }
    Ok(Ports { local, remote: remote.to_owned() })
}

fn parse_address(text: &str) -> Result<String, String> {
    match text == LOCALHOST || text.parse::<IpAddr>().is_ok() {
        true => Ok(text.to_owned()),
        false => Err("expected an IP address, or localhost".to_owned()),
    }
}

/// Returns the addresses to listen on, and whether each is required. A machine may lack IPv6.
fn addresses(words: &[String]) -> Vec<(IpAddr, bool)> {
    let mut addresses: Vec<(IpAddr, bool)> = Vec::new();
    for word in words {
        let meant = match word.parse() {
            Ok(address) => vec![(address, true)],
            Err(_) => vec![(Ipv4Addr::LOCALHOST.into(), true), (Ipv6Addr::LOCALHOST.into(), false)],
        };
        for (address, matters) in meant {
            if !addresses.iter().any(|(known, _)| *known == address) {
                addresses.push((address, matters));
            }
        }
    }
    addresses
}

/// Returns the local port (0 for any) and the pod's port.
fn resolve(ports: &Ports, chosen: &Chosen) -> Result<(u16, u16), CliError> {
    let Chosen { pod, named } = chosen;
    let unknown = || CliError::new(format!("{} has no TCP port {}", text::name(named), ports.remote));
    let number = ports.remote.parse::<u16>().ok();
    let (own, target) = match text::str_at(named, "/kind") {
        "Service" => {
            let port = tcp(text::list_at(named, "/spec/ports"))
                .find(|port| match number {
                    Some(number) => text::int_at(port, "/port") == i64::from(number),
                    None => text::str_at(port, "/name") == ports.remote,
                })
                .ok_or_else(unknown)?;
            let own = port_number(&port["port"]).ok_or_else(unknown)?;
            let target = match &port["targetPort"] {
                // A headless Service routes directly to its pods.
                _ if text::str_at(named, "/spec/clusterIP") == "None" => Some(own),
                Value::String(name) => container_port(pod, name),
                target => port_number(target).or(Some(own)),
            };
            (own, target)
        }
        _ => {
            let port = number.or_else(|| container_port(pod, &ports.remote)).ok_or_else(unknown)?;
            (port, Some(port))
        }
    };
    let target = target.ok_or_else(|| {
        let name = text::name(pod);
        CliError::new(format!(
            "pod {name} does not have the named port that port {own} of {} targets",
            text::name(named)
        ))
    })?;
    Ok((ports.local.unwrap_or(own), target))
}

/// Returns the TCP ports, the only ones that can be forwarded.
fn tcp(ports: &[Value]) -> impl Iterator<Item = &Value> {
    ports.iter().filter(|port| matches!(text::str_at(port, "/protocol"), "" | "TCP"))
}

fn port_number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0)
}

fn container_port(pod: &Value, name: &str) -> Option<u16> {
    let containers = text::list_at(pod, "/spec/containers").iter().chain(text::list_at(pod, "/spec/initContainers"));
    let mut ports = containers.flat_map(|container| tcp(text::list_at(container, "/ports")));
    port_number(&ports.find(|port| text::str_at(port, "/name") == name)?["containerPort"])
}

/// Runs the command, until it is interrupted.
pub async fn run(args: PortForwardArgs, global: &Global) -> Result<(), CliError> {
    let search = Search { patience_s: args.pod_running_timeout, is_quiet: false };
    // Fail before listening if the pod is missing or not scheduled.
    let (client, chosen) = pod::connect(global, &args.pod, search).await?;
    let (name, phase) = (text::name(&chosen.pod), text::str_at(&chosen.pod, "/status/phase"));
    if phase != "Running" {
        return Err(CliError::new(format!("pod {name} is not running: it is {phase}")));
    }
    let ports: Vec<_> = args.ports.iter().map(|ports| resolve(ports, &chosen)).collect::<Result<_, _>>()?;
    let (namespace, pod) = (percent::encode(&client.namespace), percent::encode(name));
    let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/portforward");
    let addresses = addresses(&args.address);
    let mut listening = Vec::new();
    for (mut local, remote) in ports {
        for (address, matters) in &addresses {
            let address = SocketAddr::new(*address, local);
            match TcpListener::bind(address).await {
                Ok(listener) => {
                    let bound = listener.local_addr()?;
                    // Use the same port on all addresses, even if it was picked freely.
                    local = bound.port();
                    println(&format!("Forwarding from {bound} -> {remote}"))?;
                    listening.push(accept(client.clone(), path.clone(), listener, remote));
                }
                Err(e) if *matters => {
                    return Err(CliError::new(format!("cannot listen on {address}: {e}; choose another port")));
                }
                Err(e) if e.kind() == std::io::ErrorKind::AddrInUse => {
                    warn(&format!("Warning: not listening on {address}, which another program uses"));
                }
                Err(_) => {}
            }
        }
    }
    futures::future::join_all(listening).await;
    Ok(())
}

async fn accept(client: ApiClient, path: String, listener: TcpListener, port: u16) {
    loop {
        match listener.accept().await {
            Ok((local, _)) => {
                let (client, path) = (client.clone(), path.clone());
                phalanx_sys::spawn(async move {
                    if let Err(error) = forward(&client, &path, port, local).await {
                        complain(&error);
                    }
                });
            }
            Err(error) => {
                complain(&error);
                tokio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

async fn forward(client: &ApiClient, path: &str, port: u16, local: TcpStream) -> Result<(), CliError> {
    let (mut from, mut to) = tokio::io::split(client.spdy(path, "portforward.k8s.io").await?);
    let (mut local_from, mut local_to) = local.into_split();
    let up = async {
        let mut encoder = Encoder::default();
        let mut bytes = BytesMut::new();
        for (stream, kind, fin) in [(ERROR_STREAM, "error", true), (DATA_STREAM, "data", false)] {
            let headers = [("streamtype", kind), ("port", &port.to_string()), ("requestid", "0")];
            let headers: Headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            encoder.encode(&Frame::SynStream { stream, fin, headers }, &mut bytes);
        }
        let mut piece = vec![0; READ_BYTES];
        let mut open = true;
        loop {
            let sent = async {
                to.write_all(&bytes.split()).await?;
                to.flush().await
            };
            // Keep reading: the pod may have more data, and a server that stops accepting input is about to send an
            // error.
            if sent.await.is_err() || !open {
                return std::future::pending().await;
            }
            let count = local_from.read(&mut piece).await?;
            open = count > 0;
            let data = Frame::Data { stream: DATA_STREAM, fin: !open, bytes: Bytes::copy_from_slice(&piece[..count]) };
            encoder.encode(&data, &mut bytes);
        }
    };
    let down = async {
        let (mut decoder, mut refusal) = (Decoder::default(), Vec::new());
        let mut piece = vec![0; READ_BYTES];
        let mut ended = [false; 2];
        while ended != [true; 2] {
            let count = from.read(&mut piece).await?;
            if count == 0 {
                return Err(CliError::new("the connection to the pod was lost"));
            }
            decoder.push(&piece[..count]);
            while let Some(frame) = decoder.next_frame().map_err(CliError::new)? {
                match frame {
                    Frame::Data { stream: DATA_STREAM, fin, bytes } => {
                        local_to.write_all(&bytes).await?;
                        if fin {
                            local_to.shutdown().await?;
                            ended[0] = true;
                        }
                    }
                    Frame::Data { stream: ERROR_STREAM, fin, bytes } => {
                        refusal.extend_from_slice(&bytes);
                        ended[1] |= fin;
                    }
                    Frame::Reset { .. } => return Err(CliError::new("the pod reset the connection")),
                    _ => {}
                }
            }
        }
        if refusal.is_empty() { Ok(()) } else { Err(CliError::new(String::from_utf8_lossy(&refusal))) }
    };
    let sending: Result<(), CliError> = tokio::select! {
        ended = down => return ended,
        failed = up => failed,
        silent = client.falls_silent() => Err(silent),
    };
    sending
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ports_are_named_alone_or_in_pairs() {
        let ports = |local, remote: &str| Ok(Ports { local, remote: remote.to_owned() });
        assert_eq!(parse_ports("80"), ports(None, "80"));
        assert_eq!(parse_ports("9000:80"), ports(Some(9000), "80"));
        assert_eq!(parse_ports(":http"), ports(Some(0), "http"));
        for bad in ["80:", "0", "70000", "x:80", "a_b", "", "-1"] {
            assert!(parse_ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_port_resolves_to_the_pod_port_or_the_service_target_port() {
        let pod = json!({"kind": "Pod", "metadata": {"name": "web-1"}, "spec": {"containers": [
            {"ports": [{"name": "dns", "containerPort": 53, "protocol": "UDP"}, {"name": "http", "containerPort": 8080}]}]}});
        let service = |address: &str| {
            json!({"kind": "Service", "metadata": {"name": "web"}, "spec": {"clusterIP": address, "ports": [
                {"name": "web", "port": 80, "targetPort": "http"}, {"name": "admin", "port": 81, "targetPort": 9000},
                {"name": "same", "port": 82}, {"name": "lost", "port": 83, "targetPort": "gone"},
                {"name": "udp", "port": 84, "protocol": "UDP"}]}})
        };
        let of = |named: &Value, text: &str| {
            let chosen = Chosen { pod: pod.clone(), named: named.clone() };
            resolve(&parse_ports(text).expect("understood"), &chosen).map_err(|error| error.to_string())
        };
        for (text, ports) in [("8080", (8080, 8080)), ("9:1", (9, 1)), ("http", (8080, 8080)), (":http", (0, 8080))] {
            assert_eq!(of(&pod, text), Ok(ports), "{text}");
        }
        assert!(of(&pod, "dns").is_err_and(|why| why == "web-1 has no TCP port dns"));
        let (web, headless) = (service("10.0.0.9"), service("None"));
        for (text, ports) in
            [("80", (80, 8080)), ("9:80", (9, 8080)), ("web", (80, 8080)), ("81", (81, 9000)), ("82", (82, 82))]
        {
            assert_eq!(of(&web, text), Ok(ports), "{text}");
        }
        assert_eq!(of(&headless, "81"), Ok((81, 81)));
        assert!(of(&web, "84").is_err() && of(&web, "1").is_err());
        assert!(of(&web, "83").is_err_and(|why| why.contains("pod web-1 does not have the named port")));
    }

    #[test]
    fn localhost_means_both_ipv4_and_ipv6_loopback() {
        let words = |line: &str| addresses(&line.split(',').map(str::to_owned).collect::<Vec<_>>());
        let (four, six) = (IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST));
        assert_eq!(words("localhost"), [(four, true), (six, false)]);
        assert_eq!(words("::1,localhost"), [(six, true), (four, true)]);
        assert!(parse_address("example.org").is_err() && parse_address("::").is_ok());
    }
}
