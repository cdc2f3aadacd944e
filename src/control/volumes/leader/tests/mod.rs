//! Runs the controller against seeded users and faults, in virtual time, and checks each [`Invariant`].
//!
//! ```text
//! real        the store, admission, the scheduler, all controllers     `control`
//! simulated   the nodes' disks and jobs, containers, restic            `workers`, `kubelet`, `destination`
//! users       what they do, and what happens to them                   `steps`, `restores`
//! judge       what each claim and each pod should have                 `world`, `sets`
//! ```
//! `PHALANX_MODEL_SEEDS=FIRST..END` runs other seeds. A seed fixes the steps, but not the order of concurrent work.
//! `PHALANX_MODEL_INVARIANT=NoMix` fails only for that invariant.

mod control;
mod defaults;
mod destination;
mod kubelet;
mod restores;
mod sets;
mod steps;
mod workers;
mod world;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use phalanx_api::volume_data::{BACKUP, BACKUP_NOW, BACKUP_STOP, BackupStatus, DataStatus};
use phalanx_objects::DeleteOptions;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::LocalSet;

use self::control::{Control, NAMESPACE};
use self::restores::Source;
use self::steps::{Action, Step};
use self::world::{Defect, Invariant, NODES, Shared, Situation};

const SEEDS: Range<u64> = 0..12;
const STEPS: usize = 60;
/// The time for jobs to end after the last step. It is repeated while a pod is absent without a report.
const SETTLING: Duration = Duration::from_secs(100);

/// Returns the situations that a run has reached, or the first invariant that it has violated.
fn run(seed: u64, defect: Option<Defect>) -> Result<BTreeSet<Situation>, Invariant> {
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let steps: Vec<Step> = steps::plan(seed, &mut random, STEPS);

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let world = Shared::new(random, defect);
        let mut control = Control::found(world.clone()).await;

        let ending = Step::new(Action::Heal, SETTLING.as_secs());
        for step in steps.iter().chain([&ending]) {
            world.lock().note(format!("{step:?}"));
            steps::take(step, &mut control).await;
            control.run_for(step.pause).await;

            if world.lock().violation.is_some() {
                break;
            }
        }

        while world.lock().claims.values().any(|claim| claim.stopped.is_some()) {
            control.run_for(SETTLING).await;
        }

        control.stop().await;
        let world = world.lock();
        world.note(format!("has reached {:?}", world.reached));
        world.violation.map_or_else(|| Ok(world.reached.clone()), Err)
    })
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("PHALANX_MODEL_SEEDS") else { return SEEDS };
    let (first, end) = text.split_once("..").expect("PHALANX_MODEL_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[track_caller]
fn assert_holds(seeds: impl Iterator<Item = u64>) -> BTreeSet<Situation> {
    let reached = |seed| run(seed, None).unwrap_or_else(|invariant| panic!("seed {seed} violates {invariant:?}"));
    seeds.flat_map(reached).collect()
}

/// `first` is a seed that usually finds the defect, which only saves time.
#[track_caller]
fn assert_found(defect: Defect, first: u64) {
    let mut seeds = if seeds() == SEEDS { first..first + 100 } else { seeds() };
    assert!(seeds.any(|seed| run(seed, Some(defect)) == Err(defect.violates())), "no seed finds {defect:?}");
}

/// The openings of these seeds reach every situation, and the odd ones only add random steps.
#[test]
fn even_seeds_keep_all_data_and_pods() {
    let reached = assert_holds(seeds().filter(|seed| seed % 2 == 0));

    let expected = [
        Situation::SetRestored,
        Situation::SetExpired,
        Situation::SeveralLineages,
        Situation::OneOfNewClaims,
        Situation::CopyWithoutSpace,
        Situation::UndoOnFullDisk,
    ];
    if seeds() == SEEDS {
        assert_eq!(reached, BTreeSet::from(expected));
    }
}

#[test]
#[ignore = "release-check long"]
fn odd_seeds_keep_all_data_and_pods() {
    assert_holds(seeds().filter(|seed| seed % 2 == 1));
}

#[test]
fn it_finds_a_database_that_starts_empty_after_a_disaster() {
    assert_found(Defect::TrustsItsRecord, 2);
}

#[test]
fn it_finds_retention_that_erases_the_intact_backups() {
    assert_found(Defect::ForgetsUnverified, 0);
}

#[test]
fn it_finds_a_backup_that_gives_up_its_pod() {
    assert_found(Defect::EvictsForBackups, 20);
}

#[test]
fn it_finds_claims_of_one_pod_from_different_stops() {
    assert_found(Defect::SavesSeparately, 0);
}

#[test]
fn it_finds_a_restore_that_chooses_a_lineage() {
    assert_found(Defect::IgnoresLineages, 2);
}

#[test]
fn it_finds_an_undo_that_needs_space() {
    assert_found(Defect::CopiesForUndo, 4);
}

/// Saves a database without annotations that writes every second, and returns the invariant that this violates.
async fn save_busy_database(defect: Option<Defect>) -> Option<Invariant> {
    let world = Shared::new(StdRng::seed_from_u64(0), defect);
    let mut control = Control::found(world.clone()).await;
    steps::take(&Step::new(Action::Create { stops: false, is_blocked: false }, 0), &mut control).await;
    for name in ["db", "wal"] {
        control.annotate(name, BACKUP, None).await.unwrap();
        control.annotate(name, BACKUP_STOP, None).await.unwrap();
    }
    control.run_for(Duration::from_secs(20)).await;

    steps::take(&Step::new(Action::Request("now"), 0), &mut control).await;
    for _ in 0..SETTLING.as_secs() {
        world.lock().write();
        control.run_for(Duration::from_secs(1)).await;
    }

    let claim = control.registry.api::<PersistentVolumeClaim>().get(NAMESPACE, "db").await.unwrap();
    let status = BackupStatus::of(&claim);
    assert!(!status.snapshot.is_empty() && status.failure.is_empty(), "{}", status.failure);
    control.stop().await;

    let world = world.lock();
    assert!(world.containers.values().all(|container| container.starts == 1));
    world.violation
}

#[tokio::test(start_paused = true)]
async fn a_busy_database_is_saved_at_one_moment_without_a_restart() {
    assert_eq!(LocalSet::new().run_until(Box::pin(save_busy_database(None))).await, None);
}

#[tokio::test(start_paused = true)]
async fn it_finds_a_backup_without_a_pause() {
    let violation = LocalSet::new().run_until(Box::pin(save_busy_database(Some(Defect::SkipsPause)))).await;
    assert_eq!(violation, Some(Invariant::SavedIsWhole));
}

#[tokio::test(start_paused = true)]
async fn a_request_for_one_claim_also_saves_the_others_that_have_no_schedule() {
    let test = async {
        let mut control = Control::found(Shared::new(StdRng::seed_from_u64(0), None)).await;
        // The default would give them a schedule.
        defaults::set_upgraded(&control, false).await;
        steps::take(&Step::new(Action::Create { stops: true, is_blocked: false }, 0), &mut control).await;
        control.annotate("db", BACKUP, None).await.unwrap();
        control.annotate("wal", BACKUP, None).await.unwrap();

        let claims = control.registry.api::<PersistentVolumeClaim>();
        for (key, value, expected) in
            [(BACKUP_STOP, "true", "db wal"), (BACKUP_STOP, "false", "db wal"), (BACKUP, "false", "db")]
        {
            let before = BackupStatus::of(&claims.get(NAMESPACE, "db").await.unwrap());
            control.annotate("wal", key, Some(value.to_owned())).await.unwrap();
            control.run_for(Duration::from_secs(20)).await;
            control.annotate("db", BACKUP_NOW, Some("now".to_owned())).await.unwrap();
            control.run_for(SETTLING).await;

            let after = BackupStatus::of(&claims.get(NAMESPACE, "db").await.unwrap());
            assert_ne!(after.snapshot, before.snapshot, "{key}={value}");
            assert_eq!(after.set.join(" "), expected, "{key}={value}");
        }
        control.stop().await;
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test(start_paused = true)]
async fn an_unschedulable_node_prevents_an_undo_only_while_its_pod_runs() {
    let test = async {
        let mut control = Control::found(Shared::new(StdRng::seed_from_u64(0), None)).await;
        let creation = Action::Create { stops: true, is_blocked: false };
        for action in [creation, Action::Request("now"), Action::Restore(Source::ReplaceByLatest)] {
            steps::take(&Step::new(action, 0), &mut control).await;
            control.run_for(SETTLING).await;
        }

        for node in NODES {
            steps::take(&Step { node, ..Step::new(Action::Cordon, 0) }, &mut control).await;
        }
        control.run_for(SETTLING).await;

        let undo = async || {
            restores::request(&control, "db", Source::Undo, false).await.unwrap();
            control.run_for(SETTLING).await;
            let claim = control.registry.api::<PersistentVolumeClaim>().get(NAMESPACE, "db").await.unwrap();
            DataStatus::of(&claim).unwrap().message
        };

        let message = undo().await;
        assert!(message.contains("if you want the undo anyway"), "{message}");

        control.registry.api::<Pod>().delete(NAMESPACE, "db-0", &DeleteOptions::default()).await.unwrap();
        control.run_for(SETTLING).await;
        let message = undo().await;
        assert!(message.starts_with("returned to the previous directory"), "{message}");
        control.stop().await;
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}

#[tokio::test(start_paused = true)]
async fn a_replaced_disk_gets_its_data_while_its_node_is_cordoned() {
    let test = async {
        let mut control = Control::found(Shared::new(StdRng::seed_from_u64(0), None)).await;
        let creation = Action::Create { stops: true, is_blocked: false };
        for action in [creation, Action::Write, Action::Request("now")] {
            steps::take(&Step::new(action, 0), &mut control).await;
            control.run_for(SETTLING).await;
        }

        for node in NODES {
            for action in [Action::LoseDisk, Action::Cordon] {
                steps::take(&Step { node, ..Step::new(action, 0) }, &mut control).await;
            }
        }
        control.run_for(SETTLING).await;

        assert!(control.world.lock().directories.is_empty());

        steps::take(&Step::new(Action::Restore(Source::Latest), 0), &mut control).await;
        assert!(control.run_until(|control| !control.world.lock().directories.is_empty()).await);
        control.stop().await;
    };
    LocalSet::new().run_until(Box::pin(test)).await;
}
