//! `/metrics/state`: Prometheus metrics about the state of objects, in place of kube-state-metrics.
//!
//! A kind is included if the user may list it in all namespaces, and a comment names the omitted kinds. The metrics are
//! defined in `phalanx_api::state_metrics`. Called by `routes`.

use axum::response::Response;
use phalanx_api::Status;
use phalanx_api::rbac::Ask;
use phalanx_api::state_metrics::{KINDS, Lines};
use phalanx_objects::ListOptions;
use phalanx_sys::metrics::MEDIA_TYPE;

use super::routes::Gate;
use super::user::User;
use super::{flow, respond};

pub const PATH: &str = "/metrics/state";
/// Objects per page.
const PAGE_OBJECTS: usize = 500;

/// # Errors
/// 403 if the user may list none of the kinds.
pub async fn answer(gate: &Gate, user: &User) -> Result<Response, Status> {
    let Ok(Ok(_turn)) = tokio::time::timeout(flow::WAIT_MAX, gate.explaining.acquire()).await else {
        return Err(flow::full());
    };
    let (mut lines, mut hidden) = (Lines::default(), Vec::new());
    for reported in KINDS {
        let (verb, group, resource) = ("list", reported.group, reported.plural);
        let ask = Ask::Resource { verb, group, resource, subresource: "", namespace: "", name: "" };
        if !gate.authorizer.decide(user, &ask).await?.allowed {
            hidden.push(resource);
            continue;
        }
        let Some(kind) = gate.registry.kinds().by_resource(group, reported.version, resource) else { continue };
        // Read locally: a periodic scrape tolerates stale data, and should not load the other servers.
        let mut page = ListOptions { limit: PAGE_OBJECTS, resource_version: "0".to_owned(), ..ListOptions::default() };
        loop {
            let list = gate.registry.list(kind, None, &page).await?;
            list.items.iter().for_each(|object| lines.add(reported, object));
            if list.continue_token.is_empty() {
                break;
            }
            page.continue_token = list.continue_token;
            // Local reads never yield.
            tokio::task::yield_now().await;
        }
    }
    if hidden.len() == KINDS.len() {
        return Err(
            user.refused(&Ask::Path { verb: "get", path: PATH }, "the user may list none of the reported kinds")
        );
    }
    let left_out = match hidden.is_empty() {
        true => String::new(),
        false => format!("# Left out, since you may not list them in all namespaces: {}\n", hidden.join(", ")),
    };
    Ok(respond::of(200, MEDIA_TYPE, left_out + &lines.text()))
}
