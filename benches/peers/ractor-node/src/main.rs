//! The ractor side of the row `ask` in `benches/members`, with ractor's default features.
//!
//! The arguments are `server` or `client`, and the server's port on loopback. `RACTOR_COOKIE` holds the cookie. Both
//! nodes print an empty line when they have started, and exit when their stdin closes. The client answers
//! `ask CALLERS ASKS pg` with p50 and p99 in nanoseconds, and asks per second. ractor has no cluster-wide registry.

#![forbid(unsafe_code)]

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ractor::rpc::CallResult;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort, pg};
use ractor_cluster::{NodeServer, RactorClusterMessage};
use tokio::sync::mpsc;
use tokio::time::sleep;

type Fallible<T> = Result<T, ActorProcessingErr>;

const GROUP: &str = "echo";
const PAYLOAD_BYTES: usize = 64;
/// How long the client waits until it knows the server's group.
const GROUP_TIMEOUT: Duration = Duration::from_secs(10);
const GROUP_POLL: Duration = Duration::from_millis(10);

#[tokio::main]
async fn main() -> Fallible<()> {
    // The parent waits for each reply, so one command is queued at most.
    let (sender, mut commands) = mpsc::channel(1);
    // On a thread, so that the process ends with its parent even during the start or a command.
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let _ = sender.blocking_send(line);
        }
        std::process::exit(0);
    });
    let args: Vec<String> = std::env::args().skip(1).collect();
    match &args[..] {
        [role, port] if role == "server" => start_server(port.parse()?).await?,
        [role, port] if role == "client" => start_client(port.parse()?).await?,
        _ => return Err("expected `server PORT` or `client PORT`".into()),
    }
    println!();
    while let Some(command) = commands.recv().await {
        match execute(&command).await {
            Ok([p50_ns, p99_ns, rate]) => println!("{p50_ns} {p99_ns} {rate}"),
            Err(error) => println!("ractor: {error}"),
        }
    }
    Ok(())
}

async fn start_server(port: u16) -> Fallible<()> {
    let (echo, _) = Actor::spawn(None, Echo, ()).await?;
    pg::join(GROUP.to_owned(), vec![echo.get_cell()]);
    Actor::spawn(None, node("server", port)?, ()).await?;
    Ok(())
}

async fn start_client(server_port: u16) -> Fallible<()> {
    let (client, _) = Actor::spawn(None, node("client", 0)?, ()).await?;
    let connected = ractor_cluster::client_connect(&client, (Ipv4Addr::LOCALHOST, server_port)).await;
    connected.map_err(|error| format!("cannot connect to port {server_port}: {error}"))?;
    let begun = Instant::now();
    while pg::get_members(&GROUP.to_owned()).is_empty() {
        if begun.elapsed() > GROUP_TIMEOUT {
            return Err(format!("the server's group did not arrive within {GROUP_TIMEOUT:?}").into());
        }
        sleep(GROUP_POLL).await;
    }
    Ok(())
}

fn node(name: &str, port: u16) -> Fallible<NodeServer> {
    let cookie = std::env::var("RACTOR_COOKIE").map_err(|error| format!("RACTOR_COOKIE: {error}"))?;
    let node = NodeServer::new(port, cookie, name.to_owned(), Ipv4Addr::LOCALHOST.to_string(), None, None);
    // By default, a node listens on all interfaces.
    Ok(node.with_listen_addr(Ipv4Addr::LOCALHOST.into()))
}

async fn execute(command: &str) -> Fallible<[f64; 3]> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let ["ask", callers, asks, "pg"] = words[..] else { return Err("unknown command".into()) };
    let (callers, asks): (usize, usize) = (callers.parse()?, asks.parse()?);
    let begun = Instant::now();
    let tasks: Vec<_> = (0..callers).map(|_| tokio::spawn(latencies_ns(asks))).collect();
    let mut finished = Vec::with_capacity(callers);
    for task in tasks {
        finished.push(task.await??);
    }
    let rate = (callers * asks) as f64 / begun.elapsed().as_secs_f64();
    let mut latencies = finished.concat();
    latencies.sort_by(f64::total_cmp);
    let quantile = |q: f64| latencies.get((latencies.len() as f64 * q) as usize).copied().ok_or("no asks were made");
    Ok([quantile(0.5)?, quantile(0.99)?, rate])
}

async fn latencies_ns(asks: usize) -> Fallible<Vec<f64>> {
    let group = GROUP.to_owned();
    let (mut payload, mut latencies) = ("x".repeat(PAYLOAD_BYTES), Vec::with_capacity(asks));
    for _ in 0..asks {
        let begun = Instant::now();
        let echo = ActorRef::<Request>::from(pg::get_members(&group).pop().ok_or("the server has left the group")?);
        let result = echo.call(|reply| Request::Echo(payload, reply), None).await.map_err(|error| error.to_string())?;
        let CallResult::Success(reply) = result else { return Err("the call was dropped".into()) };
        payload = reply;
        latencies.push(begun.elapsed().as_nanos() as f64);
    }
    Ok(latencies)
}

#[derive(RactorClusterMessage)]
enum Request {
    #[rpc]
    Echo(String, RpcReplyPort<String>),
}

struct Echo;

impl Actor for Echo {
    type Msg = Request;
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Request>, _: ()) -> Fallible<()> {
        Ok(())
    }

    async fn handle(&self, _: ActorRef<Request>, request: Request, _: &mut ()) -> Fallible<()> {
        let Request::Echo(payload, reply) = request;
        // The caller may be gone.
        let _ = reply.send(payload);
        Ok(())
    }
}
