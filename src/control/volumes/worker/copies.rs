//! Copies a directory from one node to another.
//!
//! The leader gives both nodes a random ticket. The source serves its directory only to the node that the leader has
//! named, and only while the leader's job lasts.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use phalanx_transport::{RecvStream, SendStream};
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, sleep};
use tokio_util::sync::CancellationToken;

use super::bridge::{Reader, Writer, bridge};
use super::directories::Draft;
use super::{JobError, Worker, blocking, existing};
use crate::jobs::{Command, Inbox, Outbox, Report, Target};
use crate::tree::{self, Pass, Receiver};

/// The transport path of the files. The header is the ticket.
const DATA_PATH: &str = "volumes/data";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait for a connection to the source. In a large cluster, two agents connect on demand.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_POLL: Duration = Duration::from_millis(50);

#[derive(Clone)]
pub(super) struct Offer {
    path: PathBuf,
    to: String,
    withdrawn: CancellationToken,
}

/// Withdraws an offer when it is dropped.
struct Offered<'a> {
    worker: &'a Worker,
    ticket: String,
}

impl Drop for Offered<'_> {
    fn drop(&mut self) {
        if let Some(offer) = self.worker.offers.lock().remove(&self.ticket) {
            offer.withdrawn.cancel();
        }
    }
}

/// The receiving side of a copy. It moves to a blocking thread for each pass, with its lock.
struct Incoming {
    receiver: Receiver<Reader, Writer>,
    draft: Draft,
}

pub(super) fn serve(worker: &Arc<Worker>) {
    let own = worker.clone();
    worker.transport.serve_stream(DATA_PATH, move |peer, ticket, send, receive| {
        let worker = own.clone();
        async move {
            if let Err(error) = worker.send(&peer.node, &ticket, (send, receive)).await {
                // The receiver reports a failure to the leader.
                tracing::debug!(node = %peer.node, %error, "stopped sending a volume");
            }
        }
    });
}

impl Worker {
    /// Runs until it is canceled.
    pub(super) async fn offer(
        &self,
        path: PathBuf,
        to: String,
        ticket: String,
        outbox: &mut Outbox,
    ) -> Result<Report, JobError> {
        let path = existing(path).await?;
        self.machine.connect(&to);
        self.offers.lock().insert(ticket.clone(), Offer { path, to, withdrawn: CancellationToken::new() });
        let _offered = Offered { worker: self, ticket };

        outbox.send(&Report::Done).await?;
        std::future::pending().await
    }

    async fn send(&self, peer: &str, ticket: &[u8], stream: (SendStream, RecvStream)) -> Result<(), JobError> {
        let offer = self.offers.lock().get(&*String::from_utf8_lossy(ticket)).cloned();
        let Some(offer) = offer.filter(|offer| offer.to == peer) else {
            tracing::info!(node = peer, "rejected a request for a volume that the leader has not offered to the node");
            return Ok(());
        };

        let (reader, mut writer) = bridge(&self.transport, peer, stream, &offer.withdrawn);
        blocking(move || {
            let result = tree::send(&offer.path, reader, &mut writer);
            writer.finish()?;
            Ok(result?)
        })
        .await
    }

    pub(super) async fn pull(
        &self,
        from: &str,
        ticket: String,
        into: Target,
        inbox: &mut Inbox,
        outbox: &mut Outbox,
    ) -> Result<Report, JobError> {
        let canceled = CancellationToken::new();
        let _cancel_on_return = canceled.clone().drop_guard();
        let mut incoming = self.open(from, ticket, into, &canceled).await?;
        outbox.send(&Report::Done).await?;

        let mut is_exact = false;
        while let Command::Pass = inbox.next().await? {
            let pass;
            (incoming, pass) = tokio::select! {
                passed = run_pass(incoming, canceled.clone(), outbox) => passed?,
                () = inbox.closed() => return Err(io::Error::from(io::ErrorKind::ConnectionAborted).into()),
            };
            is_exact = pass.is_exact;
            outbox.send(&Report::Passed(pass)).await?;
        }

        if !is_exact {
            return Err(JobError::Unverified);
        }
        blocking(move || incoming.draft.complete()).await?;
        Ok(Report::Done)
    }

    async fn open(
        &self,
        from: &str,
        ticket: String,
        into: Target,
        canceled: &CancellationToken,
    ) -> Result<Incoming, JobError> {
        let draft = self.draft(&into).await?;

        let deadline = Instant::now() + CONNECT_TIMEOUT;
        self.machine.connect(from);
        while !self.transport.is_connected(from) && Instant::now() < deadline {
            sleep(CONNECT_POLL).await;
        }
        let stream = self.transport.open_stream(from, DATA_PATH, ticket.into()).await;
        let stream = stream.map_err(|error| JobError::Source { node: from.to_owned(), reason: error.to_string() })?;
        let (reader, writer) = bridge(&self.transport, from, stream, canceled);

        let machine = self.machine.clone();
        blocking(move || {
            let reserve_bytes = draft.begin(&*machine)?.total_bytes();
            // Applying a quota later would visit every file while the pods are stopped.
            machine.adopt(&draft.partial, into.capacity_bytes).map_err(JobError::at(&draft.partial))?;

            let receiver = Receiver::new(&draft.partial, reserve_bytes, reader, writer)?;
            Ok(Incoming { receiver, draft })
        })
        .await
    }
}

/// Runs one pass, and reports its progress. Nothing is reported while the pass is stuck.
async fn run_pass(
    mut incoming: Incoming,
    canceled: CancellationToken,
    outbox: &mut Outbox,
) -> Result<(Incoming, Pass), JobError> {
    let (progress, mut seen) = watch::channel((0, 0));
    let passed = blocking(move || {
        let pass = incoming.receiver.pass(&mut |done_bytes, total_bytes| {
            progress.send_replace((done_bytes, total_bytes));
            !canceled.is_cancelled()
        })?;
        Ok((incoming, pass))
    });
    tokio::pin!(passed);

    let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            result = &mut passed => return result,
            _ = ticks.tick() => {}
        }
        if seen.has_changed().unwrap_or(false) {
            let (done_bytes, total_bytes) = *seen.borrow_and_update();
            outbox.send(&Report::Progress { done_bytes, total_bytes }).await?;
        }
    }
}
