//! Sends discovery requests to the listed peers. It owns no socket, so it can outlive its member.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures::future::select_ok;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::split::{ASK_EVERY, Contact, Sightings, Split};
use super::tls::{self, Tls};
use super::{EXCHANGE_TIMEOUT, Location, POLL_MAX, POLL_MIN, Request, read_line, write_line};
use phalanx_member::MemberHandle;

/// The listed peers, and the key for talking to them.
pub struct Peers {
    pub(super) tls: Tls,
    /// Sorted, without duplicates.
    pub(super) list: Vec<String>,
    /// This member's listen address.
    pub(super) own: SocketAddr,
    pub(super) sightings: watch::Sender<Sightings>,
}

impl Peers {
    /// Asks the peers for their cluster, and does so more often while the member has no leader, because all servers may
    /// have new addresses. Never returns.
    ///
    /// An answer only decides where the transport dials. The server there must still present its certificate, and then
    /// reports its address to the cluster itself.
    pub async fn follow(self: Arc<Self>, member: MemberHandle) {
        let mut leaderless_since = Instant::now();
        let mut missed = BTreeSet::new();
        loop {
            self.locate(&member, &mut missed).await;
            let asked = Instant::now();

            if !has_leader(&member) {
                sleep((leaderless_since.elapsed() / 2).clamp(POLL_MIN, POLL_MAX)).await;
            }
            while has_leader(&member) && asked.elapsed() < ASK_EVERY {
                sleep(POLL_MAX).await;
                leaderless_since = Instant::now();
            }
        }
    }

    /// `missed` has the peers that the log has named, because a cluster may have shrunk for good.
    async fn locate(&self, member: &MemberHandle, missed: &mut BTreeSet<String>) {
        let me = Location::of(member);
        // Peers that cannot be asked may be a second cluster too. While a cluster forms, they only have not started yet.
        let misses_peers = me.members <= 1 && self.list.len() > 1 && has_leader(member) && self.has_asked();
        let request = &Request::Locate { from: Some(me) };
        let mut answers = FuturesUnordered::new();
        for peer in &self.list {
            answers.push(async move { (peer, self.ask::<Location>(peer, request).await) });
        }

        while let Some((peer, answer)) = answers.next().await {
            match answer {
                Ok((at, _)) => {
                    self.note(member, &at, Contact::Listed);
                    if at.cluster_id == member.me().node.cluster_id && !has_leader(member) {
                        member.roster().look_at(&[(at.name, at.transport)]);
                    }
                }
                Err(why) if misses_peers && missed.insert(peer.clone()) => {
                    tracing::warn!(peer, why, "this member is alone in its cluster, and cannot ask a listed peer");
                }
                Err(why) => tracing::debug!(peer, why, "cannot get the address of a peer"),
            }
        }
        self.sightings.send_if_modified(|sightings| !std::mem::replace(&mut sightings.has_asked, true));
    }

    fn has_asked(&self) -> bool {
        self.sightings.borrow().has_asked
    }

    /// Notes the cluster of a member that has proved that it knows the secret.
    pub(super) fn note(&self, member: &MemberHandle, other: &Location, contact: Contact) {
        let own = &member.me().node.cluster_id;
        let is_news = self.sightings.send_if_modified(|sightings| sightings.note(own, other, contact, Instant::now()));
        if is_news && let Split::Found { description, .. } = self.split(member) {
            tracing::error!("{description}");
        }
    }

    /// Returns whether a member of another cluster knows the secret.
    pub fn split(&self, member: &MemberHandle) -> Split {
        let members = member.roster().members().borrow().len();
        self.sightings.borrow().judge(members, Instant::now())
    }

    /// Calls `changed` now, when all peers have been asked once, and whenever a member of another cluster is found.
    pub async fn on_news(&self, changed: impl Fn()) -> Infallible {
        let mut news = self.sightings.subscribe();
        loop {
            changed();
            news.changed().await.expect("invariant: the sender is borrowed");
        }
    }

    /// Returns the entries of the list.
    pub fn list(&self) -> &[String] {
        &self.list
    }

    /// Asks `peer` to remove the stopped member `node` from the cluster.
    pub async fn remove(&self, peer: &str, node: &str) -> io::Result<()> {
        let removed = self.ask::<()>(peer, &Request::Remove { node: node.to_owned() }).await;
        removed.map(drop).map_err(io::Error::other)
    }

    /// Sends one request. Also returns the connection's local address, and whether `peer` may name several machines.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        peer: &str,
        request: &Request,
    ) -> Result<(T, (IpAddr, bool)), String> {
        let exchange = async {
            let mut addresses: BTreeSet<SocketAddr> = tokio::net::lookup_host(peer).await?.collect();
            if addresses.is_empty() {
                return Err(io::Error::other("the name has no address"));
            }
            let count = |v4: bool| addresses.iter().filter(|at| at.is_ipv4() == v4 && !at.ip().is_loopback()).count();
            let is_ambiguous = count(true) > 1 || count(false) > 1;
            add_own(&mut addresses, self.own);
            let attempts: Vec<_> = addresses.iter().map(|at| TcpStream::connect(*at).boxed()).collect();
            let (stream, _) = select_ok(attempts).await?;
            stream.set_nodelay(true)?;
            let local_ip = stream.local_addr()?.ip().to_canonical();
            let mut stream = self.tls.connect(stream).await?;
            write_line(&mut stream, request).await?;
            let response: Result<T, String> = read_line(&mut stream).await?;
            Ok::<_, io::Error>(response.map(|response| (response, (local_ip, is_ambiguous))))
        };
        match timeout(EXCHANGE_TIMEOUT, exchange).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) if tls::is_other_key(&error) => Err("it has a different secret or cluster name".into()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!("no response within {} s", EXCHANGE_TIMEOUT.as_secs())),
        }
    }
}

fn has_leader(member: &MemberHandle) -> bool {
    member.leases().status().borrow().leader.is_some() && !member.leases().is_cut_off()
}

/// Adds the listen address `own` if `addresses` are probably those of this machine's name. Debian resolves that name to
/// 127.0.1.1, where this member may not listen.
fn add_own(addresses: &mut BTreeSet<SocketAddr>, own: SocketAddr) {
    let is_own_name = addresses.iter().all(|at| at.ip().is_loopback() && at.port() == own.port());
    if is_own_name && !own.ip().is_loopback() && !own.ip().is_unspecified() {
        addresses.insert(own);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_reaches_itself_if_its_name_resolves_to_loopback() {
        for (resolved, listen, is_added) in [
            ("127.0.1.1:7443", "192.0.2.1:7443", true),
            ("127.0.1.1:7443", "0.0.0.0:7443", false),
            ("127.0.1.1:7444", "192.0.2.1:7443", false),
            ("192.0.2.2:7443", "192.0.2.1:7443", false),
        ] {
            let [resolved, own] = [resolved, listen].map(|at| at.parse::<SocketAddr>().expect("an address"));
            let mut addresses = BTreeSet::from([resolved]);
            add_own(&mut addresses, own);
            assert_eq!(addresses.contains(&own), is_added, "{resolved} on {own}");
        }
    }
}
