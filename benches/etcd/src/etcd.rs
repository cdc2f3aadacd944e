//! Runs etcd with its defaults, and implements the needed subset of its protocol (`rpc.proto`, plaintext gRPC).
//!
//! The messages declare only the fields in use; Protocol Buffers skips the others.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, stream};
use http::uri::PathAndQuery;
use prost::Message;
use tokio::sync::mpsc;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response};
use tonic_prost::ProstCodec;

use crate::client::{Client, EVENTS_MAX, State};
use crate::cluster::{Cluster, SERVERS, name};

/// The HTTP/2 flow control window. It exceeds the size of one event for all watchers, so it never delays them.
const WINDOW_BYTES: u32 = 8 << 20;

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    /// 0 while none is known.
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "7")]
    raft_applied_index: u64,
}

#[derive(Clone, PartialEq, Message)]
struct MoveLeaderRequest {
    #[prost(uint64, tag = "1")]
    target_id: u64,
}

/// A response whose contents are ignored.
#[derive(Clone, PartialEq, Message)]
struct Done {}

/// In etcd's protocol this is a `oneof`, of which only this variant is used.
#[derive(Clone, PartialEq, Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create_request: Option<WatchCreateRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct WatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<Event>,
}

#[derive(Clone, PartialEq, Message)]
struct Event {
    #[prost(message, optional, tag = "2")]
    kv: Option<KeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

/// Creates three servers of `program`, with two ports each. Must be called within a tokio runtime.
pub fn cluster(program: &Path, folder: &Path, ports: &[u16]) -> Result<Cluster, String> {
    let title = format!("etcd {}, gRPC without encryption", version(program)?);
    let (clients, peers) = ports.split_at(SERVERS);
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let channel = |port: &u16| -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(url(*port)).map_err(|error| error.to_string())?;
        let endpoint = endpoint.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        Ok(endpoint.connect_lazy())
    };
    let channels = clients.iter().map(channel).collect::<Result<Vec<Channel>, String>>()?;
    let members: Vec<String> =
        peers.iter().enumerate().map(|(server, port)| format!("{}={}", name(server), url(*port))).collect();
    let members = members.join(",");
    let folder = folder.join("etcd");
    std::fs::create_dir_all(&folder).map_err(|error| format!("cannot create {}: {error}", folder.display()))?;
    let (program, data) = (program.to_owned(), folder.clone());
    let (clients, peers) = (clients.to_vec(), peers.to_vec());
    let launch = move |server: usize, _: u64| {
        let (client, peer) = (url(clients[server]), url(peers[server]));
        let flags = [
            ("--name", name(server)),
            ("--listen-client-urls", client.clone()),
            ("--advertise-client-urls", client),
            ("--listen-peer-urls", peer.clone()),
            ("--initial-advertise-peer-urls", peer),
            ("--initial-cluster", members.clone()),
        ];
        let mut line: Vec<OsString> = vec![program.clone().into(), "--data-dir".into(), data.join(name(server)).into()];
        line.extend(flags.into_iter().flat_map(|(flag, value)| [OsString::from(flag), OsString::from(value)]));
        line
    };
    Ok(Cluster::new(title, &folder, Arc::new(Etcd { channels }), Box::new(launch)))
}

/// Returns the program's version, which also checks that it exists before anything is measured.
fn version(program: &Path) -> Result<String, String> {
    let output = Command::new(program).arg("--version").output().map_err(|error| {
        format!("cannot run {}: {error}; pass --etcd with the binary from Debian's etcd-server", program.display())
    })?;
    let output = String::from_utf8_lossy(&output.stdout);
    let version = output.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    version.map(|version| version.trim().to_owned()).ok_or_else(|| format!("{} is not etcd", program.display()))
}

/// A connection to each server.
struct Etcd {
    channels: Vec<Channel>,
}

impl Etcd {
    async fn ask<Q, A>(&self, server: usize, path: &'static str, question: Q) -> Result<A, String>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let mut grpc = Grpc::new(self.channels[server].clone());
        grpc.ready().await.map_err(|error| error.to_string())?;
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::<Q, A>::default());
        let answer = grpc.unary(Request::new(question), path, codec).await;
        answer.map(Response::into_inner).map_err(|status| status.to_string())
    }
}

#[async_trait]
impl Client for Etcd {
    async fn put(&self, server: usize, key: String, value: Bytes) -> Result<(), String> {
        let request = PutRequest { key: key.into(), value };
        self.ask::<_, Done>(server, "/etcdserverpb.KV/Put", request).await.map(drop)
    }

    async fn state(&self, server: usize) -> Result<State, String> {
        let status: StatusResponse = self.ask(server, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await?;
        let id = status.header.map_or(0, |header| header.member_id);
        let leader = Some(status.leader).filter(|leader| *leader != 0);
        Ok(State { id, leader, applied: status.raft_applied_index })
    }

    async fn hand_over(&self, leader: usize, to: u64) -> Result<(), String> {
        let request = MoveLeaderRequest { target_id: to };
        self.ask::<_, Done>(leader, "/etcdserverpb.Maintenance/MoveLeader", request).await.map(drop)
    }

    /// Uses one stream for all watches, like etcd's own client.
    async fn watch(&self, server: usize, key: String, watchers: u32) -> Result<mpsc::Receiver<Instant>, String> {
        let create = WatchRequest { create_request: Some(WatchCreateRequest { key: key.into() }) };
        // Closing the request stream would cancel the watches.
        let requests = stream::iter(vec![create; watchers as usize]).chain(stream::pending());
        let mut grpc = Grpc::new(self.channels[server].clone());
        grpc.ready().await.map_err(|error| error.to_string())?;
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let codec = ProstCodec::<WatchRequest, WatchResponse>::default();
        let answers = grpc.streaming(Request::new(requests), path, codec).await;
        let mut answers = answers.map_err(|status| status.to_string())?.into_inner();
        for _ in 0..watchers {
            let answer = answers.message().await.map_err(|status| status.to_string())?;
            let has_begun = answer.is_some_and(|answer| answer.created && !answer.canceled);
            if !has_begun {
                return Err("etcd did not start a watch".to_owned());
            }
        }
        let (says, events) = mpsc::channel(EVENTS_MAX);
        tokio::spawn(async move {
            loop {
                let answer = tokio::select! {
                    answer = answers.message() => answer,
                    () = says.closed() => return,
                };
                let Ok(Some(answer)) = answer else { return };
                let at = Instant::now();
                for _ in answer.events {
                    // The receiver is dropped after the measurement.
                    let _ = says.send(at).await;
                }
            }
        });
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_have_the_fields_of_etcds_protocol() {
        let put = PutRequest { key: "k".into(), value: "v".into() };
        assert_eq!(put.encode_to_vec(), b"\x0a\x01k\x12\x01v");
        let watch = WatchRequest { create_request: Some(WatchCreateRequest { key: "k".into() }) };
        assert_eq!(watch.encode_to_vec(), b"\x0a\x03\x0a\x01k");
        // Includes a cluster ID, a version and a size, which are skipped.
        let status = StatusResponse::decode(&b"\x0a\x04\x08\x01\x10\x07\x12\x013\x18\x09\x20\x08\x28\x05\x38\x04"[..]);
        let header = Some(Header { member_id: 7 });
        assert_eq!(status, Ok(StatusResponse { header, leader: 8, raft_applied_index: 4 }));
        let event = WatchResponse::decode(&b"\x10\x05\x5a\x09\x12\x07\x0a\x01k\x18\x03\x2a\x00"[..]).unwrap();
        let kv = KeyValue { key: "k".into(), mod_revision: 3, value: Bytes::new() };
        assert_eq!(event.events, [Event { kv: Some(kv) }]);
    }
}
