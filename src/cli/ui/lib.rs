//! The interactive Phalanx commands: the terminal UI (`watch`) and the server of the web console (`console`).
//!
//! Both act with the credentials of the user's kubeconfig. [`failover`] tracks how a cluster recovers from a fault; the
//! demo and the benchmarks use it too.
#![forbid(unsafe_code)]

pub mod console;
pub mod failover;
pub mod watch;
