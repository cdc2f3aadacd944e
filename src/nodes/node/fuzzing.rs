//! The body of the fuzz target `registration` in `fuzz/`, also run on its seeds by the test below.

use std::path::Path;

use futures::FutureExt;
use tokio::sync::mpsc;

use crate::devices::registration::answer;

/// Serves what a device plugin sends: HTTP/2 frames with a gRPC request. A plugin that registers must have named a
/// socket in the plugins' directory. No socket is opened.
pub fn registration(data: &[u8]) {
    let (dir, (sender, mut registered)) = (Path::new("/plugins"), mpsc::channel(data.len() + 1));
    let ended = answer(tokio::io::join(data, tokio::io::sink()), dir, &sender).now_or_never();
    assert!(ended.is_some(), "the server waits although its input has ended");
    while let Ok(plugin) = registered.try_recv() {
        assert!(plugin.socket.parent() == Some(dir) && plugin.socket.file_name().is_some(), "{plugin:?}");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_seeds_of_registration_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/registration")).expect("seeds")
        {
            super::registration(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}
