//! Words the warning about a disk that is filling up, well before it causes pressure. Pure.
use std::path::Path;

use super::core::Observations;
use super::thresholds::{Signal, Threshold, reserve};

/// Whose machine a node runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    Dedicated,
    /// A developer's or an embedding program's, whose disk may always be nearly full.
    Shared,
}

/// Returns a warning for each signal of the disk of `dir` that is low, or near its threshold.
pub fn warnings(dir: &Path, disk: &Observations, thresholds: &[Threshold], machine: Machine) -> Vec<String> {
    let mut warnings = Vec::new();
    for (signal, seen) in disk {
        let reserve = reserve(thresholds, &[*signal], seen.capacity);
        let is_near = seen.available < reserve.saturating_add(reserve / 2);
        let is_low = machine == Machine::Dedicated && seen.available < seen.capacity / 100 * FREE_PERCENT_MIN;
        if !is_near && !is_low {
            continue;
        }

        let amounts = match signal {
            Signal::NodefsInodesFree | Signal::ImagefsInodesFree => {
                format!("{} of {} inodes", seen.available, seen.capacity)
            }
            _ => format!("{} of {}", size(seen.available), size(seen.capacity)),
        };
        let warning = format!("the disk of {} has only {amounts} free", dir.display());
        if !warnings.contains(&warning) {
            warnings.push(warning);
        }
    }
    warnings
}

fn size(bytes: u64) -> String {
    match bytes >> 20 {
        mib @ ..1024 => format!("{mib} MiB"),
        mib => format!("{:.1} GiB", mib as f64 / 1024.0),
    }
}

const FREE_PERCENT_MIN: u64 = 15;

#[cfg(test)]
mod tests {
    use super::super::Settings;
    use super::super::core::Observed;
    use super::*;

    const GIB: u64 = 1 << 30;

    fn warned(settings: &Settings, machine: Machine, available_gib: u64) -> Vec<String> {
        let seen = Observed { available: available_gib * GIB, capacity: 100 * GIB };
        let disk = [(Signal::NodefsAvailable, seen), (Signal::ImagefsAvailable, seen)].into();
        warnings(Path::new("/data"), &disk, &settings.thresholds, machine)
    }

    #[test]
    fn a_dedicated_machine_warns_early_and_a_shared_one_only_near_the_reserve() {
        let settings = Settings::default();

        assert!(warned(&settings, Machine::Dedicated, 16).is_empty());
        assert_eq!(
            warned(&settings, Machine::Dedicated, 14),
            ["the disk of /data has only 14.0 GiB of 100.0 GiB free"]
        );
        assert_eq!([5, 1].map(|gib| warned(&settings, Machine::Shared, gib).len()), [0, 1]);
    }

    #[test]
    fn the_warning_precedes_a_high_threshold() {
        let settings = Settings::parse("imagefs.available<20%", "", "", "", "0s", 0).unwrap();

        assert_eq!(warned(&settings, Machine::Dedicated, 25).len(), 1);
    }

    #[test]
    fn inodes_have_their_own_warning() {
        let disk = [(Signal::NodefsInodesFree, Observed { available: 140, capacity: 1_000 })].into();

        let warned = warnings(Path::new("/data"), &disk, &[], Machine::Dedicated);
        assert_eq!(warned, ["the disk of /data has only 140 of 1000 inodes free"]);
    }
}
