//! Writes the access log on a thread of its own, because a disk may be slow. The node opens and rotates the file.
use std::fs::File;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// The number of lines that wait for the disk. Further ones are dropped and counted.
const LINES_MAX: usize = 8_192;
/// The pause after each write, in which lines collect for the next.
const PAUSE: Duration = Duration::from_millis(20);

/// Returns the channel for the lines. The thread ends when that is dropped.
pub fn start(file: File) -> io::Result<SyncSender<Vec<u8>>> {
    let (lines, received) = sync_channel(LINES_MAX);
    std::thread::Builder::new().name("access-log".to_owned()).spawn(move || write(file, &received))?;
    Ok(lines)
}

fn write(mut file: File, lines: &Receiver<Vec<u8>>) {
    let mut has_failed = false;
    while let Ok(mut batch) = lines.recv() {
        for line in lines.try_iter().take(LINES_MAX) {
            batch.extend(line);
        }

        // One write, so that the lines of a draining process never come between the parts of another line.
        let written = file.write_all(&batch);
        if let Err(error) = &written
            && !has_failed
        {
            tracing::warn!(%error, "cannot write the access log");
        }
        has_failed = written.is_err();
        std::thread::sleep(PAUSE);
    }
}
