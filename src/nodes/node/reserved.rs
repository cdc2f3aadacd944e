//! Resources that are set aside for the machine's own processes: the kubelet's `--system-reserved` and
//! `--kube-reserved`.
//!
//! ```text
//!   capacity ─ reserved ──▶ the limit of all pods together (memory, processes), and the base of eviction
//!                  └─ hard eviction threshold ──▶ allocatable: scheduling and admission
//! ```
//! A resource without a reservation is fully allocatable. Must never kill a pod to make a new limit fit: eviction
//! chooses the pods, and the limit is set afterwards.
use std::collections::BTreeMap;
use std::path::Path;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use phalanx_api::quantity;
use phalanx_pods::requests::{milli, whole};

use crate::eviction::Settings;
use crate::eviction::thresholds::Signal;
use crate::kernel::processes;
use crate::node_info::machine_capacity;

const CPU: &str = "cpu";
pub(crate) const MEMORY: &str = "memory";
const STORAGE: &str = "ephemeral-storage";
pub(crate) const PID: &str = "pid";

/// Reserved amounts by resource, parsed from text such as `cpu=500m,memory=1Gi`. CPU is in millicores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserved(BTreeMap<&'static str, i64>);

/// Why resources cannot be reserved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReservedError {
    #[error("cannot reserve {0:?}: expected cpu, memory, ephemeral-storage or pid, as in cpu=500m,memory=1Gi")]
    Resource(String),
    #[error("{0:?} has no valid amount: expected one such as cpu=500m, memory=1Gi or pid=1000")]
    Amount(String),
    #[error("--system-reserved and --kube-reserved leave no {resource} for pods: this machine has {capacity}")]
    NothingLeft { resource: &'static str, capacity: String },
}

impl FromStr for Reserved {
    type Err = ReservedError;

    fn from_str(text: &str) -> Result<Self, ReservedError> {
        let mut reserved = BTreeMap::new();
        for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
            let (name, amount) = pair.split_once('=').unwrap_or((pair, ""));
            let resource = [CPU, MEMORY, STORAGE, PID].into_iter().find(|resource| *resource == name.trim());
            let resource = resource.ok_or_else(|| ReservedError::Resource(name.to_owned()))?;
            let amount = quantity::Quantity::parse(amount.trim()).ok();
            // `memory=500m` is half a byte, and always a typing error.
            let amount = amount.filter(|amount| {
                !amount.is_negative() && (resource == CPU || amount.milli() >= 1_000 || amount.is_zero())
            });
            let amount = amount.ok_or_else(|| ReservedError::Amount(pair.to_owned()))?;
            reserved.insert(resource, if resource == CPU { amount.milli() } else { amount.value() });
        }
        reserved.retain(|_, amount| *amount > 0);
        Ok(Self(reserved))
    }
}

impl<'a> std::iter::Sum<&'a Reserved> for Reserved {
    fn sum<I: Iterator<Item = &'a Reserved>>(all: I) -> Self {
        let mut sum = BTreeMap::new();
        for (resource, amount) in all.flat_map(|one| &one.0) {
            let total: &mut i64 = sum.entry(*resource).or_default();
            *total = total.saturating_add(*amount);
        }
        Self(sum)
    }
}

impl Reserved {
    /// Checks that this machine has something left for pods. `dir` is on the disk that they use.
    ///
    /// # Errors
    /// All of a resource would be reserved.
    pub fn check(&self, dir: &Path, eviction: &Settings) -> Result<(), ReservedError> {
        let mut capacity = machine_capacity(dir.ancestors().find(|dir| dir.exists()).unwrap_or(dir));
        capacity.extend(processes().map(|(_, most)| (PID.to_owned(), Quantity(most.to_string()))));
        let left = self.allocatable(capacity.clone(), eviction);
        match self.0.keys().copied().find(|resource| left.get(*resource).is_some_and(|left| milli(left) == 0)) {
            Some(resource) => Err(ReservedError::NothingLeft { resource, capacity: capacity[resource].0.clone() }),
            None => Ok(()),
        }
    }

    /// Returns what all pods together may use of a resource, if some of it is reserved.
    pub(crate) fn limit(&self, resource: &str, capacity: u64) -> Option<u64> {
        self.0.get(resource).map(|reserved| capacity.saturating_sub(reserved.unsigned_abs()))
    }

    /// Returns the part of `capacity` that pods may request.
    pub(crate) fn allocatable(
        &self,
        mut capacity: BTreeMap<String, Quantity>,
        eviction: &Settings,
    ) -> BTreeMap<String, Quantity> {
        for (resource, amount) in &mut capacity {
            let all = if resource == CPU { milli(amount) } else { whole(amount) }.unsigned_abs();
            let Some(limit) = self.limit(resource, all) else { continue };
            let less = |signal: Signal| {
                let mut hard = eviction.thresholds.iter().filter(|of| of.signal == signal && of.grace.is_zero());
                let applying = hard.find(|of| of.applies(&eviction.thresholds, all));
                limit.saturating_sub(applying.map_or(0, |of| of.value.of(all)))
            };
            amount.0 = match resource.as_str() {
                CPU if limit.is_multiple_of(1_000) => (limit / 1_000).to_string(),
                CPU => format!("{limit}m"),
                MEMORY => format!("{}Ki", less(Signal::MemoryAvailable) / 1024),
                STORAGE => format!("{}Ki", less(Signal::NodefsAvailable) / 1024),
                _ => limit.to_string(),
            };
        }
        capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amounts(all: [(&str, &str); 4]) -> BTreeMap<String, Quantity> {
        all.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned()))).into()
    }

    #[test]
    fn allocatable_is_capacity_less_reservations_and_hard_thresholds() {
        let capacity = amounts([(CPU, "4"), (MEMORY, "8Gi"), (STORAGE, "100Gi"), ("pods", "110")]);
        let flags = ["cpu=500m, memory=1Gi,pid=100", "cpu=1,memory=924Mi,ephemeral-storage=10Gi"];
        let reserved: Reserved = flags.map(|flag| flag.parse::<Reserved>().unwrap()).iter().sum();
        let left = amounts([(CPU, "2500m"), (MEMORY, "6291456Ki"), (STORAGE, "93323264Ki"), ("pods", "110")]);
        assert_eq!(reserved.allocatable(capacity.clone(), &Settings::default()), left);
        assert_eq!(Reserved::default().allocatable(capacity.clone(), &Settings::default()), capacity);
    }

    #[test]
    fn invalid_and_excessive_reservations_are_rejected() {
        for wrong in ["gpu=1", "cpu", "cpu=-1", "memory=1GB", "memory=500m", "memory=10%"] {
            assert!(wrong.parse::<Reserved>().is_err(), "{wrong}");
        }
        let check = |text: &str| text.parse::<Reserved>().unwrap().check(Path::new("/no/such"), &Settings::local());
        assert_eq!(check("cpu=1m,memory=1Mi,pid=1"), Ok(()));
        for all in ["cpu=100k", "memory=1Pi", "ephemeral-storage=1Ei", "pid=1G"] {
            assert!(matches!(check(all), Err(ReservedError::NothingLeft { .. })), "{all}");
        }
    }
}
