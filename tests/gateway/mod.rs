//! Tests the gateway as clients see it, over TLS and with a real store. `verbs` does the same for the CLI commands.

mod browser;
mod clients;
mod custom;
mod details;
pub mod fixture;
mod http;
mod kinds;
mod kubectl;
mod long_running;
mod networks;
mod nodes;
mod operations;
mod proxies;
mod roles;
mod verbs;
mod webhooks;
mod whole;
