//! The built-in container runtimes, and the traits for custom ones.
#![warn(missing_docs)]

#[cfg(feature = "containers")]
pub use phalanx_runtime::Images;
pub use phalanx_runtime::seen_end;
pub use phalanx_runtime::task;
pub use phalanx_runtime::{
    AppArmor, BlockVolume, CgroupCounters, Container, ContainerSpec, DeviceCounters, DeviceNode, EXEC_OUTPUT_BYTES_MAX,
    ExecRequest, ExecResult, ExitStatus, FILLED_MOUNTS_FILE, IdRange, ImageFiles, Input, Isolation, MEMORY_BASES,
    MEMORY_PREFIX, Mount, NfsMount, Output, Privileges, ProcessUser, Propagation, Resources, Runtime, RuntimeError,
    Runtimes, SHIM_KILLED, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE, Sandbox, SandboxSpec, Seccomp, Session,
    SessionControl, Stats, TerminalSize, Tmpfs, User, WRITABLE_LAYER,
};

#[doc(hidden)]
pub mod added {
    pub use phalanx_runtime::added::{AddedRuntime, add, runtime};
}

/// Multiplexes the live streams of a process over one connection: the frame format, the shim's end and the agent's
/// end.
#[cfg(unix)]
pub mod attach {
    pub use phalanx_runtime::attach::{
        CLIENT_WAITING_BYTES_MAX, Channel, FRAME_BYTES_MAX, Fanout, Frame, Frames, SESSION_LOST,
        STDIN_WAITING_BYTES_MAX, Stdin, put, session,
    };
}

/// A container's log on disk, in the CRI log format.
pub mod container_log {
    pub use phalanx_runtime::container_log::{
        FILE_BYTES_MAX, FILES_MAX, LINE_BYTES_MAX, Lines, LogFile, Rotation, Stream, compress, open, record_time,
        rotated,
    };
}

/// The `containerd` runtime: runs pods with this machine's containerd, through Kubernetes' Container Runtime
/// Interface (CRI).
#[cfg(feature = "containerd")]
pub mod cri {
    pub use phalanx_containerd::{CriRuntime, NAME, SOCKET, add, kill_pods};

    #[doc(hidden)]
    pub mod cni {
        pub use phalanx_containerd::cni::{ADDRESS, install};
    }
}

/// Stores arbitrary bytes in the `String` value of an environment variable.
pub mod env_text {
    #[cfg(unix)]
    pub use phalanx_runtime::env_text::os;
    pub use phalanx_runtime::env_text::{bytes, lossy, text};
}

/// The `oci` runtime: runs kernel-isolated containers from image layers, with no daemon and nothing to install.
#[cfg(all(target_os = "linux", feature = "containers"))]
pub mod oci {
    pub use phalanx_runtime::oci::{
        Feature, KernelVerdict, MASKED, OciRuntime, Privileges, READ_ONLY, WRITABLE_LAYER, check_kernel,
        kill_node_sandboxes, mount_volume, remove_leftovers, try_kernel,
    };

    #[doc(hidden)]
    pub mod cgroup {
        pub use phalanx_runtime::oci::cgroup::{Cgroup, expect_moves};
    }
}

#[doc(hidden)]
pub mod privileges {
    pub use phalanx_runtime::privileges::{Feature, Privileges};
}

#[doc(hidden)]
#[cfg(target_os = "linux")]
pub mod proc {
    pub use phalanx_runtime::proc::{
        NS_PER_TICK, Stat, Used, arguments, began_s, boot_id, children, is_alive, may_act, mounts, open_files,
        processes, resident_bytes, stat, used_below, used_from,
    };
}

/// The `process` runtime: a container is a plain host process, whose parent is a shim.
#[cfg(target_os = "linux")]
pub mod process {
    pub use phalanx_runtime::process::{ProcessRuntime, is_held, kill_node_processes};

    #[doc(hidden)]
    pub mod exec {
        pub use phalanx_runtime::process::exec::{EXEC_COMMAND, exec_main, find, in_own_session, open};
    }

    #[doc(hidden)]
    pub mod procfs {
        pub use phalanx_runtime::process::procfs::{
            CONTAINER_DIR_ENV, NS_PER_TICK, Stat, Used, arguments, began_s, boot_id, children, is_alive, kill_strays,
            kill_survivors, may_act, mounts, open_files, processes, resident_bytes, stat, strays, survivors,
            used_below, used_from,
        };
    }

    #[doc(hidden)]
    pub mod protocol {
        pub use phalanx_runtime::process::protocol::{
            ATTACHED_MAX, Answer, CLIENTS_MAX, EXIT_FILE, LOCK_FILE, PRIVATE_FILE, REQUEST_BYTES_MAX, Request,
            SANDBOX_FILE, SHIM_ERROR_FILE, SOCKET_FILE, SPEC_FILE, STATE_FILE, Started, State, TERMINATION_LOG_FILE,
            read_json, read_spec, write_json, write_spec,
        };
    }

    #[doc(hidden)]
    pub mod shim {
        pub use crate::runtime::shim::run_shim_if_invoked;
        pub use phalanx_runtime::process::shim::{SHIM_COMMAND, shim_main};
    }
}

/// Timestamps in state files as RFC 3339 text.
pub mod rfc3339 {
    pub use phalanx_runtime::rfc3339::{deserialize, serialize};
}

/// The code that all shims share. A shim is a small parent process that lets containers outlive the agent.
pub mod shim {
    pub use phalanx_runtime::shim::has_missed_call;
    #[cfg(target_os = "linux")]
    pub use phalanx_runtime::shim::prepare;

    /// Runs a shim and never returns if this process was started as one. A program that uses the `process`, `oci` or
    /// `containerd` runtime must call this first in `main`, before it starts any thread.
    pub fn run_shim_if_invoked() {
        #[cfg(feature = "containerd")]
        phalanx_containerd::add();
        phalanx_runtime::shim::run_shim_if_invoked();
    }

    #[doc(hidden)]
    pub mod bound {
        pub use phalanx_runtime::shim::bound::{Bound, Deadline, LeaseFile};
    }

    #[doc(hidden)]
    pub mod files {
        pub use phalanx_runtime::shim::files::{
            EXIT_FILE, LOCK_FILE, PRIVATE_FILE, SANDBOX_FILE, SHIM_ERROR_FILE, SOCKET_FILE, SPEC_FILE,
            TERMINATION_LOG_FILE, read_json, read_spec, write_json, write_spec,
        };
    }

    #[doc(hidden)]
    pub mod running {
        pub use phalanx_runtime::shim::running::{RunningShim, shims};
    }
}

/// Parses signal names and sends signals.
pub mod signal {
    #[cfg(target_os = "linux")]
    pub use phalanx_runtime::signal::hear_all;
    pub use phalanx_runtime::signal::{SIGTERM, number, send};
}

/// The runtime `sim`: containers that only exist in memory, for scale tests and simulated time.
pub mod sim {
    pub use phalanx_runtime::sim::SimRuntime;
}

/// A sans-I/O codec for the subset of SPDY/3.1 that Kubernetes clients use to multiplex streams over one
/// connection.
pub mod spdy {
    pub use phalanx_runtime::spdy::{
        CANCEL, Decoder, Encoder, FRAME_BYTES_MAX, Frame, HEADERS_BYTES_MAX, Headers, REFUSED_STREAM, SpdyError,
    };
}

/// Pseudo-terminals for containers: opening, resizing, and async I/O on the master side.
#[cfg(target_os = "linux")]
pub mod terminal {
    pub use phalanx_runtime::terminal::{Screen, open, resize, set_nonblocking, streams};
}
