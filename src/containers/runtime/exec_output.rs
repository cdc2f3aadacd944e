//! Collects the output of a non-interactive command in a container, such as a probe or a lifecycle hook.
//!
//! Never waits for a process that the command left running.
use std::future::Future;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::EXEC_OUTPUT_BYTES_MAX;

/// How long to keep reading output after the command has exited.
const DRAIN: Duration = Duration::from_millis(50);

/// Reads a command's output until `ended` resolves. Returns the output together with the result of `ended`.
pub async fn collect<T>(
    stdout: Option<impl AsyncRead + Unpin>,
    stderr: Option<impl AsyncRead + Unpin>,
    ended: impl Future<Output = T>,
) -> (T, Vec<u8>) {
    let output = Mutex::new(Vec::new());
    let reading = async { tokio::join!(read(stdout, &output), read(stderr, &output)) };
    tokio::pin!(reading, ended);
    let end = tokio::select! {
        _ = &mut reading => ended.await,
        end = &mut ended => {
            // A process that the command left running may hold the output open. Do not wait for it.
            let _ = tokio::time::timeout(DRAIN, reading).await;
            end
        }
    };
    let output = std::mem::take(&mut *output.lock());
    (end, output)
}

async fn read(from: Option<impl AsyncRead + Unpin>, output: &Mutex<Vec<u8>>) {
    let Some(mut from) = from else { return };
    let mut chunk = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut chunk).await {
        let mut output = output.lock();
        let room = EXEC_OUTPUT_BYTES_MAX - output.len().min(EXEC_OUTPUT_BYTES_MAX);
        output.extend_from_slice(&chunk[..count.min(room)]);
    }
}
