//! The demo's visitor: sends GET requests to the nodes' Ingress in turn, on a schedule that ignores slow responses.
//!
//! It recovers only from the loss of the node at which a request entered, as a load balancer does. If a connection is
//! refused, it tries the next node. If the connection closes before the response, or the cluster reports that node as
//! silent, it repeats the request once. It never repeats after a response or a timeout.
//!
//! Time in which the demo was suspended (SIGSTOP, Ctrl-Z) counts against no request. Time without a CPU does.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use phalanx_cli_ui::failover::APP;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::tally::Tally;
use crate::cadence;
pub(super) use crate::cadence::TIMEOUT;

/// The time between two requests.
pub(super) const PERIOD: Duration = Duration::from_millis(10);
/// The number of failures that are reported one by one. The others are only counted.
const REPORTED_MAX: u64 = 20;
/// After a suspension, timers may fire this long before the signal that explains their delay arrives.
const SIGNAL_DELAY_MAX: Duration = Duration::from_millis(500);

/// Why a request has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("no node serves the Ingress")]
    NoEntrance,
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, io::Error),
    #[error("the connection to {0} failed: {1}")]
    Broken(SocketAddr, hyper::Error),
    #[error("the node at {0} fell silent")]
    Silent(SocketAddr),
    #[error("{0} returned {1} with the text {2:?}")]
    Wrong(SocketAddr, StatusCode, String),
    #[error("no response within {} s", TIMEOUT.as_secs())]
    TimedOut,
}

#[derive(Default)]
pub(super) struct Visitor {
    /// By the name of the node.
    entrances: Mutex<BTreeMap<String, Arc<Entrance>>>,
    silent: watch::Sender<BTreeSet<String>>,
    tally: Mutex<Tally>,
    /// When the last suspension ended.
    resumed: watch::Sender<Option<Instant>>,
}

/// One node's Ingress.
struct Entrance {
    node: String,
    address: SocketAddr,
    /// The connections that are kept alive.
    idle: Mutex<Vec<SendRequest<Empty<Bytes>>>>,
}

impl Visitor {
    pub fn tally(&self) -> Tally {
        *self.tally.lock()
    }

    /// Records the address of a node's Ingress, which changes when the node restarts.
    pub fn set_address(&self, node: &str, address: SocketAddr) {
        let mut entrances = self.entrances.lock();
        if entrances.get(node).is_none_or(|known| known.address != address) {
            entrances
                .insert(node.to_owned(), Arc::new(Entrance { node: node.to_owned(), address, idle: Mutex::default() }));
        }
    }

    /// Records which nodes the cluster reports as silent.
    pub fn set_silent(&self, nodes: BTreeSet<String>) {
        self.silent.send_replace(nodes);
    }

    /// Records that the demo continues after a suspension.
    pub fn resume(&self) {
        self.resumed.send_replace(Some(Instant::now()));
    }

    pub fn was_suspended(&self) -> bool {
        self.resumed.borrow().is_some()
    }

    /// Checks that a node serves the application. This request is not counted.
    pub async fn check(&self, node: &str) -> Result<(), Failure> {
        let entrance = self.entrances.lock().get(node).cloned();
        self.get(entrance.as_slice(), Instant::now()).await
    }

    /// Sends requests until `stop` is canceled, and then waits for the outcome of each.
    pub async fn run(self: &Arc<Self>, stop: &CancellationToken, report: impl Fn(Failure)) {
        let report = move |failure: Option<Failure>| failure.into_iter().for_each(&report);
        cadence::run(PERIOD, stop, |turn, due| self.clone().visit(turn, due), report).await;
    }

    /// Sends and counts one request. Returns its failure, if that is to be reported.
    async fn visit(self: Arc<Self>, turn: usize, due: Instant) -> Option<Failure> {
        if self.is_suspended_since(due).await {
            return None;
        }

        let mut entrances: Vec<_> = self.entrances.lock().values().cloned().collect();
        let first = turn.checked_rem(entrances.len()).unwrap_or_default();
        entrances.rotate_left(first);

        self.tally.lock().sent += 1;
        let outcome = self.get(&entrances, due).await;
        let took = due.elapsed();
        if matches!(outcome, Ok(()) | Err(Failure::TimedOut)) && self.is_suspended_since(due).await {
            return None;
        }

        let mut tally = self.tally.lock();
        tally.slowest = tally.slowest.max(took);
        tally.failed += u64::from(outcome.is_err());
        outcome.err().filter(|_| tally.failed <= REPORTED_MAX)
    }

    /// Waits for a late signal only if the request is lost anyway.
    async fn is_suspended_since(&self, due: Instant) -> bool {
        if due.elapsed() >= TIMEOUT {
            let _ = timeout(SIGNAL_DELAY_MAX, self.resumed.subscribe().wait_for(|at| *at > Some(due))).await;
        }
        *self.resumed.borrow() > Some(due)
    }

    async fn get(&self, entrances: &[Arc<Entrance>], due: Instant) -> Result<(), Failure> {
        timeout_at(due + TIMEOUT, self.try_in_order(entrances)).await.unwrap_or(Err(Failure::TimedOut))
    }

    async fn try_in_order(&self, entrances: &[Arc<Entrance>]) -> Result<(), Failure> {
        let mut failure = Failure::NoEntrance;
        let mut is_repetition = false;
        let mut silent = self.silent.subscribe();

        for entrance in entrances {
            if silent.borrow().contains(&entrance.node) {
                continue;
            }

            let address = entrance.address;
            let mut connection = match entrance.connect().await {
                Ok(connection) => connection,
                Err(refused) => {
                    failure = refused;
                    continue;
                }
            };

            self.tally.lock().repeated += u64::from(is_repetition);
            let sent = tokio::select! {
                sent = connection.send_request(request(address)) => sent.map_err(|error| Failure::Broken(address, error)),
                _ = silent.wait_for(|nodes| nodes.contains(&entrance.node)), if !is_repetition => Err(Failure::Silent(address)),
            };
            match sent {
                Ok(response) => {
                    verify(address, response).await?;
                    entrance.idle.lock().push(connection);
                    return Ok(());
                }
                Err(Failure::Broken(_, error)) if is_repetition || error.is_parse() => {
                    return Err(Failure::Broken(address, error));
                }
                Err(lost) => failure = lost,
            }
            is_repetition = true;
        }
        Err(failure)
    }
}

impl Entrance {
    /// Returns an idle connection that is still open, or else a new one.
    async fn connect(&self) -> Result<SendRequest<Empty<Bytes>>, Failure> {
        while let Some(mut connection) = self.take_idle() {
            if connection.ready().await.is_ok() {
                return Ok(connection);
            }
        }

        let address = self.address;
        let stream = TcpStream::connect(address).await.map_err(|error| Failure::Connect(address, error))?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (connection, driver) = handshake.map_err(|error| Failure::Broken(address, error))?;
        // It ends when `connection` is dropped, and its errors reach the request.
        tokio::spawn(driver);
        Ok(connection)
    }

    fn take_idle(&self) -> Option<SendRequest<Empty<Bytes>>> {
        self.idle.lock().pop()
    }
}

fn request(address: SocketAddr) -> Request<Empty<Bytes>> {
    let request = Request::get("/").header(header::HOST, address.to_string());
    request.body(Empty::new()).expect("invariant: an address is a valid header value")
}

/// Accepts only the complete greeting of one of the demo's pods.
async fn verify(address: SocketAddr, response: Response<Incoming>) -> Result<(), Failure> {
    let status = response.status();
    let body = response.into_body().collect().await.map_err(|error| Failure::Broken(address, error))?.to_bytes();
    let text = String::from_utf8_lossy(&body);

    if status == StatusCode::OK && text.starts_with(&format!("Hello from pod {APP}-")) {
        return Ok(());
    }
    Err(Failure::Wrong(address, status, text.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{TcpListener, TcpSocket};
    use tokio::task::JoinSet;

    use super::*;

    /// How a mock node treats each connection.
    #[derive(Clone, Copy, Debug)]
    enum Mock {
        Refuses,
        Closes,
        Hangs,
        Sends(&'static str),
    }

    const GREETS: Mock = Mock::Sends("HTTP/1.1 200 OK\r\ncontent-length: 29\r\n\r\nHello from pod phalanx-demo-a");

    /// Returns a visitor of these nodes, and the tasks that hold their ports.
    fn visitor_of(nodes: &[Mock]) -> (Arc<Visitor>, JoinSet<()>) {
        let visitor = Arc::new(Visitor::default());
        let mut tasks = JoinSet::new();
        for (at, mock) in nodes.iter().copied().enumerate() {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            visitor.set_address(&format!("n{at}"), socket.local_addr().unwrap());

            match mock {
                Mock::Refuses => tasks.spawn(hold(socket)),
                Mock::Hangs => tasks.spawn(hold(socket.listen(1_024).unwrap())),
                Mock::Closes => tasks.spawn(respond(socket.listen(8).unwrap(), "")),
                Mock::Sends(response) => tasks.spawn(respond(socket.listen(8).unwrap(), response)),
            };
        }
        (visitor, tasks)
    }

    async fn hold<T>(_socket: T) {
        std::future::pending().await
    }

    async fn respond(listener: TcpListener, response: &str) {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut stream).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn only_a_refusal_or_one_closed_connection_leads_to_the_next_node() {
        let unavailable = Mock::Sends("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n");
        let other_server = Mock::Sends("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi");
        let truncated = Mock::Sends("HTTP/1.1 200 OK\r\ncontent-length: 99\r\n\r\nHello from pod phalanx-demo-a");
        let cases: [(&[Mock], u64, u64); 8] = [
            (&[Mock::Refuses, Mock::Refuses, GREETS], 0, 0),
            (&[Mock::Closes, Mock::Refuses, GREETS], 0, 1),
            (&[Mock::Closes, Mock::Closes, GREETS], 1, 1),
            (&[Mock::Refuses], 1, 0),
            (&[unavailable, GREETS], 1, 0),
            (&[other_server, GREETS], 1, 0),
            (&[truncated, GREETS], 1, 0),
            (&[], 1, 0),
        ];

        for (nodes, failed, repeated) in cases {
            let (visitor, _tasks) = visitor_of(nodes);
            let failure = visitor.clone().visit(0, Instant::now()).await;

            let tally = visitor.tally();
            assert_eq!((tally.sent, tally.failed, tally.repeated), (1, failed, repeated), "{nodes:?}: {failure:?}");
        }
    }

    #[tokio::test]
    async fn a_request_is_repeated_when_its_node_is_reported_silent_and_later_ones_avoid_that_node() {
        let (visitor, _tasks) = visitor_of(&[Mock::Hangs, GREETS]);
        let mut first = std::pin::pin!(visitor.clone().visit(0, Instant::now()));
        assert!(futures::poll!(&mut first).is_pending());

        visitor.set_silent(["n0".to_owned()].into());
        first.await;
        visitor.clone().visit(0, Instant::now()).await;

        let tally = visitor.tally();
        assert_eq!((tally.sent, tally.failed, tally.repeated), (2, 0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn an_overdue_request_fails_unless_the_demo_was_suspended() {
        for (is_suspended, counted) in [(false, 1), (true, 0)] {
            let (visitor, _tasks) = visitor_of(&[Mock::Hangs]);
            let due = Instant::now();
            tokio::time::advance(TIMEOUT * 2).await;

            let mut visit = std::pin::pin!(visitor.clone().visit(0, due));
            assert!(futures::poll!(&mut visit).is_pending());
            if is_suspended {
                visitor.resume();
            }
            visit.await;

            assert_eq!((visitor.tally().sent, visitor.tally().failed), (counted, counted));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_schedule_does_not_wait_for_responses_and_every_request_gets_an_outcome() {
        let (visitor, _tasks) = visitor_of(&[Mock::Hangs]);
        let stop = CancellationToken::new();
        let reported = Mutex::new(0);

        let stopper = async {
            tokio::time::sleep(PERIOD * 30 + PERIOD / 2).await;
            stop.cancel();
        };
        tokio::join!(visitor.run(&stop, |_| *reported.lock() += 1), stopper);

        let tally = visitor.tally();
        assert!(tally.sent > 30 && tally.failed == tally.sent && tally.slowest >= TIMEOUT, "{tally}");
        assert_eq!(*reported.lock(), REPORTED_MAX);
    }
}
