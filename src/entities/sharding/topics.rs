//! Topics: events from any node to the subscribers on all nodes.
//!
//! ```text
//!  publish ──▶ the pipe of each node that has a subscriber ──▶ arrivals ──▶ the inbox of each subscriber
//! ```
//! Each of these queues is bounded. Wherever an event may be lost, the subscribers get a [`TopicError::Missed`] in its
//! place. That is why topics do not use the transport's groups, which neither confirm a join nor report a loss.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_transport::NodeName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::client::Actors;
use crate::error::TopicError;
use crate::pipe::dial::Pipe;
use crate::pipe::{Outbox, ToCaller, ToHost, encode};

/// The maximum length of a topic's name.
pub const TOPIC_BYTES_MAX: usize = 256;
/// The maximum size of an event, encoded as MessagePack.
pub const EVENT_BYTES_MAX: usize = 256 << 10;
/// How many bytes of events a subscriber may have unread. Beyond that, it misses them.
const INBOX_BYTES_MAX: usize = 1 << 20;
/// How many bytes of events a node may not yet have passed to its subscribers. Beyond that, all miss them.
const ARRIVALS_BYTES_MAX: usize = 32 << 20;
/// What an event is charged besides its length.
const OVERHEAD_BYTES: usize = 128;
/// How long a new subscription waits for a node's confirmation.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// An event, or `None` for a loss.
type Item = Option<Bytes>;
/// The inboxes of a topic's subscribers, by their numbers.
type Inboxes = BTreeMap<u64, Arc<Mutex<Inbox>>>;

#[derive(Default)]
pub(crate) struct Topics {
    /// The subscribers on this node, by topic.
    subscribers: Mutex<BTreeMap<String, Inboxes>>,
    /// The other nodes that have subscribers.
    listeners: Mutex<HashMap<String, Vec<Listener>>>,
    arrivals: Mutex<Arrivals>,
    arrived: Notify,
}

/// The pipe to a node that has subscribers.
#[derive(Clone)]
pub(crate) struct Listener {
    pub node: NodeName,
    pub outbox: Arc<Outbox>,
}

#[derive(Default)]
struct Arrivals {
    /// Each with its topic. A loss without one concerns all.
    items: VecDeque<(Option<String>, Item)>,
    bytes: usize,
}

#[derive(Default)]
struct Inbox {
    items: VecDeque<Item>,
    bytes: usize,
    waker: Option<Waker>,
}

fn cost(item: &Item) -> usize {
    OVERHEAD_BYTES + item.as_ref().map_or(0, Bytes::len)
}

impl Inbox {
    fn push(&mut self, mut item: Item) {
        if self.bytes + cost(&item) > INBOX_BYTES_MAX {
            self.items.clear();
            self.bytes = 0;
            item = None;
        }
        if item.is_none() && self.items.back() == Some(&None) {
            return;
        }

        self.bytes += cost(&item);
        self.items.push_back(item);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Topics {
    /// Queues an event for the subscribers on this node.
    pub fn receive(&self, topic: String, event: Bytes) {
        self.arrive(Some(topic), Some(event));
    }

    /// Tells the subscribers on this node that they may have missed events of one topic, or of all.
    pub fn receive_loss(&self, topic: Option<String>) {
        self.arrive(topic, None);
    }

    fn arrive(&self, topic: Option<String>, item: Item) {
        let mut arrivals = self.arrivals.lock();
        arrivals.bytes += cost(&item);
        arrivals.items.push_back((topic, item));
        if arrivals.bytes > ARRIVALS_BYTES_MAX {
            *arrivals = Arrivals { items: [(None, None)].into(), bytes: cost(&None) };
        }

        drop(arrivals);
        self.arrived.notify_one();
    }

    /// Tells the subscribers on all nodes that they may have missed events of one topic, or of all.
    pub fn report_loss(&self, topic: Option<&str>) {
        let topic = topic.map(str::to_owned);
        let frame = encode(&ToCaller::Loss(topic.clone()));

        let listeners = self.listeners.lock();
        let concerned: Vec<&Listener> = match &topic {
            Some(topic) => listeners.get(topic).into_iter().flatten().collect(),
            None => listeners.values().flatten().collect(),
        };
        let by_pipe = concerned.into_iter().map(|listener| ((&listener.node, Arc::as_ptr(&listener.outbox)), listener));
        for listener in by_pipe.collect::<BTreeMap<_, _>>().values() {
            listener.outbox.push_event(frame.clone());
        }
        drop(listeners);

        self.receive_loss(topic);
    }

    /// Passes arrivals to the subscribers. It runs apart from the pipes, because a topic may have thousands.
    pub async fn distribute(&self) {
        loop {
            let Some((topic, item)) = self.next_arrival() else {
                self.arrived.notified().await;
                continue;
            };

            for inbox in self.inboxes(topic.as_deref()) {
                inbox.lock().push(item.clone());
                tokio::task::coop::consume_budget().await;
            }
        }
    }

    fn next_arrival(&self) -> Option<(Option<String>, Item)> {
        let mut arrivals = self.arrivals.lock();
        let (topic, item) = arrivals.items.pop_front()?;
        arrivals.bytes -= cost(&item);
        Some((topic, item))
    }

    fn inboxes(&self, topic: Option<&str>) -> Vec<Arc<Mutex<Inbox>>> {
        let subscribers = self.subscribers.lock();
        match topic {
            Some(topic) => subscribers.get(topic).into_iter().flat_map(BTreeMap::values).cloned().collect(),
            None => subscribers.values().flat_map(BTreeMap::values).cloned().collect(),
        }
    }

    /// Tells the subscribers on this node at once that its host has stopped, and with it [`Topics::distribute`].
    pub fn interrupt(&self) {
        self.inboxes(None).iter().for_each(|inbox| inbox.lock().push(None));
    }

    /// Subscribes to all topics of this node through a new pipe.
    pub fn subscribe_again(&self, pipe: &Pipe) {
        for topic in self.subscribers.lock().keys() {
            pipe.tell(&ToHost::Subscribe(None, topic.clone()));
        }
    }

    pub fn add_listener(&self, topic: String, listener: Listener) {
        self.listeners.lock().entry(topic).or_default().push(listener);
    }

    pub fn remove_listener(&self, topic: &str, listener: &Listener) {
        let mut listeners = self.listeners.lock();
        let Some(known) = listeners.get_mut(topic) else { return };

        known.retain(|known| !Arc::ptr_eq(&known.outbox, &listener.outbox));
        if known.is_empty() {
            listeners.remove(topic);
        }
    }

    pub fn subscriber_count(&self) -> usize {
        self.subscribers.lock().values().map(BTreeMap::len).sum()
    }
}

/// Checks a topic's name, and encodes an event for it.
pub(crate) fn encode_event(topic: &str, event: &impl Serialize) -> Result<Bytes, TopicError> {
    if topic.len() > TOPIC_BYTES_MAX {
        return Err(TopicError::NameTooLong(topic.len()));
    }

    let event = rmp_serde::to_vec_named(event).map_err(|error| TopicError::Encoding(error.to_string()))?;
    if event.len() > EVENT_BYTES_MAX {
        return Err(TopicError::TooLarge(event.len()));
    }
    Ok(event.into())
}

impl Actors {
    /// Sends an event to the current subscribers of a topic, on all nodes. It does not wait for them.
    ///
    /// An entity uses [`Context::publish`](crate::Context::publish), which waits until its state is saved.
    pub fn publish(&self, topic: &str, event: &impl Serialize) -> Result<(), TopicError> {
        let event = encode_event(topic, event)?;
        self.check_access()?;
        self.publish_encoded(topic, event);
        Ok(())
    }

    pub(crate) fn publish_encoded(&self, topic: &str, event: Bytes) {
        let table = self.table();
        let topics = self.topics();

        // The lock gives concurrent events of this node the same order for all subscribers.
        let listeners = topics.listeners.lock();
        if let Some(listeners) = listeners.get(topic) {
            let frame = encode(&ToCaller::Event(topic.to_owned(), event.clone()));
            for listener in listeners {
                if table.hosts.contains_key(&*listener.node) {
                    listener.outbox.push_event(frame.clone());
                } else {
                    // The node may have lost its right. It learns of the loss, and dials again.
                    listener.outbox.close();
                }
            }
        }
        topics.receive(topic.to_owned(), event);
    }

    /// Subscribes to a topic. Every event that is published after this has returned is either received, or covered by a
    /// later [`TopicError::Missed`]. So subscribe first, then read the current state, and read it again after a miss.
    pub async fn subscribe<T: DeserializeOwned>(
        &self,
        topic: impl Into<String>,
    ) -> Result<Subscription<T>, TopicError> {
        let registration = self.register(topic.into()).await?;
        Ok(Subscription { registration, event: PhantomData })
    }

    async fn register(&self, topic: String) -> Result<Registration, TopicError> {
        if topic.len() > TOPIC_BYTES_MAX {
            return Err(TopicError::NameTooLong(topic.len()));
        }
        self.check_access()?;

        let number = self.next_number();
        let inbox = Arc::<Mutex<Inbox>>::default();
        self.topics().subscribers.lock().entry(topic.clone()).or_default().insert(number, inbox.clone());
        let registration = Registration { actors: self.clone(), topic: topic.clone(), number, inbox };

        // A pipe that opens later subscribes by itself, and reports a loss.
        let frame: ToHost = ToHost::Subscribe(Some(number), topic.clone());
        let frame = encode(&frame);
        let confirmations = self.pipes().into_iter().map(|pipe| {
            let sent = pipe.request(number, frame.clone(), None);
            let topic = &topic;
            async move {
                if let Some(sent) = sent
                    && timeout(CONFIRM_TIMEOUT, sent.answer()).await.is_err()
                {
                    pipe.tell(&ToHost::Subscribe(None, topic.clone()));
                }
            }
        });
        join_all(confirmations).await;
        Ok(registration)
    }

    fn check_access(&self) -> Result<(), TopicError> {
        match self.forbidden_node() {
            Some(node) => Err(TopicError::Forbidden { node }),
            None => Ok(()),
        }
    }
}

/// The events of a topic, from [`Actors::subscribe`]. The stream continues after an error, and never ends.
pub struct Subscription<T> {
    registration: Registration,
    event: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Subscription<T> {
    /// Returns the next event. It is cancel safe.
    pub async fn recv(&mut self) -> Result<T, TopicError> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    fn poll_event(&self, cx: &mut Context<'_>) -> Poll<Result<T, TopicError>> {
        self.registration.poll_item(cx).map(|item| {
            let event = item.ok_or(TopicError::Missed)?;
            rmp_serde::from_slice(&event).map_err(|error| TopicError::Encoding(error.to_string()))
        })
    }
}

impl<T: DeserializeOwned> Stream for Subscription<T> {
    type Item = Result<T, TopicError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx).map(Some)
    }
}

impl<T> fmt::Debug for Subscription<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Subscription").field(&self.registration.topic).finish()
    }
}

/// A subscriber's entry in [`Topics`], which is removed on drop.
struct Registration {
    actors: Actors,
    topic: String,
    number: u64,
    inbox: Arc<Mutex<Inbox>>,
}

impl Registration {
    fn poll_item(&self, cx: &mut Context<'_>) -> Poll<Item> {
        let mut inbox = self.inbox.lock();
        let Some(item) = inbox.items.pop_front() else {
            inbox.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };

        inbox.bytes -= cost(&item);
        Poll::Ready(item)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // The lock is held to the end, so that the frames precede those of a new subscriber.
        let mut subscribers = self.actors.topics().subscribers.lock();
        let Some(inboxes) = subscribers.get_mut(&self.topic) else { return };

        inboxes.remove(&self.number);
        if inboxes.is_empty() {
            subscribers.remove(&self.topic);
            for pipe in self.actors.pipes() {
                pipe.tell(&ToHost::Unsubscribe(self.topic.clone()));
            }
        }
    }
}
