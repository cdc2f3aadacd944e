//! Explains why a CronJob starts no jobs, and when it starts the next one.
//!
//! Pure.

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use phalanx_api::kinds::{Schedule, ZoneError, time_zone};
use phalanx_api::meta;
use phalanx_api::quantity::human_duration;
use phalanx_pods::clock::is_ahead;
use serde_json::Value;

use crate::disk_space;
use crate::facts::{Facts, Finding, argument, condition, named, written};
use crate::text::{self, because, list_at, parse_time, sentence, str_at};
use crate::workload::{refusal, suspended};

pub fn findings(object: &Value, facts: &Facts) -> Vec<Finding> {
    if object["spec"]["suspend"] == true {
        return vec![suspended("It is suspended and starts no jobs.", object)];
    }
    let (schedule, zone) = match times(object, jiff::tz::db()) {
        Ok(times) => times,
        Err(finding) => return vec![finding],
    };
    if schedule.next(facts.now, &zone).is_none() {
        let never = format!("It starts no jobs: the schedule {:?} never matches.", str_at(object, "/spec/schedule"));
        return vec![Finding::new(never).helped_by("correct its schedule")];
    }
    let mut found = Vec::new();
    let last = parse_time(&object["status"]["lastScheduleTime"]);
    let is_due = last.is_some_and(|last| is_ahead(last, facts.now) || schedule.last(last, facts.now, &zone).is_some());
    if let Some(running) = list_at(object, "/status/active").first()
        && is_due
        && object["spec"]["concurrencyPolicy"] == "Forbid"
    {
        let name = str_at(running, "/name");
        let finding = Finding::new(format!(
            "Its next job waits until job/{name} has finished: concurrent jobs are not allowed (concurrencyPolicy Forbid)."
        ));
        found.push(finding.helped_by(format!("check why job/{name} is taking so long, or allow concurrent jobs")));
    }
    found.extend(disk_space::finding(facts).or_else(|| refusal(object, facts).filter(|_| is_late(object, facts.now))));
    found.extend(last_failure(object, facts));
    found
}

/// Whether a job is due and none is running.
pub fn is_late(object: &Value, now: Timestamp) -> bool {
    let Ok((schedule, zone)) = times(object, jiff::tz::db()) else { return false };
    let is_due = done_until(object).is_some_and(|last| schedule.last(last, now, &zone).is_some());
    is_due && object["spec"]["suspend"] != true && list_at(object, "/status/active").is_empty()
}

/// A sentence that reports when the next job starts.
pub fn well(object: &Value, now: Timestamp) -> Option<String> {
    let (schedule, zone) = times(object, jiff::tz::db()).ok()?;

    // The controller does not repeat a time that a server with a slightly faster clock has served.
    let done = done_until(object).filter(|done| !is_ahead(*done, now));
    let next = done.and_then(|done| schedule.next(done, &zone)).filter(|next| *next > now);
    let next = next.or_else(|| schedule.next(now, &zone))?;
    Some(format!("Its next job starts in {}.", human_duration(next.as_second() - now.as_second())))
}

/// The recorded time up to which the schedule needs no job.
fn done_until(object: &Value) -> Option<Timestamp> {
    parse_time(&object["status"]["lastScheduleTime"]).or_else(|| parse_time(&object["metadata"]["creationTimestamp"]))
}

/// Parses the schedule and its time zone, which defaults to UTC.
fn times(object: &Value, zones: &TimeZoneDatabase) -> Result<(Schedule, TimeZone), Finding> {
    let starts_none = |why: String| {
        let finding = Finding::new(format!("It starts no jobs: {}", sentence(&why)));
        finding.helped_by("correct its schedule, or its timeZone")
    };
    let zone = match str_at(object, "/spec/timeZone") {
        "" => TimeZone::UTC,
        name => time_zone(zones, name).map_err(|why| match why {
            ZoneError::Unknown => starts_none(format!("there is no time zone {name:?}")),
            // The server may run on another machine that has the data.
            ZoneError::NoData => {
                let what = "Its schedule cannot be evaluated: this machine has no time zone data.";
                Finding::new(what)
                    .helped_by("install the tzdata package here and on the servers, which need it to start these jobs")
            }
        })?,
    };
    let schedule = str_at(object, "/spec/schedule");
    let parsed = Schedule::parse(schedule);
    let parsed = parsed.map_err(|why| starts_none(format!("its schedule {schedule:?} is invalid: {why}")))?;
    Ok((parsed, zone))
}

/// Returns a finding if the newest job failed.
fn last_failure(object: &Value, facts: &Facts) -> Option<Finding> {
    let uid = str_at(object, "/metadata/uid");
    let is_own = |job: &&Value| meta::controller(job).is_some_and(|owner| owner["uid"] == uid);
    let jobs = facts.others("Job")?.iter().filter(is_own);
    let created =
        |job: &Value| parse_time(&job["metadata"]["creationTimestamp"]).filter(|at| !is_ahead(*at, facts.now));
    let newest = jobs.max_by_key(|job| (created(job), text::name(job).to_owned()))?;
    let failed = condition(newest, "Failed")?;
    let job = named(newest);
    Some(
        Finding::new(because(&format!("Its last job, {job}, has failed"), str_at(failed, "/message")))
            .helped_by(format!("run `phalanx why {}`", argument(newest)))
            .by([written(failed)]),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_time_zone_data_is_reported_without_blaming_the_schedule() {
        let says = |zone: &str| {
            let object = json!({"spec": {"schedule": "0 4 * * *", "timeZone": zone}});
            times(&object, &TimeZoneDatabase::none()).err().map(|finding| finding.says())
        };
        assert_eq!(says("Etc/UTC"), None);
        let said = says("Europe/Berlin").expect("it cannot tell");
        assert!(
            said.contains("this machine has no") && said.contains("tzdata") && !said.contains("timeZone"),
            "{said}"
        );
    }

    #[test]
    fn the_next_start_is_the_one_that_the_controller_will_choose() {
        let next = |last: &str| {
            let object = json!({"spec": {"schedule": "0 * * * *"}, "status": {"lastScheduleTime": last}});
            well(&object, "2026-01-01T11:59:00Z".parse().unwrap()).unwrap()
        };

        assert_eq!(next("2026-01-01T12:00:00Z"), "Its next job starts in 61m.");
        assert_eq!(next("2027-01-01T12:00:00Z"), "Its next job starts in 60s.");
    }
}
