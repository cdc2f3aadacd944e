//! The data and the loaded images that a cluster lacks after a restore, or after the removal of a node with volumes.
//! Their workloads cannot become ready, so `apply` fails and names the next commands instead of waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use phalanx_api::volume_data::{DATA_STATUS, DataState, DataStatus};
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{harmless, list_at, name, namespace, str_at};
use phalanx_image::loaded::Listing;
use phalanx_image::references::References;
use phalanx_pods::volumes::{LOCAL_PATH, MADE, PROVISIONED_BY};
use serde::Deserialize;
use serde_json::Value;

use crate::execute::Executor;
use crate::fleet::{Fleet, all};
use crate::lost::{self, Lost};
use crate::manifests::Manifest;
use crate::ssh::Call;

/// How long the leader gets to notice a missing directory. `volume restore --missing` skips a claim until then.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);
/// A Compose project waits for its database while it is applied, and an object may need a webhook without its image.
pub const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the servers get to fetch the loaded images that were saved with the backups.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const IMAGES_PATH: &str = "/phalanx/v1/images";

/// What is missing.
#[derive(Debug, Default)]
pub struct Missing {
    /// As `NAMESPACE/NAME`.
    claims: BTreeSet<String>,
    /// Those of them that have no recorded backup.
    unsaved: BTreeSet<String>,
    /// The nodes of those claims that are not in the file.
    gone_nodes: BTreeSet<String>,
    /// The loaded images that are in use, and that no server has.
    images: Vec<String>,
}

/// The directory of a bound local-path volume.
#[derive(Debug, PartialEq, Eq)]
struct Directory<'a> {
    claim: String,
    path: &'a str,
}

/// Like [`Executor::finish`] and [`Executor::verify`], but waits for nothing once something is known to be missing.
pub async fn finish(
    fleet: &Fleet<'_>,
    executor: &mut Executor<'_>,
    manifests: &[Manifest],
    lost: &Lost,
    timeout: Duration,
) -> Result<Option<Missing>, CliError> {
    executor.finish(&[]).await?;
    let (server, _) = executor.healthy_cluster().await?;

    let deadline = Instant::now() + FETCH_TIMEOUT;
    while !images(fleet, &server).await.is_empty() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // The manifests may have claims that are newer than the backup.
    for manifest in manifests {
        let what = format!("apply {}", manifest.source);
        let applied = tokio::select! {
            applied = executor.shown(&what, manifest.apply(fleet, &server, timeout)) => applied,
            _ = Missing::watch(fleet, &server, APPLY_TIMEOUT) => Err(CliError::new(format!("{what}: it still waits"))),
        };
        if let Err(error) = applied {
            if Missing::find(fleet, &server).await?.is_none() {
                return Err(error);
            }
            remark(&format!("Warning: {}; apply again once nothing is missing", harmless(&error.to_string())));
        }
    }

    if let Some(missing) = executor.shown("look for missing data and images", Missing::find(fleet, &server)).await? {
        return Ok(Some(missing.knowing(lost)));
    }
    let ready = async {
        let waits = manifests.iter().map(|manifest| manifest.wait(fleet, &server, timeout));
        executor.shown("wait for the workloads", all(waits)).await?;
        if !lost.awaited_volumes().is_empty() {
            let pods = lost::await_pods(fleet, &server, lost, timeout);
            executor.shown("wait for the pods of the restored claims", pods).await?;
        }
        executor.verify().await
    };
    tokio::select! {
        ready = ready => ready.map(|()| None),
        missing = Missing::watch(fleet, &server, POLL_INTERVAL) => Ok(Some(missing.knowing(lost))),
    }
}

impl Missing {
    /// Returns the error with which `apply` ends.
    pub fn report(&self, cluster: &str, kubeconfig: &str) -> String {
        format!(
            "all steps are done, but the cluster {cluster} lacks data. Its kubeconfig is {kubeconfig}\n{self}\n\
             Afterwards, run `phalanx cluster apply` to complete and check the cluster."
        )
    }

    fn knowing(self, lost: &Lost) -> Self {
        Self { unsaved: &self.claims & &lost.unsaved, ..self }
    }

    /// Asks the machines for the directories, because a restored cluster reports the state of its backup at first.
    async fn find(fleet: &Fleet<'_>, server: &str) -> Result<Option<Self>, CliError> {
        let mut missing = Self::default();
        let volumes = get(fleet, server, &["persistentvolumes", "-o", "json"]).await?;
        for (node, mut directories) in directories(&volumes) {
            if fleet.facts.skipped.contains_key(node) {
                continue;
            }

            if fleet.file.host(node).is_some() {
                let paths: Vec<&str> = directories.iter().map(|directory| directory.path).collect();
                let absent = fleet.call(node, Call::new("absent").set("paths", &paths.join("\n"))).await?;
                directories.retain(|directory| absent.lines().any(|path| path == directory.path));
            } else {
                missing.gone_nodes.insert(node.to_owned());
            }
            missing.claims.extend(directories.into_iter().map(|directory| directory.claim));
        }

        let deadline = Instant::now() + NOTICE_TIMEOUT;
        let mut reported = reported_claims(fleet, server).await?;
        while !missing.claims.iter().all(|claim| reported.contains_key(claim)) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            reported = reported_claims(fleet, server).await?;
        }
        missing.claims.extend(reported.into_iter().filter(|(_, is_missing)| *is_missing).map(|(claim, _)| claim));

        missing.images = images(fleet, server).await;
        Ok(Some(missing).filter(|missing| !missing.claims.is_empty() || !missing.images.is_empty()))
    }

    /// Returns once something is missing. The leader holds a new claim only once it has a pod.
    async fn watch(fleet: &Fleet<'_>, server: &str, delay: Duration) -> Self {
        tokio::time::sleep(delay).await;
        loop {
            if let Ok(Some(missing)) = Self::find(fleet, server).await {
                return missing;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed = |names: &BTreeSet<String>| names.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        let mut lines = Vec::new();

        if !self.images.is_empty() {
            lines.push(format!("These loaded images are in use, but missing: {}", self.images.join(", ")));
            lines.push(
                "The servers fetch those that were in use at a scheduled backup. Load the others again:".to_owned(),
            );
            lines.push("  phalanx image load FILE".to_owned());
        }

        let node = if self.gone_nodes.is_empty() { "" } else { " --node NODE" };
        let saved = &self.claims - &self.unsaved;
        if !saved.is_empty() {
            lines.push(format!("Restore the data of these claims from their backups: {}", listed(&saved)));
            lines.push(format!("  phalanx volume restore --missing -A{node}"));
        }
        if !self.unsaved.is_empty() {
            lines.push(format!("These claims have no recorded backup, so their pods wait: {}", listed(&self.unsaved)));
            lines.push("If `phalanx volume backups -A` lists none either, you can start one without its data:".into());
            lines.push(format!("  phalanx volume restore CLAIM -n NAMESPACE --empty{node}"));
        }
        if !self.gone_nodes.is_empty() {
            lines.push(format!(
                "If the disk of {} still exists, it has the latest data: add the host again instead, and then remove it with --move-volumes-to",
                listed(&self.gone_nodes)
            ));
        }
        f.write_str(&lines.join("\n"))
    }
}

pub async fn get(fleet: &Fleet<'_>, server: &str, arguments: &[&str]) -> Result<Value, CliError> {
    let output = fleet.call(server, Call::phalanx(&[&["get"], arguments].concat())).await?;
    Ok(serde_json::from_str(&output)?)
}

/// Returns the claims that the leader knows to lack their data, and whether each still waits for a restore to begin.
async fn reported_claims(fleet: &Fleet<'_>, server: &str) -> Result<BTreeMap<String, bool>, CliError> {
    let claims = get(fleet, server, &["persistentvolumeclaims", "-A", "-o", "json"]).await?;
    let reported = list_at(&claims, "/items").iter().filter_map(|claim| {
        let status: DataStatus = serde_json::from_str(claim["metadata"]["annotations"][DATA_STATUS].as_str()?).ok()?;
        let key = format!("{}/{}", namespace(claim), name(claim));
        matches!(status.state, DataState::Missing | DataState::Copying)
            .then_some((key, status.state == DataState::Missing))
    });
    Ok(reported.collect())
}

/// Returns the loaded images that are in use, and that no server has.
async fn images(fleet: &Fleet<'_>, server: &str) -> Vec<String> {
    let mut listing = listing_of(fleet, server).await;
    let found = fleet.status_when(&[server.to_owned()], Duration::ZERO, |_| true).await;
    let copies = found.and_then(|(_, status)| status.members.values().map(|member| member.image_copies).max());
    if copies.is_none_or(|copies| copies >= listing.images.len() as u64) {
        return Vec::new();
    }

    for other in fleet.file.servers() {
        if other.name != server {
            listing.ids.extend(listing_of(fleet, &other.name).await.ids);
        }
    }
    let reply = get(fleet, server, &["--raw", &format!("{IMAGES_PATH}?references")]).await.unwrap_or_default();
    absent_images(&listing, References::deserialize(&reply["references"]).ok().as_ref())
}

async fn listing_of(fleet: &Fleet<'_>, server: &str) -> Listing {
    let reply = get(fleet, server, &["--raw", IMAGES_PATH]).await.unwrap_or_default();
    Listing::deserialize(&reply).unwrap_or_default()
}

/// A server lists the ID of an image only if it has a copy. Backups have no unused images, so those are not awaited.
/// Without `references`, all count as in use.
fn absent_images(listing: &Listing, references: Option<&References>) -> Vec<String> {
    let is_absent = |name: &str| !listing.ids.contains_key(name);
    let unused = references.map(|all| all.current().unused(&listing.images, |name, _| is_absent(name)));
    let unused = unused.unwrap_or_default();

    listing.images.keys().filter(|name| is_absent(name) && !unused.contains_key(*name)).cloned().collect()
}

/// Returns the directories that should exist, by node.
fn directories(volumes: &Value) -> BTreeMap<&str, Vec<Directory<'_>>> {
    let mut found = BTreeMap::<&str, Vec<Directory<'_>>>::new();
    for volume in list_at(volumes, "/items") {
        let annotations = &volume["metadata"]["annotations"];
        let has_data = annotations[PROVISIONED_BY] == LOCAL_PATH && annotations[MADE].is_string();
        if !has_data || volume["status"]["phase"] != "Bound" {
            continue;
        }

        let node = str_at(volume, "/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0");
        let path = volume["spec"]["local"]["path"].as_str().unwrap_or(str_at(volume, "/spec/hostPath/path"));
        let claim = format!("{}/{}", str_at(volume, "/spec/claimRef/namespace"), str_at(volume, "/spec/claimRef/name"));
        found.entry(node).or_default().push(Directory { claim, path });
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_image_in_use_that_no_server_has_is_missing() {
        let [copied, old, web] = ["example.org/copied:1", "example.org/old:1", "example.org/web:1"];
        let held = |digit: &str| {
            let manifest = format!("sha256:{}", digit.repeat(64));
            json!({"manifest": manifest, "bytes": 1, "unpacked_bytes": 1, "platform": "linux/amd64", "public": false})
        };
        let listing = json!({"images": {copied: held("1"), old: held("2"), web: held("3")}, "ids": {copied: "id"}});
        let listing = Listing::deserialize(&listing).expect("a listing");
        let mut references = References::default();
        references.add("pod web", &json!({"spec": {"containers": [{"image": web}, {"image": copied}]}}));

        assert_eq!(absent_images(&listing, Some(&references)), [web]);
        assert_eq!(absent_images(&listing, None), [old, web]);
    }

    #[test]
    fn the_report_names_what_is_missing_and_the_next_commands() {
        let missing = Missing { claims: ["shop/data".to_owned()].into(), ..Missing::default() };
        let report = missing.report("prod", "prod.kubeconfig");

        assert!(report.contains("prod lacks data") && report.contains("shop/data"), "{report}");
        assert!(report.contains("\n  phalanx volume restore --missing -A\nAfterwards, run "), "{report}");
    }

    #[test]
    fn the_report_does_not_advise_a_backup_that_was_never_made() {
        let claims = BTreeSet::from(["shop/cache".to_owned()]);
        let lost = Lost { unsaved: claims.clone(), ..Lost::default() };
        let report = Missing { claims, ..Missing::default() }.knowing(&lost).to_string();

        assert!(report.contains("their pods wait: shop/cache") && !report.contains("--missing"), "{report}");
    }

    #[test]
    fn only_bound_volumes_that_had_a_directory_can_lack_it() {
        let volume = |kind: &str, is_made: bool, phase: &str| {
            let term = json!({"matchExpressions": [{"values": ["s1"]}]});
            json!({
                "metadata": {"annotations": {PROVISIONED_BY: LOCAL_PATH, MADE: is_made.then_some("true")}},
                "spec": {
                    kind: {"path": kind},
                    "claimRef": {"namespace": "shop", "name": "data"},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
                },
                "status": {"phase": phase},
            })
        };
        let volumes = json!({"items": [
            volume("local", true, "Bound"),
            volume("hostPath", true, "Bound"),
            volume("local", false, "Bound"),
            volume("local", true, "Released"),
        ]});

        let expected = ["local", "hostPath"].map(|path| Directory { claim: "shop/data".into(), path });
        assert_eq!(directories(&volumes)["s1"], expected);
    }
}
