//! What users do, and what happens to them.

use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, ResourceQuota};
use phalanx_api::Status;
use phalanx_api::volume_data::{
    BACKUP, BACKUP_NOW, BACKUP_STOP, BackupStatus, CANCEL, MOVE_TO, VERIFY, annotate, annotation,
};
use phalanx_objects::{DeleteOptions, WriteOptions};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use serde_json::json;

use super::control::{Control, NAMESPACE};
use super::destination::{EVERY_S, Health};
use super::restores::{self, Source};
use super::world::{Choice, Data, NODES, WORKLOADS, World, claims_with, key};

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Create {
        stops: bool,
        is_blocked: bool,
    },
    Delete,
    /// Deletes the workload, and creates it again. It initializes its new claims.
    Reinstall,
    Write,
    Request(&'static str),
    Restore(Source),
    /// Heals all faults, replaces the data, and undoes that on a full disk.
    Regret,
    ForgetBroken,
    Move,
    CancelMove,
    Cordon,
    ForbidPods,
    Damage(Health),
    LoseSnapshot,
    LoseDisk,
    LoseDirectory,
    /// Leaves space for this many copies on each node.
    FillDisks(usize),
    Outage,
    Cut,
    /// Ends outages and cuts, frees the disks, and lets blocked pods start. Cordons and quotas stay.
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

#[derive(Debug)]
pub struct Step {
    pub action: Action,
    pub claim: &'static str,
    /// Whether the user names only this claim, and forgets the others of its pod.
    pub is_alone: bool,
    pub node: &'static str,
    /// The time until the next step.
    pub pause: Duration,
}

impl Step {
    /// A step for all claims of the database.
    pub fn new(action: Action, pause_s: u64) -> Self {
        Self { action, claim: WORKLOADS[0][0], is_alone: false, node: NODES[0], pause: Duration::from_secs(pause_s) }
    }
}

/// Each with its weight.
const ACTIONS: [(Action, u32); 40] = [
    (Action::Create { stops: false, is_blocked: false }, 4),
    (Action::Create { stops: true, is_blocked: false }, 4),
    (Action::Create { stops: true, is_blocked: true }, 4),
    (Action::Delete, 2),
    (Action::Reinstall, 1),
    (Action::Write, 6),
    (Action::Request("now"), 4),
    (Action::Request(VERIFY), 1),
    (Action::Request(CANCEL), 1),
    (Action::Restore(Source::Latest), 10),
    (Action::Restore(Source::Snapshot), 5),
    (Action::Restore(Source::Empty), 2),
    (Action::Restore(Source::Directory), 2),
    (Action::Restore(Source::Replace), 4),
    (Action::Restore(Source::ReplaceByLatest), 3),
    (Action::Restore(Source::Undo), 3),
    (Action::Restore(Source::ReplaceOne), 1),
    (Action::Regret, 1),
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
    (Action::LoseDirectory, 1),
    (Action::FillDisks(0), 1),
    (Action::FillDisks(1), 2),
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

/// Returns an opening, followed by random steps. Most of them concern one workload.
pub fn plan(seed: u64, random: &mut StdRng, count: usize) -> Vec<Step> {
    let mut steps = opening(seed);
    let favorite = if seed % 12 < 8 { WORKLOADS[0] } else { WORKLOADS[1] };

    while steps.len() < count {
        let (action, _) = *ACTIONS.choose_weighted(random, |(_, weight)| *weight).unwrap();
        let creation = Action::Create { stops: random.random(), is_blocked: random.random() };
        let is_favorite = steps.is_empty() || random.random_bool(0.6);
        let claims = if is_favorite { favorite } else { *WORKLOADS.choose(random).unwrap() };
        steps.push(Step {
            action: if steps.is_empty() { creation } else { action },
            claim: claims.choose(random).unwrap(),
            is_alone: random.random_bool(0.25),
            node: NODES.choose(random).unwrap(),
            pause: Duration::from_secs(*PAUSES_S.choose(random).unwrap()),
        });
    }
    steps
}

/// The first steps of some seeds. They lead into each `Situation` in whatever order concurrent work runs.
fn opening(seed: u64) -> Vec<Step> {
    let creation = Action::Create { stops: true, is_blocked: false };
    let replace = Action::Restore(Source::ReplaceByLatest);
    let story = match seed % 12 {
        0 => vec![(Action::Write, 4 * EVERY_S as u64), (Action::Write, 0), (replace, 60)],
        2 => vec![(Action::Reinstall, 0), (Action::Request("now"), 70), (replace, 30)],
        4 => vec![(Action::FillDisks(1), 0), (replace, 60), (Action::Regret, 0)],
        6 => vec![
            (Action::Write, 0),
            (Action::Request("again"), 70),
            (Action::Disaster { keeps_disks: false }, 4),
            (creation, 14),
            (Action::Restore(Source::Oldest), 30),
            (Action::Restore(Source::Latest), 40),
        ],
        _ => return Vec::new(),
    };

    let saved = [(creation, 10), (Action::Write, 0), (Action::Request("now"), 70)];
    let step = |(action, pause_s): (Action, u64)| Step {
        is_alone: matches!(action, Action::Restore(Source::Oldest)),
        ..Step::new(action, pause_s)
    };
    saved.into_iter().chain(story).map(step).collect()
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
        Action::Regret => {
            happen(&Step::new(Action::Heal, 0), &mut control.world.lock());
            let _ = ask(&Step::new(Action::Admit, 0), control).await;
            let _ = restores::regret(control, step.claim).await;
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
            accept_older(world, step.claim);
        }
        Action::LoseDisk => {
            world.directories.retain(|(node, _), _| node != step.node);
            for container in world.containers.values_mut().filter(|container| container.places[0].node == step.node) {
                container.is_running = false;
            }
        }
        Action::LoseDirectory => {
            for container in world.containers.values_mut().filter(|container| container.uses(step.claim)) {
                let index = container.claims.iter().position(|claim| *claim == step.claim).unwrap();
                world.directories.remove(&key(&container.places[index]));
                container.is_running = false;
            }
        }
        Action::FillDisks(spare) => NODES.into_iter().for_each(|node| world.fill_disk(node, spare)),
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
            world.capacities.clear();
            world.unreachable.clear();
            world.claims.values_mut().for_each(|claim| claim.is_blocked = false);
        }
        _ => {}
    }
}

/// After a snapshot is gone, an open request for the latest backup may get an older one.
fn accept_older(world: &mut World, name: &str) {
    for claim in claims_with(name) {
        for choice in &mut world.claim(claim).choices {
            if let Choice::BackupSince(first) = choice {
                *first = 0;
            }
        }
    }
}

async fn ask(step: &Step, control: &Control) -> Result<(), Status> {
    let options = WriteOptions::default();
    let claims = control.registry.api::<PersistentVolumeClaim>();
    let volumes = control.registry.api::<PersistentVolume>();
    let named = claims_with(step.claim).iter().filter(|name| !step.is_alone || **name == step.claim);

    match step.action {
        Action::Create { stops, is_blocked } => create(control, step, stops, is_blocked).await?,
        Action::Delete => delete(control, step.claim).await?,
        Action::Reinstall => reinstall(control, step).await?,
        Action::Request(request) => {
            for name in named {
                control.annotate(name, BACKUP_NOW, Some(request.to_owned())).await?;
            }
        }
        Action::Restore(source) => restores::request(control, step.claim, source, step.is_alone).await?,
        Action::ForgetBroken => {
            let broken = BackupStatus::of(&claims.get(NAMESPACE, step.claim).await?).broken;
            let mut world = control.world.lock();
            world.claim(step.claim).repository.snapshots.retain(|stored| !broken.contains(&stored.snapshot.id));
            if !broken.is_empty() {
                accept_older(&mut world, step.claim);
            }
        }
        Action::Move | Action::CancelMove => {
            for name in named {
                let bound = claims.get(NAMESPACE, name).await?.spec.and_then(|spec| spec.volume_name);
                let mut volume = volumes.get(None, bound.as_deref().unwrap_or("none")).await?;
                let is_open = annotation(&volume.metadata, MOVE_TO).is_some();
                let target = matches!(step.action, Action::Move).then(|| step.node.to_owned());
                if is_open != target.is_some() {
                    annotate(&mut volume.metadata, MOVE_TO, target);
                    volumes.update(&volume, &options).await?;
                }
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

/// Creates a workload with its claims. One claim with `backup-stop` is enough to stop its pod.
async fn create(control: &Control, step: &Step, stops: bool, is_blocked: bool) -> Result<(), Status> {
    let names = claims_with(step.claim);
    if has_claims(control, step.claim) {
        return Ok(());
    }

    for name in names {
        let has_stop = stops && (!step.is_alone || *name == step.claim);
        let claim = json!({
            "metadata": {"name": name, "annotations": {BACKUP: "true", BACKUP_STOP: has_stop.to_string()}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        });
        control.create::<PersistentVolumeClaim>(NAMESPACE, claim).await?;

        let mut world = control.world.lock();
        world.claim(name).is_blocked = is_blocked;
        // Those of an opening are small, so that their backups expire soon.
        world.claim(name).repository.is_large = step.node != NODES[0] && world.random.random_bool(0.5);
    }

    let mounts: Vec<_> = names.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")})).collect();
    let volumes: Vec<_> =
        names.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})).collect();
    let name = names[0];
    let labels = json!({"app": name});
    let container = json!({"name": "main", "image": "db", "volumeMounts": mounts});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container], "volumes": volumes}});
    let set = json!({"metadata": {"name": name}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    control.create::<StatefulSet>(NAMESPACE, set).await.map(drop)
}

/// Whether any claim of a workload exists.
fn has_claims(control: &Control, name: &str) -> bool {
    claims_with(name).iter().any(|claim| control.watches.claims.informer().get(&format!("default/{claim}")).is_some())
}

/// Deletes a workload with its claims, and so gives up their directories.
async fn delete(control: &Control, name: &str) -> Result<(), Status> {
    let options = DeleteOptions::default();
    let claims = control.registry.api::<PersistentVolumeClaim>();

    for name in claims_with(name) {
        let uid = claims.get(NAMESPACE, name).await?.metadata.uid.unwrap();
        claims.delete(NAMESPACE, name, &options).await?;

        let mut world = control.world.lock();
        world.deleted.push(uid);
        world.claim(name).choices.push(Choice::Exactly(Data::default()));
    }
    control.registry.api::<StatefulSet>().delete(NAMESPACE, claims_with(name)[0], &options).await.map(drop)
}

async fn reinstall(control: &Control, step: &Step) -> Result<(), Status> {
    delete(control, step.claim).await?;
    control.run_until(|control| !has_claims(control, step.claim)).await;

    create(control, step, true, false).await?;
    control.run_for(Duration::from_secs(10)).await;
    control.world.lock().write();
    Ok(())
}
