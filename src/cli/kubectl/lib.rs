//! The kubectl-compatible commands of Phalanx.
//!
//! Each command is a module with an argument struct and a `run` function, and uses the API server like any other
//! client. The set of commands is complete: fix bugs, but add no features.
#![forbid(unsafe_code)]

pub mod api_resources;
pub mod api_versions;
pub mod apply;
pub mod auth;
pub mod autoscale;
pub mod certificate;
pub mod cluster_info;
pub mod compose;
pub mod config;
pub mod cordon;
pub mod cp;
pub mod create;
pub mod debug;
pub mod delete;
pub mod describe;
pub mod diff;
pub mod discovery;
pub mod drain;
pub mod edit;
pub mod events;
pub mod exec;
pub mod explain;
pub mod expose;
mod fetch;
pub mod get;
pub mod history;
pub mod kustomize;
pub mod label;
pub mod last_applied;
pub mod logs;
pub mod manifest;
pub mod order;
pub mod outcome;
pub mod patch;
pub mod pod;
pub mod port_forward;
pub mod proxy;
pub mod prune;
mod raw;
pub mod reconcile;
pub mod replace;
pub mod rollback;
pub mod rollout;
pub mod run;
pub mod scale;
pub mod session;
pub mod set;
pub mod taint;
pub mod takeover;
#[cfg(test)]
mod tests;
mod together;
pub mod top;
pub mod version;
pub mod wait;
pub mod why;

use phalanx_operations::refusal;
