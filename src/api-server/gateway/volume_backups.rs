//! `GET /phalanx/v1/volume-backups/NAMESPACE`, optionally with `?claim=NAME`: the backups that a namespace may restore,
//! including those of deleted claims. Allowed for whoever may list the claims of that namespace.
//!
//! `deleted=true` adds the backups of deleted namespaces with that name. Without a namespace, the response has the names
//! of all that have backups. Both need the permission to list the claims of all namespaces.
//!
//! `DELETE` with `?claim=NAME` and either `snapshots=ID,ID` or `all=true` removes backups. That needs the permission to
//! delete PersistentVolumes, so that whoever can destroy a namespace's data cannot destroy its backups too.

use axum::response::Response;
use phalanx_api::Status;
use phalanx_api::rbac::Ask;
use phalanx_api::volume_data::{BACKUPS_PATH, is_snapshot_id};

use super::negotiate::Encoding;
use super::request::Query;
use super::routes::Gate;
use super::user::User;
use super::{flow, respond};

/// Returns the namespace, which may be empty, if `path` is that of this route.
pub fn namespace(path: &str) -> Option<&str> {
    match path.strip_prefix(BACKUPS_PATH)? {
        "" => Some(""),
        rest => rest.strip_prefix('/'),
    }
}

pub async fn answer(gate: &Gate, user: &User, namespace: &str, query: &Query) -> Result<Response, Status> {
    // A role in a namespace does not reach back before its creation.
    let has_deleted = query.text("deleted") == "true";
    let scope = if has_deleted { "" } else { namespace };

    let resource = "persistentvolumeclaims";
    let ask = Ask::Resource { verb: "list", group: "", resource, subresource: "", namespace: scope, name: "" };
    let _place = gate.place(user, &ask).await?;
    if !gate.authorizer.decide(user, &ask).await?.allowed {
        return Err(user.refused(&ask, ""));
    }

    let Ok(Ok(_turn)) = tokio::time::timeout(flow::WAIT_MAX, gate.listing_backups.acquire()).await else {
        return Err(flow::full());
    };
    let claim = Some(query.text("claim")).filter(|claim| !claim.is_empty());
    let backups = match namespace {
        "" => serde_json::json!({"namespaces": gate.cluster_view.volume_backup_namespaces().await?}),
        _ if has_deleted => gate.cluster_view.all_volume_backups(namespace, claim).await?,
        _ => gate.cluster_view.volume_backups(namespace, claim).await?,
    };
    Ok(respond::value(200, Encoding::Json, &backups))
}

pub async fn forget(gate: &Gate, user: &User, namespace: &str, query: &Query) -> Result<Response, Status> {
    let resource = "persistentvolumes";
    let ask = Ask::Resource { verb: "delete", group: "", resource, subresource: "", namespace: "", name: "" };
    let _place = gate.place(user, &ask).await?;
    if !gate.authorizer.decide(user, &ask).await?.allowed {
        return Err(user.refused(&ask, ""));
    }
    if !query.text("dryRun").is_empty() {
        return Err(Status::bad_request("the removal of backups has no dry run"));
    }

    let snapshots = match (query.text("snapshots"), query.text("all")) {
        ("", "true") => None,
        (ids, "") if ids.split(',').all(is_snapshot_id) => Some(ids.split(',').map(str::to_owned).collect()),
        _ => return Err(Status::bad_request("name the backups with either snapshots=ID,ID or all=true")),
    };
    let removed = gate.cluster_view.forget_volume_backups(namespace, query.text("claim"), snapshots).await?;
    Ok(respond::value(200, Encoding::Json, &serde_json::json!({"removed": removed})))
}
