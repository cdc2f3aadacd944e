//! A storage that breaks its contract, to show that the audit can fail.

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx::Postgres;
use phalanx::entities::storage::{Claim, Record, Storage, StorageError, Wake, Write};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Fault {
    /// It only lacks `current_history`, and so promises never to go back in time.
    HidesHistory,
    /// It also acknowledges the saves of this account, and drops them.
    DropsSavesOf(usize),
}

pub struct Faulty {
    pub inner: Postgres,
    pub fault: Fault,
}

type Reply<'a, T> = BoxFuture<'a, Result<T, StorageError>>;

impl Storage for Faulty {
    fn name(&self) -> &str {
        self.inner.name()
    }

    fn state_bytes_max(&self) -> usize {
        self.inner.state_bytes_max()
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> Reply<'a, ()> {
        self.inner.claim(claim)
    }

    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> Reply<'a, Option<Record>> {
        self.inner.load(claim, key)
    }

    fn load_part<'a>(&'a self, claim: &'a Claim, key: &'a str, part: u64) -> Reply<'a, Option<Bytes>> {
        self.inner.load_part(claim, key, part)
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> Reply<'a, ()> {
        match self.fault {
            Fault::DropsSavesOf(key) if write.key.parse::<usize>() == Ok(key) => Box::pin(std::future::ready(Ok(()))),
            _ => self.inner.save(claim, write),
        }
    }

    fn wakes<'a>(&'a self, claim: &'a Claim, after: Option<&'a Wake>, limit: usize) -> Reply<'a, Vec<Wake>> {
        self.inner.wakes(claim, after, limit)
    }

    fn keys<'a>(&'a self, claim: &'a Claim, after: Option<&'a str>, limit: usize) -> Reply<'a, Vec<(String, u64)>> {
        self.inner.keys(claim, after, limit)
    }
}
