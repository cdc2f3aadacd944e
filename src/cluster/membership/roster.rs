//! Who belongs to the cluster and who of them are servers, as this member last heard, and where the others are.
//!
//! Must never decide who belongs to the cluster: `membership` does, over the store. Made by `member`; told by the actors in `roles`.

use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Remote, Transport};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::Membership;
use super::list::MemberList;
use crate::layout::{LayoutError, NodeDir};
use phalanx_security::join::MemberRecord;

/// The transport's path of [`Hello`] and its kin.
pub const MEMBERSHIP_PATH: &str = "membership";

/// See the module.
pub struct Roster {
    me: String,
    /// Remembers the members for a start without the others.
    dir: NodeDir,
    transport: Transport,
    members: watch::Sender<Vec<MemberRecord>>,
    servers: watch::Sender<Vec<String>>,
    voters: watch::Sender<Vec<String>>,
    leaders: watch::Sender<Vec<String>>,
}

/// A member tells a server where it is, and hears of everybody.
#[derive(Serialize, Deserialize)]
pub struct Hello {
    /// `host:port` of its transport.
    pub transport: String,
    /// `host:port` of its HTTPS face.
    pub api: Option<String>,
    /// By which it knows itself, see `membership`; earlier versions do not say it.
    #[serde(default)]
    pub index: Option<u32>,
    /// The checksum of the list that it has, see `membership::list`; earlier versions do not say it.
    #[serde(default)]
    pub knows: Option<String>,
}

impl Remote for Hello {
    const NAME: &'static str = "Hello";
    /// `None`: the asker has the list. Else it is encoded as a list alone, which earlier versions always send and expect.
    type Reply = Option<Vec<MemberRecord>>;
}

/// An agent that reaches no server asks another one where they are: a restored one may have another address, and know nothing of who joined after its
/// backup.
#[derive(Serialize, Deserialize)]
pub struct Whereabouts;

impl Remote for Whereabouts {
    const NAME: &'static str = "Whereabouts";
    /// Names, and `host:port` of their transports.
    type Reply = Vec<(String, String)>;
}

impl Roster {
    /// The members as last seen, with this one as it is now.
    pub(crate) fn open(dir: &NodeDir, me: &MemberRecord, transport: &Transport) -> Result<Self, LayoutError> {
        let mut members = dir.members()?;
        match members.iter_mut().find(|member| member.name == me.name) {
            Some(known) => *known = me.clone(),
            None => members.push(me.clone()),
        }
        let (servers, voters) = (server_names(&members), voter_names(&members));
        let leaders = watch::Sender::new(voters.clone());
        let (servers, voters) = (watch::Sender::new(servers), watch::Sender::new(voters));
        let (me, dir, transport) = (me.name.clone(), dir.clone(), transport.clone());
        let roster = Self { me, dir, transport, members: watch::Sender::default(), servers, voters, leaders };
        roster.set_peers(&members);
        roster.members.send_replace(members);
        Ok(roster)
    }

    /// Everybody, as last heard.
    pub fn members(&self) -> watch::Receiver<Vec<MemberRecord>> {
        self.members.subscribe()
    }

    /// The names of those that may lead.
    pub fn servers(&self) -> watch::Receiver<Vec<String>> {
        self.servers.subscribe()
    }

    /// The names of those that know who leads: the servers, and the witnesses.
    pub fn voters(&self) -> watch::Receiver<Vec<String>> {
        self.voters.subscribe()
    }

    /// Whom an agent believes about who leads: the voters, and who was a server until a restored cluster began without it. Another restore may begin
    /// with that one, and nobody else would say so. Its certificate of before counts no more.
    pub fn leaders(&self) -> watch::Receiver<Vec<String>> {
        self.leaders.subscribe()
    }

    /// Takes a new list of members.
    pub fn learn(&self, members: Vec<MemberRecord>) {
        if *self.members.borrow() == members {
            return;
        }
        self.set_peers(&members);
        let leaders = leader_names(&self.leaders.borrow(), &self.members.borrow(), &members);
        let names =
            [(&self.servers, server_names(&members)), (&self.voters, voter_names(&members)), (&self.leaders, leaders)];
        for (known, now) in names {
            known.send_if_modified(|old| {
                let changed = *old != now;
                *old = now;
                changed
            });
        }
        if let Err(error) = self.dir.save_members(&members) {
            tracing::warn!(error = in_one_line(&error), "the members cannot be remembered");
        }
        self.members.send_replace(members);
    }

    /// The agents that this member is connected to.
    pub fn neighbours(&self) -> Vec<String> {
        let members = self.members.borrow();
        let is_near = |one: &&MemberRecord| one.raft_id().is_none() && one.name != self.me;
        let near = members.iter().filter(is_near).filter(|one| self.transport.is_connected(&one.name));
        near.map(|one| one.name.clone()).collect()
    }

    /// Has the transport look for the servers where another agent says that it reaches them. Nothing of it is remembered: whoever is there proves by
    /// a certificate who it is, and tells itself where it is.
    pub fn look_at(&self, places: &[(String, String)]) {
        let voters = self.voters();
        for (name, place) in places {
            if is_among(&voters, name)
                && !self.transport.is_connected(name)
                && let Ok(addr) = place.parse::<SocketAddr>()
            {
                self.transport.set_peer(name, addr);
            }
        }
    }

    /// Tells the transport where the others are.
    fn set_peers(&self, members: &[MemberRecord]) {
        for member in members.iter().filter(|member| member.name != self.me) {
            // Empty until it has said where it is.
            if let Ok(addr) = member.transport.parse::<SocketAddr>() {
                self.transport.set_peer(&member.name, addr);
            }
        }
    }
}

/// Answers [`Hello`]. Called on servers.
pub(crate) fn serve(transport: &Transport, membership: &Membership) {
    let (membership, list) = (membership.clone(), Arc::new(MemberList::new(membership.clone())));
    transport.serve(MEMBERSHIP_PATH, move |peer, hello: Hello| {
        let (membership, list) = (membership.clone(), list.clone());
        async move {
            let told = async {
                membership.greet(&peer.node, &hello.transport, hello.api.as_deref(), hello.index).await?;
                list.news(hello.knows.as_deref()).await
            };
            told.await.map_err(|error| in_one_line(&error))
        }
    });
}

/// Answers [`Whereabouts`] with the servers that this member is connected to, and where that leads. Called on agents.
pub(crate) fn tell_where(transport: &Transport, voters: watch::Receiver<Vec<String>>) {
    let own = transport.clone();
    transport.serve(MEMBERSHIP_PATH, move |_, Whereabouts| {
        let place = |name: &String| Some((name.clone(), own.connected_at(name)?.to_string()));
        let reached: Vec<(String, String)> = voters.borrow().iter().filter_map(place).collect();
        async move { Ok(reached) }
    });
}

/// Whether a member is one of those whose names are known now.
pub(crate) fn is_among(names: &watch::Receiver<Vec<String>>, member: &str) -> bool {
    names.borrow().iter().any(|name| name == member)
}

/// Says no to who is no server. Who may know what runs on a member, what it says and what it uses, only servers can tell.
pub(crate) fn for_servers(servers: &watch::Receiver<Vec<String>>, peer: &str) -> Result<(), String> {
    match is_among(servers, peer) {
        true => Ok(()),
        false => Err(format!("{peer} is no server, and only those may ask this")),
    }
}

fn voter_names(members: &[MemberRecord]) -> Vec<String> {
    members.iter().filter(|member| member.raft_id().is_some()).map(|member| member.name.clone()).collect()
}

/// See [`Roster::leaders`]. Only a restore takes a server's number from a member that stays one; who was removed and joined anew has another index.
fn leader_names(believed: &[String], before: &[MemberRecord], now: &[MemberRecord]) -> Vec<String> {
    let stayed = |member: &MemberRecord| {
        let is_same = |one: &MemberRecord| one.name == member.name && one.index == member.index;
        member.agent && believed.contains(&member.name) && before.iter().any(is_same)
    };
    now.iter().filter(|one| one.raft_id().is_some() || stayed(one)).map(|one| one.name.clone()).collect()
}

fn server_names(members: &[MemberRecord]) -> Vec<String> {
    members.iter().filter(|member| member.server_id.is_some()).map(|member| member.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::membership::list::checksum;
    use crate::pki::renewal::tests::{World, eventually, token};
    use phalanx_security::TokenRole;
    use phalanx_store::Consistency;

    const DEADLINE: Duration = Duration::from_secs(10);

    /// [`Hello`] as earlier versions know it.
    #[derive(Serialize, Deserialize)]
    struct EarlierHello {
        transport: String,
        api: Option<String>,
        index: Option<u32>,
    }

    impl Remote for EarlierHello {
        const NAME: &'static str = Hello::NAME;
        type Reply = Vec<MemberRecord>;
    }

    fn member(name: &str, index: u32, server_id: Option<u64>) -> MemberRecord {
        let (name, transport) = (name.to_owned(), String::new());
        MemberRecord { name, index, server_id, agent: true, transport, api: None, witness_id: None }
    }

    #[test]
    fn a_second_restore_may_begin_with_another_server_than_the_first() {
        let old = [member("n1", 1, Some(1)), member("n2", 2, Some(2)), member("n3", 3, Some(3)), member("n4", 4, None)];
        let restored = [member("n1", 1, None), member("n2", 2, Some(2)), member("n3", 3, None), member("n4", 4, None)];
        let believed = leader_names(&voter_names(&old), &old, &restored);
        assert_eq!(believed, ["n1", "n2", "n3"], "and no agent");
        assert_eq!(leader_names(&believed, &restored, &restored), believed);

        let anew = [member("n1", 5, None), member("n2", 2, Some(2)), member("n4", 4, None)];
        assert_eq!(leader_names(&believed, &restored, &anew), ["n2"], "n3 was removed, and n1 is another machine");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_knows_everybody_is_sent_no_list_and_hears_of_each_change() {
        let world = World::new();
        let n1 = world.found("n1").await;
        let join = token(&n1, TokenRole::Agent, 1).await;
        let w1 = world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins");
        let (server, worker, members) = (n1.shared(), w1.shared(), w1.shared().roster.members());
        let transport = || w1.record().transport.clone();
        let is_sent_none = || async {
            let knows = Some(checksum(&members.borrow()));
            let hello = Hello { transport: transport(), api: None, index: None, knows };
            worker.transport.ask("n1", MEMBERSHIP_PATH, &hello, DEADLINE).await.is_ok_and(|news| news.is_none())
        };
        eventually("it knows everybody", is_sent_none).await;
        let w2 = world.start("w2", TokenRole::Agent, Some(&join)).await.expect("joins");
        eventually("it hears who has come, and where", || async { members.borrow().contains(w2.record()) }).await;
        eventually("it knows everybody again", is_sent_none).await;

        let earlier = EarlierHello { transport: transport(), api: None, index: None };
        let told = worker.transport.ask("n1", MEMBERSHIP_PATH, &earlier, DEADLINE).await;
        assert_eq!(told.expect("an answer"), *members.borrow(), "one of an earlier version is sent all each time");

        // From now on the server is of an earlier version, which sends all each time.
        let removal = server.as_server().expect("a server").removal(server.name(), &server.me.credentials);
        let membership = removal.membership.clone();
        server.transport.serve(MEMBERSHIP_PATH, move |_, _: EarlierHello| {
            let membership = membership.clone();
            async move { membership.members(Consistency::Local).await.map_err(|error| in_one_line(&error)) }
        });
        removal.remove("w2", true).await.expect("removed");
        eventually("it hears who is gone", || async { members.borrow().len() == 2 }).await;

        let (heard, said) = watch::channel(None);
        server.transport.serve(MEMBERSHIP_PATH, move |peer, hello: Hello| {
            if *peer.node == *"w1" {
                heard.send_replace(hello.knows);
            }
            async { Ok(None) }
        });
        let now = Some(checksum(&members.borrow()));
        eventually("it says which list it has now", || async { *said.borrow() == now }).await;
        for member in [w2, w1, n1] {
            member.stop(true).await;
        }
    }
}
