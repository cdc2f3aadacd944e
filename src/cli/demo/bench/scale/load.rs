//! Decides how the servers share the machine with the agents, and overloads it.
//!
//! Linux may first divide the CPU between sessions (autogrouping), and each server has a session of its own. The
//! priority of a thread, or the number of busy threads in this process, then makes no difference to a server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// A thread that competes with these gets about a ninth of a core.
const THREADS_PER_CORE: usize = 8;
/// Gives a session the same share beside this process.
const STARVED_NICE: i32 = 10;
/// Linux accepts a session's new priority only every 100 ms, except from root.
const CHANGE_PAUSE: Duration = Duration::from_millis(110);
const CHANGE_TRIES_MAX: usize = 3;

/// Gives a server the priority of the agents. It has raised its own, as real agents would too.
pub fn level(server: i32) {
    if let Some(pid) = rustix::process::Pid::from_raw(server) {
        phalanx_sys::priority::level(pid);
    }
    set_session_nice(server, 0);
}

/// Busy threads that starve the servers and the agents, until a deadline or until this is dropped.
pub struct Load {
    servers: Vec<i32>,
    is_dropped: Arc<AtomicBool>,
}

impl Load {
    pub fn start(servers: Vec<i32>, until: Instant) -> io::Result<Self> {
        let load = Self { servers, is_dropped: Arc::default() };
        for server in &load.servers {
            set_session_nice(*server, STARVED_NICE);
        }

        for _ in 0..THREADS_PER_CORE * cores() {
            let is_dropped = load.is_dropped.clone();
            thread::Builder::new().name("load".into()).spawn(move || {
                // Without a spin-loop hint, at which a hypervisor would take the core away.
                while Instant::now() < until && !is_dropped.load(Relaxed) {}
            })?;
        }
        Ok(load)
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.is_dropped.store(true, Relaxed);
        for server in &self.servers {
            set_session_nice(*server, 0);
        }
    }
}

pub fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
}

/// Does nothing without autogrouping, and never changes the user's own session.
fn set_session_nice(server: i32, nice: i32) {
    let file = format!("/proc/{server}/autogroup");
    if fs::read(&file).ok() == fs::read("/proc/self/autogroup").ok() {
        return;
    }

    for _ in 0..CHANGE_TRIES_MAX {
        match fs::write(&file, nice.to_string()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => thread::sleep(CHANGE_PAUSE),
            _ => return,
        }
    }
}
