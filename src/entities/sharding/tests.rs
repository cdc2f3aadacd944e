//! Tests of the pure cores, and of hosts on loopback with a store of one server.

mod calls;
mod entities;
mod failing;
mod handover;
mod history;
mod hosts;
mod outbox_storage;
mod placement;
mod receipts;
mod renames;
mod repair;
mod restore;
mod rewinding;
mod sends;
mod shapes;
mod topics;
mod transactions;
mod upgrade;
mod world;
