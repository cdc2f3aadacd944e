//! Tests of the pure cores, and of hosts on loopback with a store of one server.

mod hosts;
mod placement;
