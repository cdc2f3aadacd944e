//! Machines and their network, in virtual time.
//!
//! Each server has its own paused runtime, whose clock jumps ahead by the CPU time of each packet that it reads. It
//! does nothing else until the other clocks have caught up. So a server that is too slow behaves like a real one: its
//! socket fills and drops packets, and its timers and answers are late. Agents share a runtime, and their work is free.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use phalanx_transport::udp::{RecvMeta, Transmit};
use phalanx_transport::{AsyncUdpSocket, Network, UdpPoller};
use phalanx_transport_sim::{AlwaysWritable, PORT};
use tokio::runtime::{Builder, EnterGuard, Runtime};
use tokio::time::{Instant, advance, sleep_until};

use crate::endpoint::millis;
use crate::lease::Millis;

const LATENCY_MS: Millis = 1;
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

/// A thread with its own virtual clock.
pub(super) struct Cpu {
    runtime: Runtime,
    epoch: Instant,
}

impl Cpu {
    pub fn new() -> Self {
        // With a longer interval, it would run many tasks after its time is up.
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).event_interval(1).build().unwrap();
        let epoch = runtime.block_on(async { Instant::now() });
        Self { runtime, epoch }
    }

    /// Makes this the current runtime and clock.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.runtime.enter()
    }

    pub fn run_until(&self, ms: Millis) {
        let until = self.epoch + Duration::from_millis(ms);
        self.runtime.block_on(async {
            if Instant::now() < until {
                sleep_until(until).await;
            }
        });
    }
}

/// Keeps the current [`Cpu`] busy.
pub(super) fn work(time: Duration) {
    // The first poll moves the clock.
    let _ = advance(time).now_or_never();
}

/// All hosts, by number, and the packets between them.
#[derive(Debug, Default)]
pub(super) struct Wires {
    pub hosts: Vec<Host>,
    /// Two hosts that cannot reach each other.
    pub cut: Option<[usize; 2]>,
    /// The share of all packets that is lost.
    pub loss_percent: u64,
    /// How long a congested network holds each packet: at least half of this.
    pub queue_ms: Millis,
    /// By the time of their arrival.
    in_flight: BTreeMap<Millis, Vec<Packet>>,
    random: u64,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    /// The CPU time of reading and handling one packet.
    pub packet_cost: Duration,
    /// The capacity of the socket's buffer, in packets.
    pub buffer_packets: usize,
    pub arrived: usize,
    /// How many of the packets that arrived found the buffer full.
    pub dropped: usize,
    unread: VecDeque<Packet>,
    reader: Option<Waker>,
}

#[derive(Debug)]
struct Packet {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
}

impl Wires {
    /// Moves the packets that have arrived by `now` into their sockets.
    pub fn deliver(&mut self, now: Millis) {
        while let Some(due) = self.in_flight.first_entry().filter(|first| *first.key() <= now) {
            for packet in due.remove() {
                self.hosts[packet.to].receive(packet);
            }
        }
    }

    fn send(&mut self, packet: Packet, now: Millis) {
        let is_cut = self.cut.is_some_and(|ends| ends.contains(&packet.from) && ends.contains(&packet.to));
        if is_cut || self.random_below(100) < self.loss_percent {
            return;
        }

        let arrival = now + LATENCY_MS + self.queue_ms - self.random_below(self.queue_ms / 2 + 1);
        self.in_flight.entry(arrival).or_default().push(packet);
    }

    /// A linear congruential generator, so that all runs draw the same numbers.
    fn random_below(&mut self, end: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) % end
    }
}

impl Host {
    fn receive(&mut self, packet: Packet) {
        self.arrived += 1;
        if self.unread.len() >= self.buffer_packets {
            self.dropped += 1;
            return;
        }

        self.unread.push_back(packet);
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

pub(super) fn address(host: usize) -> SocketAddr {
    (Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + host as u32), PORT).into()
}

fn host_at(address: SocketAddr) -> usize {
    let SocketAddr::V4(address) = address else { panic!("no host has the address {address}") };
    (address.ip().to_bits() - FIRST_ADDRESS.to_bits()) as usize
}

/// The only socket of a host.
#[derive(Clone, Debug)]
pub(super) struct Socket {
    host: usize,
    wires: Arc<Mutex<Wires>>,
    epoch: Instant,
}

impl Socket {
    /// Adds a host that runs on `cpu`.
    pub fn new(wires: &Arc<Mutex<Wires>>, cpu: &Cpu, packet_cost: Duration, buffer_packets: usize) -> Self {
        let hosts = &mut wires.lock().hosts;
        hosts.push(Host { packet_cost, buffer_packets, ..Host::default() });
        Self { host: hosts.len() - 1, wires: wires.clone(), epoch: cpu.epoch }
    }
}

impl Network for Socket {
    fn bind(&self, _: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(self.clone()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packet = Packet { from: self.host, to: host_at(transmit.destination), bytes: transmit.contents.to_vec() };
        self.wires.lock().send(packet, millis(self.epoch.elapsed()));
        Ok(())
    }

    /// Fills as many buffers as it can, like `recvmmsg`.
    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let host = &mut self.wires.lock().hosts[self.host];
        let count = host.unread.len().min(bufs.len());
        if count == 0 {
            host.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }

        for (at, Packet { from, bytes, .. }) in host.unread.drain(..count).enumerate() {
            let len = bytes.len();
            bufs[at][..len].copy_from_slice(&bytes);
            meta[at] = RecvMeta { addr: address(from), len, stride: len, ecn: None, dst_ip: None };
        }
        if !host.packet_cost.is_zero() {
            work(host.packet_cost * count as u32);
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(address(self.host))
    }
}
