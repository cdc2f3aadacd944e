//! All integration tests except `hundred_thousand` and `memory`, which need their own process. One binary links once
//! and runs its tests concurrently.

mod backpressure;
mod contract;
mod exits;
mod exposed;
mod faults;
mod groups;
mod groups_simulated;
mod hostile;
mod limits;
mod messages;
mod monitors;
mod peers;
mod quiet;
mod readme;
mod refs;
mod refs_simulated;
mod revocation;
mod rotation;
mod simulated;
mod streams;
mod support;
mod versions;
