//! Limits the number of client connections, in all and for each address, so that one client cannot lock out the others.
//!
//! When all places are taken, or memory is short, a connection without a request gives up its own, as in nginx.
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_api::ingress::settings::Settings;
use tokio::sync::Notify;

use super::budget::Budget;

/// How often a waiting connection asks again for the place of an idle one.
const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// The connection slots.
pub struct Places {
    state: Mutex<State>,
    freed: Notify,
    wanted: Notify,
    budget: Arc<Budget>,
}

struct State {
    taken: usize,
    by_client: HashMap<IpAddr, usize>,
    limits: Limits,
}

#[derive(Debug, PartialEq, Eq)]
struct Limits {
    /// Further connections wait in the listen queue.
    all: usize,
    /// Further connections are closed at once.
    per_client: usize,
}

/// The slot of one connection.
pub struct Place {
    places: Arc<Places>,
    client: Option<IpAddr>,
}

impl Limits {
    fn of(settings: &Settings, open_files: u64) -> Self {
        // The other descriptors are for connections to pods, for DNS and for the node.
        let all = settings.max_connections.min(usize::try_from(open_files / 2).unwrap_or(usize::MAX));
        // One address may well be a load balancer that nobody has declared.
        let per_client = settings.max_connections_per_client.unwrap_or(all - all / 4);
        Self { all, per_client }
    }
}

impl Places {
    pub fn new(budget: Arc<Budget>) -> Self {
        let limits = Limits::of(&Settings::default(), phalanx_sys::open_files::limit());
        let state = State { taken: 0, by_client: HashMap::new(), limits };
        Self { state: Mutex::new(state), freed: Notify::new(), wanted: Notify::new(), budget }
    }

    pub fn configure(&self, settings: &Settings) {
        self.state.lock().limits = Limits::of(settings, phalanx_sys::open_files::limit());
    }

    pub fn taken(&self) -> usize {
        self.state.lock().taken
    }

    /// Closes an idle connection, if memory is short.
    pub fn make_room(&self) {
        if self.budget.is_crowded() {
            self.wanted.notify_one();
        }
    }

    /// Passes on what [`Self::wanted`] has asked of a connection that is in use.
    pub fn ask_another(&self) {
        self.wanted.notify_one();
    }

    /// Waits for a place. Calls `is_late` whenever no connection has given one up in time.
    pub async fn take(self: &Arc<Self>, is_late: impl Fn()) -> Place {
        self.make_room();
        loop {
            let freed = pin!(self.freed.notified());
            if let Some(place) = self.try_take() {
                return place;
            }

            self.wanted.notify_one();
            if tokio::time::timeout(ASK_INTERVAL, freed).await.is_err() {
                is_late();
            }
        }
    }

    fn try_take(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.state.lock();
        if state.taken >= state.limits.all {
            return None;
        }

        state.taken += 1;
        Some(Place { places: self.clone(), client: None })
    }

    /// Resolves when the idle connection that calls it must give up its place.
    pub async fn wanted(&self) {
        loop {
            self.wanted.notified().await;

            // The request may be from a time when no connection was idle.
            let state = self.state.lock();
            if state.taken >= state.limits.all || self.budget.is_crowded() {
                return;
            }
        }
    }

    /// Resolves when no place is taken.
    pub async fn emptied(&self) {
        loop {
            let freed = self.freed.notified();
            if self.taken() == 0 {
                return;
            }
            freed.await;
        }
    }
}

impl Place {
    /// Counts the connection for a client. Returns `false` if that has too many.
    pub fn assign(&mut self, client: IpAddr) -> bool {
        let mut state = self.places.state.lock();
        let limit = state.limits.per_client;
        let count = state.by_client.entry(client).or_default();
        if *count >= limit {
            return false;
        }

        *count += 1;
        self.client = Some(client);
        true
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.places.state.lock();
        state.taken -= 1;
        if let Some(Entry::Occupied(mut count)) = self.client.map(|client| state.by_client.entry(client)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }

        drop(state);
        self.places.freed.notify_waiters();
        // Its successor may need more memory than it had.
        self.places.make_room();
    }
}

#[cfg(test)]
impl Places {
    /// Takes all slots that one client may use.
    pub fn fill(self: &Arc<Self>, client: IpAddr) -> Vec<Place> {
        let take = || {
            let mut place = self.try_take()?;
            place.assign(client).then_some(place)
        };
        std::iter::from_fn(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_follow_the_settings_and_the_open_file_limit() {
        let mut settings = Settings::default();
        assert_eq!(Limits::of(&settings, 1 << 20), Limits { all: 100_000, per_client: 75_000 });
        assert_eq!(Limits::of(&settings, 20_000), Limits { all: 10_000, per_client: 7_500 });

        settings.max_connections_per_client = Some(10);
        assert_eq!(Limits::of(&settings, 1 << 20).per_client, 10);
    }
}
