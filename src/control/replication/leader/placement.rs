//! Which nodes get a volume's copies. Pure.

use phalanx_api::replication::SLOTS;
use phalanx_failover::majority::{Presence, has_majority};
use phalanx_pods::room::Room;

use super::Member;
use crate::protocol::Offer;

/// The number of nodes that a message names for each reason.
const NAMED_MAX: usize = 3;

/// A node, as a place for a copy.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub name: String,
    pub zone: Option<String>,
    /// For the volume's pods.
    pub room: Room,
    /// Of other volumes.
    pub copies: usize,
    pub offer: Result<Offer, Unfit>,
}

/// Why a node cannot hold a copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unfit {
    #[error("its loss would leave no server that can lead, so writes would freeze; add a server")]
    OnlyServer,
    #[error("its loss would leave the servers without a quorum, so writes would freeze; add a witness or a server")]
    NoQuorum,
    #[error("its loss would leave no majority of the machines; add a third one, which may be a witness")]
    NoMajority,
    #[error("it does not answer, or runs an earlier version")]
    Silent,
    #[error("the pod could not run there")]
    NotAdmitted,
    #[error("{0}")]
    Unsupported(String),
    #[error("its disk needs {} MiB of free space", .0.div_ceil(1 << 20))]
    NoSpace(u64),
}

impl Site {
    fn check(&self, bytes: u64) -> Result<(), Unfit> {
        let free_bytes = self.offer.as_ref().map_err(Clone::clone)?.free_bytes;
        if free_bytes < bytes { Err(Unfit::NoSpace(bytes)) } else { Ok(()) }
    }

    fn has_slot(&self, slot: u16) -> bool {
        self.offer.as_ref().is_ok_and(|offer| !offer.slots.contains(&slot))
    }
}

/// Fails unless the rest of the cluster could record the loss of this machine, and act on it.
pub(super) fn may_fail(members: &[Member], node: &str) -> Result<(), Unfit> {
    let presence = |member: &Member| if member.name == node { Presence::OutOfTouch } else { Presence::InTouch };

    if !members.iter().any(|member| member.is_server && member.name != node) {
        Err(Unfit::OnlyServer)
    } else if !has_majority(members.iter().filter(|member| member.is_voter).map(presence)) {
        Err(Unfit::NoQuorum)
    } else if !has_majority(members.iter().map(presence)) {
        Err(Unfit::NoMajority)
    } else {
        Ok(())
    }
}

/// The nodes that can hold a copy of this size, if there are at least two. Otherwise, what is missing.
pub(super) fn candidates(sites: &[Site], bytes: u64) -> Result<Vec<&Site>, String> {
    let fit: Vec<&Site> = sites.iter().filter(|site| site.check(bytes).is_ok()).collect();
    if fit.len() >= 2 {
        return Ok(fit);
    }

    let found = fit.first().map_or("none".to_owned(), |site| format!("only {}", site.name));
    Err(format!("it needs two machines, and {found} can hold a copy{}", reasons(sites, bytes)))
}

/// Why nodes cannot hold a copy, as sentences that follow another.
pub(super) fn reasons(sites: &[Site], bytes: u64) -> String {
    let mut groups: Vec<(Unfit, Vec<&str>)> = Vec::new();
    for site in sites {
        let Err(unfit) = site.check(bytes) else { continue };
        match groups.iter_mut().find(|(known, _)| *known == unfit) {
            Some((_, names)) => names.push(&site.name),
            None => groups.push((unfit, vec![&site.name])),
        }
    }

    let sentence = |(unfit, names): &(Unfit, Vec<&str>)| {
        let more =
            if names.len() > NAMED_MAX { format!(" and {} more", names.len() - NAMED_MAX) } else { String::new() };
        format!(". {}{more}: {unfit}", names[..names.len().min(NAMED_MAX)].join(", "))
    };
    groups.iter().map(sentence).collect()
}

/// The best node for a standby. `sibling` has that of another volume of the same pod.
pub(super) fn standby<'a>(
    sites: impl IntoIterator<Item = &'a Site>,
    primary: &Site,
    sibling: Option<&str>,
    bytes: u64,
    slot: Option<u16>,
) -> Option<&'a Site> {
    let is_fit = |site: &&Site| {
        site.name != primary.name && site.check(bytes).is_ok() && slot.is_none_or(|slot| site.has_slot(slot))
    };
    let rank = |site: &&Site| {
        let is_near = site.zone.is_none() || site.zone == primary.zone;
        (sibling != Some(&site.name), site.room == Room::Full, is_near, site.room, site.copies)
    };
    sites.into_iter().filter(is_fit).min_by_key(rank)
}

/// The first slot that no volume has, and that is free on both nodes.
pub(super) fn slot(taken: &[u16], sites: [&Site; 2]) -> Option<u16> {
    (0..SLOTS).find(|slot| !taken.contains(slot) && sites.iter().all(|site| site.has_slot(*slot)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers, witnesses and agents, by the first letter of their names.
    fn members(names: &str) -> Vec<Member> {
        let member = |name: &str| Member {
            name: name.to_owned(),
            is_server: name.starts_with('s'),
            is_voter: !name.starts_with('a'),
        };
        names.split(' ').map(member).collect()
    }

    fn site(name: &str, zone: &str, free_bytes: u64) -> Site {
        let offer = Ok(Offer { free_bytes, slots: Vec::new() });
        Site { name: name.to_owned(), zone: Some(zone.to_owned()), room: Room::Free, copies: 0, offer }
    }

    #[test]
    fn a_copy_goes_only_where_its_loss_leaves_a_quorum_and_a_majority() {
        assert_eq!(may_fail(&members("s1 s2 s3"), "s1"), Ok(()));
        assert_eq!(may_fail(&members("s1 s2 w1"), "s1"), Ok(()));
        assert_eq!(may_fail(&members("s1 a1 a2"), "a1"), Ok(()));
        assert_eq!(may_fail(&members("s1 a1 a2"), "s1"), Err(Unfit::OnlyServer));
        assert_eq!(may_fail(&members("s1 w1 w2"), "s1"), Err(Unfit::OnlyServer));
        assert_eq!(may_fail(&members("s1 s2 a1"), "s1"), Err(Unfit::NoQuorum));
        assert_eq!(may_fail(&members("s1 a1"), "a1"), Err(Unfit::NoMajority));
    }

    #[test]
    fn one_machine_is_never_enough_and_the_message_names_what_is_missing() {
        let unfit = |name, unfit| Site { offer: Err(unfit), ..site(name, "z", 0) };
        let sites =
            [site("a", "z", 9 << 20), site("b", "z", 1), unfit("c", Unfit::NoQuorum), unfit("d", Unfit::NoQuorum)];

        let message = candidates(&sites, 2 << 20).unwrap_err();
        assert!(
            message.starts_with("it needs two machines, and only a can hold a copy. b: its disk needs 2 MiB"),
            "{message}"
        );
        assert!(message.ends_with(". c, d: its loss would leave the servers without a quorum, so writes would freeze; add a witness or a server"));
        assert_eq!(candidates(&sites, 1).unwrap().len(), 2);
    }

    #[test]
    fn a_standby_joins_its_sibling_or_goes_to_another_zone_with_room() {
        let full = Site { room: Room::Full, ..site("b", "y", 9) };
        let sites =
            [site("a", "x", 9), full, site("c", "x", 9), Site { copies: 5, ..site("d", "y", 9) }, site("e", "y", 1)];
        let chosen = |sibling| standby(&sites, &sites[0], sibling, 5, None).map(|site| site.name.as_str());

        assert_eq!(chosen(None), Some("d"));
        assert_eq!(chosen(Some("c")), Some("c"));
        assert!(standby(&sites[..1], &sites[0], None, 5, None).is_none());
    }

    #[test]
    fn a_slot_that_a_forgotten_device_has_is_skipped() {
        let busy = Site { offer: Ok(Offer { free_bytes: 0, slots: vec![1] }), ..site("a", "z", 0) };

        assert_eq!(slot(&[0], [&busy, &site("b", "z", 0)]), Some(2));
        assert_eq!(slot(&Vec::from_iter(0..SLOTS), [&busy, &busy]), None);
    }
}
