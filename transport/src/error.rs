//! Error types, one per operation. Messages do not repeat their source error.

use std::{io, net::SocketAddr};

use thiserror::Error;

/// Why a transport did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The UDP address cannot be bound.
    #[error("cannot bind UDP {addr}: is another node running there?")]
    Bind {
        /// The requested address.
        addr: SocketAddr,
        /// The error from the operating system.
        source: io::Error,
    },
    /// The certificate, key or trust roots cannot be used.
    #[error("cannot use the node's TLS identity: {reason}")]
    Identity {
        /// A description of the problem.
        reason: String,
    },
    /// A cluster or node name is not valid in a certificate.
    #[error(
        "invalid {what} name {name:?}: use lowercase letters, digits and '-' (in node names also '.'), \
         with at most 63 characters per label"
    )]
    InvalidName {
        /// `cluster` or `node`.
        what: &'static str,
        /// The invalid name.
        name: String,
    },
    /// `start` was called outside a tokio runtime, and no runtime for handlers was configured.
    #[error("no tokio runtime for handlers: call start() inside a runtime, or set `handlers`")]
    NoRuntime,
    /// The transport's thread or runtime cannot be created.
    #[error("cannot start the transport's thread")]
    Thread(#[source] io::Error),
}

/// Why a new identity or set of trust roots was rejected. The previous one stays in use.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum IdentityError {
    /// The certificate is for a different name, so peers would refuse it.
    #[error("the certificate is not for node {expected}: {presented}")]
    Name {
        /// This node's name.
        expected: String,
        /// The name in the certificate.
        presented: String,
    },
    /// The certificate does not chain to a trusted root, has expired, or lacks a key usage, so peers would refuse it.
    /// See [`Transport::set_trust`](crate::Transport::set_trust) for the order of steps in a CA rotation.
    #[error("peers with the same roots would not trust this node's certificate: {reason}")]
    Untrusted {
        /// The TLS error.
        reason: String,
    },
    /// A certificate or key cannot be parsed, or the key does not match the certificate.
    #[error("{reason}")]
    Unusable {
        /// A description of the problem.
        reason: String,
    },
}

impl From<IdentityError> for StartError {
    fn from(error: IdentityError) -> Self {
        Self::Identity { reason: error.to_string() }
    }
}

/// Why an ask or `open_stream` failed. Except for `NoProc` and `UnknownMessage`, the request may or may not have been
/// handled.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AskError {
    /// The handler cannot decode the message.
    #[error("{path} cannot decode the message: {reason}")]
    BadMessage {
        /// The target path.
        path: String,
        /// Decoding error.
        reason: String,
    },
    /// The reply cannot be read.
    #[error("cannot read the reply from {path}: {reason}")]
    BadReply {
        /// The target path.
        path: String,
        /// Decoding error.
        reason: String,
    },
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// There was no connection to the node before the deadline, or it was lost during the request.
    #[error("no connection to node {node}")]
    NoConnection {
        /// The target node.
        node: String,
    },
    /// Nothing is served at the path.
    #[error("no process at {path} on node {node}")]
    NoProc {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
    },
    /// No connection was established before the deadline, because this node or the peer refused it.
    #[error("node {node} cannot be reached: {reason}")]
    Refused {
        /// The target node.
        node: String,
        /// Why the last dial was refused.
        reason: String,
    },
    /// The actor exited before it replied.
    #[error("{path} on node {node} exited before it replied: {exit}")]
    Exited {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
        /// The exit reason.
        exit: phalanx_actors::Exit,
    },
    /// The actor dropped its [`Replier`](phalanx_actors::Replier).
    #[error("{path} on node {node} dropped the request without replying")]
    NoReply {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
    },
    /// The actor at the path has a different type than requested.
    #[error("{path} on node {node} has a different actor type: {found}")]
    OtherType {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
        /// [`RemoteActor::NAME`](crate::RemoteActor::NAME) of the actor there.
        found: String,
    },
    /// The handler returned an error.
    #[error("{0}")]
    Remote(String),
    /// The deadline passed.
    #[error("timed out waiting for a reply from {path} on node {node}")]
    Timeout {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
    },
    /// The message does not fit in a frame.
    #[error("message of {bytes} bytes is over the limit of {limit}: send it on a stream")]
    TooLarge {
        /// Size of the encoded message.
        bytes: usize,
        /// `Limits::frame_bytes`.
        limit: usize,
    },
    /// The message cannot be encoded.
    #[error("cannot encode the message: {0}")]
    Unencodable(String),
    /// The path is served, but not for this message or this version of it.
    #[error("{path} does not support message {name} version {version}")]
    UnknownMessage {
        /// The target path.
        path: String,
        /// [`Remote::NAME`](crate::Remote::NAME).
        name: String,
        /// [`Remote::VERSION`](crate::Remote::VERSION).
        version: u16,
    },
}

/// Why a system was not attached.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum AttachError {
    /// A transport can have only one system, because actor ids are unique only within a system.
    #[error("this transport already has an actor system")]
    Attached,
}

/// Why a group could not be distributed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DistributeError {
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// The name is too long.
    #[error("group name of {bytes} bytes is over the limit of {limit}")]
    Name {
        /// The length of the name.
        bytes: usize,
        /// The maximum length.
        limit: usize,
    },
    /// No actor system is [attached](crate::Transport::attach).
    #[error("no actor system is attached")]
    NoSystem,
    /// A group with this name is already distributed for a different message type. Both types have the same message
    /// name, so other nodes could not tell them apart.
    #[error("group {group} is already distributed for another type named {message}")]
    OtherType {
        /// The group's name.
        group: String,
        /// The [`Remote::NAME`](crate::Remote::NAME) of both types.
        message: String,
    },
    /// The limit on distributed groups has been reached.
    #[error("the limit of {0} distributed groups has been reached")]
    TooMany(usize),
}

/// A message that was not accepted, with the reason.
#[derive(Debug)]
pub struct Rejected<M> {
    /// Why the message was rejected.
    pub error: SendError,
    /// The rejected message.
    pub message: M,
}

/// Why a tell or datagram was not accepted. Success means queued, not delivered: delivery is at most once.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum SendError {
    /// This transport is closed.
    #[error("the transport is closed")]
    Closed,
    /// The peer is receiving messages more slowly than they are sent. Retry later.
    #[error("outbox to node {node} is full")]
    Full {
        /// The target node.
        node: String,
    },
    /// The node is not connected.
    #[error("no connection to node {node}")]
    NoConnection {
        /// The target node.
        node: String,
    },
    /// The actor has exited, or its node has restarted.
    #[error("no process at {path} on node {node}")]
    NoProc {
        /// The target node.
        node: String,
        /// The target path.
        path: String,
    },
    /// The message does not fit in a frame, or the datagram does not fit in a packet.
    #[error("message of {bytes} bytes is over the limit of {limit}")]
    TooLarge {
        /// Size of the encoded message.
        bytes: usize,
        /// The limit that it exceeds.
        limit: usize,
    },
    /// The message cannot be encoded.
    #[error("cannot encode the message: {0}")]
    Unencodable(String),
}
