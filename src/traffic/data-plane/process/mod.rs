//! The data plane's own process: how it starts, and when it ends.
//!
//! Its standard input is the control socket, on which the node that started it is already waiting.
mod access_log;
mod control;
mod log;
mod plane;
mod sandbox;
mod threads;

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use phalanx_ingress::Spool;
use phalanx_network::pods::{PodReach, PodSide};
use tokio::net::UnixListener;
use tokio::runtime::Builder;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use self::log::Log;
use self::plane::Plane;
use self::threads::Threads;
use crate::channel::Channel;
use crate::protocol::{Start, UPDATE_BYTES_MAX};

/// The first argument with which a node starts this binary as its data plane. The second is the directory.
pub const COMMAND: &str = "data-plane";
/// How often the process checks its memory, and whether it is still needed.
const TICK: Duration = Duration::from_millis(500);
/// How long it stays after its last connection, for the last report and the last DNS responses.
const LINGER: Duration = Duration::from_millis(1_500);

/// Why the process ends with an error.
#[derive(Debug, thiserror::Error)]
enum ProcessError {
    #[error("it is started by a node, and is not a command: {0}")]
    NoNode(io::Error),
    #[error("cannot give up its privileges: {0}")]
    Sandbox(io::Error),
    #[error("it uses {} MiB, which exceeds the setting phalanx.dev/memory-limit", .0 >> 20)]
    Memory(u64),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The files that the process needs, opened while it still can.
struct Files {
    directory: File,
    memory: File,
    page_bytes: u64,
}

/// Runs the data plane and does not return, if this process was started as one. Call it before starting any thread.
pub fn run_if_invoked() {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_none_or(|first| first != COMMAND) {
        return;
    }

    let directory = arguments.next().unwrap_or_default();
    let Err(error) = run(Path::new(&directory)) else { std::process::exit(0) };
    eprintln!("{COMMAND}: {error}");
    std::process::exit(1);
}

fn run(directory: &Path) -> Result<(), ProcessError> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (listener, first, start, pods) = runtime.block_on(meet_node()).map_err(ProcessError::NoNode)?;

    phalanx_sys::priority::begin_session();
    phalanx_sys::priority::hold_pod();
    // The node starts it as `/proc/self/exe`.
    let _ = rustix::thread::set_name(c"phalanx");
    let files = Files::open(directory)?;
    let owner = rustix::process::geteuid().as_raw();
    let log = Log::install(start.is_verbose);
    let runtimes = threads::prepare()?;

    // Everything else can be served without it.
    let create = || tempfile::tempfile_in(directory);
    let spool = create().and_then(|file| Spool::new(file, start.disk_reserve_bytes));
    let spool = spool.map(|spool| spool.split(sandbox::FILE_BYTES_MAX, create));
    let spool = spool.inspect_err(|error| tracing::warn!(%error, "cannot create the file for large uploads")).ok();

    let sandbox = sandbox::Sandbox::prepare().map_err(ProcessError::Sandbox)?;
    let of_thread = sandbox.clone();
    let pods = pods.resident(move || of_thread.enter()).map_err(ProcessError::Sandbox)?;
    sandbox.enter().map_err(ProcessError::Sandbox)?;

    let plane = Arc::new(Plane::new(start, owner, pods, Threads::start(runtimes)?, log, spool)?);
    runtime.block_on(serve(&plane, listener, first, &files))
}

async fn meet_node() -> io::Result<(UnixListener, Channel, Start, PodReach)> {
    let listener = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    // This fails for anything but a Unix socket, which is then left as it is.
    listener.local_addr()?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;

    let mut channel = Channel(listener.accept().await?.0);
    let (start, mut files): (Start, _) = channel.receive(UPDATE_BYTES_MAX).await?;
    let pods = match (start.pods, files.pop()) {
        (Some((range, _)), Some(namespace)) => PodReach::from_inside(PodSide::new(namespace.into()), range),
        _ => PodReach::default(),
    };
    Ok((listener, channel, start, pods))
}

async fn serve(plane: &Arc<Plane>, listener: UnixListener, first: Channel, files: &Files) -> Result<(), ProcessError> {
    let follow = |channel| AbortOnDropHandle::new(tokio::spawn(control::follow(plane.clone(), channel)));
    let mut _session = follow(first);
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut needed_at = Instant::now();

    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted.map(|(stream, _)| Channel(stream)) {
                // A node has one connection at a time, so an earlier one is dead.
                Ok(channel) if channel.is_of(plane.owner) => _session = follow(channel),
                Ok(_) => tracing::warn!("another user tried to control the data plane"),
                Err(_) => tokio::time::sleep(TICK).await,
            },
            _ = ticks.tick() => {
                let used = files.memory_bytes();
                if !plane.fits(used) {
                    return Err(ProcessError::Memory(used));
                }
                if plane.is_needed() {
                    needed_at = Instant::now();
                }
                if needed_at.elapsed() >= LINGER || files.is_directory_deleted() {
                    return Ok(());
                }
            }
        }
    }
}

impl Files {
    fn open(directory: &Path) -> io::Result<Self> {
        let page_bytes = rustix::param::page_size() as u64;
        Ok(Self { directory: File::open(directory)?, memory: File::open("/proc/self/statm")?, page_bytes })
    }

    fn is_directory_deleted(&self) -> bool {
        rustix::fs::fstat(&self.directory).is_ok_and(|status| status.st_nlink == 0)
    }

    /// The resident memory that no file backs, or 0 if it is unknown.
    fn memory_bytes(&self) -> u64 {
        let mut text = [0; 256];
        let length = self.memory.read_at(&mut text, 0).unwrap_or_default();
        let fields = str::from_utf8(&text[..length]).unwrap_or_default().split_ascii_whitespace();
        let mut pages = fields.skip(1).map(|field| field.parse::<u64>().unwrap_or_default());

        let resident = pages.next().unwrap_or_default();
        let shared = pages.next().unwrap_or_default();
        resident.saturating_sub(shared) * self.page_bytes
    }
}
