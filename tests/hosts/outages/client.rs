//! A client of the database of the outage tests, which is an echo server behind a Service.
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::hosts::world::{Machine, World};

/// Long enough for TCP to retransmit after the longest partition of these tests.
const TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_millis(100);

/// Sends requests from one machine over one long-lived connection, as a connection pool does.
pub struct Client {
    stop: Sender<()>,
    rounds: Arc<AtomicUsize>,
    thread: JoinHandle<Vec<String>>,
}

impl Client {
    /// Returns once the connection is open. With `also_connects`, the client also opens a new connection for every other request.
    pub fn start(machine: &Machine, address: SocketAddr, also_connects: bool) -> Self {
        let ((stop, stopped), (connected, is_connected)) = (channel(), channel());
        let rounds = Arc::new(AtomicUsize::new(0));
        let (enter, name, done) = (machine.network(), machine.name.clone(), rounds.clone());
        let thread = std::thread::spawn(move || {
            enter();
            let (began, mut failures) = (Instant::now(), Vec::new());
            let mut check = |what: &str, result: io::Result<TcpStream>| {
                let report = |error| format!("{what} from {name} failed after {:.2?}: {error}", began.elapsed());
                result.map_err(|error| failures.push(report(error))).ok()
            };
            let mut session = check("the first connection", connect(address).and_then(request));
            let _ = connected.send(());
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                session = session.and_then(|session| check("the open connection", request(session)));
                if also_connects {
                    check("a new connection", connect(address).and_then(request));
                }
                done.fetch_add(1, Ordering::SeqCst);
            }
            failures
        });
        is_connected.recv().expect("the client runs");
        Self { stop, rounds, thread }
    }

    /// Stops all clients after one more full round of requests, and returns their failures.
    pub fn finish_all(clients: Vec<Self>, world: &World) -> Vec<String> {
        let rounds = |client: &Self| client.rounds.load(Ordering::SeqCst);
        let before: Vec<usize> = clients.iter().map(rounds).collect();
        let finish = |(client, before): (Self, usize)| {
            world.wait_for("the database client's next request", |_| rounds(&client) > before + 1);
            drop(client.stop);
            client.thread.join().expect("the client does not panic")
        };
        clients.into_iter().zip(before).flat_map(finish).collect()
    }
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn request(mut stream: TcpStream) -> io::Result<TcpStream> {
    stream.write_all(b"?")?;
    stream.read_exact(&mut [0])?;
    Ok(stream)
}
