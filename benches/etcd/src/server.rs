//! A server process with only Phalanx's store, configured as in a real member (`cluster::member::server`).
//!
//! `phalanx::cluster` starts and kills it. It measures nothing itself.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use parking_lot::Mutex;
use phalanx_store::{ElectionTimings, QuicTransport, ReplicatedStore, Store, StoreConfig, Txn, sync_time};
use phalanx_transport::{NodeName, SendError, Transport};
use tokio::task::JoinSet;
use tracing_subscriber::filter::LevelFilter;

use crate::client::State;
use crate::cluster::name;
use crate::identity;
use crate::phalanx::{ASKED, AskState, CLIENT, Event, HandOver, Put, TOLD, Watch};

/// The timeout for the first election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The retry delay when the transport's outbox is full.
const FULL_PAUSE: Duration = Duration::from_millis(1);

/// The arguments of one server.
#[derive(Args, Debug)]
pub struct ServerArgs {
    folder: PathBuf,
    /// Counted from 0.
    server: usize,
    /// Grows with each start.
    start: u64,
    /// The ports of all servers.
    #[arg(required = true)]
    ports: Vec<u16>,
}

/// Returns a server's Raft ID.
fn id(server: usize) -> u64 {
    server as u64 + 1
}

/// Serves until it is killed.
pub fn run(args: &ServerArgs) -> Result<(), String> {
    phalanx_sys::keep_little();
    tracing_subscriber::fmt().with_ansi(false).with_max_level(LevelFilter::WARN).init();
    let home = args.folder.join(name(args.server));
    let sync = std::fs::create_dir_all(&home).and_then(|()| sync_time(&home));
    let sync = sync.map_err(|error| format!("cannot write to {}: {error}", home.display()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the tokio runtime: {error}"))?;
    runtime.block_on(serve(args, sync))
}

async fn serve(args: &ServerArgs, sync: Duration) -> Result<(), String> {
    let me = name(args.server);
    let port = args.ports.get(args.server).copied().ok_or("no port was given for this server")?;
    let transport = identity::transport(&args.folder, &me, args.start, port)?;
    let others: Vec<(usize, u16)> =
        args.ports.iter().copied().enumerate().filter(|(server, _)| *server != args.server).collect();
    for (server, port) in &others {
        transport.set_peer(name(*server), identity::at(*port));
    }
    let dir = args.folder.join(&me).join("store");
    let is_known = dir.exists();
    let raft = QuicTransport::new(transport.clone(), |node| node != CLIENT);
    let addr = identity::at(port).to_string();
    let mut config = StoreConfig::new(identity::CLUSTER, id(args.server), me, addr, dir, raft);
    config.known = is_known;
    config.timings = ElectionTimings::for_pace(sync, Duration::ZERO);
    config.leader_silence_ms = Some(ElectionTimings::default().max_ms);
    let store = ReplicatedStore::start(config).await.map_err(|error| error.to_string())?;
    if args.server == 0 && !is_known {
        found(&store, &others).await.map_err(|error| format!("cannot bootstrap the cluster: {error}"))?;
    }
    answer(&store, &transport);
    std::future::pending().await
}

/// Bootstraps a cluster on this server, and adds the others.
async fn found(store: &ReplicatedStore, others: &[(usize, u16)]) -> Result<(), phalanx_store::StoreError> {
    store.bootstrap().await?;
    store.wait_for_leader(ELECTION_TIMEOUT).await?;
    for (server, port) in others {
        let addr = identity::at(*port).to_string();
        store.add_server(id(*server), &name(*server), &addr).await?;
    }
    Ok(())
}

/// Serves the client from the store.
fn answer(store: &ReplicatedStore, transport: &Transport) {
    let writing = store.clone();
    transport.serve::<Put, _, _>(ASKED, move |_, Put { key, value }| {
        let store = writing.clone();
        async move {
            let done = store.txn(Txn::put(key, value)).await;
            done.map(|done| done.revision).map_err(|error| error.to_string())
        }
    });
    let looking = store.clone();
    transport.serve::<AskState, _, _>(ASKED, move |_, _| {
        let status = looking.status();
        let state = State { id: status.server_id, leader: status.leader, applied: status.applied_index };
        async move { Ok(state) }
    });
    let leading = store.clone();
    transport.serve::<HandOver, _, _>(ASKED, move |_, HandOver { to }| {
        let store = leading.clone();
        async move { store.transfer_leadership(to).await.map_err(|error| error.to_string()) }
    });
    let (watched, telling) = (store.clone(), transport.clone());
    let watching = Arc::new(Mutex::new(JoinSet::new()));
    transport.serve::<Watch, _, _>(ASKED, move |peer, Watch { key, watchers }| {
        let (store, transport, watching) = (watched.clone(), telling.clone(), watching.clone());
        async move {
            let mut begun = JoinSet::new();
            for watcher in 0..watchers {
                let watch = store.watch(key.clone(), format!("{key}\0"), 0).map_err(|error| error.to_string())?;
                begun.spawn(tell(watch, watcher, transport.clone(), peer.node.clone()));
            }
            // Dropping the previous set cancels its watches.
            *watching.lock() = begun;
            Ok(())
        }
    });
}

/// Forwards a watch's events to the client until it disconnects.
async fn tell(mut watch: phalanx_store::Watch, watcher: u32, transport: Transport, to: NodeName) {
    while let Some(Ok(batch)) = watch.next().await {
        for kv in batch.events.into_iter().map(|event| event.kv) {
            let event = Event { watcher, key: kv.key.to_string(), revision: kv.mod_revision, value: kv.value };
            loop {
                match transport.tell(&to, TOLD, &event) {
                    Ok(()) => break,
                    Err(SendError::Full { .. }) => tokio::time::sleep(FULL_PAUSE).await,
                    Err(_) => return,
                }
            }
        }
    }
}
