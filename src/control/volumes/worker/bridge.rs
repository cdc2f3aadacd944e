//! Lets a blocking thread use a transport stream.

use std::io::{self, Read, Write};

use phalanx_sys::pacing::{PIECE_BYTES, Pacer};
use phalanx_transport::{RecvStream, SendStream, Transport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub(super) struct Reader {
    waiter: Waiter,
    stream: RecvStream,
}

/// Pauses when round trips to its peer get longer.
pub(super) struct Writer {
    waiter: Waiter,
    stream: SendStream,
    transport: Transport,
    peer: String,
    pacer: Pacer,
    /// The bytes since the last chance of a pause.
    unpaced_bytes: usize,
}

/// Wraps a stream to `peer`. Every call fails once `canceled` is.
pub(super) fn bridge(
    transport: &Transport,
    peer: &str,
    (send, receive): (SendStream, RecvStream),
    canceled: &CancellationToken,
) -> (Reader, Writer) {
    let waiter = Waiter { runtime: Handle::current(), canceled: canceled.clone() };
    let reader = Reader { waiter: waiter.clone(), stream: receive };
    let writer = Writer {
        waiter,
        stream: send,
        transport: transport.clone(),
        peer: peer.to_owned(),
        pacer: Pacer::default(),
        unpaced_bytes: 0,
    };
    (reader, writer)
}

#[derive(Clone)]
struct Waiter {
    runtime: Handle,
    canceled: CancellationToken,
}

impl Waiter {
    fn wait<T>(&self, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let result = self.runtime.block_on(self.canceled.run_until_cancelled(operation));
        result.unwrap_or_else(|| Err(io::ErrorKind::ConnectionAborted.into()))
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.waiter.wait(self.stream.read(buffer))
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unpaced_bytes >= PIECE_BYTES {
            self.unpaced_bytes = 0;
            let round_trip = self.transport.round_trip(&self.peer).unwrap_or_default();
            if let Some(pause) = self.pacer.pause(round_trip) {
                std::thread::sleep(pause);
            }
        }

        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        let written = self.waiter.wait(self.stream.write(piece))?;
        self.unpaced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.waiter.wait(self.stream.flush())
    }
}

impl Writer {
    /// Ends the stream. A drop would discard what the peer has not read yet, such as an error message.
    pub fn finish(&mut self) -> io::Result<()> {
        self.waiter.wait(self.stream.finish())
    }
}
