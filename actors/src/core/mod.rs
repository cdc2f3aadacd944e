//! The supervision logic as pure functions of state, event and time. It uses no runtime, clock or thread.
//!
//! ```text
//!   child exits, start acks, timers, commands      ┌────────────┐     start / stop / kill a child
//!   ──────────── Event, now ─────────────────────▶ │ Supervisor │ ──── Vec<Action> ──────────────▶  driver (supervisor.rs)
//!                                                  └────────────┘     timers, replies, own exit
//! ```
//! This module must not depend on tokio or actix. The driver calls it, and tests call it without a runtime.

pub(crate) mod backoff;
pub(crate) mod child;
mod children;
mod event;
pub(crate) mod intensity;
pub(crate) mod singleton;
pub(crate) mod supervisor;

#[cfg(test)]
mod tests;
