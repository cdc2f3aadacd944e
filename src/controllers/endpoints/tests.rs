mod core;
mod failover;
