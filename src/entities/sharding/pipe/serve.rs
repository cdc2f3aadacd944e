//! The host's end of a pipe.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_transport::{NodeName, RecvStream, SendStream};
use tokio::time::sleep;

use super::order::PipeOrder;
use super::{ALL_UNREAD, FLUSH_TIMEOUT, Frames, Outbox, ToCaller, ToHost, encode};
use crate::host::Shared;
use crate::spans::Caller;
use crate::ticket::Ticket;
use crate::topics::{Listener, TOPIC_BYTES_MAX};
use crate::wire::{CallId, Outcome, Refusal, Request};

/// How many topics one node may subscribe to. Its pipe is closed if it exceeds that.
const TOPICS_MAX: usize = 1 << 20;
/// A reply of up to this many bytes is sent even to a node that does not keep up.
const SMALL_REPLY_BYTES: usize = 1 << 10;

/// Serves a pipe until it is lost, or the host stops.
pub(crate) async fn run(
    host: Arc<Shared>,
    order: Arc<Mutex<PipeOrder>>,
    node: NodeName,
    send: SendStream,
    receive: RecvStream,
) {
    // Only nodes with the right to take part get a session.
    if !host.actors.table().hosts.contains_key(&*node) {
        return;
    }

    let serial = order.lock().accept(&host.actors.table());
    let answers = Arc::new(Answers::default());
    answers.outbox.push(encode(&ToCaller::Welcome), None);
    let listener = Listener { node, outbox: answers.outbox.clone() };
    let mut frames = Frames::new(receive, host.link.transport.clone());
    let mut served = Served { host: &host, order, serial, listener, answers: answers.clone(), topics: HashSet::new() };

    let serving = async {
        tokio::select! {
            biased;
            () = host.stopped.cancelled() => answers.close(host.link.transport.node()),
            () = served.read(&mut frames) => return,
        }
        sleep(FLUSH_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        () = answers.outbox.write_to(send, &host.link.transport) => {}
        () = serving => {}
    }
}

/// The unanswered calls of a pipe.
#[derive(Default)]
struct Answers {
    outbox: Arc<Outbox>,
    tickets: Mutex<BTreeMap<u64, Arc<Ticket>>>,
}

impl Answers {
    fn send(&self, number: u64, mut outcome: Outcome) {
        let is_alone = self.tickets.lock().keys().eq([&number]);
        if outcome.as_ref().is_ok_and(|reply| reply.len() > SMALL_REPLY_BYTES) && self.outbox.is_congested() {
            outcome = Err(Refusal::BadReply("the calling node does not receive large replies fast enough".into()));
        }
        self.outbox.push_call(encode(&ToCaller::Answer(number, outcome)), None, is_alone);

        // Only now, or `close` could count this call as unread.
        self.tickets.lock().remove(&number);
    }

    /// Answers all calls after the host has stopped reading. Those still on their way can go to the next owner.
    fn close(&self, node: &str) {
        let reason = format!("node {node} has stopped");
        let unanswered: Vec<u64> = self.tickets.lock().keys().copied().collect();
        for number in unanswered {
            self.outbox.push(encode(&ToCaller::Answer(number, Err(Refusal::Failed(reason.clone())))), None);
        }

        self.outbox.push(encode(&ToCaller::Answer(ALL_UNREAD, Err(Refusal::Retry(reason)))), None);
        self.outbox.close();
    }
}

/// A pipe in use. Dropping it cancels the pipe's calls and subscriptions.
struct Served<'a> {
    host: &'a Shared,
    order: Arc<Mutex<PipeOrder>>,
    /// The number of this pipe in `order`.
    serial: u64,
    listener: Listener,
    answers: Arc<Answers>,
    topics: HashSet<String>,
}

impl Served<'_> {
    async fn read(&mut self, frames: &mut Frames) {
        while let Some(frame) = frames.next().await {
            match frame {
                ToHost::Call(number, request) => self.call(number, request),
                ToHost::Cancel(number) => {
                    let ticket = self.answers.tickets.lock().remove(&number);
                    ticket.inspect(|ticket| ticket.cancel());
                }
                ToHost::Subscribe(_, topic) if topic.len() > TOPIC_BYTES_MAX || self.topics.len() >= TOPICS_MAX => {
                    return;
                }
                ToHost::Subscribe(number, topic) => self.subscribe(number, topic),
                ToHost::Unsubscribe(topic) => {
                    self.host.actors.topics().remove_listener(&topic, &self.listener);
                    self.topics.remove(&topic);
                }
            }
        }
    }

    fn call(&self, number: u64, mut request: Request) {
        let node = &self.listener.node;
        if request.stamp.is_some() && !self.order.lock().admit(node, self.serial) {
            return self.answers.send(number, Err(Refusal::Unconfirmed(None)));
        }

        let caller = request.span.take().map_or(Caller::None, Caller::Remote);
        if request.is_one_way {
            let queued = self.host.submit(node, request, caller, Ticket::new(None, None));
            return self.answers.send(number, queued.map(|()| Bytes::new()));
        }

        let answers = self.answers.clone();
        let blocking = request.is_blocking.then(|| CallId { node: node.to_string(), number });
        let ticket = Ticket::new(blocking, Some(Box::new(move |outcome| answers.send(number, outcome))));
        self.answers.tickets.lock().insert(number, ticket.clone());

        if let Err(refusal) = self.host.submit(node, request, caller, ticket.clone()) {
            ticket.answer(Err(refusal));
        }
    }

    fn subscribe(&mut self, number: Option<u64>, topic: String) {
        if self.topics.insert(topic.clone()) {
            self.host.actors.topics().add_listener(topic.clone(), self.listener.clone());
        }

        match number {
            Some(number) => self.answers.send(number, Ok(Bytes::new())),
            None => self.answers.outbox.push(encode(&ToCaller::Loss(Some(topic))), None),
        }
    }
}

impl Drop for Served<'_> {
    fn drop(&mut self) {
        self.answers.outbox.close();
        for topic in &self.topics {
            self.host.actors.topics().remove_listener(topic, &self.listener);
        }

        let tickets = std::mem::take(&mut *self.answers.tickets.lock());
        tickets.values().for_each(|ticket| ticket.cancel());
    }
}
