//! Looks for data that a claim, or an earlier claim with its name, has left behind.
//!
//! A cluster's backup may be older than a claim, than its first pod, or than its last move. So in a restored cluster, no
//! claim gets a directory until the nodes and the destination of backups have been asked. The sessions enforce that
//! with `awaits_screening`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::Status;
use phalanx_api::volume_data::{
    DATA_STATUS, DEFAULT_DIRECTORY, DataSource, DataState, DataStatus, EARLIER_BACKUPS, Place, RESTORED_AT, SCREENED,
    Transfer, annotate, annotation, recent_restore_s,
};
use phalanx_node_control::volumes::node_of;
use tokio::time::Instant;

use super::error::Failure;
use super::records::{Subject, name, namespace, repository_of};
use super::{TICK, VolumeData, core, replicated};
use crate::jobs::{Job, Report};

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

/// The last restore of the cluster.
pub(super) struct ClusterRestore {
    /// The value of [`RESTORED_AT`].
    pub mark: String,
    pub is_recent: bool,
    is_reconnecting: bool,
}

/// What a claim without a directory may have had before the cluster was restored.
pub(super) enum Earlier {
    Nothing,
    Directories(String),
    Backups,
    /// Holds the reason.
    Unknown(String),
}

impl VolumeData {
    /// The metadata of the namespace `kube-system`.
    pub(super) async fn system(&self) -> ObjectMeta {
        let namespaces = self.watches.namespaces.informer();
        namespaces.synced().await;

        // The term's start records a restore, which the cache may not show yet.
        loop {
            let system = namespaces.get("kube-system").map(|system| system.metadata.clone()).unwrap_or_default();
            if self.first_term == 0 || super::records_restore(&system, self.first_term) {
                return system;
            }
            tokio::time::sleep(super::WANTED_POLL).await;
        }
    }

    pub(super) async fn restore(&self) -> Option<ClusterRestore> {
        let system = self.system().await;
        let now_s = self.now_s();
        let recent_s = recent_restore_s(&system, now_s);

        Some(ClusterRestore {
            mark: annotation(&system, RESTORED_AT)?.to_owned(),
            is_recent: recent_s.is_some(),
            is_reconnecting: recent_s.is_some_and(|at_s| now_s - at_s < RECONNECT_S),
        })
    }

    pub(super) async fn restore_mark(&self) -> Option<String> {
        self.restore().await.map(|restore| restore.mark)
    }

    /// Fails if the claim has left a directory, which is probably newer than any other source.
    pub(super) async fn require_no_orphans(&self, claim: &PersistentVolumeClaim) -> Result<(), Failure> {
        let orphans = self.orphans(claim).await;
        if orphans.places.is_empty() { Ok(()) } else { Err(Failure::LeftBehind(orphans.listed())) }
    }

    /// Lets the node create a volume's directory, unless its claim may have had data.
    pub(super) async fn screen(&self, subject: &Subject, claim: &PersistentVolumeClaim) -> Result<(), Status> {
        let volume = subject.name();
        // The node may have survived with the directory.
        let has_directory = match subject.place() {
            Ok(place) => self.nodes.has(&place).await.unwrap_or(false),
            Err(_) => false,
        };
        if !has_directory && self.hold_for_earlier_data(claim, None).await? {
            self.remember(volume, |memory| memory.next_probe = Some(Instant::now() + TICK));
            return Ok(());
        }

        self.change_claim(claim, |stored| annotate(&mut stored.metadata, DATA_STATUS, None)).await?;
        self.annotate_volume(volume, SCREENED, self.restore_mark().await.as_deref()).await
    }

    /// Returns whether a claim without a directory must wait for its user's choice, and reports that. `source` is what
    /// it would be filled from.
    pub(super) async fn hold_for_earlier_data(
        &self,
        claim: &PersistentVolumeClaim,
        source: Option<DataSource<'_>>,
    ) -> Result<bool, Status> {
        let earlier = self.earlier_data(claim, source).await;
        let (left, flag) = match &earlier {
            Earlier::Nothing => return Ok(false),
            Earlier::Directories(listed) => (format!("has left {listed}"), " --from-directory"),
            Earlier::Backups => ("has left backups".to_owned(), ""),
            Earlier::Unknown(why) => {
                (format!("may have left data, which cannot be checked until this is solved: {why}"), "")
            }
        };

        let command = format!("phalanx volume restore {} -n {}", name(claim), namespace(claim));
        let message = format!(
            "before the cluster was restored, a claim with this name {left}. Get that data with `{command}{flag}`, or \
             start without it with `{command} --empty`"
        );
        let is_provisional = matches!(earlier, Earlier::Unknown(_)) && !was_found(claim);
        let status = DataStatus { is_provisional, ..DataStatus::new(DataState::Missing, message) };
        if DataStatus::of(claim).as_ref() != Some(&status) {
            self.write_status(claim, status).await?;
        }
        Ok(true)
    }

    pub(super) async fn earlier_data(&self, claim: &PersistentVolumeClaim, source: Option<DataSource<'_>>) -> Earlier {
        // A claim that has been held does not start empty just because a month has passed.
        let is_due = |restore: &ClusterRestore| restore.is_recent || DataStatus::of(claim).is_some();
        let Some(restore) = self.restore().await.filter(is_due) else { return Earlier::Nothing };

        let orphans = self.orphans(claim).await;
        if !orphans.places.is_empty() {
            return Earlier::Directories(orphans.listed());
        }

        let latest = match self.vaults.all_snapshots(&repository_of(claim)).await {
            Ok(mut snapshots) => snapshots.pop(),
            Err(error) => return Earlier::Unknown(error.to_string()),
        };
        let is_source = |id: &str| {
            matches!(source, Some(DataSource::Backup { claim: of, snapshot })
                if of == name(claim) && snapshot.is_none_or(|wanted| wanted.starts_with(id)))
        };
        if latest.is_some_and(|latest| latest.restored_at != restore.mark && !is_source(&latest.id)) {
            return Earlier::Backups;
        }

        // A dead node must not block every new claim for a month.
        match orphans.silent.first().filter(|_| restore.is_reconnecting || was_found(claim)) {
            Some(node) => Earlier::Unknown(Failure::Unreachable(node.clone()).to_string()),
            None => Earlier::Nothing,
        }
    }

    pub(super) async fn orphans(&self, claim: &PersistentVolumeClaim) -> Orphans {
        let nodes = self.watches.nodes.informer().objects();
        let own = self.volume_of(namespace(claim), name(claim));
        let searches = nodes.iter().map(|node| name(&**node)).map(async |node| {
            let parents = [self.nodes.directory(node).ok(), self.class_path(claim), Some(DEFAULT_DIRECTORY.to_owned())];
            let here = own.as_ref().filter(|own| node_of(&own.volume) == Some(node));
            let inside = here.and_then(|own| replicated::file_system(&own.volume));
            let parents = parents.into_iter().flatten().chain(inside).map(PathBuf::from).collect();
            let job = Job::Find { parents, namespace: namespace(claim).to_owned(), claim: name(claim).to_owned() };
            (node.to_owned(), self.nodes.ask(node, &job).await)
        });

        // Nodes on one machine report the same path.
        let mut found = BTreeMap::new();
        let mut silent = Vec::new();
        for (node, answer) in join_all(searches).await {
            match answer {
                Ok(Report::Found(paths)) => found.extend(paths.into_iter().map(|path| (path, node.clone()))),
                Err(Failure::NoVolumeDirectory(_)) => {}
                _ => silent.push(node),
            }
        }

        let is_own = |volume: &str| core::volume_names(claim).any(|own| own == volume);
        let is_other = |volume: &PersistentVolume| !is_own(name(volume));
        for volume in self.watches.volumes.informer().some(is_other) {
            let leftovers =
                Transfer::of(&volume).map(|transfer| core::without_previous(transfer).leftovers).unwrap_or_default();
            for place in leftovers.into_iter().chain(core::place_of(&volume)) {
                found.retain(|path, _| Path::new(path).file_name() != Path::new(&place.path).file_name());
            }
        }

        let own = own.and_then(|own| Transfer::of(&own.volume));
        if let Some(unused) = own.as_ref().and_then(core::unused_copy) {
            found.remove(&unused.path);
        }

        // An earlier claim may have belonged to another owner of the namespace's name.
        let is_restored = self.restore().await.is_some_and(|restore| restore.is_recent || was_found(claim));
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

/// Whether earlier data of the claim has been seen, or its user has tried to get it.
fn was_found(claim: &PersistentVolumeClaim) -> bool {
    let is_held = |status: &DataStatus| !matches!(status.state, DataState::Done | DataState::Present);
    DataStatus::of(claim).is_some_and(|status| is_held(&status) && !status.is_provisional)
}
