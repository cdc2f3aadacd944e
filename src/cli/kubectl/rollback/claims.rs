//! Brings a deleted claim back with its data, or in a state in which its pods wait. It never gets an empty volume.
//!
//! A local-path or replicated claim asks the leader for the data that its node has kept. Any other claim names its old volume.

use std::time::Duration;

use phalanx_api::meta;
use phalanx_api::volume_data::{DataState, DeletedClaim, EARLIER_BACKUPS, RESTORE};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{harmless, list_at, str_at};
use phalanx_cli_base::volumes::deleted::{self, Reach};
use phalanx_cli_base::volumes::{CLASSES_PATH, LocalClaim, VOLUMES_PATH, claims_path, local_claims};
use phalanx_cli_base::{CliError, past};
use phalanx_pods::volumes::SELECTED_NODE;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::discovery::Resource;
use crate::manifest::DryRun;
use crate::outcome::Trial;

/// How long to wait for a claim's data. A copy to another disk continues after this.
const DATA_TIMEOUT: Duration = Duration::from_secs(30);
const DATA_POLL: Duration = Duration::from_millis(200);
const SOURCES: [&str; 2] = ["dataSource", "dataSourceRef"];

/// A claim that was created again.
pub(super) struct Created {
    pub object: Value,
    /// Why it lacks its data, and what to do.
    pub problem: Option<String>,
}

pub(super) fn is_claim(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "persistentvolumeclaims"
}

pub(super) fn resource() -> Resource {
    Resource {
        version: "v1".to_owned(),
        kind: "PersistentVolumeClaim".to_owned(),
        plural: "persistentvolumeclaims".to_owned(),
        singular: "persistentvolumeclaim".to_owned(),
        namespaced: true,
        ..Resource::default()
    }
}

/// Creates the claim `then`, which has been deleted since.
pub(super) async fn create(client: &ApiClient, trial: Trial, then: &Value) -> Result<Created, CliError> {
    let resource = resource();
    // If this takes too long, the leader reports that, and the claim waits.
    deleted::await_keeping(client, meta::namespace(then), meta::name(then)).await;
    let kept = kept(client, then).await?;
    let volume_name = str_at(then, "/spec/volumeName");
    let mut new = past::as_new_object(then.clone());
    if kept.is_none() && volume_name.is_empty() {
        return Ok(Created { object: trial.create(client, &resource, new, "rollback").await?, problem: None });
    }

    let volume = if kept.is_some() { None } else { readable(client, &format!("{VOLUMES_PATH}/{volume_name}")).await? };
    let is_local = kept.is_some() || has_local_data(client, then, volume.as_ref()).await?;
    let Some(id) = DeletedClaim::id_of(meta::uid(then)).filter(|_| is_local) else {
        new["spec"]["volumeName"] = volume_name.into();
        let object = trial.create(client, &resource, new, "rollback").await?;
        return Ok(Created { object, problem: unbound(volume_name, volume.as_ref()) });
    };

    // If the request failed, the leader would fill the claim from its source.
    remove_sources(&mut new);
    new["metadata"]["annotations"][RESTORE] = id.into();
    if let Some(node) = kept.as_ref().map(|kept| kept.node.as_str()).or(meta::annotation(then, SELECTED_NODE)) {
        new["metadata"]["annotations"][SELECTED_NODE] = node.into();
    }

    let object = trial.create(client, &resource, new, "rollback").await?;
    let failure = match trial.dry_run {
        DryRun::None => await_data(client, &resource.path_of(&object)).await?,
        _ => kept.is_none().then(|| "its data is not available".to_owned()),
    };
    let problem = failure.map(|why| {
        let command = format!("phalanx volume restore {} -n {}", meta::name(then), meta::namespace(then));
        format!(
            "{why}. Its pods wait instead of starting empty. Try again or get its latest backup with `{command}`, or \
             start without its data with `{command} --empty`"
        )
    });
    Ok(Created { object, problem })
}

/// Prepares the rollback of `now`, which has taken the name of the claim `then`. Fails if it lacks data that is kept.
pub(super) async fn adapt(client: &ApiClient, now: &Value, then: &mut Value) -> Result<(), CliError> {
    if meta::uid(now) == meta::uid(then) {
        return Ok(());
    }
    if SOURCES.iter().all(|field| now["spec"][field].is_null()) {
        remove_sources(then);
    }

    let Some(kept) = kept(client, then).await?.filter(|_| meta::annotation(now, RESTORE).is_none()) else {
        return Ok(());
    };
    Err(CliError::new(format!(
        "it was deleted and created again, and does not have its earlier data. Bring that back with `phalanx volume \
         restore {} -n {} --replace --snapshot {}`",
        meta::name(then),
        meta::namespace(then),
        harmless(&kept.snapshot.id)
    )))
}

/// The deleted claims that the StatefulSet `then` would create again, empty, if it were rolled back.
pub(super) async fn of_stateful_set(
    client: &ApiClient,
    past: &ApiClient,
    resource: &Resource,
    then: &Value,
) -> Result<Vec<Value>, CliError> {
    let is_stateful_set = resource.group == "apps" && resource.kind == "StatefulSet";
    if !is_stateful_set || list_at(then, "/spec/volumeClaimTemplates").is_empty() {
        return Ok(Vec::new());
    }
    let now = client.find(&resource.path_of(then)).await?;
    let replicas = |set: &Value| set["spec"]["replicas"].as_u64().unwrap_or(1);
    if now.is_some_and(|now| replicas(&now) >= replicas(then)) {
        return Ok(Vec::new());
    }

    let path = claims_path(Some(meta::namespace(then)));
    let earlier = past.get(&path).await?;
    let current = client.get(&path).await?;
    // One that is being deleted would be replaced by an empty one as soon as it is gone.
    let stays = |claim: &Value| {
        list_at(&current, "/items").iter().any(|now| meta::name(now) == meta::name(claim) && !meta::is_terminating(now))
    };

    let deleted = list_at(&earlier, "/items").iter().filter(|claim| belongs_to(then, claim) && !stays(claim));
    Ok(deleted.map(|claim| crate::discovery::with_type(claim.clone(), &self::resource())).collect())
}

/// Lets a namespace that is created again restore what it had as `then`, if the user may grant that.
pub(super) async fn grant(client: &ApiClient, then: &Value, new: &mut Value) -> Result<(), CliError> {
    match deleted::read(client, meta::name(then), None, Reach::AllPredecessors).await {
        Err(CliError::Server { code: 403 | 404, .. }) => return Ok(()),
        listed => listed?,
    };

    new["metadata"]["annotations"][EARLIER_BACKUPS] = match meta::annotation(then, EARLIER_BACKUPS) {
        Some("true") => "true".into(),
        Some(earlier) => format!("{earlier},{}", meta::uid(then)).into(),
        None => meta::uid(then).into(),
    };
    Ok(())
}

fn belongs_to(set: &Value, claim: &Value) -> bool {
    list_at(set, "/spec/volumeClaimTemplates").iter().any(|template| {
        let prefix = format!("{}-{}-", meta::name(template), meta::name(set));
        meta::name(claim).strip_prefix(&prefix).is_some_and(|ordinal| ordinal.parse::<u32>().is_ok())
    })
}

async fn kept(client: &ApiClient, then: &Value) -> Result<Option<DeletedClaim>, CliError> {
    let found = deleted::read_if_served(client, meta::namespace(then), Some(meta::name(then)), Reach::Own).await?;
    Ok(found.items.into_iter().find(|kept| kept.snapshot.claim_uid == meta::uid(then)))
}

/// Whether the claim had a local-path or replicated volume that was deleted with it.
async fn has_local_data(client: &ApiClient, then: &Value, volume: Option<&Value>) -> Result<bool, CliError> {
    let classes = readable(client, CLASSES_PATH).await?.unwrap_or_default();
    let local = local_claims(std::slice::from_ref(then), &[], list_at(&classes, "/items"));

    let is_provisioned = str_at(then, "/spec/volumeName") == format!("pvc-{}", meta::uid(then));
    let is_retained = volume.is_some_and(|volume| volume["spec"]["persistentVolumeReclaimPolicy"] != "Delete");
    Ok(is_provisioned && !is_retained && local.iter().any(|claim| !claim.is_foreign))
}

/// Why a new claim cannot have its old volume, which is `None` if it is gone or the user may not read it.
fn unbound(name: &str, volume: Option<&Value>) -> Option<String> {
    if volume.is_some_and(|volume| str_at(volume, "/spec/claimRef/uid").is_empty()) {
        return None;
    }
    Some(format!(
        "it waits for its volume {name} instead of starting empty. If that still exists, an administrator frees it with \
         `phalanx patch pv {name} -p '{{\"spec\":{{\"claimRef\":{{\"uid\":null}}}}}}'`. Otherwise delete the claim, and \
         create a new one"
    ))
}

/// Returns why the claim has not got its data.
async fn await_data(client: &ApiClient, path: &str) -> Result<Option<String>, CliError> {
    let deadline = Instant::now() + DATA_TIMEOUT;
    loop {
        let object = client.get(path).await?;
        let claim = LocalClaim::new(&object, None, None);
        if let Some(why) = claim.why_missing() {
            return Ok(Some(harmless(why).into_owned()));
        }
        if meta::annotation(&object, SELECTED_NODE).is_none() {
            return Ok(Some("its node is no longer in the cluster".to_owned()));
        }

        let is_late = Instant::now() >= deadline;
        if claim.is_bound || (is_late && claim.message_if(DataState::Copying).is_some()) {
            return Ok(None);
        }
        if is_late {
            return Ok(Some("the leader has not restored its data yet".to_owned()));
        }
        sleep(DATA_POLL).await;
    }
}

async fn readable(client: &ApiClient, path: &str) -> Result<Option<Value>, CliError> {
    match client.find(path).await {
        Err(CliError::Server { code: 403, .. }) => Ok(None),
        found => found,
    }
}

fn remove_sources(claim: &mut Value) {
    if let Some(spec) = claim["spec"].as_object_mut() {
        spec.retain(|field, _| !SOURCES.contains(&field.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{Method, StatusCode};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_claim_whose_volume_is_gone_waits_for_it_and_an_unused_one_does_not() {
        let server = axum::Router::new().fallback(|method: Method, body: String| {
            std::future::ready(match method {
                Method::POST => (StatusCode::CREATED, body),
                _ => (StatusCode::NOT_FOUND, json!({"kind": "Status", "code": 404, "reason": "NotFound"}).to_string()),
            })
        });
        let client = ApiClient::in_memory(server);
        let claim = |spec: Value| json!({"metadata": {"name": "data", "namespace": "shop", "uid": "1"}, "spec": spec});

        let used = create(&client, Trial::default(), &claim(json!({"volumeName": "nfs"}))).await.unwrap();
        assert_eq!(used.object["spec"]["volumeName"], "nfs");
        assert!(used.problem.unwrap().contains("instead of starting empty"));

        let unused = create(&client, Trial::default(), &claim(json!({}))).await.unwrap();
        assert_eq!((unused.object["spec"].clone(), unused.problem), (json!({}), None));
    }

    #[test]
    fn a_stateful_set_has_the_claims_of_its_templates_and_ordinals() {
        let named = |name: &str| json!({"metadata": {"name": name}});
        let set = json!({"metadata": {"name": "db"}, "spec": {"volumeClaimTemplates": [named("data")]}});

        let found = ["data-db-0", "data-db-12", "data-db-old-0", "log-db-0"].map(|name| belongs_to(&set, &named(name)));
        assert_eq!(found, [true, true, false, false]);
    }
}
