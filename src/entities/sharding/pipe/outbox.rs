//! The frames that one end of a pipe has yet to write.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_transport::{SendStream, Transport};
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use super::{ToCaller, encode};

/// Beyond this many unwritten bytes, events are dropped, and the subscribers learn of the loss.
const EVENT_BYTES_MAX: usize = 16 << 20;
/// Beyond this many, a large reply is replaced by an error.
const CONGESTED_BYTES: usize = 128 << 20;
/// Beyond this many, the other end evidently does not read, and the pipe is closed.
const BYTES_MAX: usize = 160 << 20;
/// What a frame is charged besides its length.
const OVERHEAD_BYTES: usize = 256;
const WRITE_BUFFER_BYTES: usize = 32 << 10;

#[derive(Default)]
pub(crate) struct Outbox {
    state: Mutex<State>,
    filled: Notify,
    overflowed: Notify,
}

#[derive(Default)]
struct State {
    /// A permit is held until its frame is written.
    frames: Vec<(Bytes, Option<OwnedSemaphorePermit>)>,
    /// The bytes of these frames, and of those being written.
    bytes: usize,
    has_lost_events: bool,
    is_closed: bool,
}

impl Outbox {
    /// Queues a frame. It is dropped if the outbox is closed.
    pub fn push(&self, frame: Bytes, permit: Option<OwnedSemaphorePermit>) {
        let mut state = self.state.lock();
        if state.is_closed {
            return;
        }

        state.bytes += frame.len() + OVERHEAD_BYTES;
        state.frames.push((frame, permit));
        if state.bytes > BYTES_MAX {
            state.is_closed = true;
            self.overflowed.notify_one();
        }
        drop(state);
        self.filled.notify_one();
    }

    /// Queues the frame of a call or an answer. If no other call is under way, this thread sends it, which saves a
    /// thread switch. Otherwise the transport's thread sends several together.
    pub fn push_call(&self, frame: Bytes, permit: Option<OwnedSemaphorePermit>, is_alone: bool) {
        if is_alone && frame.len() <= WRITE_BUFFER_BYTES {
            Transport::write_inline(|| self.push(frame, permit));
        } else {
            self.push(frame, permit);
        }
    }

    /// Queues an event, unless too much is unwritten.
    pub fn push_event(&self, frame: Bytes) {
        let mut state = self.state.lock();
        state.has_lost_events |= state.bytes > EVENT_BYTES_MAX;
        let is_lost = state.has_lost_events;
        drop(state);

        if is_lost { self.filled.notify_one() } else { self.push(frame, None) }
    }

    pub fn is_congested(&self) -> bool {
        self.state.lock().bytes > CONGESTED_BYTES
    }

    /// Accepts no more frames. The queued ones are still written.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.filled.notify_one();
    }

    /// Writes frames until the outbox is closed, or the stream fails.
    pub async fn write_to(self: &Arc<Self>, stream: SendStream, transport: &Transport) {
        let outbox = self.clone();
        let stream = BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream);
        // The reader of the stream sees its failure too.
        let writer = transport.spawn_writer(async move { drop(outbox.write(stream).await) });

        tokio::select! {
            biased;
            () = self.overflowed.notified() => {}
            _ = AbortOnDropHandle::new(writer) => {}
        }
    }

    async fn write(&self, mut stream: BufWriter<SendStream>) -> io::Result<()> {
        loop {
            self.filled.notified().await;
            let State { frames, has_lost_events, is_closed, .. } = self.take();

            for (frame, _permit) in frames {
                stream.write_all(&frame).await?;
                self.state.lock().bytes -= frame.len() + OVERHEAD_BYTES;
            }
            if has_lost_events {
                stream.write_all(&encode(&ToCaller::Loss(None))).await?;
            }

            if is_closed {
                return stream.shutdown().await;
            }
            stream.flush().await?;
        }
    }

    fn take(&self) -> State {
        let mut state = self.state.lock();
        let emptied = State { bytes: state.bytes, is_closed: state.is_closed, ..State::default() };
        std::mem::replace(&mut state, emptied)
    }
}
