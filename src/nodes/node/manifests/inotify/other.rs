//! Replaces `inotify` on systems other than Linux, where the directory is read at intervals.
use std::io;
use std::path::Path;
use std::time::Duration;

/// The kubelet's default for `fileCheckFrequency`.
const INTERVAL: Duration = Duration::from_secs(20);

pub(super) struct Watch;

impl Watch {
    pub(super) fn open(_: &Path) -> io::Result<Self> {
        Ok(Self)
    }

    pub(super) async fn changed(&mut self) -> io::Result<()> {
        tokio::time::sleep(INTERVAL).await;
        Ok(())
    }
}
