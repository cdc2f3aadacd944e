//! The paths that this node serves, with their message, stream and datagram handlers and their monitors. Its only tasks
//! wait for the exits of exposed actors.
//!
//! Calling or dropping a handler runs user code, which may re-enter the registry. Each function therefore holds one
//! entry at a time, returns copies, and drops removed values only after releasing the entry.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use dashmap::DashMap;
use futures::future::BoxFuture;
use phalanx_actors::Exit;
use serde::Serialize;
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};

use crate::{
    event::Peer,
    monitor::Watcher,
    remote::{Envelope, Fields, reader},
    stream::{RecvStream, SendStream},
    tells::Teller,
};

/// Why a message has no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    BadMessage(String),
    Exited(Exit),
    Failed(String),
    NoProc,
    NoReply,
    Timeout,
    UnknownMessage,
}

impl From<phalanx_actors::AskError> for Failure {
    fn from(error: phalanx_actors::AskError) -> Self {
        match error {
            phalanx_actors::AskError::NoProc => Self::NoProc,
            phalanx_actors::AskError::Timeout => Self::Timeout,
            other => Self::Failed(other.to_string()),
        }
    }
}

/// The encoded reply.
pub(crate) type Outcome = Result<Vec<u8>, Failure>;

pub(crate) fn encode_reply(fields: Fields, reply: &impl Serialize) -> Outcome {
    fields.encode(reply).map_err(|e| Failure::Failed(format!("cannot encode the reply: {e}")))
}

/// Handles one type of message at one path.
pub(crate) trait Serve: Send + Sync {
    /// Handles an ask. The caller drops the future at `deadline`, so it needs no timer of its own.
    fn ask(&self, peer: Peer, body: Bytes, deadline: Instant) -> BoxFuture<'static, Outcome>;
    /// Returns the handler for tells.
    fn teller(self: Arc<Self>) -> Result<Box<dyn Teller>, Failure>;
}

pub(crate) type MessageHandler = Arc<dyn Serve>;
pub(crate) type StreamHandler =
    Arc<dyn Fn(Peer, Bytes, SendStream, RecvStream) -> BoxFuture<'static, ()> + Send + Sync>;
pub(crate) type DatagramHandler = Arc<dyn Fn(Peer, Bytes) + Send + Sync>;
/// Returns a future for the exit of the current incarnation at an exposed path, or `None` if there is none.
pub(crate) type Life = Arc<dyn Fn() -> Option<BoxFuture<'static, Exit>> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Registry {
    /// Sharded, because many threads look up a path for each message or batch.
    paths: DashMap<Arc<str>, Served>,
    next_watch: AtomicU64,
}

#[derive(Default)]
struct Served {
    /// There are few per path, so this is a list.
    messages: Vec<(Envelope<'static>, MessageHandler)>,
    stream: Option<StreamHandler>,
    datagram: Option<DatagramHandler>,
    life: Option<Life>,
    watches: HashMap<u64, Watch>,
}

struct Watch {
    watcher: Arc<Watcher>,
    /// The task that waits for an exposed actor's exit.
    task: Option<AbortHandle>,
}

impl Registry {
    pub(crate) fn serve(&self, path: &str, message: Envelope<'static>, handler: MessageHandler) {
        let same = |known: &Envelope<'_>| (known.name, known.version) == (message.name, message.version);
        let before = self.set(path, |served| {
            let at = served.messages.iter().position(|(known, _)| same(known));
            let before = at.map(|at| served.messages.remove(at));
            served.messages.push((message, handler));
            before
        });
        drop(before);
    }

    pub(crate) fn serve_stream(&self, path: &str, handler: StreamHandler) {
        drop(self.set(path, |served| served.stream.replace(handler)));
    }

    pub(crate) fn serve_datagram(&self, path: &str, handler: DatagramHandler) {
        drop(self.set(path, |served| served.datagram.replace(handler)));
    }

    pub(crate) fn set_life(&self, path: &str, life: Life) {
        drop(self.set(path, |served| served.life.replace(life)));
    }

    /// Removes all handlers at the path and fires its monitors.
    pub(crate) fn unserve(&self, path: &str) {
        let Some((_, served)) = self.paths.remove(path) else {
            return;
        };
        // Fire in creation order.
        let mut watches: Vec<_> = served.watches.into_iter().collect();
        watches.sort_unstable_by_key(|(id, _)| *id);
        for (_, watch) in watches {
            watch.watcher.fire(Exit::Shutdown);
            if let Some(task) = watch.task {
                task.abort();
            }
        }
    }

    /// Removes everything. Handlers may hold the transport, which forms a reference cycle.
    pub(crate) fn clear(&self) {
        let paths: Vec<Arc<str>> = self.paths.iter().map(|served| served.key().clone()).collect();
        for path in paths {
            let served = self.paths.remove(&path);
            for watch in served.iter().flat_map(|(_, served)| served.watches.values()) {
                if let Some(task) = &watch.task {
                    task.abort();
                }
            }
        }
    }

    /// Returns the handler for a message, or `None` if the path is not served.
    pub(crate) fn message(&self, path: &str, message: &Envelope<'_>) -> Option<Result<MessageHandler, Failure>> {
        let handler = reader(&self.paths.get(path)?.messages, message).cloned();
        Some(handler.ok_or(Failure::UnknownMessage))
    }

    /// Returns whether the path is served.
    pub(crate) fn serves(&self, path: &str) -> bool {
        self.paths.contains_key(path)
    }

    pub(crate) fn stream(&self, path: &str) -> Option<StreamHandler> {
        self.paths.get(path)?.stream.clone()
    }

    pub(crate) fn datagram(&self, path: &str) -> Option<DatagramHandler> {
        self.paths.get(path)?.datagram.clone()
    }

    /// Monitors the path. Returns `None` if it is already down, in which case the watcher has fired.
    pub(crate) fn watch(&self, path: &str, watcher: Arc<Watcher>, runtime: &Handle) -> Option<u64> {
        let id = self.next_watch.fetch_add(1, Ordering::Relaxed);
        let life = self.change(path, |served| {
            served.watches.insert(id, Watch { watcher: watcher.clone(), task: None });
            served.life.clone()
        });
        let Some(life) = life else {
            watcher.fire(Exit::NoProc);
            return None;
        };
        let Some(life) = life else {
            return Some(id);
        };
        let Some(end) = life() else {
            self.unwatch(path, id);
            watcher.fire(Exit::NoProc);
            return None;
        };
        let task = runtime.spawn(async move { watcher.fire(end.await) });
        let kept = self.change(path, |served| {
            let watch = served.watches.get_mut(&id)?;
            watch.task = Some(task.abort_handle());
            Some(())
        });
        if kept.flatten().is_none() {
            // The path was unserved in the meantime, which fired the watcher.
            task.abort();
        }
        Some(id)
    }

    pub(crate) fn unwatch(&self, path: &str, id: u64) {
        let watch = self.change(path, |served| served.watches.remove(&id)).flatten();
        if let Some(task) = watch.and_then(|watch| watch.task) {
            task.abort();
        }
    }

    /// Updates the entry of a path, if it is served.
    fn change<R>(&self, path: &str, change: impl FnOnce(&mut Served) -> R) -> Option<R> {
        self.paths.get_mut(path).map(|mut served| change(&mut served))
    }

    /// Updates the entry of a path, creating it if necessary. `set` should return the value that it replaces.
    fn set<R>(&self, path: &str, set: impl FnOnce(&mut Served) -> R) -> R {
        set(&mut self.paths.entry(path.into()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;

    /// A handler's state that re-enters the registry on drop, as one that owns a transport can.
    struct Owned(Weak<Registry>, Arc<AtomicU64>);

    impl Owned {
        fn used(&self) {}
    }

    impl Drop for Owned {
        fn drop(&mut self) {
            if let Some(registry) = self.0.upgrade() {
                registry.serves("path");
                self.1.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    #[test]
    fn handler_state_may_call_the_registry_on_drop() {
        let (registry, gone) = (Arc::new(Registry::default()), Arc::new(AtomicU64::new(0)));
        let serve = || {
            let owned = || Owned(Arc::downgrade(&registry), gone.clone());
            let (datagram, stream) = (owned(), owned());
            registry.serve_datagram("path", Arc::new(move |_, _| datagram.used()));
            let take: StreamHandler = Arc::new(move |_, _, _, _| {
                stream.used();
                Box::pin(std::future::ready(()))
            });
            registry.serve_stream("path", take);
        };
        serve();
        serve();
        assert_eq!(gone.load(Ordering::Relaxed), 2, "replaced");
        registry.unserve("path");
        assert_eq!(gone.load(Ordering::Relaxed), 4, "not served any more");
        serve();
        registry.clear();
        assert_eq!(gone.load(Ordering::Relaxed), 6, "forgotten");
        assert!(!registry.serves("path"));
    }
}
