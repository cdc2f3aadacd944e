//! Runs the leader's jobs on simulated disks.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use phalanx_api::volume_data::{Place, Snapshot};
use tokio::io::{DuplexStream, duplex};
use tokio::time::sleep;

use super::world::{Data, Defect, NO_SPACE, Shared, key, owner};
use crate::jobs::{Backup, Cause, Command, Inbox, Job, Outbox, Report};
use crate::leader::edge::{Reader, Workers, Writer};
use crate::leader::error::Failure;
use crate::restic::Saved;
use crate::tree::Pass;
use crate::vault::Access;

const STREAM_BYTES: usize = 64 << 10;
/// Long enough for a stopped pod to start and write.
const BETWEEN_STOPS: Duration = Duration::from_secs(10);

#[async_trait]
impl Workers for Shared {
    fn is_connected(&self, node: &str) -> bool {
        !self.lock().unreachable.contains(node)
    }

    async fn start(&self, node: &str, job: &Job) -> Result<(Writer, Reader), Failure> {
        let job = serde_json::from_value(serde_json::json!(job)).unwrap();
        let (commands, inbox) = duplex(STREAM_BYTES);
        let (outbox, reports) = duplex(STREAM_BYTES);

        let worker = Worker { world: self.clone(), node: node.to_owned() };
        tokio::spawn(worker.serve(job, Inbox::new(inbox), Outbox(outbox)));
        Ok((Box::new(commands), Box::new(reports)))
    }
}

struct Worker {
    world: Shared,
    node: String,
}

/// Keeps the containers of a claim stopped.
struct Pause(Shared, String);

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.lock().claim(&self.1).pauses -= 1;
    }
}

fn failed(message: &str) -> Report {
    let cause = if message == NO_SPACE { Cause::NoSpace } else { Cause::Other };
    Report::Failed { message: message.into(), is_resumable: cause == Cause::Other, cause, missing_bytes: 0 }
}

impl Worker {
    async fn serve(self, job: Job, mut inbox: Inbox<DuplexStream>, mut outbox: Outbox<DuplexStream>) {
        let work = async {
            let result = match job {
                Job::Pull { ticket, into, .. } => self.pull(&ticket, &into.path, &mut inbox, &mut outbox).await,
                Job::BackupMoment(set) => self.back_up_moment(&set.backups, &mut inbox, &mut outbox).await,
                job => tokio::select! {
                    result = self.run(job, &mut outbox) => result,
                    () = inbox.closed() => return,
                },
            };

            let _ = outbox.send(&result.unwrap_or_else(failed)).await;
        };
        let cut = async {
            while self.world.is_connected(&self.node) {
                sleep(Duration::from_secs(1)).await;
            }
        };

        tokio::select! {
            biased;
            () = cut => {}
            () = work => {}
        }
    }

    fn place(&self, path: &Path) -> Place {
        Place { node: self.node.clone(), path: path.display().to_string() }
    }

    fn read(&self, place: &Place) -> Result<Data, &'static str> {
        let world = self.world.lock();
        world.directories.get(&key(place)).map(|directory| directory.data.clone()).ok_or("no such directory")
    }

    async fn run(&self, job: Job, outbox: &mut Outbox<DuplexStream>) -> Result<Report, &'static str> {
        match job {
            Job::Backup(backup) => return self.back_up(&backup).await,
            Job::BackupStopped(set) => return self.back_up_stopped(set.backups, outbox).await,
            Job::Restore { access, snapshot, into, .. } => {
                self.world.lock().check_lineage(&access.server, &snapshot);
                self.world.work().await;
                let mut world = self.world.lock();
                world.reach_destination().map_err(|_| "the destination is down")?;

                let repository = &world.claim(&access.server).repository;
                let stored = repository.snapshots.iter().find(|stored| stored.snapshot.id == snapshot);
                let data = stored.filter(|stored| repository.is_restorable(stored)).ok_or("damaged")?.data.clone();
                world.copy(&self.place(&into.path), data)?;
            }
            Job::Offer { path, ticket, .. } => drop(self.world.lock().offers.insert(ticket, self.place(&path))),
            Job::Remove { path } => self.world.lock().remove(&self.place(&path)),
            Job::Rename { from, to } => {
                let mut world = self.world.lock();
                let is_undo = from.extension().is_some_and(|extension| extension == "previous");
                if is_undo && world.defect == Some(Defect::CopiesForUndo) && world.is_full(&self.node) {
                    return Err(NO_SPACE);
                }

                world.note(format!("renames {} to {}", from.display(), to.display()));
                let directories = &mut world.directories;
                let moved = directories.remove(&key(&self.place(&from)));
                directories.extend(moved.map(|directory| (key(&self.place(&to)), directory)));
            }
            Job::Exists { path } => return Ok(Report::Answer(self.read(&self.place(&path)).is_ok())),
            Job::Identify { path } => {
                let world = self.world.lock();
                let directory = world.directories.get(&key(&self.place(&path))).ok_or("no such directory")?;
                return Ok(Report::Identity(directory.identity.to_string()));
            }
            Job::IsUsed { claim, .. } => return Ok(Report::Answer(self.is_used(&claim))),
            Job::Find { claim, .. } => return Ok(Report::Found(self.find(&claim))),
            Job::Execute(_) | Job::CheckImages(_) | Job::Pull { .. } | Job::BackupMoment(_) => {}
            Job::Create { .. } => return Err("the model has no replicated volumes"),
            Job::Deleted(_) => return Ok(Report::Answer(false)),
        }
        Ok(Report::Done)
    }

    fn find(&self, claim: &str) -> Vec<String> {
        let world = self.world.lock();
        let found = world.directories.iter().filter(|((node, path), directory)| {
            *node == self.node && owner(path) == Some(claim) && !path.contains("/.") && !directory.data.0.is_empty()
        });
        found.map(|((_, path), _)| path.clone()).collect()
    }

    async fn pause(&self, claim: &str) -> Pause {
        self.world.lock().claim(claim).pauses += 1;
        let pause = Pause(self.world.clone(), claim.to_owned());

        while self.is_used(claim) {
            sleep(Duration::from_secs(1)).await;
        }
        pause
    }

    fn is_used(&self, claim: &str) -> bool {
        self.world.lock().containers.values().any(|container| container.uses(claim))
    }

    async fn back_up_stopped(
        &self,
        backups: Vec<Backup>,
        outbox: &mut Outbox<DuplexStream>,
    ) -> Result<Report, &'static str> {
        let is_separate = self.world.lock().defect == Some(Defect::SavesSeparately);
        let mut pauses = Vec::new();
        for backup in &backups {
            pauses.push(self.pause(&backup.labels.claim).await);
        }

        let mut reports = Vec::new();
        for backup in backups {
            if is_separate && !reports.is_empty() {
                pauses.clear();
                sleep(BETWEEN_STOPS).await;
                pauses.push(self.pause(&backup.labels.claim).await);
            }
            reports.push(self.back_up(&backup).await?);
        }
        drop(pauses);

        let last = reports.pop().ok_or("no claims")?;
        for report in reports {
            outbox.send(&report).await.map_err(|_| "canceled")?;
        }
        Ok(last)
    }

    /// A pause is shorter than any step of the model, so it is the reading of all claims at once.
    async fn back_up_moment(
        &self,
        backups: &[Backup],
        inbox: &mut Inbox<DuplexStream>,
        outbox: &mut Outbox<DuplexStream>,
    ) -> Result<Report, &'static str> {
        let read_all = || backups.iter().map(|job| self.read(&self.place(&job.path)).ok()).collect::<Vec<_>>();
        let before = read_all();
        for job in backups {
            let report = tokio::select! {
                report = self.back_up(job) => report?,
                () = inbox.closed() => return Err("canceled"),
            };
            outbox.send(&report).await.map_err(|_| "canceled")?;
        }

        let skips_pause = self.world.lock().defect == Some(Defect::SkipsPause);
        if skips_pause || read_all() == before {
            return Ok(Report::Answer(true));
        }
        outbox.send(&Report::Answer(false)).await.map_err(|_| "canceled")?;

        let accesses: Vec<Access> = inbox.next().await.map_err(|_| "canceled")?;
        let time_s = self.world.lock().now_s();
        let mut reports = vec![Report::Done];
        for (job, access) in backups.iter().zip(&accesses) {
            reports.push(self.upload(job, access, time_s)?);
        }
        reports.push(Report::Answer(false));
        for report in reports {
            outbox.send(&report).await.map_err(|_| "canceled")?;
        }

        let _checks: Vec<Access> = inbox.next().await.map_err(|_| "canceled")?;
        self.world.work().await;
        Ok(Report::Answer(true))
    }

    async fn back_up(&self, job: &Backup) -> Result<Report, &'static str> {
        let time_s = self.world.lock().now_s();
        self.world.work().await;
        self.upload(job, &job.access, time_s)
    }

    fn upload(&self, job: &Backup, access: &Access, time_s: i64) -> Result<Report, &'static str> {
        let data = self.read(&self.place(&job.path))?;
        let mut world = self.world.lock();
        let id = format!("{:08x}", world.next_number());
        let bytes = data.0.len() as u64;
        world.exempt_if_separated(&job.labels.claim, &id, &data);

        let snapshot = Snapshot { id: id.clone(), time_s, bytes: Some(bytes), ..job.labels.clone() };
        world.claim(&access.server).repository.uploads.insert(access.grant.clone(), (snapshot, data));
        Ok(Report::Saved(Saved { snapshot: id, bytes, basis: None, flaw: None }))
    }

    async fn pull(
        &self,
        ticket: &str,
        into: &Path,
        inbox: &mut Inbox<DuplexStream>,
        outbox: &mut Outbox<DuplexStream>,
    ) -> Result<Report, &'static str> {
        let source = self.world.lock().offers.remove(ticket).ok_or("no offer")?;
        let mut report = Report::Done;
        let mut exact = None;

        loop {
            outbox.send(&report).await.map_err(|_| "canceled")?;
            if let Command::Complete = inbox.next().await.map_err(|_| "canceled")? {
                self.world.lock().copy(&self.place(into), exact.ok_or("the copy is not exact")?)?;
                return Ok(Report::Done);
            }

            let before = self.read(&source)?;
            self.world.work().await;
            if !self.world.is_connected(&source.node) {
                return Err("the source is unreachable");
            }

            exact = Some(self.read(&source)?).filter(|after| *after == before);
            report = Report::Passed(Pass { sent_bytes: 0, total_bytes: 0, files: 0, is_exact: exact.is_some() });
        }
    }
}
