//! Looks for data that a claim, or an earlier claim with its name, has left behind.
//!
//! A cluster's backup may be older than a claim, or than its last move. The claim must then not start empty, or from
//! older data, while its directory is on some node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DEFAULT_DIRECTORY, DataState, DataStatus, EARLIER_BACKUPS, Place, Transfer, annotation, recent_restore_s,
    wants_backups,
};
use phalanx_objects::EventType;

use super::error::Failure;
use super::records::{name, namespace};
use super::{VolumeData, core, now_s};
use crate::jobs::{Job, Report};
use crate::vault::Repository;

/// How long after a restore new claims wait for nodes that do not answer.
const RECONNECT_S: i64 = 120;

/// The directories that are named after a claim, but belong to no other volume.
pub(super) struct Orphans {
    pub places: Vec<Place>,
    /// The nodes that could not be searched.
    silent: Vec<String>,
}

impl Orphans {
    pub fn listed(&self) -> String {
        let all: Vec<String> = self.places.iter().map(|place| format!("{} on {}", place.path, place.node)).collect();
        all.join(", ")
    }
}

impl VolumeData {
    /// When the cluster was restored, if that was recently.
    pub(super) async fn restored_s(&self) -> Option<i64> {
        let namespaces = self.watches.namespaces.informer();
        namespaces.synced().await;
        recent_restore_s(&namespaces.get("kube-system")?.metadata, now_s())
    }

    /// Fails if the claim has left a directory, which is probably newer than any other source.
    pub(super) async fn require_no_orphans(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let orphans = self.orphans(claim).await;
        if orphans.places.is_empty() { Ok(()) } else { Err(Failure::LeftBehind(orphans.listed())) }
    }

    /// Whether a new claim without a source may have an empty volume. If an earlier claim has left data, reports that.
    pub(super) async fn may_start_empty(&self, claim: &PersistentVolumeClaim) -> Result<bool, Status> {
        // It was held before, or a restore has failed. Only its user can decide now.
        if let Some(status) = DataStatus::of(claim) {
            if status.state == DataState::Copying {
                self.report(claim, DataState::Failed, format!("cannot fill the volume: {}", Failure::Canceled)).await?;
            }
            return Ok(false);
        }
        let Some(restored_s) = self.restored_s().await else { return Ok(true) };

        let orphans = self.orphans(claim).await;
        let repository = Repository { namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
        let has_backups = wants_backups(claim, self.class_of(claim).as_deref()) == Some(true);
        let (left, flag) = match self.vaults.latest_s(&repository).await {
            _ if !orphans.places.is_empty() => (format!("has left {}", orphans.listed()), " --from-directory"),
            Ok(Some(made_s)) if made_s <= restored_s => ("has left backups".to_owned(), ""),
            Err(error) if has_backups => (format!("may have left backups, which cannot be listed: {error}"), ""),
            result => {
                // A broken destination or a dead node must not block every new claim for a month.
                let unknown = result.err().map(|error| error.to_string());
                let silent = orphans.silent.first().map(|node| Failure::Unreachable(node.clone()).to_string());
                if let Some(why) = silent.or(unknown) {
                    let message = format!("cannot check for the data of an earlier claim with this name: {why}");
                    self.writer.note(claim, EventType::Warning, "EarlierDataUnknown", &message);
                }
                return Ok(orphans.silent.is_empty() || now_s() - restored_s >= RECONNECT_S);
            }
        };

        let command = format!("phalanx volume restore {} -n {}", name(claim), namespace(claim));
        let message = format!(
            "before the cluster was restored, a claim with this name {left}. Get that data with `{command}{flag}`, or \
             start without it with `{command} --empty`"
        );
        self.report(claim, DataState::Missing, message).await?;
        Ok(false)
    }

    pub(super) async fn orphans(&self, claim: &PersistentVolumeClaim) -> Orphans {
        let nodes = self.watches.nodes.informer().objects();
        let searches = nodes.iter().map(|node| name(&**node)).map(async |node| {
            let parents = [self.nodes.directory(node).ok(), self.class_path(claim), Some(DEFAULT_DIRECTORY.to_owned())];
            let parents = parents.into_iter().flatten().map(PathBuf::from).collect();
            let job = Job::Find { parents, namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
            (node.to_owned(), self.nodes.ask(node, &job).await)
        });

        // Nodes on one machine report the same path.
        let mut found = BTreeMap::new();
        let mut silent = Vec::new();
        for (node, answer) in join_all(searches).await {
            match answer {
                Ok(Report::Found(paths)) => found.extend(paths.into_iter().map(|path| (path, node.clone()))),
                Err(Failure::OldNode(_)) => {}
                _ => silent.push(node),
            }
        }

        let is_own = |volume: &str| core::volume_names(claim).any(|own| own == volume);
        let is_other = |volume: &PersistentVolume| !is_own(name(volume));
        for volume in self.watches.volumes.informer().some(is_other) {
            let leftovers = Transfer::of(&volume).map(|transfer| transfer.leftovers).unwrap_or_default();
            for place in leftovers.into_iter().chain(core::place_of(&volume)) {
                found.retain(|path, _| Path::new(path).file_name() != Path::new(&place.path).file_name());
            }
        }

        // An earlier claim may have belonged to another owner of the namespace's name.
        let is_restored = self.restored_s().await.is_some();
        let owner = self.watches.namespaces.informer().get(namespace(claim));
        if !is_restored && owner.is_none_or(|owner| annotation(&owner.metadata, EARLIER_BACKUPS) != Some("true")) {
            found.retain(|path, _| {
                let folder = Path::new(path).file_name().and_then(|folder| folder.to_str()).unwrap_or_default();
                folder.split_once('_').is_some_and(|(volume, _)| is_own(volume))
            });
        }

        Orphans { places: found.into_iter().map(|(path, node)| Place { node, path }).collect(), silent }
    }
}
