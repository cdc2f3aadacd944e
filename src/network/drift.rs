//! What a node has in the kernel stays there: tables of the packet filter, routes, links, addresses, settings. Other programs remove them without
//! meaning to: `nft flush ruleset` begins the usual `/etc/nftables.conf`, and `systemd-networkd` drops routes that it does not know.
//!
//! ```text
//! the kernel's notices ─┐
//! a look now and then ──┴▶ Found ──▶ policies, pods, services: each compares with what it knows, and makes anew what is gone
//! ```
//! Each looks by itself which tables there are, and lets nobody change its own meanwhile: in a list from before, a table would be missing that was only
//! made since.
//!
//! Who removes things all the time is not fought with all of a processor: after each repair there is a pause that follows from what it took, at most
//! [`PAUSE_MS_MAX`]. Policies come first: until then packets pass that they forbid.
//!
//! Must never touch what is not this node's. Started by `cluster` with its agent.
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use nix::sys::socket::SockProtocol;
use phalanx_sys::errors::in_one_line;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::nft::{Deletions, NftError, Socket, Table};
use super::notifications::Notices;
use super::pods::PodInterfaces;
use super::policies::PolicyFilter;
use super::services::ServiceFilter;

/// How often is looked without a notice, in milliseconds: some changes have none.
const LOOK_MS: u64 = 2_000;
/// A repair is followed by a pause of so many times what it took: it has at most a tenth of a processor.
const PAUSE_FACTOR: u32 = 9;
/// The longest pause, in milliseconds. Things are whole again within a second, whoever removes them however often.
const PAUSE_MS_MAX: u64 = 500;
/// How often people are told that something was restored, in milliseconds.
const TELL_MS: u64 = 10_000;
/// The pause after a notice, in milliseconds: who changes something changes more.
const SETTLE_MS: u64 = 5;

/// Groups of notices: `NFNLGRP_NFTABLES` of the kernel's `nfnetlink.h`.
const TABLES: [u32; 1] = [7];
/// `RTNLGRP_*` of `rtnetlink.h`: links, addresses, routes and settings of IPv4, then of IPv6.
const WAYS: [u32; 7] = [1, 5, 7, 24, 9, 11, 25];

/// What notices said of the packet filter.
#[derive(Clone, Debug, Default)]
pub(crate) struct Found {
    /// Others have deleted something in them.
    damaged: BTreeSet<Table>,
    /// There were notices that nobody could read: any table may be damaged.
    missed: bool,
}

impl Found {
    /// Looks which tables there are. For who keeps others from making or deleting his own until he has compared.
    pub fn now(&self, socket: &mut Socket) -> Result<Seen<'_>, NftError> {
        Ok(Seen { there: socket.tables()?, found: self })
    }
}

/// The packet filter at this moment.
pub(crate) struct Seen<'f> {
    there: Vec<Table>,
    found: &'f Found,
}

impl Seen<'_> {
    /// Whether a table is there as it was made.
    pub fn is_whole(&self, table: &Table) -> bool {
        self.may_be_whole(table) == Some(true)
    }

    /// The same; `None`: nobody knows, and who has much in it looks first.
    pub fn may_be_whole(&self, table: &Table) -> Option<bool> {
        let is_whole = self.there.contains(table) && !self.found.damaged.contains(table);
        (!is_whole || !self.found.missed).then_some(is_whole)
    }
}

/// Keeps things whole until it is dropped.
#[derive(Debug)]
pub struct Keeper {
    /// Cancelled to stop the thread, and by the thread when it ends.
    end: CancellationToken,
    _stop: DropGuard,
}

impl Keeper {
    /// For one node. Runs on a thread of its own, since the kernel makes who asks it wait.
    ///
    /// # Errors
    /// There is no such thread.
    pub fn start(interfaces: PodInterfaces, services: ServiceFilter, policies: PolicyFilter) -> io::Result<Self> {
        let end = CancellationToken::new();
        let ended = end.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new().name("network-keeper".into()).spawn(move || {
            let _ended = ended.clone().drop_guard();
            if let Err(error) = interfaces.enter() {
                tracing::warn!(%error, "what others remove of the pods' network is not restored");
                return;
            }
            let watched = Watched { interfaces, services, policies, complained: false, told: None };
            runtime.block_on(async {
                tokio::select! { () = ended.cancelled() => {}, () = watched.keep() => {} }
            });
        })?;
        Ok(Self { _stop: end.clone().drop_guard(), end })
    }

    /// Resolves when the thread has failed or panicked.
    pub async fn ended(&self) {
        self.end.cancelled().await;
    }
}

struct Watched {
    interfaces: PodInterfaces,
    services: ServiceFilter,
    policies: PolicyFilter,
    /// The last repair failed, and somebody was told.
    complained: bool,
    /// When somebody was told of a repair.
    told: Option<Instant>,
}

impl Watched {
    async fn keep(mut self) {
        let join = |protocol, groups: &[u32]| {
            let joined = Notices::of(protocol, groups);
            joined
                .inspect_err(|error| tracing::warn!(%error, "the kernel says nothing of changes: they are looked for"))
        };
        let mut tables = join(SockProtocol::NetlinkNetFilter, &TABLES).ok();
        let mut ways = join(SockProtocol::NetlinkRoute, &WAYS).ok();
        // What is to be repaired is known until it is.
        let (mut found, mut deletions) = (Found::default(), Deletions::default());
        let mut look_at = Instant::now();
        loop {
            let mut damaged = BTreeSet::new();
            let heard = async {
                match &mut tables {
                    Some(tables) => tables.heard(|notices| damaged.extend(deletions.by_others(notices))).await,
                    None => std::future::pending().await,
                }
            };
            let moved = async {
                match &mut ways {
                    Some(ways) => ways.heard(|_| {}).await,
                    None => std::future::pending().await,
                }
            };
            let (whole, is_of_tables) = tokio::select! {
                whole = heard => (whole.unwrap_or_default(), true),
                _ = moved => (true, false),
                () = sleep_until(look_at) => (true, false),
            };
            if is_of_tables && whole && damaged.is_empty() {
                // Most changes are this program's own.
                continue;
            }
            found.missed |= !whole;
            found.damaged.extend(damaged);
            sleep(Duration::from_millis(SETTLE_MS)).await;
            let began = Instant::now();
            let mended = self.mend(&found).await;
            sleep((began.elapsed() * PAUSE_FACTOR).min(Duration::from_millis(PAUSE_MS_MAX))).await;
            let look_ms = if mended.is_ok() { LOOK_MS } else { PAUSE_MS_MAX };
            look_at = Instant::now() + Duration::from_millis(look_ms);
            match mended {
                Ok(()) => (found, self.complained) = (Found::default(), false),
                Err(error) if !self.complained => {
                    tracing::warn!(%error, "something of the pods' network is gone and cannot be restored yet; trying again");
                    self.complained = true;
                }
                Err(_) => {}
            }
        }
    }

    /// Looks at everything, and goes on where something fails. The first error, in one line.
    async fn mend(&mut self, found: &Found) -> Result<(), String> {
        let policies = self.policies.mend(found).map_err(|error| in_one_line(&error));
        let ways = self.interfaces.mend(found.clone()).await.map_err(|error| in_one_line(&error));
        let services = self.services.mend(found.clone()).await.map_err(|error| in_one_line(&error));
        let results = [("network policies", &policies), ("pods' interfaces", &ways), ("services", &services)];
        let restored: Vec<&str> =
            results.into_iter().filter(|(_, of)| **of == Ok(true)).map(|(what, _)| what).collect();
        let is_news = self.told.is_none_or(|told| told.elapsed() >= Duration::from_millis(TELL_MS));
        if !restored.is_empty() && is_news {
            let what = restored.join(", ");
            tracing::warn!(
                what,
                "another program removed something of this node from the kernel, or held up its pods: that is undone"
            );
            self.told = Some(Instant::now());
        }
        policies.and(ways).and(services).map(drop)
    }
}

#[cfg(test)]
mod tests;
