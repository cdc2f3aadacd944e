//! An HTTP/1 connection that accepts two more habits of small servers, as Go's client does. hyper has no setting for them.
//!
//! - A server such as `echo ... | nc -l` answers as soon as it accepts. hyper fails a connection on which anything
//!   arrives before it has sent the request, so nothing is read until then.
//! - The status line may have another version, several spaces, or any bytes in its reason.
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A longer status line is passed on unchanged.
const LINE_BYTES_MAX: usize = 4096;

/// One task must both read and write it.
pub(super) struct Lenient<S> {
    stream: S,
    phase: Phase,
}

enum Phase {
    Unasked,
    /// What has arrived while the status line is incomplete.
    Collecting(Vec<u8>),
    /// What is left of that, before the stream is read directly.
    Passing(Bytes),
}

impl<S> Lenient<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, phase: Phase::Unasked }
    }
}

/// Returns the beginning of a response with a plain status line, if it has a complete one.
fn with_plain_status(beginning: &[u8]) -> Option<Vec<u8>> {
    let (line, rest) = beginning.split_at(beginning.iter().position(|byte| *byte == b'\n')?);
    let mut words = line.strip_prefix(b"HTTP/")?.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let code = words.nth(1)?;
    Some([b"HTTP/1.1 ", code, b"\r", rest].concat())
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, phase } = self.get_mut();
        loop {
            match phase {
                Phase::Unasked => return Poll::Pending,
                Phase::Collecting(beginning) => {
                    let mut space = [0; 512];
                    let mut piece = ReadBuf::new(&mut space);
                    ready!(Pin::new(&mut *stream).poll_read(cx, &mut piece))?;
                    beginning.extend_from_slice(piece.filled());

                    if piece.filled().is_empty() || piece.filled().contains(&b'\n') || beginning.len() > LINE_BYTES_MAX
                    {
                        let plain = with_plain_status(beginning).unwrap_or_else(|| std::mem::take(beginning));
                        *phase = Phase::Passing(plain.into());
                    }
                }
                Phase::Passing(left) if left.is_empty() => return Pin::new(stream).poll_read(cx, buffer),
                Phase::Passing(left) => {
                    buffer.put_slice(&left.split_to(left.len().min(buffer.remaining())));
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if matches!(self.phase, Phase::Unasked) {
            self.phase = Phase::Collecting(Vec::new());
            // The task's earlier read has registered no waker.
            cx.waker().wake_by_ref();
        }
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
