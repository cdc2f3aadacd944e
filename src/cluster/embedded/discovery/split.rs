//! Remembers the holders of the secret that belong to another cluster, and judges what they mean for this member. Pure.
//!
//! It must only report: no member can know which cluster has the data that matters.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::Location;

/// How often a member that has a leader asks its peers for their cluster.
pub(super) const ASK_EVERY: Duration = Duration::from_secs(10);
/// A member of another cluster is forgotten after this long without contact, which is more than two rounds.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// Further members of other clusters are ignored.
const SIGHTINGS_MAX: usize = 16;

/// How this member came to talk with another.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contact {
    /// The other is one of this member's peers.
    Listed,
    /// This member is one of the other's peers.
    Asking,
}

#[derive(Default)]
pub(super) struct Sightings {
    /// Whether each listed peer has answered or failed once.
    pub has_asked: bool,
    /// By name and address.
    foreign: BTreeMap<(String, String), Sighting>,
}

struct Sighting {
    at: Instant,
    /// Whether a member that is alone should have been in that cluster. A lone stray that asks is no reason to think so.
    has_precedence: bool,
}

/// Whether a member shares its secret with another cluster.
#[derive(Debug, PartialEq, Eq)]
pub enum Split {
    /// The member is alone in its cluster, and has yet to ask its peers.
    Unknown,
    None,
    Found {
        /// The cause and the remedy.
        description: String,
        /// Whether this member is the odd one out. A cluster of several members never is, so a mistake elsewhere cannot
        /// take it out of service.
        is_stray: bool,
    },
}

impl Sightings {
    /// Notes the cluster of `other`. Returns true if it is not `own_cluster`, and that is news.
    pub fn note(&mut self, own_cluster: &str, other: &Location, contact: Contact, now: Instant) -> bool {
        self.foreign.retain(|_, sighting| sighting.is_current(now));
        let key = (other.name.clone(), other.transport.clone());
        let earlier = self.foreign.remove(&key);
        if other.cluster_id == own_cluster || self.foreign.len() >= SIGHTINGS_MAX {
            return false;
        }

        let had_precedence = earlier.as_ref().is_some_and(|sighting| sighting.has_precedence);
        let has_precedence = had_precedence || contact == Contact::Listed || other.members > 1;
        self.foreign.insert(key, Sighting { at: now, has_precedence });
        earlier.is_none()
    }

    /// `members` is the size of this member's cluster.
    pub fn judge(&self, members: usize, now: Instant) -> Split {
        let is_alone = members <= 1;
        let current = || self.foreign.iter().filter(|(_, sighting)| sighting.is_current(now));

        let names: Vec<String> = current().map(|((name, address), _)| format!("{name} at {address}")).collect();
        if names.is_empty() {
            return if is_alone && !self.has_asked { Split::Unknown } else { Split::None };
        }

        let description = format!(
            "another cluster with separate data has the same secret: {}; choose the cluster to keep, and start the \
             members of the other with new directories, or give it its own `peers` and `secret`",
            names.join(", ")
        );
        Split::Found { description, is_stray: is_alone && current().any(|(_, sighting)| sighting.has_precedence) }
    }
}

impl Sighting {
    fn is_current(&self, now: Instant) -> bool {
        now < self.at + REMEMBERED_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(cluster: &str, members: usize) -> Location {
        Location { cluster_id: cluster.into(), name: "b".into(), transport: "192.0.2.2:7443".into(), members }
    }

    #[test]
    fn only_a_lone_member_waits_for_its_peers() {
        let now = Instant::now();
        let mut sightings = Sightings::default();
        assert_eq!([sightings.judge(1, now), sightings.judge(3, now)], [Split::Unknown, Split::None]);

        sightings.has_asked = true;
        assert_eq!(sightings.judge(1, now), Split::None);
    }

    #[test]
    fn a_foreign_peer_is_named_until_it_joins_or_stays_silent() {
        let now = Instant::now();
        let mut sightings = Sightings::default();

        assert!(sightings.note("ours", &peer("theirs", 1), Contact::Listed, now));
        assert!(!sightings.note("ours", &peer("theirs", 1), Contact::Listed, now));
        let found = sightings.judge(3, now + 2 * ASK_EVERY);
        assert!(matches!(found, Split::Found { description, .. } if description.contains("b at 192.0.2.2:7443")));
        assert_eq!(sightings.judge(3, now + REMEMBERED_FOR), Split::None);

        assert!(!sightings.note("ours", &peer("ours", 4), Contact::Asking, now));
        assert_eq!(sightings.judge(4, now), Split::None);
    }

    #[test]
    fn only_a_lone_member_is_a_stray_and_not_because_another_stray_asks() {
        use Contact::{Asking, Listed};

        for (ours, theirs, contacts, expected) in [
            (1, 1, &[Listed][..], true),
            (1, 1, &[Listed, Asking], true),
            (1, 3, &[Asking], true),
            (1, 1, &[Asking], false),
            (2, 5, &[Listed, Asking], false),
        ] {
            let now = Instant::now();
            let mut sightings = Sightings::default();
            for contact in contacts {
                sightings.note("ours", &peer("theirs", theirs), *contact, now);
            }

            let found = sightings.judge(ours, now);
            assert!(matches!(found, Split::Found { is_stray, .. } if is_stray == expected), "{ours} beside {theirs}");
        }
    }
}
