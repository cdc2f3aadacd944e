//! Keeps clients busy while a test injects faults.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::sleep;

use super::POLLER;

pub const CLIENTS: usize = 12;
/// The longest pause between two requests of one client. It keeps the accounts below their size limit.
const PAUSE_MS_MAX: u64 = 200;

#[derive(Default)]
pub struct Load {
    /// When each client's latest answered request began.
    answered: RefCell<[Option<Instant>; CLIENTS]>,
}

impl Load {
    /// Runs `events` while each client calls `request` with its number, again and again. The last calls complete.
    pub async fn run(&self, request: impl AsyncFn(usize), events: impl Future<Output = ()>) {
        let is_over = Cell::new(false);
        let client = async |client: usize| {
            while !is_over.get() {
                let begun = Instant::now();
                request(client).await;
                self.answered.borrow_mut()[client] = Some(begun);

                sleep(Duration::from_millis(rand::random_range(0..PAUSE_MS_MAX))).await;
            }
        };
        let events = async {
            self.until_answered(Instant::now()).await;
            events.await;
            is_over.set(true);
        };

        tokio::join!(join_all((0..CLIENTS).map(&client)), events);
    }

    /// Waits until each client has an answer to a request that began after `since`.
    pub async fn until_answered(&self, since: Instant) {
        let is_served = || self.answered.borrow().iter().all(|begun| *begun >= Some(since));
        POLLER.until("every client has an answer", is_served).await;
    }
}
