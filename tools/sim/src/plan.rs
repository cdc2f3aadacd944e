//! The configuration of a run.

use std::fmt;
use std::time::Duration;

use crate::chance::Chance;
use crate::pods::workloads::Times;

/// With calm periods, one in this many runs has distant servers.
const FAR_ONE_IN: u64 = 3;
/// With nodes, they rest in one in this many runs.
const RESTING_ONE_IN: u64 = 2;

/// The parameters that determine a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The random seed.
    pub seed: u64,
    /// The duration of the fault phase in virtual time, including calm periods.
    pub faults: Duration,
    /// The average calm period after each storm. Zero means one continuous storm.
    pub calm: Duration,
    /// Whether the servers are distant from each other, with matching timeouts.
    pub far: bool,
    /// Whether servers use the real QUIC transport, with encryption, streams and reconnects. This is slower.
    pub over_transport: bool,
    /// Two servers and a witness, instead of three to five servers. Not over the transport.
    pub with_witness: bool,
    /// The number of agent nodes, at most 1,000. With nodes, all machines hold leases, run pods and use the real
    /// transport, which is slower.
    pub nodes: u64,
    /// With nodes: long outages, one at a time, instead of storms. There are one or three servers, and no clients of the store.
    pub outages: bool,
    /// With nodes: the default times of eviction, instead of a few seconds.
    pub default_times: bool,
    /// With nodes: all machines host sharded entities and a singleton, and clients call them.
    pub actors: bool,
    /// With nodes: those without fenced pods rest and watch each other, and their connections to servers are quiet, as
    /// in a large cluster.
    pub resting: bool,
}

impl Plan {
    /// Returns a plan for one storm on nearby servers, without the transport, a witness or nodes.
    pub fn new(seed: u64, faults: Duration) -> Plan {
        Plan {
            seed,
            faults,
            calm: Duration::ZERO,
            far: false,
            over_transport: false,
            with_witness: false,
            nodes: 0,
            outages: false,
            default_times: false,
            actors: false,
            resting: false,
        }
    }

    pub(crate) fn times(&self) -> Times {
        if self.default_times { Times::DEFAULT } else { Times::SHORT }
    }

    /// Returns whether the run uses the real transport.
    pub(crate) fn has_transport(&self) -> bool {
        self.over_transport || self.nodes > 0
    }

    /// Adapts the plan for a batch of runs. With calm periods and no other options, the seed decides whether servers
    /// are distant. With nodes, it decides whether they rest.
    pub(crate) fn one_of_many(self) -> Plan {
        let is_free = !self.calm.is_zero() && !self.has_transport() && !self.with_witness;
        // No other part of a run uses these random sequences.
        let is_far = self.far || (is_free && Chance::of(self.seed, 3).below(FAR_ONE_IN) == 0);
        let rests = self.resting || (self.nodes > 0 && Chance::of(self.seed, 7).below(RESTING_ONE_IN) == 0);
        Plan { far: is_far, resting: rests, ..self }
    }
}

/// Formats the plan as command-line arguments.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Plan {
            seed,
            faults,
            calm,
            far,
            over_transport,
            with_witness,
            nodes,
            outages,
            default_times,
            actors,
            resting,
        } = self;
        write!(f, "--seed {seed} --seconds {}", faults.as_secs())?;
        if !calm.is_zero() {
            write!(f, " --calm {}", calm.as_secs())?;
        }
        if *nodes > 0 {
            write!(f, " --nodes {nodes}")?;
        }
        let options = [
            (*far, " --far"),
            (*over_transport, " --transport"),
            (*with_witness, " --witness"),
            (*outages, " --outages"),
            (*default_times, " --default-times"),
            (*actors, " --actors"),
            (*resting, " --resting"),
        ];
        options.into_iter().filter(|(is_on, _)| *is_on).try_for_each(|(_, option)| f.write_str(option))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_is_printed_as_its_arguments() {
        let plan = Plan::new(7, Duration::from_secs(30));
        assert_eq!(plan.to_string(), "--seed 7 --seconds 30");
        let plan = Plan { calm: Duration::from_secs(300), far: true, with_witness: true, ..plan };
        assert_eq!(plan.to_string(), "--seed 7 --seconds 30 --calm 300 --far --witness");
        let plan = Plan { nodes: 10, ..Plan::new(7, Duration::from_secs(30)) };
        assert_eq!(plan.to_string(), "--seed 7 --seconds 30 --nodes 10");
        let plan = Plan { outages: true, default_times: true, actors: true, resting: true, ..plan };
        assert_eq!(plan.to_string(), "--seed 7 --seconds 30 --nodes 10 --outages --default-times --actors --resting");
    }

    #[test]
    fn run_from_a_batch_reproduces_alone() {
        let of = |seed| Plan { calm: Duration::from_secs(300), ..Plan::new(seed, Duration::from_secs(3_600)) };
        let far = (0..300).filter(|seed| of(*seed).one_of_many().far).count();
        assert!((50..150).contains(&far), "{far} of 300");
        for seed in 0..10 {
            let plan = of(seed).one_of_many();
            assert_eq!(plan.one_of_many(), plan);
        }
        assert!((0..300).all(|seed| !Plan::new(seed, Duration::ZERO).one_of_many().far));

        let resting = (0..300).filter(|seed| Plan { nodes: 3, ..of(*seed) }.one_of_many().resting).count();
        assert!((100..200).contains(&resting), "{resting} of 300");
    }
}
