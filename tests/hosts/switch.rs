//! A software switch between machines that delays frames, drops them, or passes them in one direction only.
//!
//! Many kernels lack netem. Each machine therefore has a TAP interface whose frames `socat` sends as datagrams, and a
//! test thread forwards them. The switch buffers at most [`FRAMES_MAX`] frames and drops the rest, like a real switch.
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use phalanx_test_support::Poller;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::world::Machine;

/// More than one second of a busy cluster's traffic.
const FRAMES_MAX: usize = 20_000;
const FRAME_BYTES_MAX: usize = 2048;
/// How often a thread checks whether the test has ended.
const LOOK: Duration = Duration::from_millis(100);

/// The network conditions applied to each frame.
#[derive(Clone, Default)]
pub struct Weather {
    /// The one-way delay.
    pub delay: Duration,
    /// A machine index, and the extra round-trip time of its frames, with 25% jitter.
    pub distant: Option<(usize, Duration)>,
    /// The percentage of frames dropped.
    pub lost: u32,
    /// Indexes of machines whose outgoing frames are dropped.
    pub mute: Vec<usize>,
    /// Indexes of machines whose incoming frames are dropped.
    pub deaf: Vec<usize>,
}

/// A delayed frame: due time, sequence number to break ties, destination machine and bytes.
type Late = Reverse<(Instant, u64, usize, Vec<u8>)>;

pub struct Switch {
    dir: PathBuf,
    weather: Arc<Mutex<Weather>>,
    threads: Vec<JoinHandle<()>>,
    cables: Vec<Child>,
}

impl Switch {
    /// A switch with a socket in `dir` for each machine.
    pub fn new(dir: &Path, machines: usize, weather: Weather, seed: u64) -> Self {
        let weather = Arc::new(Mutex::new(weather));
        let ports = (0..machines).map(|port| {
            let socket = UnixDatagram::bind(dir.join(format!("port{port}"))).expect("a socket");
            socket.set_read_timeout(Some(LOOK)).and_then(|()| socket.set_write_timeout(Some(LOOK))).expect("set");
            Arc::new(socket)
        });
        let ports: Vec<Arc<UnixDatagram>> = ports.collect();
        let (late, due) = sync_channel(FRAMES_MAX);
        let homes = Arc::new(Mutex::new(HashMap::new()));
        let mut threads: Vec<_> = (0..machines)
            .map(|port| {
                let from = Port { port, machines, homes: homes.clone(), late: late.clone() };
                let (socket, weather) = (ports[port].clone(), Arc::downgrade(&weather));
                let mut chance = StdRng::seed_from_u64(seed ^ port as u64);
                std::thread::spawn(move || {
                    let mut frame = [0; FRAME_BYTES_MAX];
                    loop {
                        let got = socket.recv(&mut frame);
                        // The conditions are dropped together with the switch.
                        let Some(weather) = weather.upgrade() else { return };
                        if let Ok(bytes) = got {
                            let weather = weather.lock().expect("nobody panicked").clone();
                            from.pass(&frame[..bytes], &weather, &mut chance);
                        }
                    }
                })
            })
            .collect();
        let cables: Vec<PathBuf> = (0..machines).map(|port| dir.join(format!("cable{port}"))).collect();
        threads.push(std::thread::spawn(move || deliver(&due, &ports, &cables)));
        Self { dir: dir.to_owned(), weather, threads, cables: Vec::new() }
    }

    /// Connects a machine through a new interface `eth0`.
    pub fn plug(&mut self, machine: &Machine, port: usize) {
        let (ours, theirs) = (self.dir.join(format!("port{port}")), self.dir.join(format!("cable{port}")));
        let mut socat = machine.command("socat");
        socat.arg("TUN,tun-type=tap,tun-name=eth0,iff-no-pi,iff-up");
        socat.arg(format!("UNIX-SENDTO:{},bind={}", ours.display(), theirs.display()));
        self.cables.push(socat.stdout(Stdio::null()).spawn().expect("socat starts"));
        let has_interface = || machine.sh("ip link show eth0").status.success();
        Poller::new(super::world::TIMEOUT, 5).until_blocking("socat creates the interface", has_interface);
    }

    pub fn change(&self, weather: Weather) {
        *self.weather.lock().expect("nobody panicked") = weather;
    }
}

impl Drop for Switch {
    /// Must be dropped after the machines, whose end makes `socat` exit.
    fn drop(&mut self) {
        self.weather = Arc::default();
        for cable in &mut self.cables {
            let _ = cable.wait();
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Receives the frames of one machine.
struct Port {
    port: usize,
    machines: usize,
    /// The port on which each MAC address was last seen.
    homes: Arc<Mutex<HashMap<[u8; 6], usize>>>,
    late: SyncSender<(Instant, usize, Vec<u8>)>,
}

impl Port {
    fn pass(&self, frame: &[u8], weather: &Weather, chance: &mut StdRng) {
        let Some((to, rest)) = frame.split_first_chunk::<6>() else { return };
        let Some(from) = rest.first_chunk::<6>() else { return };
        let home = {
            let mut homes = self.homes.lock().expect("nobody panicked");
            homes.insert(*from, self.port);
            homes.get(to).copied()
        };
        if weather.mute.contains(&self.port) {
            return;
        }
        let due = Instant::now() + weather.delay;
        let receivers = (0..self.machines).filter(|port| *port != self.port && home.is_none_or(|home| home == *port));
        for to in receivers.filter(|port| !weather.deaf.contains(port)) {
            if chance.random_range(0..100) >= weather.lost {
                let distant = weather.distant.filter(|(machine, _)| [self.port, to].contains(machine));
                let one_way = distant.map(|(_, round_trip)| round_trip.mul_f64(chance.random_range(0.375..0.625)));
                let _ = self.late.try_send((due + one_way.unwrap_or_default(), to, frame.to_owned()));
            }
        }
    }
}

/// Delivers each frame when it is due, until all senders are gone.
fn deliver(frames: &Receiver<(Instant, usize, Vec<u8>)>, ports: &[Arc<UnixDatagram>], cables: &[PathBuf]) {
    let mut waiting: BinaryHeap<Late> = BinaryHeap::new();
    for number in 0.. {
        let next = waiting.peek().map_or(LOOK, |Reverse((due, ..))| due.saturating_duration_since(Instant::now()));
        match frames.recv_timeout(next) {
            Ok((due, to, frame)) if waiting.len() < FRAMES_MAX => waiting.push(Reverse((due, number, to, frame))),
            Ok(_) | Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
        while waiting.peek().is_some_and(|Reverse((due, ..))| *due <= Instant::now()) {
            let Some(Reverse((_, _, to, frame))) = waiting.pop() else { break };
            // Sending fails if the machine is off.
            let _ = ports[to].send_to(&frame, &cables[to]);
        }
    }
}
