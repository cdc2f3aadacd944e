//! Whether the leader may conclude anything from a machine's silence. Pure.
//!
//! One observer cannot tell whose cable has failed. At most one side of a partition has a majority of all machines.

use k8s_openapi::api::core::v1::Node;

use crate::taints::{is_lost, is_out_of_service};

/// How a server, an agent or a witness stands to the leader. A simulated node is no machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It renews its lease. The leader's own machine counts too.
    InTouch,
    OutOfTouch,
    /// It is proven dead, and so on neither side of a partition.
    Dead,
}

impl Presence {
    /// The presence of a machine that does not renew its lease. A witness has no Node.
    pub fn of_absent(node: Option<&Node>) -> Self {
        if node.is_some_and(|node| is_lost(node) && is_out_of_service(node)) { Self::Dead } else { Self::OutOfTouch }
    }
}

/// Whether more than half of these machines, apart from the dead ones, are in touch with the leader.
pub fn has_majority(machines: impl IntoIterator<Item = Presence>) -> bool {
    let votes = machines.into_iter().map(|presence| match presence {
        Presence::InTouch => 1,
        Presence::OutOfTouch => -1,
        Presence::Dead => 0,
    });
    votes.sum::<i64>() > 0
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::Presence::{Dead, InTouch, OutOfTouch};
    use super::*;
    use crate::taints::{marked_dead, marked_lost};

    #[test]
    fn half_is_no_majority_and_the_dead_do_not_count() {
        assert!(has_majority([InTouch, InTouch, OutOfTouch]));
        assert!(has_majority([InTouch, InTouch, OutOfTouch, Dead, Dead]));

        assert!(!has_majority([InTouch, OutOfTouch]));
        assert!(!has_majority([InTouch, OutOfTouch, OutOfTouch]));
        assert!(!has_majority([InTouch, InTouch, OutOfTouch, OutOfTouch]));
        assert!(!has_majority([InTouch, OutOfTouch, Dead]));
    }

    #[test]
    fn only_proof_makes_an_absent_machine_dead() {
        let lost = marked_lost(&Node::default(), Timestamp::UNIX_EPOCH).unwrap();
        let dead = marked_dead(&lost, Timestamp::UNIX_EPOCH).unwrap();

        assert_eq!([None, Some(&lost), Some(&dead)].map(Presence::of_absent), [OutOfTouch, OutOfTouch, Dead]);
    }
}
