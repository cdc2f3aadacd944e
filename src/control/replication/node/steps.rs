//! Turns the steps of the rules into calls of the driver.

use std::path::PathBuf;
use std::sync::Arc;

use super::Shared;
use super::client::View;
use crate::driver::drbd::{self, Resource};
use crate::driver::file::CopyFile;
use crate::driver::file_system::FileSystem;
use crate::driver::{DriverError, blocking};
use crate::record::{Change, Lead, copy_bytes};
use crate::rules::Step;

/// Everything that a step needs, so that it can run in the background.
pub(super) struct Work {
    pub shared: Arc<Shared>,
    pub directory: PathBuf,
    pub name: String,
    pub view: View,
    /// The rules choose only steps that need none, unless there is one.
    pub resource: Resource,
}

impl Work {
    /// For a write, it does only what must be durable before that.
    pub async fn take(self, step: Step) -> Result<(), DriverError> {
        let Self { shared, view, resource, .. } = &self;
        let record = &view.record;
        let own = if record.primary.node == shared.name { &record.primary } else { &record.standby };
        let file = self.file(&own.id);

        match step {
            // DRBD confirms a flush before the standby's disk has made it.
            Step::Write(Change::TakeOver | Change::Continue) => file.flush().await,
            Step::Write(Change::Pair) => file.write_lead(Some(Lead::of(record))).await,
            Step::Write(_) => Ok(()),
            Step::Create => {
                drbd::prepare().await?;
                file.create(record.slot, copy_bytes(record, view.capacity_bytes()), shared.free_bytes().await?).await
            }
            Step::Attach => {
                drbd::prepare().await?;
                file.trim(record.bytes).await?;
                drbd::attach(&file, record.slot).await
            }
            Step::Connect(attachment) => {
                shared.machine.guard_ports().await.map_err(DriverError::Machine)?;
                resource.connect(view.route.as_ref().ok_or(DriverError::NoRoute)?, &attachment).await
            }
            Step::Disconnect => resource.disconnect().await,
            Step::Initialize => resource.initialize().await,
            Step::Promote | Step::PromoteAlone => {
                file.flush().await?;
                file.write_lead(Some(Lead::of(record))).await?;
                if step == Step::Promote { resource.promote().await } else { resource.promote_alone().await }
            }
            Step::Demote => resource.demote().await,
            Step::Arm(is_armed) => resource.arm(is_armed).await,
            Step::Thaw => resource.thaw().await,
            Step::Compare => resource.compare().await,
            Step::Reserve(bytes) => file.extend(bytes, shared.free_bytes().await?).await,
            Step::Resize => resource.resize().await,
            Step::Mount => self.mount().await,
            Step::Fit(_) => self.fit().await,
            Step::Keep => {
                let machine = shared.machine.clone();
                let volume = view.volume.clone();
                blocking(move || machine.keep_deleted(&volume).map_err(DriverError::Machine)).await
            }
            Step::Unmount => FileSystem::of(&self.name).unmount().await,
            Step::Stop => {
                resource.disconnect().await?;
                file.flush().await?;
                resource.remove().await?;
                file.close_loops().await
            }
            Step::Release => self.release().await,
            Step::Erase(id) => self.file(&id).erase().await,
        }
    }

    async fn mount(&self) -> Result<(), DriverError> {
        let file_system = FileSystem::of(&self.name);
        let device = self.resource.device();

        self.resource.forbid_discards()?;
        if self.view.record.is_new() {
            file_system.make(&device).await?;
        }
        file_system.mount(&device).await?;

        if let Some((namespace, claim)) = self.view.claim() {
            self.shared.machine.mounted(namespace, claim);
        }
        Ok(())
    }

    async fn fit(&self) -> Result<(), DriverError> {
        let file_system = FileSystem::of(&self.name);
        if let Some(directory) = self.view.first_directory() {
            file_system.make_directory(directory).await?;
        }
        file_system.grow(&self.resource.device()).await
    }

    /// Rule 5: the pods are killed before the thaw, which reports success for writes that the new primary lacks.
    async fn release(&self) -> Result<(), DriverError> {
        let Self { shared, resource, .. } = self;
        resource.disconnect().await?;

        let _stopped = match self.view.claim() {
            Some((namespace, claim)) if resource.status()?.is_primary => {
                Some(shared.machine.kill_users(namespace, claim).await.map_err(DriverError::Machine)?)
            }
            _ => None,
        };
        release(resource, &self.file(&resource.copy)).await
    }

    fn file(&self, id: &str) -> CopyFile {
        CopyFile::new(&self.directory, &self.name, id)
    }
}

/// Lets go of a disconnected copy whose pods are dead. It fails until their last process has ended.
pub(super) async fn release(resource: &Resource, file: &CopyFile) -> Result<(), DriverError> {
    let status = resource.status()?;
    if status.is_primary {
        resource.detach().await?;
        if resource.status()?.is_frozen {
            resource.thaw().await?;
        }
        FileSystem::of(&file.volume).detach().await?;
    }

    resource.remove().await?;
    file.close_loops().await
}
