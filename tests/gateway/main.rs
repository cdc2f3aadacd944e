//! The gateway as clients see it: over TLS, against a real store. `verbs`: the same for the verbs as a user types them.

mod browser;
mod clients;
mod custom;
mod fixture;
mod http;
mod kinds;
mod kubectl;
mod long_running;
mod nodes;
mod proxies;
mod roles;
mod verbs;
mod webhooks;
mod whole;
