//! The error type of embedded clusters.

use std::time::Duration;

use phalanx_api::Status;
use phalanx_api::yaml::YamlError;

/// An error from an embedded cluster. It displays as a single line.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClusterError {
    /// The builder's configuration is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The cluster's directory cannot be used.
    #[error("{0}")]
    Directory(String),
    /// A node did not start.
    #[error("node {node} did not start: {why}")]
    Start {
        /// The node's name.
        node: String,
        /// The cause.
        why: String,
    },
    /// The cluster has no node of this name.
    #[error("there is no node {name} in this cluster; its nodes are {nodes}")]
    NoNode {
        /// The requested name.
        name: String,
        /// The names of the cluster's nodes.
        nodes: String,
    },
    /// The node cannot be started because it is already running.
    #[error("node {0} is running already")]
    Running(String),
    /// The node cannot be killed, stopped or partitioned because it is not running.
    #[error("node {0} is not running; start it with start_node")]
    NotRunning(String),
    /// The API rejected the request, with a Kubernetes `Status`.
    #[error(transparent)]
    Api(#[from] Status),
    /// A document of a manifest cannot be applied. Earlier documents may have been applied.
    #[error("document {document} (line {line}): {why}")]
    Manifest {
        /// The document's number, starting at 1.
        document: usize,
        /// The document's first line, starting at 1.
        line: usize,
        /// The cause.
        why: String,
    },
    /// The manifest is not valid YAML. Nothing was applied.
    #[error(transparent)]
    Yaml(#[from] YamlError),
    /// Every server is stopped.
    #[error("no server of the cluster is running; start one with start_node")]
    NoServer,
    /// No server completed the request in time, most likely because there is no quorum.
    #[error("the cluster did not complete the request within {} s: {why}", .after.as_secs())]
    Unavailable {
        /// How long the request was retried.
        after: Duration,
        /// The error of the last attempt.
        why: String,
    },
    /// An object did not reach the expected state in time.
    #[error("{what} did not reach the expected state within {} ms: {last}", .after.as_millis())]
    TimedOut {
        /// `Kind namespace/name`.
        what: String,
        /// The timeout.
        after: Duration,
        /// The object's last observed state.
        last: String,
    },
    /// The cluster has been shut down.
    #[error("the cluster has been shut down")]
    ShutDown,
}

impl ClusterError {
    /// Returns whether the error is transient.
    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }
}
