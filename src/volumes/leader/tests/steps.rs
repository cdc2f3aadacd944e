//! What users do, and what happens to them.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, ResourceQuota};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_NOW, BACKUP_STOP, BackupStatus, CANCEL, MOVE_TO, RESTORE, VERIFY, annotate, annotation,
};
use phalanx_objects::{DeleteOptions, WriteOptions};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use serde_json::json;

use super::control::{Control, NAMESPACE};
use super::destination::{EVERY_S, Health};
use super::world::{CLAIMS, Choice, Data, NODES, World, key, owner};

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Create {
        stops: bool,
        is_blocked: bool,
    },
    Delete,
    Write,
    Request(&'static str),
    Restore(Source),
    ForgetBroken,
    Move,
    CancelMove,
    Cordon,
    ForbidPods,
    Damage(Health),
    LoseSnapshot,
    LoseDisk,
    Outage,
    Cut,
    /// Ends outages and cuts, and lets blocked pods start. Cordons and quotas stay.
    Heal,
    Admit,
    ChangeLeader,
    /// Ends the time in which a restored cluster keeps earlier backups, and looks for earlier data.
    SkipMonth,
    SaveCluster,
    Disaster {
        keeps_disks: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub enum Source {
    Latest,
    Snapshot,
    Empty,
    Directory,
    Replace,
    Undo,
    DiscardPrevious,
}

#[derive(Debug)]
pub struct Step {
    pub action: Action,
    pub claim: &'static str,
    pub node: &'static str,
    /// The time until the next step.
    pub pause: Duration,
}

/// Each with its weight.
const ACTIONS: [(Action, u32); 33] = [
    (Action::Create { stops: false, is_blocked: false }, 4),
    (Action::Create { stops: true, is_blocked: false }, 4),
    (Action::Create { stops: true, is_blocked: true }, 4),
    (Action::Delete, 2),
    (Action::Write, 6),
    (Action::Request("now"), 4),
    (Action::Request(VERIFY), 1),
    (Action::Request(CANCEL), 1),
    (Action::Restore(Source::Latest), 10),
    (Action::Restore(Source::Snapshot), 2),
    (Action::Restore(Source::Empty), 2),
    (Action::Restore(Source::Directory), 2),
    (Action::Restore(Source::Replace), 4),
    (Action::Restore(Source::Undo), 2),
    (Action::Restore(Source::DiscardPrevious), 1),
    (Action::ForgetBroken, 2),
    (Action::Move, 9),
    (Action::CancelMove, 1),
    (Action::Cordon, 2),
    (Action::ForbidPods, 1),
    (Action::Damage(Health::Lost), 3),
    (Action::Damage(Health::Rotten), 3),
    (Action::LoseSnapshot, 1),
    (Action::LoseDisk, 1),
    (Action::Outage, 2),
    (Action::Cut, 2),
    (Action::Heal, 12),
    (Action::Admit, 4),
    (Action::ChangeLeader, 5),
    (Action::SaveCluster, 6),
    (Action::Disaster { keeps_disks: false }, 2),
    (Action::Disaster { keeps_disks: true }, 2),
    (Action::SkipMonth, 2),
];

/// Most pauses end during a job. Some are long enough for backups to expire.
const PAUSES_S: [u64; 8] = [0, 2, 4, 8, 14, 30, 70, 3 * EVERY_S as u64];

pub fn plan(random: &mut StdRng, count: usize) -> Vec<Step> {
    let step = |number| {
        let (action, _) = *ACTIONS.choose_weighted(random, |(_, weight)| *weight).unwrap();
        let creation = Action::Create { stops: random.random(), is_blocked: random.random() };
        Step {
            action: if number == 0 { creation } else { action },
            claim: if random.random_bool(0.75) { CLAIMS[0] } else { CLAIMS[1] },
            node: NODES.choose(random).unwrap(),
            pause: Duration::from_secs(*PAUSES_S.choose(random).unwrap()),
        }
    };
    (0..count).map(step).collect()
}

/// Takes a step. The API refuses many, such as a request for a claim that does not exist.
pub async fn take(step: &Step, control: &mut Control) {
    match step.action {
        Action::ChangeLeader => control.change_leader().await,
        Action::SaveCluster => control.save().await,
        Action::Disaster { keeps_disks } => {
            strike(&mut control.world.lock(), keeps_disks);
            control.restore().await;
        }
        _ => {
            happen(step, &mut control.world.lock());
            let _ = ask(step, control).await;
        }
    }
}

fn strike(world: &mut World, keeps_disks: bool) {
    world.containers.clear();
    world.directories.retain(|_, _| keeps_disks);
    world.unreachable.clear();
    world.has_had_cut = false;

    for claim in world.claims.values_mut() {
        claim.is_forgotten = true;
        claim.is_abandoned = false;
        claim.stopped = None;
    }
}

/// The steps that bypass the API.
fn happen(step: &Step, world: &mut World) {
    let repository = &mut world.claims.get_mut(step.claim).unwrap().repository;
    match step.action {
        Action::Write => world.write(),
        Action::Damage(health) => {
            // The newest file is the one that later backups are most likely to share.
            let files = repository.index.values_mut().rev().take(if world.random.random() { 1 } else { usize::MAX });
            files.choose(&mut world.random).into_iter().for_each(|file| *file = health);
        }
        Action::LoseSnapshot => {
            let lost = (0..repository.snapshots.len()).choose(&mut world.random);
            lost.into_iter().for_each(|index| drop(repository.snapshots.remove(index)));

            // An open request for the latest backup may get an older one now.
            for choice in &mut world.claim(step.claim).choices {
                if let Choice::BackupSince(first) = choice {
                    *first = 0;
                }
            }
        }
        Action::LoseDisk => {
            world.directories.retain(|(node, _), _| node != step.node);
            for container in world.containers.values_mut().filter(|container| container.place.node == step.node) {
                container.is_running = false;
            }
        }
        Action::SkipMonth => {
            world.began_s += 31 * 24 * 3_600;
            world.claims.values_mut().for_each(|claim| claim.is_abandoned = claim.is_forgotten);
        }
        Action::Outage => world.has_outage = true,
        Action::Cut => {
            world.unreachable.insert(step.node.to_owned());
            world.has_had_cut = true;
        }
        Action::Heal => {
            world.has_outage = false;
            world.unreachable.clear();
            world.claims.values_mut().for_each(|claim| claim.is_blocked = false);
        }
        _ => {}
    }
}

async fn ask(step: &Step, control: &Control) -> Result<(), Status> {
    let options = WriteOptions::default();
    let claims = control.registry.api::<PersistentVolumeClaim>();
    let volumes = control.registry.api::<PersistentVolume>();

    match step.action {
        Action::Create { stops, is_blocked } => create(control, step.claim, stops, is_blocked).await?,
        Action::Delete => delete(control, step.claim).await?,
        Action::Request(request) => {
            let mut claim = claims.get(NAMESPACE, step.claim).await?;
            annotate(&mut claim.metadata, BACKUP_NOW, Some(request.to_owned()));
            claims.update(&claim, &options).await?;
        }
        Action::Restore(source) => {
            let mut claim = claims.get(NAMESPACE, step.claim).await?;
            let request = choose(&mut control.world.lock(), step.claim, source);
            annotate(&mut claim.metadata, RESTORE, request);
            claims.update(&claim, &options).await?;
        }
        Action::ForgetBroken => {
            let broken = BackupStatus::of(&claims.get(NAMESPACE, step.claim).await?).broken;
            let mut world = control.world.lock();
            world.claim(step.claim).repository.snapshots.retain(|stored| !broken.contains(&stored.snapshot.id));
        }
        Action::Move | Action::CancelMove => {
            let bound = claims.get(NAMESPACE, step.claim).await?.spec.and_then(|spec| spec.volume_name);
            let mut volume = volumes.get(None, bound.as_deref().unwrap_or("none")).await?;
            let is_open = annotation(&volume.metadata, MOVE_TO).is_some();
            let target = matches!(step.action, Action::Move).then(|| step.node.to_owned());
            if is_open != target.is_some() {
                annotate(&mut volume.metadata, MOVE_TO, target);
                volumes.update(&volume, &options).await?;
            }
        }
        Action::Cordon => cordon(control, step.node, true).await?,
        Action::ForbidPods => {
            let quota = json!({"metadata": {"name": "none"}, "spec": {"hard": {"pods": "0"}}});
            control.create::<ResourceQuota>(NAMESPACE, quota).await?;
        }
        Action::Admit => {
            for node in NODES {
                cordon(control, node, false).await?;
            }
            control.registry.api::<ResourceQuota>().delete(NAMESPACE, "none", &DeleteOptions::default()).await?;
        }
        _ => {}
    }
    Ok(())
}

async fn cordon(control: &Control, name: &str, is_cordoned: bool) -> Result<(), Status> {
    let nodes = control.registry.api::<Node>();
    let mut node = nodes.get(None, name).await?;
    node.spec.get_or_insert_default().unschedulable = Some(is_cordoned);
    nodes.update(&node, &WriteOptions::default()).await.map(drop)
}

async fn create(control: &Control, name: &str, stops: bool, is_blocked: bool) -> Result<(), Status> {
    let claim = json!({
        "metadata": {"name": name, "annotations": {BACKUP: "true", BACKUP_STOP: stops.to_string()}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    control.create::<PersistentVolumeClaim>(NAMESPACE, claim).await?;
    {
        let mut world = control.world.lock();
        world.claim(name).is_blocked = is_blocked;
        world.claim(name).repository.is_large = world.random.random_bool(0.25);
    }

    let labels = json!({"app": name});
    let container = json!({"name": "main", "image": "db", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": name}});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": [volume]}});
    let set = json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    control.create::<StatefulSet>(NAMESPACE, set).await.map(drop)
}

/// Deletes a claim with its workload, and so gives up its directories.
async fn delete(control: &Control, name: &str) -> Result<(), Status> {
    let options = DeleteOptions::default();
    let claims = control.registry.api::<PersistentVolumeClaim>();
    let uid = claims.get(NAMESPACE, name).await?.metadata.uid.unwrap();

    claims.delete(NAMESPACE, name, &options).await?;
    {
        let mut world = control.world.lock();
        world.deleted.push(uid);
        world.claim(name).choices.push(Choice::Exactly(Data::default()));
    }
    control.registry.api::<StatefulSet>().delete(NAMESPACE, name, &options).await.map(drop)
}

/// Records a user's choice, and returns its request.
fn choose(world: &mut World, name: &str, source: Source) -> Option<String> {
    let used: Vec<_> = world.containers.values().filter(|one| one.is_running).map(|one| key(&one.place)).collect();
    let claim = world.claims.get_mut(name).unwrap();
    let own = world.directories.iter_mut().filter(|((_, path), _)| owner(path) == Some(name));
    let snapshots = &claim.repository.snapshots;

    let request = match source {
        Source::Latest => {
            let first = snapshots.last().map_or(claim.repository.history.len(), |stored| stored.number);
            claim.choices.push(Choice::BackupSince(first));
            "latest".to_owned()
        }
        Source::Snapshot | Source::Replace => {
            let stored = snapshots.choose(&mut world.random)?;
            claim.choices.push(Choice::Exactly(stored.data.clone()));
            let prefix = if matches!(source, Source::Replace) { "replace:" } else { "" };
            format!("{prefix}{}", stored.snapshot.id)
        }
        Source::Empty => {
            claim.choices.push(Choice::Exactly(Data::default()));
            "nothing".to_owned()
        }
        Source::Directory | Source::Undo => {
            claim.choices.extend(own.map(|(_, directory)| Choice::Exactly(directory.data.clone())));
            if matches!(source, Source::Undo) { "undo" } else { "directory" }.to_owned()
        }
        Source::DiscardPrevious => {
            own.filter(|(key, _)| !used.contains(key)).for_each(|(_, directory)| directory.is_valued = false);
            "discard-previous".to_owned()
        }
    };
    Some(request)
}
