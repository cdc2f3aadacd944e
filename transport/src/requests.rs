//! Serves a peer's asks and stream opens. They are read on the transport thread, handled on the handlers' runtime, and
//! answered on their own stream.
//!
//! Asks that arrive together are handed over as a batch, and so are their replies. This avoids a thread wakeup and
//! contention on the connection for each one. Handlers never run on the transport thread, and are canceled when the
//! caller is gone or its deadline has passed.

use std::{
    future::Future,
    panic::AssertUnwindSafe,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::{AbortHandle, AbortRegistration, Abortable},
    stream::FuturesUnordered,
};
use quinn::VarInt;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::OwnedSemaphorePermit,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    Transport,
    ask::deadline_in,
    driven::sending_at_once,
    frame::{Ask, Frame, FrameError, Kind, Open, check_names, status},
    guard::guarded,
    link::{BODY_PRIORITY, Context, MESSAGE_PRIORITY, ReadFrameError, read_header, read_payload, take_end, units},
    peer::Counters,
    stream::{self, Resetting},
};

/// The maximum size of a batch of asks or replies.
const TOGETHER_MAX: usize = 64;

/// Accepts the peer's streams until the connection is lost.
pub(crate) async fn accept_streams(c: Context) {
    while let Ok(first) = c.link.conn.accept_bi().await {
        let mut asks = vec![];
        let mut next = Some(first);
        while let Some((send, recv)) = next {
            asks.extend(accept(&c, send, recv));
            let more = asks.len() < TOGETHER_MAX;
            next = more.then(|| c.link.conn.accept_bi().now_or_never()).flatten().and_then(Result::ok);
        }
        hand_over(&c, asks);
    }
}

/// Returns the handler's deadline. It is 0.1% later than the caller's, more than clocks drift, so that the caller times
/// out first and reports the right error.
fn end_of(within: Duration) -> Instant {
    deadline_in(within.saturating_add(within / 1_000))
}

/// An ask that has been read. It is canceled when the caller is gone.
struct Arrived {
    send: Resetting,
    frame: Frame,
    budget: Option<OwnedSemaphorePermit>,
    wanted: AbortRegistration,
}

impl Arrived {
    fn serve_on(self, runtime: &Handle, c: &Context) {
        runtime.spawn(Abortable::new(serve_ask(c.clone(), self.frame, self.budget, self.send), self.wanted));
    }
}

impl Transport {
    /// Handles the small asks that peers send to `path` on `runtime`, where other handlers cannot delay them. For
    /// heartbeats: an ask that needs several packets may still run on the handlers' runtime. Replaces an earlier call,
    /// also for another path.
    pub fn answer_on(&self, path: &str, runtime: Handle) {
        *self.node.urgent.write() = Some((path.to_owned(), runtime));
    }
}

/// Starts reading a request. Returns it if it is an ask that has already arrived completely.
fn accept(c: &Context, send: quinn::SendStream, recv: quinn::RecvStream) -> Option<Arrived> {
    // Do this here, so that the handler's thread need not contend with the transport thread for it.
    let _ = send.set_priority(MESSAGE_PRIORITY);
    let given_up = send.stopped();
    let send = Resetting::new(send);
    // QUIC's stream limit bounds the number of these.
    let mut request = Box::pin(read_request(c.clone(), recv));
    // The request usually arrived in the packet that opened the stream, so no other thread needs to read it.
    match (&mut request).now_or_never() {
        None => {
            c.node.handlers.spawn(read_and_serve(c.clone(), send, request, given_up));
            None
        }
        Some(Ok(Request::Ask(frame, budget, within))) => {
            let (abort, wanted) = AbortHandle::new_pair();
            c.node.driver.spawn(async move {
                // This completes at the latest when the reply is acknowledged.
                let _ = timeout_at(end_of(within), given_up).await;
                abort.abort();
            });
            Some(Arrived { send, frame, budget, wanted })
        }
        // The two halves of a body stream end independently.
        Some(Ok(Request::Open(frame, budget, recv))) => {
            c.node.handlers.spawn(serve_open(c.clone(), frame, budget, send, recv));
            None
        }
        Some(Err(error)) => {
            refuse(c, error);
            None
        }
    }
}

/// Passes asks to the handlers' runtime: as a batch if it has one thread, and separately if it has several.
fn hand_over(c: &Context, mut asks: Vec<Arrived>) {
    if let Some((path, runtime)) = &*c.node.urgent.read() {
        let is_urgent = |ask: &mut Arrived| ask.frame.read::<Ask<'_>>().is_ok_and(|ask| ask.path == path);
        asks.extract_if(.., is_urgent).for_each(|ask| ask.serve_on(runtime, c));
    }

    let handlers = &c.node.handlers;
    if asks.len() > 1 && handlers.runtime_flavor() == RuntimeFlavor::CurrentThread {
        let answering: FuturesUnordered<_> = asks
            .into_iter()
            .map(|ask| Abortable::new(answer(c.clone(), ask.frame, ask.budget, ask.send), ask.wanted))
            .collect();
        handlers.spawn(answer_together(c.clone(), answering));
        return;
    }
    for ask in asks {
        ask.serve_on(handlers, c);
    }
}

/// A reply that is waiting to be written.
struct Answer {
    send: Resetting,
    reply: Bytes,
    /// Held until QUIC has accepted the reply, which requires the caller to read.
    budget: Option<OwnedSemaphorePermit>,
}

impl Answer {
    async fn write(mut self, c: &Context) {
        Counters::add(&c.link.counters.sent);
        if self.send.write(self.reply).await.is_ok() {
            self.send.finish();
        }
        drop(self.budget);
    }
}

/// Handles an ask. Returns `None` if no reply should be sent.
async fn answer(c: Context, frame: Frame, budget: Option<OwnedSemaphorePermit>, send: Resetting) -> Option<Answer> {
    if c.link.is_cast_out() {
        return None;
    }
    let answered = async {
        let ask: Ask<'_> = frame.read()?;
        check_names([ask.path, ask.name])?;
        Counters::add(&c.link.counters.received);
        let body = frame.payload.slice_ref(ask.body);
        let (status, body) = c.node.answer(c.link.peer.clone(), &ask, body).await;
        let limit = c.node.limits.reply_bytes;
        let budget = c.link.reply_budget.clone().try_acquire_many_owned(units(body.len(), limit)).ok();
        let reply = match &budget {
            Some(_) => c.node.encode_reply(status, &body),
            None => {
                let text = format!(
                    "{limit} bytes of replies to {} are unread: send fewer concurrent requests",
                    c.link.peer.node
                );
                c.node.encode_reply(status::FAILED, text.as_bytes())
            }
        };
        Ok::<_, FrameError>((reply, budget))
    };
    let answered = answered.await;
    drop(budget);
    match answered {
        Ok((reply, budget)) => Some(Answer { send, reply, budget }),
        Err(error) => {
            c.link.violation(&error);
            None
        }
    }
}

async fn serve_ask(c: Context, frame: Frame, budget: Option<OwnedSemaphorePermit>, send: Resetting) {
    let handling = Handling::new(&c.link.handling, 1);
    let Some(answer) = answer(c.clone(), frame, budget, send).await else {
        return;
    };
    // If other asks are being handled, let the transport thread batch this reply with theirs.
    if handling.is_alone() {
        sending_at_once(answer.write(&c)).await;
    } else {
        answer.write(&c).await;
    }
}

/// Handles a batch of asks. Replies that are ready at the same time are written by one task on the transport thread.
async fn answer_together<F>(c: Context, answering: FuturesUnordered<Abortable<F>>)
where
    F: Future<Output = Option<Answer>> + Send,
{
    let _handling = Handling::new(&c.link.handling, answering.len());
    let mut answers = answering.ready_chunks(TOGETHER_MAX);
    loop {
        // A panic while dropping one ask must not affect the others.
        let Ok(next) = AssertUnwindSafe(answers.next()).catch_unwind().await else {
            continue;
        };
        let Some(next) = next else {
            return;
        };
        let answers: Vec<Answer> = next.into_iter().filter_map(|answer| answer.ok().flatten()).collect();
        let c = c.clone();
        c.node.driver.clone().spawn(async move {
            let writing: FuturesUnordered<_> = answers.into_iter().map(|answer| answer.write(&c)).collect();
            writing.for_each(|()| async {}).await;
        });
    }
}

/// A guard that counts an ask as being handled.
struct Handling<'a> {
    all: &'a AtomicUsize,
    these: usize,
}

impl<'a> Handling<'a> {
    fn new(all: &'a AtomicUsize, these: usize) -> Self {
        all.fetch_add(these, Ordering::Relaxed);
        Self { all, these }
    }

    fn is_alone(&self) -> bool {
        self.all.load(Ordering::Relaxed) == 1
    }
}

impl Drop for Handling<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(self.these, Ordering::Relaxed);
    }
}

/// Reads and serves a request that did not fit in its first packet.
async fn read_and_serve(
    c: Context,
    send: Resetting,
    request: impl Future<Output = Result<Request, ReadFrameError>>,
    given_up: impl Future<Output = Result<Option<VarInt>, quinn::StoppedError>>,
) {
    let within = Duration::from_millis(c.node.timings.request_read_ms);
    // A caller that is too slow is treated as gone.
    match timeout(within, request).await.unwrap_or(Err(ReadFrameError::Gone)) {
        Ok(Request::Ask(frame, budget, within)) => {
            tokio::select! {
                biased;
                () = serve_ask(c, frame, budget, send) => {}
                _ = timeout_at(end_of(within), given_up) => {}
            }
        }
        Ok(Request::Open(frame, budget, recv)) => serve_open(c, frame, budget, send, recv).await,
        Err(error) => refuse(&c, error),
    }
}

/// Drops the stream of an invalid or abandoned request.
fn refuse(c: &Context, error: ReadFrameError) {
    match error {
        ReadFrameError::Frame(error) => c.link.violation(&error),
        // The caller gave up or was too slow, or the connection is lost.
        ReadFrameError::Gone => {}
    }
}

/// A request and its share of the byte budget.
enum Request {
    /// An ask, with the caller's timeout.
    Ask(Frame, Option<OwnedSemaphorePermit>, Duration),
    /// A stream open, with the rest of its stream.
    Open(Frame, Option<OwnedSemaphorePermit>, quinn::RecvStream),
}

async fn read_request(c: Context, mut recv: quinn::RecvStream) -> Result<Request, ReadFrameError> {
    let header = read_header(&mut recv, c.node.limits.frame_bytes).await?;
    if !matches!(header.kind, Kind::Ask | Kind::Open) {
        return Err(FrameError::Unexpected(header.kind).into());
    }
    let units = units(header.payload_bytes, c.node.limits.ask_bytes);
    let budget = c.link.ask_budget.clone().acquire_many_owned(units).await;
    let payload = read_payload(&mut recv, header.payload_bytes).await?;
    let frame = Frame { kind: header.kind, payload };
    if header.kind == Kind::Ask {
        take_end(&mut recv);
        let within = Duration::from_millis(frame.read::<Ask<'_>>()?.deadline_ms);
        return Ok(Request::Ask(frame, budget.ok(), within));
    }
    Ok(Request::Open(frame, budget.ok(), recv))
}

async fn serve_open(
    c: Context,
    frame: Frame,
    _budget: Option<OwnedSemaphorePermit>,
    send: Resetting,
    recv: quinn::RecvStream,
) {
    if c.link.is_cast_out() {
        return;
    }
    if let Err(error) = open(&c, &frame, send, recv).await {
        c.link.violation(&error);
    }
}

async fn open(c: &Context, frame: &Frame, mut send: Resetting, recv: quinn::RecvStream) -> Result<(), FrameError> {
    let open: Open<'_> = frame.read()?;
    check_names([open.path])?;
    Counters::add(&c.link.counters.received);
    let Some(handler) = c.node.registry.stream(open.path) else {
        let reply = c.node.encode_reply(status::NO_PROC, &[]);
        if send.write(reply).await.is_ok() {
            send.finish();
        }
        return Ok(());
    };
    let reply = c.node.encode_reply(status::OK, &[]);
    if send.write(reply).await.is_err() {
        return Ok(());
    }
    let Some(send) = send.release() else {
        return Ok(());
    };
    let _ = send.set_priority(BODY_PRIORITY);
    let header = frame.payload.slice_ref(open.header);
    let (send, recv) = stream::quic(send, recv, None);
    let peer = c.link.peer.clone();
    let path = open.path;
    let handled = guarded(|| {
        let handling = handler(peer, header, send, recv);
        async move {
            handling.await;
            Ok(())
        }
    });
    if let Err(failure) = handled.await {
        tracing::warn!(path, "the stream handler of {path} failed: {failure:?}");
    }
    Ok(())
}
