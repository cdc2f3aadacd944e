//! The loop of one volume on one node: it looks, asks the rules, and takes one step.
//!
//! It is the node's only writer of the record, and always has the record before it looks at the kernel. It works from
//! the last record that it has read, so it needs a server only to change one.

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::Shared;
use super::attempts::Attempts;
use super::client::View;
use super::steps::Work;
use crate::driver::drbd::{self, Resource};
use crate::driver::file::CopyFile;
use crate::driver::file_system::FileSystem;
use crate::driver::{DriverError, blocking, file};
use crate::protocol::{Exchange, Write};
use crate::record::Change;
use crate::rules::{self, Device, Memory, Seen, Status, Step};

/// How often the kernel's state is read. A freeze lasts this much longer.
const POLL: Duration = Duration::from_millis(100);
/// How often the rules are asked while that state stays the same.
const IDLE: Duration = Duration::from_millis(500);
/// How often the record is read in case the leader's signal was lost, and how soon after a failure.
const READ_EVERY: Duration = Duration::from_secs(15);
const READ_RETRY: Duration = Duration::from_secs(1);

pub(super) struct Volume {
    shared: Arc<Shared>,
    directory: PathBuf,
    name: String,
    wake: Arc<Notify>,
    knowledge: Knowledge,
    next_read: Instant,
    /// What only this loop changes. `None` after each step.
    layout: Option<Layout>,
    link_seen_up: Instant,
    /// The size of the device, and since when it has had it.
    size: (u64, Instant),
    memory: Memory,
    attempts: Attempts,
    job: Option<(Step, BoxFuture<'static, Result<(), DriverError>>)>,
    /// Whether it counts in [`Shared::working`].
    is_working: bool,
}

enum Knowledge {
    Unread,
    Known(Box<View>),
    /// The cluster does not know this copy, as after a restore. It may be the only one, so its file stays.
    Forgotten,
}

#[derive(Clone)]
struct Layout {
    files: Vec<String>,
    resource: Option<Resource>,
    is_mounted: bool,
}

impl Volume {
    pub fn new(shared: Arc<Shared>, directory: PathBuf, name: String, wake: Arc<Notify>) -> Self {
        Self {
            shared,
            directory,
            name,
            wake,
            knowledge: Knowledge::Unread,
            next_read: Instant::now(),
            layout: None,
            link_seen_up: Instant::now(),
            size: (0, Instant::now()),
            memory: Memory::default(),
            attempts: Attempts::default(),
            job: None,
            is_working: false,
        }
    }

    /// Returns the volume's name once this node has nothing more to do for it.
    pub async fn run(mut self) -> String {
        loop {
            if self.next_read <= Instant::now() {
                self.exchange(None).await;
            }

            let view = match &self.knowledge {
                Knowledge::Known(view) => View::clone(view),
                Knowledge::Forgotten => {
                    match self.let_go().await {
                        Ok(()) => return self.name.clone(),
                        Err(error) => tracing::debug!(volume = self.name, %error, "cannot release a forgotten volume"),
                    }
                    sleep(READ_EVERY).await;
                    continue;
                }
                Knowledge::Unread => {
                    self.rest(None).await;
                    continue;
                }
            };
            if let Err(error) = self.round(view).await {
                tracing::warn!(volume = self.name, %error, "cannot read the state of a replicated volume");
                sleep(READ_RETRY).await;
            }
        }
    }

    async fn round(&mut self, view: View) -> Result<(), DriverError> {
        let layout = self.layout().await?;
        let seen = self.look(&view, &layout)?;
        self.memory.observe(&view.record, &seen);
        let mut steps = rules::steps(&self.shared.name, &view.record, &seen, &self.memory);
        self.set_working(seen.device.is_some() || !seen.is_stopping || !steps.is_empty());
        steps.extend(self.report(&view, &seen, &steps));

        let now = Instant::now();
        let Some(step) = steps.into_iter().find(|step| self.attempts.is_due(step, now)) else {
            self.rest(layout.resource.as_ref().zip(seen.device.map(|device| device.status))).await;
            return Ok(());
        };

        tracing::info!(volume = self.name, ?step, status = ?seen.device.map(|device| device.status), "replication");
        let write =
            |change: &Change| Write { era: view.record.era, version: view.record.version, change: change.clone() };
        let write = if let Step::Write(change) = &step { Some(write(change)) } else { None };
        let work = Work {
            shared: self.shared.clone(),
            directory: self.directory.clone(),
            name: self.name.clone(),
            view,
            resource: layout.resource.unwrap_or_default(),
        };
        let taken = Box::pin(work.take(step.clone()));
        if step.is_job() {
            self.job = Some((step, taken));
            return Ok(());
        }
        if step == Step::Release {
            // It would report success for writes that are about to be lost.
            self.job = None;
        }

        match (self.beside_job(taken).await, write) {
            (Ok(()), Some(write)) => {
                let version = write.version;
                let is_written = self.exchange(Some(write)).await;
                self.memory.note(&step, is_written);
                // A command of the previous agent may have ended after this one has looked.
                self.layout.take_if(|_| is_written);

                let has_news = matches!(&self.knowledge, Knowledge::Known(view) if view.record.version != version);
                self.attempts.wrote(&step, has_news, Instant::now());
            }
            (result, _) => self.note(&step, result),
        }
        Ok(())
    }

    /// Fails while a pod has the device open. Unlike a forced end, this one lets a connected primary go on.
    async fn let_go(&mut self) -> Result<(), DriverError> {
        self.layout = None;
        let Layout { resource: Some(resource), is_mounted, .. } = self.layout().await? else { return Ok(()) };
        if is_mounted {
            FileSystem::of(&self.name).unmount().await?;
        }

        resource.remove().await?;
        CopyFile::new(&self.directory, &self.name, &resource.copy).close_loops().await
    }

    async fn layout(&mut self) -> Result<Layout, DriverError> {
        if let Some(layout) = &self.layout {
            return Ok(layout.clone());
        }

        let directory = self.directory.clone();
        let files = blocking(move || file::list(&directory)).await?;
        let layout = Layout {
            files: files.into_iter().filter(|file| file.volume == self.name).map(|file| file.id).collect(),
            resource: drbd::resources().await?.into_iter().find(|resource| resource.volume == self.name),
            is_mounted: FileSystem::of(&self.name).is_mounted()?,
        };
        Ok(self.layout.insert(layout).clone())
    }

    fn look(&mut self, view: &View, layout: &Layout) -> Result<Seen, DriverError> {
        let device = match &layout.resource {
            Some(resource) => Some(Device {
                copy: resource.copy.clone(),
                attachment: resource.attachment.clone(),
                partner: resource.partner(view.route.as_ref()),
                bytes: resource.bytes(),
                is_armed: resource.is_armed,
                status: resource.status()?,
            }),
            None => None,
        };
        if device.as_ref().is_none_or(|device| device.status.link.is_up()) {
            self.link_seen_up = Instant::now();
        }
        if let Some(device) = device.as_ref().filter(|device| device.bytes != self.size.0) {
            self.size = (device.bytes, Instant::now());
        }

        Ok(Seen {
            files: layout.files.clone(),
            device,
            is_mounted: layout.is_mounted,
            is_busy: self.job.is_some(),
            is_used: view.claim().is_some_and(|(namespace, claim)| self.shared.machine.is_used(namespace, claim)),
            is_stopping: *self.shared.is_stopping.borrow(),
            link_down_for: self.link_seen_up.elapsed(),
            same_size_for: self.size.1.elapsed(),
            capacity_bytes: view.capacity_bytes(),
            fate: view.fate(),
        })
    }

    /// The write that puts this node's problem into the record, or removes it.
    fn report(&self, view: &View, seen: &Seen, steps: &[Step]) -> Option<Step> {
        let record = &view.record;
        let own = [&record.primary, &record.standby].into_iter().find(|copy| copy.node == self.shared.name)?;

        let mut wanted = steps.iter().chain(self.job.as_ref().map(|(step, _)| step));
        let failure = wanted.find_map(|step| self.attempts.problem(step, record.is_new()));
        let problem = failure.or_else(|| rules::obstacle(&own.node, record, seen, &self.memory)).map(str::to_owned);
        (problem != own.problem).then_some(Step::Write(Change::Report(problem)))
    }

    /// Returns whether the write was made.
    async fn exchange(&mut self, write: Option<Write>) -> bool {
        let shared = self.shared.clone();
        let request = Exchange { volume: self.name.clone(), write };

        let answer = self.beside_job(shared.client.exchange(shared.machine.servers(), &request)).await;
        self.next_read = Instant::now() + if answer.is_ok() { READ_EVERY } else { READ_RETRY };
        match answer {
            Ok(view) => {
                let is_written = view.as_ref().is_some_and(|view| view.is_written);
                self.knowledge = view.map_or(Knowledge::Forgotten, |view| Knowledge::Known(Box::new(view)));
                is_written
            }
            Err(error) => {
                tracing::debug!(volume = self.name, %error, "cannot reach the record of a replicated volume");
                false
            }
        }
    }

    /// Waits until the kernel's state, the record or the job may have changed.
    async fn rest(&mut self, watched: Option<(&Resource, Status)>) {
        let changed = async {
            for _ in 0..IDLE.as_millis() / POLL.as_millis() {
                sleep(POLL).await;
                if watched.is_some_and(|(resource, before)| resource.status().ok() != Some(before)) {
                    return;
                }
            }
        };

        let wake = self.wake.clone();
        tokio::select! {
            () = changed => {}
            () = wake.notified() => self.next_read = Instant::now(),
            () = self.finish_job() => {}
        }
        // The link may have been up until a moment ago.
        if watched.is_some_and(|(_, before)| before.link.is_up()) {
            self.link_seen_up = Instant::now();
        }
    }

    /// Lets the job proceed while something else is awaited.
    async fn beside_job<T>(&mut self, other: impl Future<Output = T>) -> T {
        let mut other = std::pin::pin!(other);
        loop {
            tokio::select! {
                result = &mut other => return result,
                () = self.finish_job() => {}
            }
        }
    }

    /// Never returns without a job.
    async fn finish_job(&mut self) {
        let Some((step, job)) = &mut self.job else { return pending().await };
        let result = job.await;

        let step = step.clone();
        self.job = None;
        self.note(&step, result);
    }

    fn note(&mut self, step: &Step, result: Result<(), DriverError>) {
        let error = result.err().map(|error| error.to_string());
        self.memory.note(step, error.is_none());
        self.layout = None;

        if let Some(error) = self.attempts.ended(step, error, Instant::now()) {
            tracing::warn!(volume = self.name, ?step, error, "a step of replication has failed; retrying");
        }
    }

    fn set_working(&mut self, is_working: bool) {
        if self.is_working != is_working {
            self.is_working = is_working;
            self.shared.working.send_modify(|count| *count = if is_working { *count + 1 } else { *count - 1 });
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.set_working(false);
    }
}
