//! Helpers for the unit tests of this crate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use axum::http::{StatusCode, Uri};
use phalanx_cli_base::Global;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::str_at;
use serde_json::{Value, json};

/// A command line with the verbs whose flags are tested here.
#[derive(clap::Parser, Debug)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(clap::Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "a test has one")]
pub enum Command {
    ApiResources(crate::api_resources::ApiResourcesArgs),
    Apply(crate::apply::ApplyArgs),
    Create(crate::create::CreateArgs),
    Debug(crate::debug::DebugArgs),
    Delete(crate::delete::DeleteArgs),
    Diff(crate::diff::DiffArgs),
    Drain(crate::drain::DrainArgs),
    Expose(crate::expose::ExposeArgs),
    Get(crate::get::GetArgs),
    Run(crate::run::RunArgs),
    Set(crate::set::SetArgs),
}

/// Returns a client for a server that holds one old object and has compacted its history before version 9. A watch
/// from that version reports the object as deleted. The server fails all requests after the ninth, to stop retry loops.
pub fn compacted_server(object: Value) -> ApiClient {
    const REQUESTS_MAX: u32 = 9;
    let (asked, is_gone) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
    ApiClient::in_memory(axum::Router::new().fallback(move |uri: Uri| {
        let parameters = uri.query().unwrap_or_default();
        let is_there = !is_gone.load(Ordering::Relaxed);
        let text = if parameters.contains("resourceVersion=9") {
            is_gone.store(true, Ordering::Relaxed);
            json!({"type": "DELETED", "object": object})
        } else if parameters.contains("watch=1") {
            json!({"type": "ERROR", "object": {"kind": "Status", "code": 410}})
        } else if uri.path().ends_with(&format!("/{}", str_at(&object, "/metadata/name"))) {
            object.clone()
        } else {
            json!({"metadata": {"resourceVersion": "9"}, "items": is_there.then_some(&object).as_slice()})
        };
        let is_endless = asked.fetch_add(1, Ordering::Relaxed) >= REQUESTS_MAX;
        let code = if is_endless { StatusCode::INTERNAL_SERVER_ERROR } else { StatusCode::OK };
        std::future::ready((code, format!("{text}\n")))
    }))
}
