//! An actor-based container orchestrator: Kubernetes on the outside, Erlang/OTP on the inside, one binary.
//!
//! This crate runs a cluster inside your program: a replicated store, the Kubernetes API, the scheduler, the
//! controllers, and nodes that run pods. It needs no root and no other software.
//!
//! - [`Member`] makes a service one node: the same binary on three machines is a self-healing cluster.
//! - [`Cluster`] runs all nodes in one process, where a test can kill and partition them.
//! - [`App`] lists what either of them runs: [tasks](TaskContext), [Deployments](TaskDeployment),
//!   [controllers](App::controller), durable [`entities`], and other [`actors`].
//!
//! A task is an async function that pods run as a container:
//!
//! ```
//! use std::time::Duration;
//!
//! use phalanx::k8s_openapi::api::apps::v1::Deployment;
//! use phalanx::{Cluster, TaskContext};
//!
//! const MANIFEST: &str = "
//! apiVersion: apps/v1
//! kind: Deployment
//! metadata: {name: greeter}
//! spec:
//!   replicas: 2
//!   selector: {matchLabels: {app: greeter}}
//!   template:
//!     metadata: {labels: {app: greeter}}
//!     spec:
//!       containers: [{name: greeter, image: task/greeter}]
//! ";
//!
//! async fn greeter(context: TaskContext) -> Result<(), String> {
//!     context.log(format!("hello from {}", context.pod()));
//!     context.stopped().await;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let cluster = Cluster::builder().nodes(2).task("greeter", greeter).start().await?;
//!     cluster.apply_yaml(MANIFEST).await?;
//!
//!     let ready = |deployment: &Deployment| deployment.status.as_ref().and_then(|s| s.ready_replicas) == Some(2);
//!     cluster.wait_for("default", "greeter", ready, Duration::from_secs(60)).await?;
//!
//!     cluster.shutdown().await?;
//!     Ok(())
//! }
//! ```
//!
//! [`guide::embedding`] leads from `cargo new` to three machines, and [`guide::entities`] states the
//! guarantees of entities. The [`runtime`] module has the traits for custom container runtimes.
//! The supervision and transport layers are also available on their own, as `phalanx-actors` and `phalanx-transport`.
//!
//! # Features
//!
//! Set `default-features = false` to get only the library, with the `task` and `process` runtimes.
//!
//! | Feature | Default | Adds |
//! |---|---|---|
//! | `containers` | yes | Isolated containers: images, the `oci` runtime and rootless nodes; implies `networking` |
//! | `networking` | yes | The DNS server and the network of isolated pods; Services and Ingress work without it |
//! | `console` | yes | The web console, which the API server serves at `/console/` |
//! | `s3` | yes | Backups to S3; backups to files work without it |
//! | `acme` | yes | Automatic HTTPS: certificates for Ingresses from an ACME server |
//! | `cli` | yes | The `phalanx` binary, with the commands that run and administer a cluster; implies those above |
//! | `kubectl` | yes | The kubectl-compatible commands |
//! | `ui` | yes | The terminal UI and the `console` command |
//! | `demo` | yes | The demo and the benchmarks |
//! | `containerd` | no | A runtime that uses the host's containerd; building it requires `protoc` |
//! | `postgres` | no | `Postgres`, which keeps the state of entities in PostgreSQL |
#![forbid(unsafe_code)]
#![warn(missing_docs)]

#[cfg(feature = "cli")]
#[doc(hidden)]
#[path = "cli/dispatcher/mod.rs"]
pub mod cli;
pub mod runtime;

pub use k8s_openapi;
pub use kube;
pub use phalanx_embedded::actors::remote_actor;
pub use phalanx_embedded::entities::handles;
pub use phalanx_embedded::{
    App, BackupFile, Cluster, ClusterBuilder, ClusterError, Health, LeaveError, LogOptions, Member, MemberBuilder,
    MemberError, MemberInfo, MemberSettings, NodeFailure, NodeInfo, Operator, OperatorError, Role, StateSnapshot,
    TaskDeployment, Watch, WatchEvent, actors, entities,
};
#[cfg(feature = "postgres")]
pub use phalanx_postgres::{Postgres, PostgresError};
pub use phalanx_runtime::task::TaskContext;
pub use phalanx_scheduler::profiles::Candidate;

/// The errors that [`ClusterError`] contains.
pub mod api {
    pub use phalanx_api::status::{Cause, Details, Reason, Status};
    pub use phalanx_api::yaml::YamlError;
}

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

#[cfg(doctest)]
#[doc = include_str!("../tests/released/guides.md")]
mod released {}

/// The guides for embedding Phalanx. Begin with [`embedding`](guide::embedding).
///
/// The other pages that they mention are in the folder `docs` of the repository.
#[cfg(any(doc, doctest))]
pub mod guide {
    #[doc = include_str!("../docs/embed/actors.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod actors {}

    #[doc = include_str!("../docs/embed/controllers.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod controllers {}

    #[doc = include_str!("../docs/embed/embedding.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod embedding {}

    #[doc = include_str!("../docs/embed/entities.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod entities {}

    #[doc = include_str!("../docs/embed/operating.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod operating {}

    #[doc = include_str!("../docs/embed/tasks.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod tasks {}

    #[doc = include_str!("../docs/embed/testing.md")]
    #[doc = include_str!("guide_links.html")]
    pub mod testing {}
}
