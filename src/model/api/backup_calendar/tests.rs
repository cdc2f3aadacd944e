//! Tests the times and the retention of backups in Berlin. In 2026, its clocks change on March 29 and October 25.

use super::*;

fn berlin() -> Calendar {
    let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    Calendar { at: Some(Time::constant(2, 30, 0, 0)), zone, ..Calendar::default() }
}

fn seconds(local: &str) -> i64 {
    berlin().zone.to_timestamp(format!("2026-{local}").parse().unwrap()).unwrap().as_second()
}

fn shown(times_s: impl IntoIterator<Item = i64>) -> String {
    let show = |time_s| berlin().local(time_s).strftime("%m-%d %H:%M").to_string();
    times_s.into_iter().map(show).collect::<Vec<_>>().join(", ")
}

/// The next three backups of a server that runs from `start` on.
fn next_backups(calendar: &Calendar, hours: i64, last: &str, start: &str) -> String {
    let mut last_s = seconds(last);
    let made = (seconds(start)..).step_by(60).filter(|now_s| {
        let is_due = calendar.is_due(hours * HOUR_S, last_s, *now_s);
        if is_due {
            last_s = *now_s;
        }
        is_due
    });
    shown(made.take(3))
}

#[test]
fn backups_follow_the_local_clock() {
    for (hours, last, expected) in [
        (24, "01-05 15:00", "01-06 02:30, 01-07 02:30, 01-08 02:30"),
        (6, "01-05 15:00", "01-05 20:30, 01-06 02:30, 01-06 08:30"),
        (168, "01-05 15:00", "01-11 02:30, 01-18 02:30, 01-25 02:30"),
        (24, "03-28 02:30", "03-29 03:00, 03-30 02:30, 03-31 02:30"),
        (24, "10-24 02:30", "10-25 02:30, 10-26 02:30, 10-27 02:30"),
        (1, "10-25 01:30", "10-25 02:30, 10-25 02:30, 10-25 03:30"),
    ] {
        assert_eq!(next_backups(&berlin(), hours, last, last), expected);
    }
}

#[test]
fn an_outage_or_a_wrong_clock_causes_one_backup_at_another_time() {
    for last in ["01-01 02:30", "12-01 02:30"] {
        let after = |calendar| next_backups(&calendar, 24, last, "01-05 09:00");
        assert_eq!(after(berlin()), "01-05 09:00, 01-06 02:30, 01-07 02:30");
        assert_eq!(after(Calendar::default()), "01-05 09:00, 01-06 09:00, 01-07 09:00");
    }
}

#[test]
fn the_last_backup_of_each_local_period_that_has_one_is_kept() {
    let times = ["01-10 12:00", "01-31 23:30", "02-01 00:30", "02-01 23:30", "02-02 00:30", "04-07 12:00"];
    let kept = |daily, weekly, monthly| shown(Calendar { daily, weekly, monthly, ..berlin() }.kept(times.map(seconds)));

    assert_eq!(kept(0, 0, 0), "");
    assert_eq!(kept(4, 0, 0), "01-31 23:30, 02-01 23:30, 02-02 00:30, 04-07 12:00");
    assert_eq!(kept(0, 4, 0), "01-10 12:00, 02-01 23:30, 02-02 00:30, 04-07 12:00");
    assert_eq!(kept(0, 0, 9), "01-31 23:30, 02-02 00:30, 04-07 12:00");
    assert_eq!(kept(1, 1, 1), "04-07 12:00");
}
