//! Replaces `inotify` on systems other than Linux, where followed logs are polled.
use std::io;
use std::path::Path;

#[derive(Default)]
pub(crate) struct Watcher(());

impl Watcher {
    pub(super) fn watch(&self, _: &Path) -> io::Result<Watch> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

pub(super) enum Watch {}

impl Watch {
    pub(super) async fn changed(self) {}
}
