//! CronJob: creates Jobs on a schedule.

use serde_json::{Map, Value};

use super::{Access, KindDef, Rules, Schedule, job};
use crate::Object;
use crate::defaults::template;
use crate::fields::{absent, items, present, text, text_or};
use crate::meta::{self, child_mut};
use crate::quantity::age;
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, NONE, Row, UNSET, containers, selector};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    short_names: &["cj"],
    categories: &["all"],
    has_status: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {schedule: '0 0 1 1 *', jobTemplate: {spec: {template: {spec: {restartPolicy: Never, \
              containers: [{name: c, image: nginx}]}}}}}}",
    rules: Rules {
        defaults,
        validate,
        validate_create: |object, causes| {
            // The controller appends eleven characters, and Job names are limited to 63.
            if meta::name(object).len() > NAME_LEN_MAX {
                let why = format!("must be no more than {NAME_LEN_MAX} characters");
                causes.invalid("metadata.name", &meta::name(object).into(), &why);
            }
        },
        columns: &[
            NAME,
            Column::text("Schedule", "CronJobSpec.schedule"),
            Column::text("Timezone", "CronJobSpec.timeZone"),
            Column::of("boolean", "Suspend", "CronJobSpec.suspend"),
            Column::of("integer", "Active", "CronJobStatus.active").of_status(),
            Column::text("Last Schedule", "CronJobStatus.lastScheduleTime").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "JobSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("batch", "v1", "CronJob", "cronjobs")
};

const NAME_LEN_MAX: usize = 52;
const TIME_ZONE_PART_LEN_MAX: usize = 14;

fn defaults(object: &mut Object) {
    let spec = child_mut(object, "spec");
    absent(spec, "concurrencyPolicy", "Allow");
    absent(spec, "suspend", false);
    absent(spec, "successfulJobsHistoryLimit", 3);
    absent(spec, "failedJobsHistoryLimit", 1);
    absent(spec, "jobTemplate", Map::new());
    if let Some(job) = present(spec, "jobTemplate") {
        absent(job, "metadata", Map::new());
        absent(job, "spec", Map::new());
        if let Some(spec) = present(job, "spec") {
            job::failure_conditions(spec);
            template(spec);
        }
    }
    child_mut(object, "status");
}

fn validate(object: &Object, causes: &mut Causes) {
    let spec = &object["spec"];
    let schedule = text(spec, "schedule");
    if schedule.is_empty() {
        causes.required("spec.schedule", "");
    } else {
        if let Err(why) = Schedule::parse(schedule) {
            causes.invalid("spec.schedule", &schedule.into(), &why);
        }
        if schedule.contains("TZ") {
            let why = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
            causes.invalid("spec.schedule", &schedule.into(), why);
        }
    }
    causes.not_negative("spec.startingDeadlineSeconds", &spec["startingDeadlineSeconds"]);
    if let Some(zone) = spec["timeZone"].as_str()
        && let Err(why) = time_zone(zone)
    {
        causes.invalid("spec.timeZone", &zone.into(), &why);
    }
    causes.one_of("spec.concurrencyPolicy", &spec["concurrencyPolicy"], &["Allow", "Forbid", "Replace"]);
    let (jobs, path) = (&spec["jobTemplate"]["spec"], "spec.jobTemplate.spec");
    job::spec(jobs, path, causes);
    if !jobs["selector"].is_null() {
        causes.invalid(format!("{path}.selector"), &jobs["selector"], "`selector` will be auto-generated");
    }
    if jobs["manualSelector"] == true {
        causes.not_supported(format!("{path}.manualSelector"), "true", &["nil", "false"]);
    }
    for field in ["successfulJobsHistoryLimit", "failedJobsHistoryLimit"] {
        causes.not_negative(format!("spec.{field}"), &spec[field]);
    }
}

/// Checks only the syntax of a time zone name. Admission checks that the zone exists on the machine.
fn time_zone(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("timeZone must be nil or non-empty string".to_owned());
    }
    if name.eq_ignore_ascii_case("Local") {
        return Err("timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones".to_owned());
    }
    let is_part = |part: &str| {
        let letters = part.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_+".contains(&b));
        !matches!(part, "" | "." | "..") && !part.starts_with('-') && part.len() <= TIME_ZONE_PART_LEN_MAX && letters
    };
    if name.split('/').all(is_part) { Ok(()) } else { Err(format!("unknown time zone {name}")) }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let suspended = match spec["suspend"].as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => UNSET,
    };
    let last = status["lastScheduleTime"].as_str().and_then(|at| at.parse().ok());
    let jobs = &spec["jobTemplate"]["spec"];
    let [names, images] = containers(&jobs["template"]);
    vec![
        row.name(),
        text(spec, "schedule").into(),
        text_or(&spec["timeZone"], NONE).into(),
        suspended.into(),
        items(&status["active"]).len().into(),
        last.map_or(NONE.to_owned(), |at| age(Some(at), row.now)).into(),
        row.age(),
        names,
        images,
        selector(&jobs["selector"]).into(),
    ]
}
