//! Phalanx: an actor-based container orchestrator. Kubernetes on the outside, Erlang/OTP on the inside, one binary.
//!
//! A program that embeds a cluster begins with [`Cluster`].
//!
//! `ARCHITECTURE.md` is the map. A module uses those that the map lists above it, never those below.
#![forbid(unsafe_code)]

// What a program may build on: `Cluster` and what its functions name, the traits of `runtime`, and what is exported below without a mark. All else is public for
// the binary, the tests and the benchmarks: it keeps its paths and may change inside.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
mod compat;

#[doc(hidden)]
#[allow(deprecated)]
pub use compat::{api, cluster, control, network, registry, scheduler};
pub use k8s_openapi;
pub use kube;
#[doc(hidden)]
pub use phalanx_controllers as controllers;
#[doc(hidden)]
pub use phalanx_gateway as gateway;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use phalanx_image as image;
#[doc(hidden)]
pub use phalanx_node as node;
#[doc(hidden)]
pub use phalanx_objects as objects;
#[cfg(target_os = "linux")]
#[doc(hidden)]
pub use phalanx_rootless as rootless;
#[doc(hidden)]
pub use phalanx_security as security;
#[doc(hidden)]
pub use phalanx_sessions as sessions;
#[doc(hidden)]
pub use phalanx_store as store;

/// How one container is run: what a program's own runtimes implement, and those that there are.
pub mod runtime {
    #[cfg(feature = "containerd")]
    pub use phalanx_containerd as cri;
    pub use phalanx_runtime::*;

    /// What the shims of all runtimes have in common. A program that has `cri` is its helpers, too.
    #[cfg(feature = "containerd")]
    pub mod shim {
        pub use phalanx_runtime::shim::*;

        /// For the `main` of a program that embeds Phalanx with the process runtime or the runtimes `oci` and `containerd`: becomes a shim, and does
        /// not return, if this process was started as one. Call it first, before any thread is started.
        pub fn run_shim_if_invoked() {
            phalanx_containerd::add();
            phalanx_runtime::shim::run_shim_if_invoked();
        }
    }

    /// The runtime `process`.
    #[cfg(feature = "containerd")]
    pub mod process {
        pub use phalanx_runtime::process::*;

        /// Where [`run_shim_if_invoked`](super::shim::run_shim_if_invoked) was once.
        #[doc(hidden)]
        pub mod shim {
            pub use phalanx_runtime::process::shim::*;

            pub use super::super::shim::run_shim_if_invoked;
        }
    }
}

pub use cluster::embedded::{
    Cluster, ClusterBuilder, ClusterError, LogOptions, NodeFailure, NodeInfo, Watch, WatchEvent,
};
pub use runtime::task::{TaskContext, TaskRegistry};
pub use scheduler::profiles::Offer;
