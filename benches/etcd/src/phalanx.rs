//! Runs three servers of Phalanx's store, and a client that uses the cluster transport.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use phalanx_transport::{Remote, Transport};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::client::{Client, EVENTS_MAX, State};
use crate::cluster::{Cluster, SERVERS, name};
use crate::identity;

/// The transport path for requests.
pub const ASKED: &str = "bench/store";
/// The transport path for watch events.
pub const TOLD: &str = "bench/events";
/// The client's node.
pub const CLIENT: &str = "client";
/// The request timeout, which is longer than etcd's write timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Answered with the revision, once a majority has it on disk.
#[derive(Serialize, Deserialize)]
pub struct Put {
    pub key: String,
    pub value: Bytes,
}

impl Remote for Put {
    const NAME: &'static str = "bench/Put";
    type Reply = u64;
}

#[derive(Serialize, Deserialize)]
pub struct AskState {}

impl Remote for AskState {
    const NAME: &'static str = "bench/AskState";
    type Reply = State;
}

/// Asks the leader to transfer leadership.
#[derive(Serialize, Deserialize)]
pub struct HandOver {
    pub to: u64,
}

impl Remote for HandOver {
    const NAME: &'static str = "bench/HandOver";
    type Reply = ();
}

/// Replaces the current watches with `watchers` watches of a key.
#[derive(Serialize, Deserialize)]
pub struct Watch {
    pub key: String,
    pub watchers: u32,
}

impl Remote for Watch {
    const NAME: &'static str = "bench/Watch";
    type Reply = ();
}

/// An event for one watcher.
#[derive(Serialize, Deserialize)]
pub struct Event {
    pub watcher: u32,
    pub key: String,
    pub revision: u64,
    pub value: Bytes,
}

impl Remote for Event {
    const NAME: &'static str = "bench/Event";
    type Reply = ();
}

/// Creates three servers, with one port each. Must be called within a tokio runtime.
pub fn cluster(folder: &Path, ports: &[u16]) -> Result<Cluster, String> {
    let folder = folder.join("phalanx");
    let nodes: Vec<String> = (0..SERVERS).map(name).chain([CLIENT.to_owned()]).collect();
    identity::write(&folder, &nodes)?;
    let transport = identity::transport(&folder, CLIENT, 1, 0)?;
    for (server, port) in ports.iter().enumerate() {
        transport.set_peer(name(server), identity::at(*port));
    }
    let own = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let (home, ports) = (folder.clone(), ports.to_vec());
    let launch = move |server: usize, start: u64| {
        let mut line: Vec<OsString> = vec![own.clone().into(), "server".into(), home.clone().into()];
        line.extend([OsString::from(server.to_string()), OsString::from(start.to_string())]);
        line.extend(ports.iter().map(|port| OsString::from(port.to_string())));
        line
    };
    let title = "Phalanx's store, QUIC with mutual TLS 1.3".to_owned();
    Ok(Cluster::new(title, &folder, Arc::new(Phalanx { transport }), Box::new(launch)))
}

struct Phalanx {
    transport: Transport,
}

impl Phalanx {
    async fn ask<M: Remote>(&self, server: usize, message: M) -> Result<M::Reply, String> {
        let asking = self.transport.ask(&name(server), ASKED, &message, REQUEST_TIMEOUT);
        asking.await.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl Client for Phalanx {
    async fn put(&self, server: usize, key: String, value: Bytes) -> Result<(), String> {
        self.ask(server, Put { key, value }).await.map(drop)
    }

    async fn state(&self, server: usize) -> Result<State, String> {
        self.ask(server, AskState {}).await
    }

    async fn hand_over(&self, leader: usize, to: u64) -> Result<(), String> {
        self.ask(leader, HandOver { to }).await
    }

    async fn watch(&self, server: usize, key: String, watchers: u32) -> Result<mpsc::Receiver<Instant>, String> {
        let (says, events) = mpsc::channel(EVENTS_MAX);
        let hears = says.clone();
        self.transport.serve::<Event, _, _>(TOLD, move |_, _| {
            let (says, at) = (hears.clone(), Instant::now());
            async move {
                // The receiver is dropped after the measurement.
                let _ = says.send(at).await;
                Ok(())
            }
        });
        self.ask(server, Watch { key, watchers }).await?;
        let transport = self.transport.clone();
        tokio::spawn(async move {
            says.closed().await;
            let end = Watch { key: String::new(), watchers: 0 };
            // Errors are ignored, because leftover watches barely slow down writes.
            let _ = transport.ask(&name(server), ASKED, &end, REQUEST_TIMEOUT).await;
        });
        Ok(events)
    }
}
