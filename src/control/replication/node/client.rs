//! A node's side of the exchange with the servers.

use std::path::PathBuf;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::PersistentVolume;
use parking_lot::Mutex;
use phalanx_api::replication::Record;
use phalanx_api::volume_data::is_being_filled;
use phalanx_pods::volumes::{capacity, local_directory};
use phalanx_transport::{AskError, Transport};
use tokio::time::sleep;

use crate::leader::{claim_of, fate};
use crate::protocol::{Answer, Exchange, PATH, Route};
use crate::rules::Fate;

/// The next server is asked too after this time, because the first may be on the machine that has just died.
const HEDGE_AFTER: Duration = Duration::from_millis(300);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error("this node knows no server")]
    NoServer,
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error("the server has sent a volume that this version cannot read")]
    Unreadable,
}

/// A volume as a server has described it.
#[derive(Clone)]
pub(super) struct View {
    pub volume: PersistentVolume,
    pub record: Record,
    pub route: Option<Route>,
    /// Whether the exchange has made the change that it asked for.
    pub is_written: bool,
}

impl View {
    fn of(answer: Answer) -> Option<Self> {
        let volume: PersistentVolume = serde_json::from_str(&answer.volume).ok()?;
        let record = Record::of(&volume)?;
        Some(Self { volume, record, route: answer.route, is_written: answer.is_written })
    }

    /// The namespace and name of the claim, unless that is deleted. A new one may then have its name.
    pub fn claim(&self) -> Option<(&str, &str)> {
        let phase = self.volume.status.as_ref().and_then(|status| status.phase.as_deref());
        claim_of(&self.volume).filter(|_| self.fate() == Fate::InUse && phase != Some("Released"))
    }

    pub fn capacity_bytes(&self) -> u64 {
        capacity(&self.volume).unsigned_abs()
    }

    pub fn fate(&self) -> Fate {
        fate(&self.volume)
    }

    /// The directory to create, unless the volume has had one, or gets it with its first data.
    pub fn first_directory(&self) -> Option<PathBuf> {
        let is_empty = self.record.is_new() && !is_being_filled(&self.volume);
        local_directory(&self.volume).filter(|_| is_empty).map(PathBuf::from)
    }
}

pub(super) struct Client {
    transport: Transport,
    /// The server that has answered last.
    preferred: Mutex<String>,
}

impl Client {
    pub fn new(transport: Transport) -> Self {
        Self { transport, preferred: Mutex::default() }
    }

    /// Returns `None` if the cluster has no such volume on this node. After an error, a write may still arrive.
    pub async fn exchange(&self, mut servers: Vec<String>, request: &Exchange) -> Result<Option<View>, ExchangeError> {
        let preferred = self.preferred.lock().clone();
        servers.sort_by_key(|server| (!self.transport.is_connected(server), *server != preferred));

        let ask = |(turn, server): (u32, String)| async move {
            sleep(HEDGE_AFTER * turn).await;
            let answer = self.transport.ask(&server, PATH, request, ANSWER_WITHIN).await?;
            *self.preferred.lock() = server;
            answer.map(|answer| View::of(answer).ok_or(ExchangeError::Unreadable)).transpose()
        };
        let mut asks: FuturesUnordered<_> = (0..).zip(servers).map(ask).collect();

        let mut result = Err(ExchangeError::NoServer);
        while result.is_err()
            && let Some(next) = asks.next().await
        {
            result = next;
        }
        result
    }
}
