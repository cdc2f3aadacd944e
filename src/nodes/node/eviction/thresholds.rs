//! Eviction thresholds, in the kubelet's syntax (`memory.available<100Mi`).
//!
//! The defaults keep a much smaller reserve than the kubelet's, because a small cluster has no other node for its pods.
//!
//! Pure. Read once, from the node's flags or from [`Settings::default`].
use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;
use std::time::Duration;

use jiff::SignedDuration;

use phalanx_api::quantity::{Quantity, Suffix};

/// An eviction signal, in the order in which shortages are handled: memory first, as in the kubelet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    MemoryAvailable,
    /// The disk with volumes, logs and writable layers.
    NodefsAvailable,
    NodefsInodesFree,
    /// The disk with images.
    ImagefsAvailable,
    ImagefsInodesFree,
    PidAvailable,
}

/// A node pressure condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    Memory,
    Disk,
    Pid,
}

impl Pressure {
    pub const ALL: [Self; 3] = [Self::Memory, Self::Disk, Self::Pid];

    /// The type of the Node's condition.
    pub fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }
}

impl Signal {
    const ALL: [Self; 6] = [
        Self::MemoryAvailable,
        Self::NodefsAvailable,
        Self::NodefsInodesFree,
        Self::ImagefsAvailable,
        Self::ImagefsInodesFree,
        Self::PidAvailable,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "memory.available",
            Self::NodefsAvailable => "nodefs.available",
            Self::NodefsInodesFree => "nodefs.inodesFree",
            Self::ImagefsAvailable => "imagefs.available",
            Self::ImagefsInodesFree => "imagefs.inodesFree",
            Self::PidAvailable => "pid.available",
        }
    }

    pub fn pressure(self) -> Pressure {
        match self {
            Self::MemoryAvailable => Pressure::Memory,
            Self::PidAvailable => Pressure::Pid,
            _ => Pressure::Disk,
        }
    }

    /// The Kubernetes name of the resource.
    pub fn resource(self) -> &'static str {
        match self {
            Self::MemoryAvailable => "memory",
            Self::NodefsAvailable | Self::ImagefsAvailable => "ephemeral-storage",
            Self::NodefsInodesFree | Self::ImagefsInodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }

    /// Formats an amount of the resource as a Kubernetes quantity.
    pub fn quantity(self, amount: u64) -> Quantity {
        let suffix = match self {
            Self::MemoryAvailable | Self::NodefsAvailable | Self::ImagefsAvailable => Suffix::Binary,
            _ => Suffix::Decimal,
        };
        Quantity::from_whole(i64::try_from(amount).unwrap_or(i64::MAX)).written_as(suffix)
    }
}

impl FromStr for Signal {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, ThresholdError> {
        let found = Self::ALL.into_iter().find(|signal| signal.name() == text);
        found.ok_or_else(|| ThresholdError::Signal(text.to_owned()))
    }
}

/// An absolute amount, or a share of the capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Amount {
    Units(u64),
    Percent(f64),
}

impl Amount {
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

/// Pods are evicted when less than `value` is available for longer than `grace`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Threshold {
    pub signal: Signal,
    pub value: Amount,
    /// Zero for a hard threshold.
    pub grace: Duration,
    /// How much more than `value` must be available before the shortage ends.
    pub reclaim: Option<Amount>,
}

/// The eviction settings of a node.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// Each one applies, except as described for [`HARD`].
    pub thresholds: Vec<Threshold>,
    /// How long the Node keeps reporting pressure after a shortage, so that pods do not return at once.
    pub transition: Duration,
    /// The maximum grace period of a pod that is evicted by a soft threshold.
    pub soft_grace: Duration,
}

/// The default of `--eviction-hard`. The percentages apply only to small disks, where they are the lower value. On
/// a disk of 1 GB, the reserve is about three times the one at which the store becomes read-only.
pub const HARD: &str = "memory.available<100Mi,\
    nodefs.available<1Gi,nodefs.available<10%,nodefs.inodesFree<20k,nodefs.inodesFree<5%,\
    imagefs.available<1Gi,imagefs.available<10%,imagefs.inodesFree<20k,imagefs.inodesFree<5%";
/// The same as [`HARD`].
pub const HARD_LOCAL: &str = HARD;
/// The default of `--eviction-pressure-transition-period`: just long enough that a condition does not flap.
pub const TRANSITION: &str = "10s";

impl Threshold {
    /// False only for the higher value of a pair in [`HARD`]. Each of an operator's own thresholds applies.
    pub(crate) fn applies(&self, all: &[Self], capacity: u64) -> bool {
        static DEFAULT: LazyLock<Settings> = LazyLock::new(Settings::default);

        let is_default = self.grace.is_zero() && disk_reserve(all).eq(disk_reserve(&DEFAULT.thresholds));
        let own = self.value.of(capacity);
        let has_lower = disk_reserve(all).any(|(signal, value)| signal == self.signal && value.of(capacity) < own);
        !(is_default && has_lower)
    }
}

/// The hard thresholds for disks.
fn disk_reserve(all: &[Threshold]) -> impl Iterator<Item = (Signal, Amount)> {
    let hard = all.iter().filter(|of| of.grace.is_zero() && of.signal.pressure() == Pressure::Disk);
    hard.map(|of| (of.signal, of.value))
}

/// Returns how much of `capacity` must be available so that none of `signals` causes pressure.
pub fn reserve(thresholds: &[Threshold], signals: &[Signal], capacity: u64) -> u64 {
    let applying = thresholds.iter().filter(|of| signals.contains(&of.signal) && of.applies(thresholds, capacity));
    applying.map(|of| of.value.of(capacity)).max().unwrap_or(0)
}

impl Default for Settings {
    fn default() -> Self {
        Self::hard(HARD)
    }
}

impl Settings {
    /// The same as the default.
    pub fn local() -> Self {
        Self::default()
    }

    fn hard(text: &str) -> Self {
        // Tested below.
        Self::parse(text, "", "", "", TRANSITION, 0).unwrap_or(Self {
            thresholds: Vec::new(),
            transition: Duration::ZERO,
            soft_grace: Duration::ZERO,
        })
    }

    /// Parses the kubelet's flags: `hard` and `soft` as `SIGNAL<AMOUNT,...`, `soft_periods` and `reclaims` as
    /// `SIGNAL=VALUE,...`.
    pub fn parse(
        hard: &str,
        soft: &str,
        soft_periods: &str,
        reclaims: &str,
        transition: &str,
        soft_grace_seconds: u64,
    ) -> Result<Self, ThresholdError> {
        let periods = list(soft_periods, '=', duration)?;
        let reclaims = list(reclaims, '=', amount)?;
        let reclaim = |signal: Signal| reclaims.iter().find(|(of, _)| *of == signal).map(|(_, amount)| *amount);
        let mut thresholds = Vec::new();
        for (signal, value) in list(hard, '<', amount)? {
            thresholds.push(Threshold { signal, value, grace: Duration::ZERO, reclaim: reclaim(signal) });
        }
        for (signal, value) in list(soft, '<', amount)? {
            let period = periods.iter().find(|(of, _)| *of == signal).map(|(_, period)| *period);
            let grace = period.ok_or(ThresholdError::Period(signal.name()))?;
            thresholds.push(Threshold { signal, value, grace, reclaim: reclaim(signal) });
        }
        // A value of zero disables a threshold.
        thresholds.retain(|of| !matches!(of.value, Amount::Units(0)) && of.value != Amount::Percent(0.0));
        thresholds.sort_by_key(|of| of.signal);
        Ok(Self { thresholds, transition: duration(transition)?, soft_grace: Duration::from_secs(soft_grace_seconds) })
    }
}

/// An invalid eviction flag.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ThresholdError {
    #[error("{0:?} is not an eviction signal; valid signals: {all}", all = Signal::ALL.map(Signal::name).join(", "))]
    Signal(String),
    #[error("{0:?} is not a threshold; use a form like memory.available<100Mi,nodefs.available<10%")]
    Form(String),
    #[error("{0:?} is neither an amount (100Mi) nor a percentage (10%)")]
    Amount(String),
    #[error("{0:?} is not a duration; use a form like 90s or 1m30s")]
    Duration(String),
    #[error("the soft threshold of {0} needs a grace period: --eviction-soft-grace-period {0}=1m")]
    Period(&'static str),
}

fn list<T>(
    text: &str,
    separator: char,
    value: impl Fn(&str) -> Result<T, ThresholdError>,
) -> Result<Vec<(Signal, T)>, ThresholdError> {
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let parsed = parts.map(|part| {
        let (signal, rest) = part.split_once(separator).ok_or_else(|| ThresholdError::Form(part.to_owned()))?;
        Ok((signal.trim().parse()?, value(rest.trim())?))
    });
    parsed.collect()
}

fn amount(text: &str) -> Result<Amount, ThresholdError> {
    let wrong = || ThresholdError::Amount(text.to_owned());
    match text.strip_suffix('%') {
        Some(percent) => {
            let percent: f64 = percent.parse().map_err(|_| wrong())?;
            (0.0..=100.0).contains(&percent).then_some(Amount::Percent(percent)).ok_or_else(wrong)
        }
        None => {
            let quantity = Quantity::parse(text).map_err(|_| wrong())?;
            u64::try_from(quantity.value()).map(Amount::Units).map_err(|_| wrong())
        }
    }
}

fn duration(text: &str) -> Result<Duration, ThresholdError> {
    let wrong = || ThresholdError::Duration(text.to_owned());
    let parsed: SignedDuration = text.parse().map_err(|_| wrong())?;
    Duration::try_from(parsed).map_err(|_| wrong())
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_default_reserve_is_small_on_disks_of_every_size() {
        let thresholds = Settings::default().thresholds;

        for signal in [Signal::NodefsAvailable, Signal::ImagefsAvailable] {
            let reserves = [1_000, 100_000, 10_000_000].map(|mib| reserve(&thresholds, &[signal], mib * MIB) / MIB);
            assert_eq!(reserves, [100, 1024, 1024]);
        }
        for signal in [Signal::NodefsInodesFree, Signal::ImagefsInodesFree] {
            assert_eq!([60_000, 600_000_000].map(|all| reserve(&thresholds, &[signal], all)), [3_000, 20_000]);
        }
        assert_eq!(reserve(&thresholds, &[Signal::MemoryAvailable], 8_000 * MIB), 100 * MIB);
    }

    #[test]
    fn both_of_an_operators_values_for_a_signal_apply() {
        let twice = "nodefs.available<1Gi,nodefs.available<10%";

        for (hard, soft) in [(twice, ""), (HARD, twice)] {
            let thresholds = Settings::parse(hard, soft, "nodefs.available=1m", "", "5m", 0).unwrap().thresholds;
            let reserves = [5_000, 100_000].map(|mib| reserve(&thresholds, &[Signal::NodefsAvailable], mib * MIB));
            assert_eq!(reserves, [1024 * MIB, 10_000 * MIB]);
        }
    }

    #[test]
    fn a_lower_hard_threshold_does_not_replace_a_soft_one() {
        let settings = Settings::parse(HARD, "nodefs.available<20%", "nodefs.available=1m", "", "5m", 0).unwrap();

        assert_eq!(reserve(&settings.thresholds, &[Signal::NodefsAvailable], 1_000), 200);
    }

    #[test]
    fn flags_are_parsed_as_in_kubelet() {
        let soft = "memory.available<1.5Gi, pid.available<20%";
        let periods = "memory.available=1m30s,pid.available=10s";
        let read = Settings::parse("nodefs.available<0%", soft, periods, "memory.available=500Mi", "0s", 7).unwrap();
        let [memory, pids] = read.thresholds[..] else { panic!("a threshold of nothing is none: {read:?}") };
        assert_eq!((memory.value, memory.grace), (Amount::Units(1536 * MIB), Duration::from_secs(90)));
        assert_eq!((memory.reclaim, pids.reclaim), (Some(Amount::Units(500 * MIB)), None));
        assert_eq!(pids.value.of(1000), 200);
        for (hard, soft, fragment) in [
            ("memory<1Gi", "", "\"memory\" is not an eviction signal"),
            ("memory.available>1Gi", "", "is not a threshold"),
            ("memory.available<lots", "", "neither an amount"),
            ("memory.available<101%", "", "neither an amount"),
            ("memory.available<-1", "", "neither an amount"),
            ("", "memory.available<1Gi", "needs a grace period"),
        ] {
            let refused = Settings::parse(hard, soft, "", "", "5m", 0).unwrap_err().to_string();
            assert!(refused.contains(fragment), "{refused}");
        }
    }
}
