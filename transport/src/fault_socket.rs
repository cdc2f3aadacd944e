//! A socket wrapper that applies the faults of a [`FaultTable`] between QUIC and the real or simulated socket. With no
//! fault set, it passes packets through after one atomic load.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
    io::{self, IoSliceMut},
    net::SocketAddr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use parking_lot::Mutex;
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{EcnCodepoint, RecvMeta, Transmit},
};
use tokio::{
    runtime::Handle,
    sync::mpsc,
    time::{Instant, sleep_until},
};

use crate::{
    backlog::Backlog,
    fault::{FaultTable, Impairment},
    random::Random,
};

/// The maximum delay of a duplicate packet, unless the reordering delay is longer.
const DUPLICATE_AFTER_MAX: Duration = Duration::from_millis(10);

/// The maximum number of delayed packets, in both directions together. Further ones are dropped, as by a router with a
/// full queue.
const DELAYED_PACKETS_MAX: usize = 16_384;

#[derive(Debug)]
pub(crate) struct FaultSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    table: Arc<FaultTable>,
    random: Arc<Random>,
    delayed: mpsc::Sender<Delayed>,
    sequence: AtomicU64,
    arrived: Arc<Arrived>,
    pub(crate) backlog: Arc<Backlog>,
}

/// The result of applying faults to the segments of one buffer.
#[derive(Debug, Default)]
struct Outcomes {
    /// The bytes at the front of the buffer that pass through now.
    kept: usize,
    /// Segments that are delivered separately, after a delay.
    held: Vec<(Duration, Vec<u8>)>,
}

/// Delayed inbound packets that are now due.
#[derive(Debug, Default)]
struct Arrived {
    count: AtomicUsize,
    queue: Mutex<VecDeque<(RecvMeta, Vec<u8>)>>,
    waker: Mutex<Option<Waker>>,
}

#[derive(Debug)]
struct Delayed {
    due: Instant,
    /// Keeps packets with the same due time in order.
    sequence: u64,
    packet: Packet,
}

#[derive(Debug)]
enum Packet {
    In(RecvMeta, Vec<u8>),
    Out { destination: SocketAddr, ecn: Option<EcnCodepoint>, contents: Vec<u8>, segment_size: Option<usize> },
}

impl FaultSocket {
    pub(crate) fn new(
        inner: Arc<dyn AsyncUdpSocket>,
        table: Arc<FaultTable>,
        random: Arc<Random>,
        driver: &Handle,
    ) -> Self {
        let (delayed, line) = mpsc::channel(DELAYED_PACKETS_MAX);
        let arrived = Arc::new(Arrived::default());
        // The task ends when the socket, which owns the sender, is dropped.
        driver.spawn(delay_line(line, inner.clone(), arrived.clone()));
        Self { inner, table, random, delayed, sequence: AtomicU64::new(0), arrived, backlog: Arc::default() }
    }

    fn hold(&self, delay: Duration, packet: Packet) {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed);
        let due = Instant::now() + delay;
        // A full queue drops the packet. See `DELAYED_PACKETS_MAX`.
        let _ = self.delayed.try_send(Delayed { due, sequence, packet });
    }

    /// Applies the faults to one received buffer and returns how many bytes remain to be delivered now.
    fn filter(&self, buffer: &mut [u8], meta: &RecvMeta) -> usize {
        let impairment = self.table.impairment(meta.addr, false);
        if impairment.cut {
            return 0;
        }
        let Outcomes { kept, held } = self.outcomes(&mut buffer[..meta.len], meta.stride, &impairment);
        for (delay, segment) in held {
            let meta = RecvMeta { len: segment.len(), stride: segment.len(), ..*meta };
            self.hold(delay, Packet::In(meta, segment));
        }
        if kept > 0 && !impairment.delay.is_zero() {
            let held = RecvMeta { len: kept, ..*meta };
            self.hold(impairment.delay, Packet::In(held, buffer[..kept].to_vec()));
            return 0;
        }
        kept
    }

    /// Decides whether each segment is dropped, delayed, duplicated or passed through. Those that pass are moved to the
    /// front.
    fn outcomes(&self, contents: &mut [u8], stride: usize, impairment: &Impairment) -> Outcomes {
        let mut outcomes = Outcomes::default();
        if stride == 0 || (impairment.loss <= 0.0 && impairment.reorder <= 0.0 && impairment.duplicate <= 0.0) {
            outcomes.kept = contents.len();
            return outcomes;
        }
        let mut at = 0;
        while at < contents.len() {
            let end = (at + stride).min(contents.len());
            let segment = at..end;
            at = end;
            if self.random.happens(impairment.loss) {
                continue;
            }
            if self.random.happens(impairment.duplicate) {
                let after = DUPLICATE_AFTER_MAX.max(impairment.reorder_by).mul_f64(self.random.fraction());
                outcomes.held.push((impairment.delay + after, contents[segment.clone()].to_vec()));
            }
            if self.random.happens(impairment.reorder) {
                let by = impairment.reorder_by.mul_f64(self.random.fraction());
                outcomes.held.push((impairment.delay + by, contents[segment].to_vec()));
                continue;
            }
            let bytes = segment.len();
            contents.copy_within(segment, outcomes.kept);
            outcomes.kept += bytes;
        }
        outcomes
    }

    /// Delivers delayed packets, at most one per buffer.
    fn take_arrived(&self, buffers: &mut [IoSliceMut<'_>], metas: &mut [RecvMeta]) -> usize {
        let mut queue = self.arrived.queue.lock();
        let mut taken = 0;
        for (buffer, meta) in buffers.iter_mut().zip(metas.iter_mut()) {
            let Some((arrived, contents)) = queue.pop_front() else {
                break;
            };
            // The buffers are as large as those that the packet was first received into, so it always fits.
            let len = contents.len().min(buffer.len());
            buffer[..len].copy_from_slice(&contents[..len]);
            *meta = RecvMeta { len, ..arrived };
            taken += 1;
        }
        self.arrived.count.store(queue.len(), Ordering::Release);
        taken
    }
}

impl AsyncUdpSocket for FaultSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        self.inner.clone().create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !self.table.is_active() {
            return self.inner.try_send(transmit);
        }
        let impairment = self.table.impairment(transmit.destination, true);
        if impairment.cut {
            return Ok(());
        }
        if impairment == Impairment::default() {
            return self.inner.try_send(transmit);
        }
        let mut contents = transmit.contents.to_vec();
        let stride = transmit.segment_size.unwrap_or(contents.len());
        let Outcomes { kept, held } = self.outcomes(&mut contents, stride, &impairment);
        for (delay, contents) in held {
            let (destination, ecn) = (transmit.destination, transmit.ecn);
            self.hold(delay, Packet::Out { destination, ecn, contents, segment_size: None });
        }
        contents.truncate(kept);
        if contents.is_empty() {
            return Ok(());
        }
        let segment_size = transmit.segment_size.filter(|size| kept > *size);
        if !impairment.delay.is_zero() {
            self.hold(
                impairment.delay,
                Packet::Out { destination: transmit.destination, ecn: transmit.ecn, contents, segment_size },
            );
            return Ok(());
        }
        self.inner.try_send(&Transmit {
            destination: transmit.destination,
            ecn: transmit.ecn,
            contents: &contents,
            segment_size,
            src_ip: transmit.src_ip,
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.arrived.count.load(Ordering::Acquire) > 0 {
                let taken = self.take_arrived(bufs, meta);
                if taken > 0 {
                    return Poll::Ready(Ok(taken));
                }
            }
            // Always register, because the first delayed packet may arrive after this poll. Registering the same waker
            // again is free.
            {
                let mut waker = self.arrived.waker.lock();
                if !waker.as_ref().is_some_and(|w| w.will_wake(cx.waker())) {
                    *waker = Some(cx.waker().clone());
                }
            }
            if self.arrived.count.load(Ordering::Acquire) > 0 {
                continue;
            }
            let read = self.inner.poll_recv(cx, bufs, meta);
            self.backlog.note_read(matches!(read, Poll::Ready(Ok(received)) if received == bufs.len()));
            let received = ready!(read)?;
            if !self.table.is_active() {
                return Poll::Ready(Ok(received));
            }
            let mut kept = 0;
            for i in 0..received {
                let len = self.filter(&mut bufs[i], &meta[i]);
                if len == 0 {
                    continue;
                }
                let moved = RecvMeta { len, ..meta[i] };
                if kept < i {
                    let (front, back) = bufs.split_at_mut(i);
                    front[kept][..len].copy_from_slice(&back[0][..len]);
                }
                meta[kept] = moved;
                kept += 1;
            }
            if kept > 0 {
                return Poll::Ready(Ok(kept));
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}

/// Holds packets until they are due, ordered by due time and then by arrival.
async fn delay_line(mut line: mpsc::Receiver<Delayed>, socket: Arc<dyn AsyncUdpSocket>, arrived: Arc<Arrived>) {
    let mut held: BinaryHeap<Reverse<Delayed>> = BinaryHeap::new();
    loop {
        let next_due = held.peek().map(|Reverse(first)| first.due);
        tokio::select! {
            // Due packets go first. They are drained, so new packets are not starved.
            biased;
            () = async { sleep_until(next_due.unwrap_or_else(Instant::now)).await }, if next_due.is_some() => {
                let now = Instant::now();
                while held.peek().is_some_and(|Reverse(first)| first.due <= now) {
                    if let Some(Reverse(due)) = held.pop() {
                        release(due.packet, &*socket, &arrived);
                    }
                }
            }
            delayed = line.recv(), if held.len() < DELAYED_PACKETS_MAX => match delayed {
                Some(delayed) => held.push(Reverse(delayed)),
                None => return,
            },
        }
    }
}

fn release(packet: Packet, socket: &dyn AsyncUdpSocket, arrived: &Arrived) {
    match packet {
        Packet::In(meta, contents) => {
            {
                let mut queue = arrived.queue.lock();
                if queue.len() >= DELAYED_PACKETS_MAX {
                    return;
                }
                queue.push_back((meta, contents));
                arrived.count.store(queue.len(), Ordering::Release);
            }
            let waker = arrived.waker.lock().clone();
            if let Some(waker) = waker {
                waker.wake();
            }
        }
        Packet::Out { destination, ecn, contents, segment_size } => {
            // A full socket buffer drops the packet, and QUIC retransmits it.
            let _ = socket.try_send(&Transmit { destination, ecn, contents: &contents, segment_size, src_ip: None });
        }
    }
}

impl PartialEq for Delayed {
    fn eq(&self, other: &Self) -> bool {
        (self.due, self.sequence) == (other.due, other.sequence)
    }
}

impl Eq for Delayed {}

impl PartialOrd for Delayed {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Delayed {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.due, self.sequence).cmp(&(other.due, other.sequence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::ClosedSocket;

    fn socket(seed: u64) -> FaultSocket {
        let inner = Arc::new(ClosedSocket(SocketAddr::from(([127, 0, 0, 1], 1))));
        FaultSocket::new(inner, Arc::default(), Arc::new(Random::new(Some(seed))), &Handle::current())
    }

    /// Returns ten segments of 100 bytes and a shorter one, each filled with a different byte.
    fn segments() -> Vec<u8> {
        (0..10u8).flat_map(|i| [i; 100]).chain([99; 40]).collect()
    }

    fn check_whole(segment: &[u8]) {
        assert!(segment.iter().all(|byte| *byte == segment[0]));
        assert_eq!(segment.len(), if segment[0] == 99 { 40 } else { 100 });
    }

    #[tokio::test]
    async fn losing_segments_keeps_whole_segments_in_order() {
        let socket = socket(1);
        let lossy = |loss| Impairment { loss, ..Impairment::default() };
        for _ in 0..200 {
            let mut contents = segments();
            let outcomes = socket.outcomes(&mut contents, 100, &lossy(0.5));
            let left: Vec<&[u8]> = contents[..outcomes.kept].chunks(100).collect();
            assert!(left.windows(2).all(|w| w[0][0] < w[1][0]));
            left.into_iter().for_each(check_whole);
            assert!(outcomes.held.is_empty());
        }
        assert_eq!(socket.outcomes(&mut segments(), 100, &lossy(0.0)).kept, 1_040);
        assert_eq!(socket.outcomes(&mut segments(), 100, &lossy(1.0)).kept, 0);
    }

    #[tokio::test]
    async fn reordering_and_duplication_lose_nothing_and_bound_delay() {
        let socket = socket(2);
        let by = Duration::from_millis(30);
        let delay = Duration::from_millis(5);
        let impairment = Impairment { delay, reorder: 0.3, reorder_by: by, duplicate: 0.3, ..Impairment::default() };
        let mut doubled = 0;
        for _ in 0..200 {
            let mut contents = segments();
            let outcomes = socket.outcomes(&mut contents, 100, &impairment);
            let mut seen = [0; 100];
            for segment in contents[..outcomes.kept].chunks(100).chain(outcomes.held.iter().map(|(_, held)| &held[..]))
            {
                check_whole(segment);
                seen[usize::from(segment[0])] += 1;
            }
            assert!((0..10).chain([99]).all(|i: usize| (1..=2).contains(&seen[i])), "{seen:?}");
            doubled += seen.iter().filter(|times| **times == 2).count();
            assert!(outcomes.held.iter().all(|(held, _)| (delay..=delay + by).contains(held)));
        }
        assert!(doubled > 0);
    }

    #[tokio::test]
    async fn a_seed_decides_which_packets_are_hit() {
        let hit = |seed| {
            let socket = socket(seed);
            let impairment =
                Impairment { loss: 0.3, reorder: 0.3, reorder_by: Duration::from_secs(1), ..Impairment::default() };
            let outcomes: Vec<_> = (0..50).map(|_| socket.outcomes(&mut segments(), 100, &impairment)).collect();
            format!("{outcomes:?}")
        };
        assert_eq!(hit(3), hit(3));
        assert_ne!(hit(3), hit(4));
    }
}
