//! The settings of `backup.yaml` that depend on the calendar: the time of day, and daily, weekly and monthly retention.
//! Pure, and shared by the backups of the cluster and of volumes. Times are seconds since the epoch.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time, date};
use jiff::tz::TimeZone;

const HOUR_S: i64 = 3_600;
const DAY_S: i64 = 24 * HOUR_S;
/// Intervals are counted from this day, so that weekly backups are made on Sundays.
const SUNDAY: Date = date(1970, 1, 4);

/// The default has no time of day, and keeps nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Calendar {
    /// The time of day that the intervals are aligned with.
    pub at: Option<Time>,
    pub zone: TimeZone,
    pub daily: usize,
    pub weekly: usize,
    pub monthly: usize,
}

impl Calendar {
    /// Whether intervals of this length keep returning to the same time of day.
    pub fn can_align(every_s: i64) -> bool {
        every_s > 0 && (DAY_S % every_s == 0 || every_s % DAY_S == 0)
    }

    /// Whether another interval has begun since the backup at `last_s`.
    pub fn is_due(&self, every_s: i64, last_s: i64, now_s: i64) -> bool {
        // A timestamp from a clock that was ahead must not postpone a backup.
        if now_s < last_s {
            return true;
        }

        let has_elapsed = now_s.saturating_sub(last_s) >= every_s;
        let Some(at) = self.at.filter(|_| every_s > 0) else { return has_elapsed };

        let origin = SUNDAY.to_datetime(at);
        let interval = |time_s| self.local(time_s).duration_since(origin).as_secs().div_euclid(every_s);
        // Frequent backups continue during the hour that is repeated when daylight saving time ends.
        interval(now_s) > interval(last_s) || (has_elapsed && every_s <= HOUR_S)
    }

    /// Selects the last backup of each of the most recent days, weeks and months that have one, as `restic forget` does.
    pub fn kept(&self, times_s: impl IntoIterator<Item = i64>) -> BTreeSet<i64> {
        let times_s: BTreeSet<i64> = times_s.into_iter().collect();

        let mut kept = BTreeSet::new();
        let mut keep = |count: usize, period: fn(Date) -> (i16, i16)| {
            let mut seen = BTreeSet::new();
            let newest_first = times_s.iter().rev().copied();
            kept.extend(newest_first.filter(|time_s| seen.insert(period(self.local(*time_s).date()))).take(count));
        };
        keep(self.daily, |day| (day.year(), day.day_of_year()));
        keep(self.weekly, |day| (day.iso_week_date().year(), day.iso_week_date().week().into()));
        keep(self.monthly, |day| (day.year(), day.month().into()));
        kept
    }

    fn local(&self, time_s: i64) -> DateTime {
        self.zone.to_datetime(Timestamp::from_second(time_s).unwrap_or_default())
    }
}

impl Default for Calendar {
    fn default() -> Self {
        Self { at: None, zone: TimeZone::UTC, daily: 0, weekly: 0, monthly: 0 }
    }
}

#[cfg(test)]
mod tests;
