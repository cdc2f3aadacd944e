//! The threads that run the transports of the light agents.
//!
//! A real agent has a thread for its transport alone. These are shared, but serve their tasks strictly in turn. A busy
//! work-stealing runtime leaves single tasks waiting for seconds, and their agents would be silent indeed.

use std::io;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use super::load::cores;

/// So many consecutive agents share a thread, so that few neighbors wake another.
const AGENTS_TOGETHER: usize = 50;
/// How many task polls pass between checks for tasks woken by other threads, as in the transport's own runtime.
const REMOTE_WAKES_EVERY: u32 = 2;

/// One thread for each core. They end when this is dropped.
pub struct Drivers(Vec<(Handle, oneshot::Sender<()>)>);

impl Drivers {
    pub fn start() -> io::Result<Self> {
        let mut drivers = Vec::new();
        for _ in 0..cores() {
            let mut builder = Builder::new_current_thread();
            let runtime = builder.enable_all().global_queue_interval(REMOTE_WAKES_EVERY).build()?;
            let (running, dropped) = oneshot::channel::<()>();

            drivers.push((runtime.handle().clone(), running));
            std::thread::Builder::new().name("transports".to_owned()).spawn(move || runtime.block_on(dropped))?;
        }
        Ok(Self(drivers))
    }

    /// The runtime for the member with this index.
    pub fn of(&self, index: u32) -> Handle {
        self.0[index as usize / AGENTS_TOGETHER % self.0.len()].0.clone()
    }
}
