//! SPDY connections, plain or tunneled in a WebSocket. `kubectl port-forward` uses them, and older clients use them for
//! everything.
//!
//! ```text
//! port-forward   for each connection a stream `error` and a stream `data`, with the same `requestid`
//! exec, attach   streams `error`, `stdin`, `stdout`, `stderr`, `resize`, as far as the URL asks for them
//! ```
//! No client honors SPDY flow control, so a stream with a stalled reader blocks its whole connection, as in Kubernetes.
//! Traffic to and from the nodes uses separate streams.
use std::collections::HashMap;
use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{Sink, SinkExt, Stream, StreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::websocket::resize;
use super::{CLOSE_TIMEOUT, Connection, INPUT_DRAIN_TIMEOUT, PING, Wanted, wait_for_close};
use crate::{Destination, Streams, Way};
use phalanx_api::Status;
use phalanx_runtime::attach::{self, Channel};
use phalanx_runtime::spdy::{CANCEL, Decoder, Encoder, Frame, Headers, REFUSED_STREAM};

/// Maximum open streams per connection.
const STREAMS_MAX: usize = 2_000;
/// Chunks buffered per stream. When the buffer is full, the connection is not read.
const PIECES_WAITING: usize = 32;
/// Frames buffered for the client. When the buffer is full, senders wait.
const FRAMES_WAITING: usize = 32;
const READ_BYTES: usize = 32 * 1024;
/// The ID of our pings, which clients echo. Client pings have odd IDs.
const OUR_PING: u32 = 2;
/// Timeout for the client to open all streams of a command.
const STREAMS_DEADLINE: Duration = Duration::from_secs(30);

/// A stream that the client opened.
struct SpdyStream {
    id: u32,
    headers: Headers,
    /// The client's bytes. `None` is a clean end; if the channel closes without it, the stream was reset.
    input: mpsc::Receiver<Option<Bytes>>,
    output: mpsc::Sender<Frame>,
}

impl SpdyStream {
    fn header(&self, name: &str) -> &str {
        self.headers.iter().find(|(known, _)| known == name).map_or("", |(_, value)| value)
    }

    async fn send(&self, bytes: Bytes) -> io::Result<()> {
        let frame = Frame::Data { stream: self.id, fin: false, bytes };
        self.output.send(frame).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Closes the sending direction.
    async fn finish(&self) {
        let _ = self.output.send(Frame::Data { stream: self.id, fin: true, bytes: Bytes::new() }).await;
    }
}

/// Runs the SPDY session until the client disconnects, and passes new streams to `accept`. Once writing fails,
/// what the client has already sent is still read for up to `drain`.
async fn run_session(
    mut from: impl Stream<Item = io::Result<Bytes>> + Unpin,
    mut to: impl Sink<Bytes> + Unpin,
    accept: mpsc::Sender<SpdyStream>,
    drain: Duration,
) {
    let (output, mut waiting) = mpsc::channel::<Frame>(FRAMES_WAITING);
    let write = async {
        let (mut encoder, mut ping) = (Encoder::default(), tokio::time::interval(PING));
        loop {
            let frame = tokio::select! {
                frame = waiting.recv() => frame,
                _ = ping.tick() => Some(Frame::Ping(OUR_PING)),
            };
            let Some(frame) = frame else { return };
            let mut bytes = BytesMut::new();
            encoder.encode(&frame, &mut bytes);
            if to.send(bytes.freeze()).await.is_err() {
                return;
            }
        }
    };
    let read = async {
        let mut decoder = Decoder::default();
        let mut streams: HashMap<u32, mpsc::Sender<Option<Bytes>>> = HashMap::new();
        while let Some(Ok(bytes)) = from.next().await {
            decoder.push(&bytes);
            loop {
                let reply = match decoder.next_frame() {
                    Ok(Some(frame)) => take(frame, &mut streams, &accept, &output).await,
                    Ok(None) => break,
                    Err(error) => return tracing::debug!(%error, "the client sent invalid SPDY"),
                };
                if let Some(reply) = reply {
                    let _ = output.send(reply).await;
                }
            }
        }
    };
    let mut read = std::pin::pin!(read);
    tokio::select! {
        () = write => {}
        () = &mut read => return,
    }
    drop(waiting);
    let _ = tokio::time::timeout(drain, read).await;
}

/// Handles a frame and returns the reply, if any.
async fn take(
    frame: Frame,
    streams: &mut HashMap<u32, mpsc::Sender<Option<Bytes>>>,
    accept: &mpsc::Sender<SpdyStream>,
    output: &mpsc::Sender<Frame>,
) -> Option<Frame> {
    match frame {
        Frame::SynStream { stream: id, fin, headers } => {
            streams.retain(|_, input| !input.is_closed());
            let (to, input) = mpsc::channel(PIECES_WAITING);
            let stream = SpdyStream { id, headers, input, output: output.clone() };
            if streams.len() >= STREAMS_MAX {
                return Some(Frame::Reset { stream: id, status: REFUSED_STREAM });
            }
            // The reply must precede any data on the stream.
            let _ = output.send(Frame::SynReply { stream: id, fin: false, headers: Headers::new() }).await;
            if fin {
                let _ = to.send(None).await;
            } else {
                streams.insert(id, to);
            }
            // If the receiver is gone, the stream's data is discarded.
            let _ = accept.send(stream).await;
            None
        }
        Frame::Data { stream, fin, bytes } => {
            let input = streams.get(&stream)?;
            if !bytes.is_empty() {
                let _ = input.send(Some(bytes)).await;
            }
            if fin {
                let _ = input.send(None).await;
                streams.remove(&stream);
            }
            None
        }
        Frame::Headers { stream, fin: true, .. } => {
            if let Some(input) = streams.remove(&stream) {
                let _ = input.send(None).await;
            }
            None
        }
        Frame::Reset { stream, .. } => {
            streams.remove(&stream);
            None
        }
        Frame::Ping(id) if id != OUR_PING => Some(Frame::Ping(id)),
        Frame::Ping(_) | Frame::SynReply { .. } | Frame::Headers { .. } | Frame::GoAway => None,
    }
}

/// Serves `portforward.k8s.io`.
pub async fn forward_ports(
    connection: Connection,
    from: impl Stream<Item = io::Result<Bytes>> + Unpin,
    to: impl Sink<Bytes> + Unpin,
) {
    let (accept, mut accepted) = mpsc::channel::<SpdyStream>(1);
    let serve = async {
        // These tasks and their connections to the pod end with this connection.
        let mut tasks = JoinSet::new();
        let mut errors: HashMap<String, SpdyStream> = HashMap::new();
        while let Some(stream) = accepted.recv().await {
            while tasks.try_join_next().is_some() {}
            let request = stream.header("requestid").to_owned();
            match stream.header("streamtype") {
                "error" if errors.len() < STREAMS_MAX => drop(errors.insert(request, stream)),
                "data" => {
                    let error = errors.remove(&request);
                    let port = stream.header("port").parse().unwrap_or_default();
                    let way = Way { to: Destination::Port(port), ..connection.way.clone() };
                    let (access, node) = (connection.access.clone(), connection.node.clone());
                    tasks.spawn(async move {
                        let opened = access.open(&node, way).await;
                        forward(opened, stream, error).await;
                    });
                }
                _ => drop(stream.output.send(Frame::Reset { stream: stream.id, status: REFUSED_STREAM }).await),
            }
        }
    };
    tokio::select! {
        () = run_session(from, to, accept, Duration::ZERO) => {}
        () = serve => {}
        () = connection.stopping.cancelled() => {}
    }
}

/// One connection to a port.
async fn forward(opened: Result<Streams, Status>, data: SpdyStream, error: Option<SpdyStream>) {
    let (mut output, mut input) = match opened {
        Ok(streams) => streams,
        Err(status) => {
            if let Some(error) = &error {
                let _ = error.send(status.message.into()).await;
                error.finish().await;
            }
            return data.finish().await;
        }
    };
    let SpdyStream { id, input: mut pieces, output: frames, .. } = data;
    let down = async {
        let mut piece = vec![0; READ_BYTES];
        loop {
            let frame = match output.read(&mut piece).await {
                Ok(0) => Frame::Data { stream: id, fin: true, bytes: Bytes::new() },
                Ok(count) => Frame::Data { stream: id, fin: false, bytes: Bytes::copy_from_slice(&piece[..count]) },
                Err(_) => Frame::Reset { stream: id, status: CANCEL },
            };
            let is_last = !matches!(frame, Frame::Data { fin: false, .. });
            if frames.send(frame).await.is_err() || is_last {
                break;
            }
        }
        // The client waits for the error stream to close.
        if let Some(error) = &error {
            error.finish().await;
        }
    };
    let up = async {
        while let Some(piece) = pieces.recv().await {
            // A pod that has stopped reading may still send.
            let _ = match piece {
                Some(bytes) => input.write_all(&bytes).await,
                None => {
                    let _ = input.shutdown().await;
                    std::future::pending().await
                }
            };
        }
    };
    tokio::select! {
        () = down => {}
        // The client reset the stream.
        () = up => {}
    }
}

/// Serves `v4.channel.k8s.io` and `v5`, which are the same here.
pub async fn remote_command(
    connection: Connection,
    from: impl Stream<Item = io::Result<Bytes>> + Unpin,
    to: impl Sink<Bytes> + Unpin,
    wanted: Wanted,
) {
    let (accept, mut accepted) = mpsc::channel::<SpdyStream>(1);
    let mut speaking = std::pin::pin!(run_session(from, to, accept, INPUT_DRAIN_TIMEOUT));
    let serve = async {
        let expected = [true, wanted.stdin, wanted.stdout, wanted.stderr, wanted.tty];
        let expected = expected.into_iter().filter(|is| *is).count();
        let mut streams: HashMap<String, SpdyStream> = HashMap::new();
        let gathered = async {
            while streams.len() < expected {
                let Some(stream) = accepted.recv().await else { return };
                streams.insert(stream.header("streamtype").to_owned(), stream);
            }
        };
        let _ = tokio::time::timeout(STREAMS_DEADLINE, gathered).await;
        let is_complete = streams.len() == expected;
        let Some(error) = streams.remove("error").filter(|_| is_complete) else { return false };
        let (stdout, stderr) = (streams.remove("stdout"), streams.remove("stderr"));
        let stdin = pieces(streams.remove("stdin")).flat_map(|piece| {
            let Some(bytes) = piece else { return futures::stream::iter(vec![attach::Frame::end_of(Channel::Stdin)]) };
            let frames = bytes.chunks(attach::FRAME_BYTES_MAX);
            let frames = frames.map(|piece| attach::Frame::new(Channel::Stdin, piece.to_vec()));
            futures::stream::iter(frames.collect::<Vec<_>>())
        });
        let sizes = pieces(streams.remove("resize"))
            .filter_map(|piece| std::future::ready(piece.and_then(|json| last_size(&json))));
        let disconnected = futures::stream::once(error.output.closed()).filter_map(|()| std::future::ready(None));
        let from_client = futures::stream::select(Box::pin(stdin), Box::pin(sizes)).chain(disconnected);
        let (out, err, end) = (stdout.as_ref(), stderr.as_ref(), &error);
        let to_client = futures::sink::unfold((), |(), frame: attach::Frame| async move {
            let stream = match frame.channel {
                Channel::Stdout => out,
                Channel::Stderr => err,
                Channel::Status => Some(end),
                _ => None,
            };
            match stream {
                Some(stream) if !frame.payload.is_empty() => stream.send(frame.payload).await,
                _ => Ok(()),
            }
        });
        let finished = connection.relay(wanted, Box::pin(from_client), Box::pin(to_client)).await;
        for stream in [&stdout, &stderr, &Some(error)].into_iter().flatten() {
            stream.finish().await;
        }
        finished
    };
    let mut serve = std::pin::pin!(serve);
    let finished = tokio::select! {
        // The client has disconnected, but its last input may still be buffered.
        () = &mut speaking => {
            let _ = tokio::time::timeout(INPUT_DRAIN_TIMEOUT, serve).await;
            return;
        }
        finished = &mut serve => finished,
    };
    if finished {
        wait_for_close(&connection.stopping, speaking).await;
    } else {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, speaking).await;
    }
}

/// The data that a client sends on a stream; empty if it did not open the stream.
fn pieces(stream: Option<SpdyStream>) -> impl Stream<Item = Option<Bytes>> {
    futures::stream::unfold(stream, |stream| async {
        let mut stream = stream?;
        let piece = stream.input.recv().await?;
        Some((piece, Some(stream)))
    })
}

/// Terminal sizes arrive as consecutive JSON documents. Only the last one in a chunk is used.
fn last_size(json: &[u8]) -> Option<attach::Frame> {
    json.split(|byte| *byte == b'\n').filter_map(resize).next_back()
}
