//! Finds the claims of a set, and reserves their volumes for the actor that saves them all.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP_NOW, BackupStatus, CANCEL, Controller, MOVE_TO, PAUSED, RESTORE, Work, annotation, is_being_filled,
};
use phalanx_node_control::volumes::node_of;
use phalanx_pods::is_finished;
use phalanx_pods::volumes::{claim_of, claims_of, is_made};
use tokio::time::sleep;

use super::records::{Subject, name, namespace};
use super::schedule::{Situation, only_checks};
use super::sets::{self, Candidate, Mount};
use super::stops::workload_of;
use super::turns::Turn;
use super::{VolumeData, core, replicated};

/// The requests or deletions of one command arrive one after the other. A later one causes another backup.
const ARRIVAL_TIME: Duration = Duration::from_millis(500);

/// A claim of a set, as it was when the backup began.
pub(super) struct Member {
    pub subject: Subject,
    pub claim: PersistentVolumeClaim,
    pub status: BackupStatus,
    pub situation: Situation,
    /// Whether only the default adds it to a set with an annotated claim.
    pub is_added: bool,
    /// Whether only the default calls for this backup of its set.
    pub is_background: bool,
    /// Set if its upload must leave room at the destination for others.
    pub reserve_bytes: Option<u64>,
    _turn: Turn,
}

impl Member {
    /// Whether the backup can do without it.
    pub fn is_taken_along(&self) -> bool {
        self.is_added && !self.is_background
    }
}

impl VolumeData {
    /// Returns the members of a claim's set, sorted by name, unless one has other work or no backup is due any more.
    ///
    /// It never waits for a volume, because the volumes of a move or a restore wait for each other.
    pub(super) async fn gather(&self, origin: &Subject, is_background: bool) -> Result<Option<Vec<Member>>, Status> {
        sleep(ARRIVAL_TIME).await;
        self.watches.pods.informer().synced().await;

        let set = self.whole_set_of(origin);
        if is_background && self.is_needed(&set).await {
            return Ok(None);
        }

        let added = self.added_volumes(&set);
        let is_optional = |volume: &String| !is_background && volume != origin.name() && added.contains(volume);
        let mut volumes = Vec::new();
        for volume in &set {
            if !is_optional(volume) || self.can_take_along(volume, &set).await {
                volumes.push(volume);
            }
        }

        let mut turns = Vec::new();
        for volume in volumes {
            match self.turns.idle_volume(volume) {
                Some(turn) => turns.push((volume, turn)),
                None if is_optional(volume) && !self.gives_way(volume) => {}
                None => return Ok(None),
            }
        }

        let mut members = Vec::new();
        for (volume, turn) in turns {
            let Some(subject) = self.read(volume).await? else { return Ok(None) };
            let Some(claim) = subject.any_claim().cloned() else { return Ok(None) };

            let situation = self.situation(&subject, &claim).await;
            let status = BackupStatus::of(&claim);
            let is_done = volume == origin.name() && !situation.due(&status).is_some_and(Work::saves);
            // The backup of a volume without data fails at once, which answers its request.
            if is_done || (has_other_work(&subject, &claim) && !is_being_filled(&subject.volume)) {
                return Ok(None);
            }

            let is_added = is_optional(volume) || (is_background && added.contains(volume));
            let leaves_room = is_added || (is_background && self.is_default(&claim));
            let reserve_bytes = leaves_room.then(|| self.reserve_bytes());
            members.push(Member {
                subject,
                claim,
                status,
                situation,
                is_added,
                is_background,
                reserve_bytes,
                _turn: turn,
            });
        }

        // The cache did not have this request yet, which needs all claims.
        if !added.is_empty() && members.iter().any(|member| request_of(&member.claim).is_some()) {
            return Ok(None);
        }

        for volume in &set {
            let is_left_out = members.iter().all(|member| member.subject.name() != volume);
            self.remember(volume, |memory| memory.is_left_out = is_left_out);
        }
        Ok(Some(members))
    }

    /// Whether the check that has a volume's turn is about to end for a user's request.
    fn gives_way(&self, volume: &str) -> bool {
        self.cached(volume).is_some_and(|subject| subject.any_claim().is_some_and(|claim| self.is_awaited(claim)))
    }

    /// The volumes that a running backup of this one should have.
    pub(super) fn set_of(&self, origin: &Subject) -> Vec<String> {
        let mut set = self.whole_set_of(origin);
        set.retain(|volume| !self.is_left_out(volume));
        set
    }

    /// The volumes that are saved together with this one, including itself, in the order of their claims' names.
    pub(super) fn whole_set_of(&self, origin: &Subject) -> Vec<String> {
        let alone = vec![origin.name().to_owned()];
        let Some(own) = origin.any_claim().filter(|_| self.has_node(origin)) else { return alone };

        let mut mounts = self.mounts_in(namespace(own));
        let mut volumes = HashMap::new();
        let mut candidates = Vec::new();
        for claim in self.watches.claims.informer().some(|claim| namespace(claim) == namespace(own)) {
            let is_asked = self.wants_backups(&claim) || request_of(&claim).is_some() || name(&*claim) == name(own);
            let may_join = is_asked || self.is_default(&claim);
            let is_near = |subject: &Subject| replicated::are_together(&subject.volume, &origin.volume);
            let subject = self.volume_of(namespace(own), name(&*claim)).filter(is_near);
            let Some(subject) = subject.filter(|subject| may_join && can_be_member(subject, &claim)) else { continue };

            volumes.insert(name(&*claim).to_owned(), subject.name().to_owned());
            candidates.push(Candidate {
                name: name(&*claim).to_owned(),
                mounts: mounts.remove(name(&*claim)).unwrap_or_default(),
                last_set: BackupStatus::of(&claim).set,
                request: request_of(&claim).map(str::to_owned),
            });
        }

        let claims = sets::of(name(own), candidates);
        let set: Vec<String> = claims.iter().filter_map(|claim| volumes.remove(claim)).collect();
        if set.contains(&alone[0]) { set } else { alone }
    }

    /// Without a node, a backup can only fail, and its claim has no set.
    pub(super) fn has_node(&self, subject: &Subject) -> bool {
        node_of(&subject.volume).is_some_and(|node| self.nodes.exists(node))
    }

    /// Whether a user waits for a backup that needs this claim's volume. A check, which may take hours, then gives way.
    pub(super) fn is_awaited(&self, claim: &PersistentVolumeClaim) -> bool {
        let is_waiting = |other: Arc<PersistentVolumeClaim>| {
            let status = BackupStatus::of(&other);
            let is_new = request_of(&other).is_some_and(|request| request != status.request);
            is_new && status.set.iter().any(|member| member == name(claim))
        };

        let set = BackupStatus::of(claim).set;
        let others = set.iter().filter(|other| *other != name(claim));
        others.filter_map(|other| self.volume_of(namespace(claim), other)?.claim).any(is_waiting)
    }

    /// By the name of the claim.
    fn mounts_in(&self, within: &str) -> HashMap<String, Vec<Mount>> {
        let mut mounts: HashMap<String, Vec<Mount>> = HashMap::new();
        for pod in self.watches.pods.informer().some(|pod| namespace(pod) == within && !is_finished(pod)) {
            for claim in claims_of(&pod) {
                let mount = Mount {
                    pod: name(&*pod).to_owned(),
                    workload: workload_of(&pod),
                    is_job: is_job(&pod),
                    is_read_only: !may_write(&pod, &claim),
                };
                mounts.entry(claim).or_default().push(mount);
            }
        }
        mounts
    }
}

/// A claim's request for a backup, or for canceling one.
pub(super) fn request_of(claim: &PersistentVolumeClaim) -> Option<&str> {
    annotation(&claim.metadata, BACKUP_NOW).filter(|request| !only_checks(request))
}

pub(super) fn is_job(pod: &Pod) -> bool {
    Controller::of(&pod.metadata).is_some_and(|owner| owner.kind == "Job")
}

/// A claim that has lost its data stays a member, and fails the backup. The rest would otherwise pass for the whole.
fn can_be_member(subject: &Subject, claim: &PersistentVolumeClaim) -> bool {
    let had_data = is_made(&subject.volume) || core::is_missing(claim);
    had_data && subject.place().is_ok() && !is_being_filled(&subject.volume) && !subject.is_ephemeral()
}

pub(super) fn has_other_work(subject: &Subject, claim: &PersistentVolumeClaim) -> bool {
    [MOVE_TO, PAUSED].iter().any(|key| annotation(&subject.volume.metadata, key).is_some())
        || annotation(&claim.metadata, RESTORE).is_some()
        || request_of(claim) == Some(CANCEL)
}

fn may_write(pod: &Pod, claim: &str) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let is_writable = |mounted: &str| {
        spec.volumes.iter().flatten().any(|volume| {
            let read_only = volume.persistent_volume_claim.as_ref().and_then(|source| source.read_only);
            volume.name == mounted && read_only != Some(true) && claim_of(pod, volume).as_deref() == Some(claim)
        })
    };

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    mounts.any(|mount| mount.read_only != Some(true) && is_writable(&mount.name))
}
