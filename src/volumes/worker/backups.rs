//! Saves a directory, and makes up for what restic assumes: that an unchanged timestamp means unchanged content, and
//! that no directory is renamed while it walks the tree.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use phalanx_api::volume_data::{Basis, Snapshot};
use tokio::time::timeout;

use super::{JobError, Worker, blocking, existing};
use crate::jobs::Backup;
use crate::restic::version::Version;
use crate::restic::{self, Flaw, Saved};
use crate::tree::Survey;

/// A file's stamp is set when a write begins, and by a clock that lags.
const STAMP_LAG_S: i64 = 2;

impl Worker {
    pub(super) async fn back_up(&self, job: Backup) -> Result<Saved, JobError> {
        existing(job.path.clone()).await?;
        let version = Version::installed(self.transport.node(), &self.agent).await?;
        let Some(stop) = &job.stop else { return self.save_live(&job, version).await };

        let stopped = async {
            let pause = timeout(Duration::from_secs(stop.grace_s), self.machine.pause(&stop.namespace, &stop.claim));
            let pause = pause.await.map_err(|_| JobError::StillRunning(stop.grace_s))?;
            let _pause = pause.map_err(JobError::NotStopped)?;
            self.save(&job, version, survey(&job.path).await.as_ref()).await
        };
        let saved = timeout(Duration::from_secs(stop.limit_s), stopped).await;
        let saved = saved.map_err(|_| JobError::StoppedTooLong(stop.limit_s))??;
        Ok(Saved { basis: Some(Basis { snapshot: saved.snapshot.clone(), live_s: None }), ..saved })
    }

    async fn save_live(&self, job: &Backup, version: Version) -> Result<Saved, JobError> {
        // After this, the next write to a mapped page changes the file's stamp.
        let first_s = Timestamp::now().as_second() - STAMP_LAG_S;
        let path = job.path.clone();
        let is_flushed = blocking(move || Ok(rustix::fs::syncfs(File::open(path)?).is_ok())).await?;

        let before = survey(&job.path).await;
        let mut saved = self.save(job, version, before.as_ref()).await?;
        let live_s = Some((first_s, Timestamp::now().as_second()));
        saved.basis = is_flushed.then(|| Basis { snapshot: saved.snapshot.clone(), live_s });

        let renamed = survey(&job.path).await.zip(before).and_then(|(after, before)| after.renamed_since(&before));
        saved.flaw = saved.flaw.or(renamed.map(Flaw::Renamed));
        Ok(saved)
    }

    async fn save(&self, job: &Backup, version: Version, survey: Option<&Survey>) -> Result<Saved, JobError> {
        let is_usable = |basis: &&Basis| {
            job.access.snapshots.contains(&basis.snapshot)
                && survey.is_some_and(|survey| survey.can_trust_stamps(basis.live_s))
        };
        let parent = job.basis.as_ref().filter(is_usable).map(|basis| basis.snapshot.as_str());
        let labels = Snapshot { bytes: survey.map(|survey| survey.bytes), ..job.labels.clone() };
        let saved = restic::backup(&self.transport, &self.agent, &job.access, &job.path, &labels, parent).await?;

        let link = survey.and_then(|survey| survey.binary_link.clone()).filter(|_| !version.keeps_link_targets());
        Ok(Saved { flaw: link.map(Flaw::Link), ..saved })
    }
}

/// A tree that cannot be surveyed, such as one with a mount point, is still saved, and read in full.
async fn survey(path: &Path) -> Option<Survey> {
    let path = path.to_owned();
    let surveyed = blocking(move || Ok(Survey::of(&path)?)).await;
    surveyed.inspect_err(|error| tracing::debug!(%error, "cannot survey a volume")).ok()
}
