//! Sets of completion indexes, as a Job's status has them: `1,3-5,7`.
//!
//! Pure. Stores ranges, so that the cost depends on the number of gaps and not on the number of indexes.

use std::fmt;

/// Inclusive ranges of indexes, in ascending order and not adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(Vec<(i32, i32)>);

impl Indexes {
    /// Parses the indexes below `completions`. Invalid parts are skipped, since only a controller writes the text.
    pub fn parse(text: &str, completions: i32) -> Indexes {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last): (i32, i32) = (first.parse().ok()?, last.parse().ok()?);
            let last = last.min(completions - 1);
            (0 <= first && first <= last).then_some((first, last))
        };
        Indexes::of(text.split(',').filter_map(range).collect())
    }

    fn of(mut ranges: Vec<(i32, i32)>) -> Indexes {
        ranges.sort();
        let mut merged: Vec<(i32, i32)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        Indexes(merged)
    }

    /// The union with `more`.
    pub fn with(&self, more: impl IntoIterator<Item = i32>) -> Indexes {
        let more = more.into_iter().map(|index| (index, index));
        Indexes::of(self.0.iter().copied().chain(more).collect())
    }

    pub fn contains(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        after > 0 && self.0[after - 1].1 >= index
    }

    pub fn count(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The size of the intersection.
    pub fn shared(&self, other: &Indexes) -> i32 {
        let all = Indexes::of(self.0.iter().chain(&other.0).copied().collect());
        self.count() + other.count() - all.count()
    }

    /// The indexes below `completions` that are not in the set, in ascending order.
    pub fn missing(&self, completions: i32) -> impl Iterator<Item = i32> {
        let starts = std::iter::once(0).chain(self.0.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self.0.iter().map(|(first, _)| *first).chain(std::iter::once(completions));
        starts.zip(ends).flat_map(|(start, end)| start..end).take_while(move |index| *index < completions)
    }
}

impl fmt::Display for Indexes {
    /// Two consecutive indexes are written separately, and more as a range, as in Kubernetes.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn indexes_are_formatted_as_in_kubernetes() {
        assert_eq!(Indexes::default().with([7, 1, 3, 5, 4]).to_string(), "1,3-5,7");
        assert_eq!(Indexes::default().with([0, 1]).to_string(), "0,1");
        assert_eq!(Indexes::parse("0,1,2-9,x,12-", 5).to_string(), "0-4");
        assert_eq!(Indexes::parse("", 5), Indexes::default());
        assert_eq!(Indexes::parse("1-2", 5).missing(5).collect::<Vec<_>>(), [0, 3, 4]);
    }

    proptest! {
        #[test]
        fn indexes_behave_as_a_set(first: BTreeSet<u8>, second: BTreeSet<u8>) {
            let all: BTreeSet<i32> = first.union(&second).map(|index| i32::from(*index)).collect();
            let both = first.intersection(&second).count();
            let [first, second] = [first, second].map(|of| Indexes::default().with(of.into_iter().map(i32::from)));
            prop_assert_eq!(first.shared(&second) as usize, both);
            let made = first.with(all.iter().copied());
            prop_assert_eq!(made.count() as usize, all.len());
            prop_assert_eq!(&Indexes::parse(&made.to_string(), 256), &made);
            for index in 0..256 {
                prop_assert_eq!(made.contains(index), all.contains(&index));
            }
            let missing: Vec<i32> = (0..256).filter(|index| !all.contains(index)).collect();
            prop_assert_eq!(made.missing(256).collect::<Vec<_>>(), missing);
        }
    }
}
