//! The threads that serve traffic, each with a runtime of its own. DNS has one too, so that a flood of requests does
//! not delay it.
use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Handle, Runtime};

/// More Ingress threads would only take memory on the many nodes that get little traffic.
const INGRESS_THREADS_MAX: usize = 16;

pub struct Threads {
    pub dns: Handle,
    /// Also accepts the connections.
    pub first_ingress: Handle,
    pub other_ingress: Vec<Handle>,
}

/// The runtimes before they have threads. Creating them takes system calls that the sandbox forbids.
pub struct Runtimes {
    dns: Runtime,
    first_ingress: Runtime,
    other_ingress: Vec<Runtime>,
}

pub fn prepare() -> io::Result<Runtimes> {
    let runtime = || Builder::new_current_thread().enable_all().build();
    let count = std::thread::available_parallelism().map_or(1, NonZero::get).min(INGRESS_THREADS_MAX);
    let other_ingress = (1..count).map(|_| runtime()).collect::<io::Result<_>>()?;
    Ok(Runtimes { dns: runtime()?, first_ingress: runtime()?, other_ingress })
}

impl Threads {
    pub fn start(runtimes: Runtimes) -> io::Result<Self> {
        let others = runtimes.other_ingress.into_iter().zip(1..);
        let others = others.map(|(runtime, number)| run(format!("ingress-{number}"), runtime));
        Ok(Self {
            dns: run("dns".to_owned(), runtimes.dns)?,
            first_ingress: run("ingress-0".to_owned(), runtimes.first_ingress)?,
            other_ingress: others.collect::<io::Result<_>>()?,
        })
    }

    /// Returns when every thread has run a task. It never does if one is stuck.
    pub async fn respond(&self) {
        for runtime in [&self.dns, &self.first_ingress].into_iter().chain(&self.other_ingress) {
            if runtime.spawn(async {}).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }
}

fn run(name: String, runtime: Runtime) -> io::Result<Handle> {
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name(name).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}
