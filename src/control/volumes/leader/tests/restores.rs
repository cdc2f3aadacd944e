//! How users ask for other data, and what they have agreed to by that.

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use phalanx_api::Status;
use phalanx_api::volume_data::{DataState, DataStatus, MOVE_TO, RESTORE, annotation};
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::control::{Control, NAMESPACE};
use super::destination::Stored;
use super::world::{Choice, Data, Invariant, NODES, Situation, World, claims_with, key, owner};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Latest,
    Oldest,
    Snapshot,
    Empty,
    Directory,
    Replace,
    ReplaceByLatest,
    /// With `--alone`.
    ReplaceOne,
    Undo,
    DiscardPrevious,
}

/// Requests a restore of a claim and, unless `is_alone`, of the other claims of its pod.
pub async fn request(control: &Control, name: &str, source: Source, is_alone: bool) -> Result<(), Status> {
    let claim = control.registry.api::<PersistentVolumeClaim>().get(NAMESPACE, name).await?;
    let picked = match source {
        Source::Oldest => control.world.lock().claim(name).repository.snapshots.first().cloned(),
        _ => pick(&mut control.world.lock(), name),
    };

    let is_held = DataStatus::of(&claim).is_some_and(|status| status.state == DataState::Missing);
    if is_held && is_alone && source == Source::Oldest && picked.is_some() {
        control.world.lock().reached.insert(Situation::OneOfNewClaims);
    }

    // Going back with one claim is consent for the others, which must follow it.
    let concerns_all = !matches!(source, Source::Empty | Source::Directory | Source::ReplaceOne);
    for claim in claims_with(name).iter().copied().filter(|claim| *claim == name || concerns_all || !is_alone) {
        let request = choose(&mut control.world.lock(), claim, source, picked.as_ref());
        if claim == name || !is_alone {
            control.annotate(claim, RESTORE, request).await?;
        }
    }
    Ok(())
}

/// Replaces a pod's data, fills the disks, and checks [`Invariant::UndoWorks`]. There must be no other fault.
pub async fn regret(control: &mut Control, name: &str) -> Result<(), Status> {
    let is_idle = |control: &Control| is_idle(control, name);
    if !control.run_until(is_idle).await {
        return Ok(());
    }
    control.world.lock().write();
    let Some(before) = mounted(&control.world.lock(), name) else { return Ok(()) };

    request(control, name, Source::Replace, false).await?;
    let has_ended = control.run_until(is_idle).await;
    let claim = control.registry.api::<PersistentVolumeClaim>().get(NAMESPACE, name).await?;
    let is_promised = DataStatus::of(&claim).is_some_and(|status| status.state == DataState::Done);
    let is_back = |control: &Control| {
        let state = mounted(&control.world.lock(), name);
        state.is_some_and(|state| state.iter().zip(&before).all(|(now, then)| now.includes(then)))
    };
    if !has_ended || !is_promised || is_back(control) {
        return Ok(());
    }

    NODES.into_iter().for_each(|node| control.world.lock().fill_disk(node, 0));
    request(control, name, Source::Undo, false).await?;
    let leader_lasts_s: u64 = control.world.lock().random.random_range(0..8);
    control.run_for(Duration::from_secs(leader_lasts_s)).await;
    control.change_leader().await;

    control.run_until(is_idle).await;
    if !is_back(control) {
        control.world.lock().violate(Invariant::UndoWorks, format!("the undo has not returned to {before:?}"));
    }
    control.world.lock().reached.insert(Situation::UndoOnFullDisk);
    Ok(())
}

/// Whether a claim's pod runs, and no restore or move is open.
fn is_idle(control: &Control, name: &str) -> bool {
    let restores = control.watches.claims.informer().some(|claim| annotation(&claim.metadata, RESTORE).is_some());
    let moves = control.watches.volumes.informer().some(|volume| annotation(&volume.metadata, MOVE_TO).is_some());
    restores.is_empty() && moves.is_empty() && mounted(&control.world.lock(), name).is_some()
}

/// What a claim's pod has in its directories, if it runs.
fn mounted(world: &World, name: &str) -> Option<Vec<Data>> {
    world.read(&world.containers.values().find(|container| container.uses(name))?.places)
}

fn pick(world: &mut World, name: &str) -> Option<Stored> {
    world.claims[name].repository.snapshots.choose(&mut world.random).cloned()
}

/// The snapshot of a claim that a listing shows beside `other`: that of the same set, or else the closest in time.
fn partner<'a>(world: &'a World, name: &str, other: &Stored) -> Option<&'a Stored> {
    let all = world.claims[name].repository.snapshots.iter();
    let of_set = all.filter(|stored| stored.snapshot.set == other.snapshot.set);
    of_set.min_by_key(|stored| stored.snapshot.time_s.abs_diff(other.snapshot.time_s))
}

/// Records a user's choice for one claim, and returns its request.
fn choose(world: &mut World, name: &str, source: Source, picked: Option<&Stored>) -> Option<String> {
    let own = world.directories.iter().filter(|((_, path), _)| owner(path) == Some(name));
    let left: Vec<Data> = own.map(|(_, directory)| directory.data.clone()).collect();

    let request = match source {
        Source::Latest | Source::ReplaceByLatest => {
            choose_latest(world, name);
            if source == Source::Latest { "latest" } else { "replace" }
        }
        Source::Oldest | Source::Snapshot | Source::Replace => {
            let stored = partner(world, name, picked?)?.clone();
            world.named.insert(stored.snapshot.id.clone());
            world.claim(name).choices.push(Choice::Exactly(stored.data));

            let prefix = if source == Source::Replace { "replace:" } else { "" };
            return Some(format!("{prefix}{}", stored.snapshot.id));
        }
        Source::ReplaceOne => {
            let stored = pick(world, name)?;
            world.named.insert(stored.snapshot.id.clone());
            world.claim(name).choices.push(Choice::Alone(stored.data));
            return Some(format!("replace:{},alone", stored.snapshot.id));
        }
        Source::Empty => {
            world.claim(name).choices.push(Choice::Alone(Data::default()));
            "nothing"
        }
        Source::Directory => {
            world.claim(name).choices.extend(left.into_iter().map(Choice::Alone));
            "directory"
        }
        Source::Undo => {
            world.claim(name).choices.extend(left.into_iter().map(Choice::Exactly));
            "undo"
        }
        Source::DiscardPrevious => {
            let running = world.containers.values().filter(|container| container.is_running);
            let used: Vec<_> = running.flat_map(|container| &container.places).map(key).collect();
            for (place, directory) in &mut world.directories {
                directory.is_valued &= owner(&place.1) != Some(name) || used.contains(place);
            }
            "discard-previous"
        }
    };
    Some(request.to_owned())
}

fn choose_latest(world: &mut World, name: &str) {
    let repository = &world.claims[name].repository;
    let is_complete = |stored: &&Stored| claims_with(name).iter().all(|claim| partner(world, claim, stored).is_some());
    let first = repository.snapshots.iter().rfind(is_complete).or(repository.snapshots.last());
    let first = first.map_or(repository.history.len(), |stored| stored.number);

    if repository.has_lineages() {
        world.reached.insert(Situation::SeveralLineages);
    }
    world.claim(name).choices.push(Choice::BackupSince(first));
}
