//! The traits for a container runtime of your own, which [`ClusterBuilder::runtime`](crate::ClusterBuilder::runtime)
//! takes.
#![warn(missing_docs)]

pub use phalanx_runtime::{
    AppArmor, BlockVolume, CgroupCounters, Container, ContainerSpec, DeviceCounters, DeviceNode, EXEC_OUTPUT_BYTES_MAX,
    ExecRequest, ExecResult, ExitStatus, IdRange, ImageFiles, Input, Isolation, Mount, NfsMount, Output, Privileges,
    ProcessUser, Propagation, Resources, Runtime, RuntimeError, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE, Sandbox,
    SandboxSpec, Seccomp, Session, SessionControl, Stats, TerminalSize, Tmpfs, User,
};

/// The types of the runtime `task`.
pub mod task {
    pub use phalanx_runtime::task::{ClientError, TaskContext};
}

/// A shim is a small parent process that lets containers outlive the agent.
pub mod shim {
    /// Runs a shim and never returns if this process was started as one. A program that uses the `process`, `oci` or
    /// `containerd` runtime must call this first in `main`, before it starts any thread.
    pub fn run_shim_if_invoked() {
        #[cfg(feature = "containerd")]
        phalanx_containerd::add();
        phalanx_runtime::shim::run_shim_if_invoked();
    }
}
