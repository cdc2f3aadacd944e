//! All integration tests except `spans`, which needs its own process. One binary links once and runs its tests
//! concurrently.

mod actors;
mod decisions;
mod examples;
mod groups;
mod messages;
mod observe;
mod otp_supervisor;
mod panics;
mod remote_pid;
mod runtime;
mod singleton;
mod support;
mod testkit;
