//! Job: pods that run until enough of them have succeeded.

use std::collections::HashSet;

use serde_json::{Map, Value, json};

use super::{Access, KindDef, Rules};
use crate::defaults::{pod_spec, template};
use crate::fields::{absent, each, entries, items, present, replace, text};
use crate::meta::{self, child_mut, metadata_mut};
use crate::quantity::human_duration;
use crate::table::{AGE, CONTAINERS, Column, IMAGES, NAME, Row, number};
use crate::validate::{Causes, dns_label, names, pod, qualified_name, workload};
use crate::{LabelSelector, Object};

pub static KIND: KindDef = KindDef {
    categories: &["all"],
    selectable_fields: &["status.successful"],
    has_status: true,
    has_generation: true,
    access: Access::Write,
    example: "{spec: {template: {spec: {restartPolicy: Never, containers: [{name: c, image: nginx}]}}}}",
    rules: Rules {
        defaults,
        // The field has a different name in the object.
        field: |job, field| {
            let succeeded = || job["status"]["succeeded"].as_i64().unwrap_or_default().to_string();
            (field == "status.successful").then(succeeded)
        },
        prepare_create: |job, _| own_pods(job),
        validate,
        validate_update,
        validate_status: |_, new, causes| status(&new["status"], causes),
        validate_user: |old, new, causes| {
            if let Some(old) = old.filter(|old| old["status"] != new["status"]) {
                causes.since(old, new, consistent_status);
                stays_finished(old, new, causes);
                keeps_progress(old, new, causes);
            }
        },
        columns: &[
            NAME,
            Column::text("Status", "Status of the job.").of_status(),
            Column::text("Completions", "JobStatus.succeeded").of_status(),
            Column::text("Duration", "Time required to complete the job.").of_status(),
            AGE,
            CONTAINERS,
            IMAGES,
            Column::text("Selector", "JobSpec.selector").wide(),
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("batch", "v1", "Job", "jobs")
};

/// The labels that identify a Job's pods: its UID and its name, each also under the legacy unprefixed key.
const UID_LABELS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
const NAME_LABELS: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];
/// The maximum parallelism of an indexed Job.
const PARALLELISM_MAX: i64 = 100_000;
/// The limit for `maxFailedIndexes`, and the lower limit for it and for parallelism above `COMPLETIONS_MANY`
/// completions.
const FAILED_INDEXES_MAX: i64 = 100_000;
const COMPLETIONS_MANY: i64 = 100_000;
const OF_MANY_MAX: i64 = 10_000;
const MANAGED_BY_LEN_MAX: usize = 63;
const FAILURE_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
const CONDITIONS_MAX: usize = 20;
const SUCCESS_RULES_MAX: usize = 20;
const INDEXES_LEN_MAX: usize = 64 << 10;

fn defaults(job: &mut Object) {
    let spec = child_mut(job, "spec");
    let given = |spec: &Map<String, Value>, field: &str| spec.get(field).is_some_and(|value| !value.is_null());
    if !given(spec, "completions") && !given(spec, "parallelism") {
        absent(spec, "completions", 1);
    }
    absent(spec, "parallelism", 1);
    let retries = if given(spec, "backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
    absent(spec, "backoffLimit", retries);
    absent(spec, "completionMode", "NonIndexed");
    absent(spec, "suspend", false);
    absent(spec, "manualSelector", false);
    let replacement = if given(spec, "podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    absent(spec, "podReplacementPolicy", replacement);
    failure_conditions(spec);
    template(spec);
    child_mut(job, "status");
}

/// The status of a condition pattern defaults to `True`.
pub(super) fn failure_conditions(spec: &mut Map<String, Value>) {
    let Some(policy) = present(spec, "podFailurePolicy") else { return };
    for rule in each(policy, "rules") {
        each(rule, "onPodConditions").for_each(|pattern| absent(pattern, "status", "True"));
    }
}

/// Generates a new Job's selector and pod labels from its UID, unless `manualSelector` is set.
fn own_pods(job: &mut Object) {
    let named = meta::labels(job).is_some_and(|labels| !labels.is_empty());
    if job["spec"]["manualSelector"] != true {
        let (name, uid) = (meta::name(job).to_owned(), meta::uid(job).to_owned());
        let spec = child_mut(job, "spec");
        template(spec);
        let labels = child_mut(child_of(spec, "template"), "metadata").entry("labels").or_insert_with(|| json!({}));
        if let Some(labels) = labels.as_object_mut() {
            // Keep the client's values, so that validation can report them if they are wrong.
            NAME_LABELS.iter().for_each(|key| absent(labels, key, name.as_str()));
            UID_LABELS.iter().for_each(|key| absent(labels, key, uid.as_str()));
        }
        let selector = child_mut(child_of(spec, "selector"), "matchLabels");
        absent(selector, UID_LABELS[0], uid);
    }
    let labels = job["spec"]["template"]["metadata"]["labels"].clone();
    if !named && !entries(&labels).is_empty() {
        metadata_mut(job).insert("labels".to_owned(), labels);
    }
}

fn child_of<'a>(map: &'a mut Map<String, Value>, field: &str) -> &'a mut Value {
    map.entry(field).or_insert_with(|| json!({}))
}

fn validate(job: &Object, causes: &mut Causes) {
    let spec = &job["spec"];
    if spec["manualSelector"] != true && !spec["selector"].is_null() {
        generated(job, causes);
    }
    self::spec(spec, "spec", causes);
    if spec["selector"].is_null() {
        causes.required("spec.selector", "");
    }
    workload::selector_of(spec, causes);
    let completions = number(&spec["completions"]);
    if text(spec, "completionMode") == "Indexed" && completions > 0 {
        // The last pod's host name.
        let host = format!("{}-{}", meta::name(job), completions - 1);
        if dns_label(&host).is_err() {
            let why = format!("will not able to create pod with invalid DNS label: {host}");
            causes.invalid("metadata.name", &meta::name(job).into(), &why);
        }
    }
}

fn generated(job: &Object, causes: &mut Causes) {
    let labels = &job["spec"]["template"]["metadata"]["labels"];
    let (uid, name) = (meta::uid(job), meta::name(job));
    let mut expected = Map::new();
    for (key, value) in [(UID_LABELS[1], uid), (NAME_LABELS[1], name), (UID_LABELS[0], uid), (NAME_LABELS[0], name)] {
        let (path, why) = (format!("spec.template.metadata.labels[{key}]"), format!("must be '{value}'"));
        match labels[key].as_str() {
            None => causes.required(path, &why),
            Some(other) if other != value => causes.invalid(path, labels, &why),
            Some(_) => {}
        }
        expected.insert(key.to_owned(), value.into());
    }
    let selector = &job["spec"]["selector"];
    if LabelSelector::from_object(selector).is_ok_and(|selector| !selector.matches(Some(&expected))) {
        causes.invalid("spec.selector", selector, "`selector` not auto-generated");
    }
}

/// Validates a Job spec, which is also used in a CronJob's template.
pub(super) fn spec(spec: &Value, path: &str, causes: &mut Causes) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        causes.not_negative(format!("{path}.{field}"), &spec[field]);
    }
    if !spec["maxFailedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null() {
        causes.required(format!("{path}.backoffLimitPerIndex"), "when maxFailedIndexes is specified");
    }
    let manager = text(spec, "managedBy");
    if !spec["managedBy"].is_null() {
        if let Err(why) = names::domain_path(manager) {
            causes.invalid(format!("{path}.managedBy"), &manager.into(), &why);
        }
        if manager.len() > MANAGED_BY_LEN_MAX {
            causes.too_long(format!("{path}.managedBy"), MANAGED_BY_LEN_MAX);
        }
    }
    completion(spec, path, causes);
    if !spec["podFailurePolicy"].is_null() {
        failure_policy(spec, &format!("{path}.podFailurePolicy.rules"), causes);
    }
    if !spec["successPolicy"].is_null() {
        success_policy(spec, &format!("{path}.successPolicy"), causes);
    }
    let replacements: &[&str] =
        if spec["podFailurePolicy"].is_null() { &["Failed", "TerminatingOrFailed"] } else { &["Failed"] };
    causes.one_of_if_any(format!("{path}.podReplacementPolicy"), &spec["podReplacementPolicy"], replacements);
    pod::template(&spec["template"], &format!("{path}.template"), causes);
    let restart = format!("{path}.template.spec.restartPolicy");
    match text(&spec["template"]["spec"], "restartPolicy") {
        // These are the defaults, so the user has not chosen a policy.
        "" | "Always" => causes.required(restart, "valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if !spec["podFailurePolicy"].is_null() => {
            causes.invalid(
                restart,
                &"OnFailure".into(),
                "only \"Never\" is supported when podFailurePolicy is specified",
            );
        }
        "OnFailure" | "Never" => {}
        other => causes.not_supported(restart, other, &["OnFailure", "Never"]),
    }
}

fn completion(spec: &Value, path: &str, causes: &mut Causes) {
    let at = |field: &str| format!("{path}.{field}");
    let (parallelism, failed) = (&spec["parallelism"], &spec["maxFailedIndexes"]);
    let completions = &spec["completions"];
    match spec["completionMode"].as_str() {
        None | Some("NonIndexed") => {
            for field in ["backoffLimitPerIndex", "maxFailedIndexes"] {
                if !spec[field].is_null() {
                    causes.invalid(at(field), &spec[field], "requires indexed completion mode");
                }
            }
        }
        Some("Indexed") => {
            if completions.is_null() {
                causes.required(at("completions"), "when completion mode is Indexed");
            }
            if number(parallelism) > PARALLELISM_MAX {
                let why = format!("must be less than or equal to {PARALLELISM_MAX} when completion mode is Indexed");
                causes.invalid(at("parallelism"), parallelism, &why);
            }
            if !completions.is_null() && number(failed) > number(completions) {
                causes.invalid(at("maxFailedIndexes"), failed, "must be less than or equal to completions");
            }
            if number(failed) > FAILED_INDEXES_MAX {
                let why = format!("must be less than or equal to {FAILED_INDEXES_MAX}");
                causes.invalid(at("maxFailedIndexes"), failed, &why);
            }
            if number(completions) > COMPLETIONS_MANY && !spec["backoffLimitPerIndex"].is_null() {
                if failed.is_null() {
                    let why = format!("must be specified when completions is above {COMPLETIONS_MANY}");
                    causes.required(at("maxFailedIndexes"), &why);
                }
                for field in ["parallelism", "maxFailedIndexes"].into_iter().filter(|f| number(&spec[*f]) > OF_MANY_MAX)
                {
                    let why = format!(
                        "must be less than or equal to {OF_MANY_MAX} when completions are above {COMPLETIONS_MANY} and used with backoff limit per index"
                    );
                    causes.invalid(at(field), &spec[field], &why);
                }
            }
        }
        Some(other) => causes.not_supported(at("completionMode"), other, &["NonIndexed", "Indexed"]),
    }
}

fn failure_policy(spec: &Value, path: &str, causes: &mut Causes) {
    let rules = items(&spec["podFailurePolicy"]["rules"]);
    causes.too_many(path, rules.len(), FAILURE_RULES_MAX);
    let pod = &spec["template"]["spec"];
    let containers: HashSet<&str> =
        ["containers", "initContainers"].iter().flat_map(|list| items(&pod[*list])).map(|c| text(c, "name")).collect();
    for (at, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{at}]");
        let actions = ["Count", "FailIndex", "FailJob", "Ignore"];
        match text(rule, "action") {
            "" => {
                let why = format!("valid values: {actions:?}").replace("\", \"", "\" \"");
                causes.required(format!("{path}.action"), &why);
            }
            "FailIndex" if spec["backoffLimitPerIndex"].is_null() => {
                let why = "requires the backoffLimitPerIndex to be set";
                causes.invalid(format!("{path}.action"), &"FailIndex".into(), why);
            }
            action if actions.contains(&action) => {}
            other => causes.not_supported(format!("{path}.action"), other, &actions),
        }
        let (codes, conditions) = (&rule["onExitCodes"], items(&rule["onPodConditions"]));
        if !codes.is_null() {
            exit_codes(codes, &containers, &format!("{path}.onExitCodes"), causes);
        }
        let list = format!("{path}.onPodConditions");
        causes.too_many(&list, conditions.len(), CONDITIONS_MAX);
        for (at, pattern) in conditions.iter().enumerate() {
            let path = format!("{list}[{at}]");
            if let Err(why) = qualified_name(text(pattern, "type")) {
                causes.invalid(format!("{path}.type"), &pattern["type"], &why);
            }
            match text(pattern, "status") {
                "" => causes.required(format!("{path}.status"), "valid values: [\"False\" \"True\" \"Unknown\"]"),
                "True" | "False" | "Unknown" => {}
                other => causes.not_supported(format!("{path}.status"), other, &["False", "True", "Unknown"]),
            }
        }
        let why = match (codes.is_null(), conditions.is_empty()) {
            (false, false) => "specifying both OnExitCodes and OnPodConditions is not supported",
            (true, true) => "specifying one of OnExitCodes and OnPodConditions is required",
            _ => continue,
        };
        causes.push("FieldValueInvalid", path, format!("Invalid value: {why}"));
    }
}

fn exit_codes(codes: &Value, containers: &HashSet<&str>, path: &str, causes: &mut Causes) {
    let operator = text(codes, "operator");
    match operator {
        "" => causes.required(format!("{path}.operator"), "valid values: [\"In\" \"NotIn\"]"),
        "In" | "NotIn" => {}
        other => causes.not_supported(format!("{path}.operator"), other, &["In", "NotIn"]),
    }
    if codes["containerName"].as_str().is_some_and(|name| !containers.contains(name)) {
        let why = "must be one of the container or initContainer names in the pod template";
        causes.invalid(format!("{path}.containerName"), &codes["containerName"], why);
    }
    let (values, path) = (items(&codes["values"]), format!("{path}.values"));
    if values.is_empty() {
        causes.invalid(&path, &json!([]), "at least one value is required");
    }
    causes.too_many(&path, values.len(), EXIT_CODES_MAX);
    let mut seen = HashSet::new();
    for (at, value) in values.iter().enumerate() {
        if operator == "In" && number(value) == 0 {
            causes.invalid(format!("{path}[{at}]"), value, "must not be 0 for the In operator");
        }
        if !seen.insert(number(value)) {
            causes.duplicate(format!("{path}[{at}]"), value);
        }
    }
    if !values.is_sorted_by_key(number) {
        causes.invalid(path, &codes["values"], "must be ordered");
    }
}

fn success_policy(spec: &Value, path: &str, causes: &mut Causes) {
    if text(spec, "completionMode") != "Indexed" {
        causes.invalid(path, &spec["successPolicy"], "requires indexed completion mode");
        return;
    }
    let (rules, path) = (items(&spec["successPolicy"]["rules"]), format!("{path}.rules"));
    if rules.is_empty() {
        causes.required(&path, "at least one rules must be specified when the successPolicy is specified");
    }
    causes.too_many(&path, rules.len(), SUCCESS_RULES_MAX);
    for (at, rule) in rules.iter().enumerate() {
        let path = format!("{path}[{at}]");
        let (count, indexes) = (&rule["succeededCount"], &rule["succeededIndexes"]);
        if count.is_null() && indexes.is_null() {
            causes.required(&path, "at least one of succeededCount or succeededIndexes must be specified");
        }
        let completions = number(&spec["completions"]);
        let mut most = completions;
        if let Some(text) = indexes.as_str() {
            let field = format!("{path}.succeededIndexes");
            if text.len() > INDEXES_LEN_MAX {
                causes.too_long(&field, INDEXES_LEN_MAX);
            }
            match count_indexes(text, completions) {
                Ok(total) => most = total,
                Err(why) => {
                    most = 0;
                    causes.invalid(field, indexes, &format!("error parsing succeededIndexes: {why}"));
                }
            }
        }
        causes.not_negative(format!("{path}.succeededCount"), count);
        if number(count) > most {
            let what = if indexes.is_null() {
                "the number of specified completions"
            } else {
                "the number of indexes in the specified succeededIndexes field"
            };
            let why = format!("must be less than or equal to {most} ({what})");
            causes.invalid(format!("{path}.succeededCount"), count, &why);
        }
    }
}

/// Counts the indexes in a list such as `1,3-5`. They must be increasing and below `completions`.
fn count_indexes(text: &str, completions: i64) -> Result<i64, String> {
    let (mut total, mut last) = (0, -1);
    for part in text.split(',').filter(|_| !text.is_empty()) {
        let index = |digits: &str| match digits.parse::<i64>() {
            Ok(index) if index >= completions => Err(format!("too large index: {digits:?}")),
            Ok(index) if index >= 0 => Ok(index),
            _ => Err(format!("cannot convert string to integer for index: {digits:?}")),
        };
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let (from, to) = (index(from)?, index(to)?);
        if from <= last {
            return Err(format!("non-increasing order, previous: {last}, current: {from}"));
        }
        if to < from {
            return Err(format!("non-increasing order, previous: {from}, current: {to}"));
        }
        total += to - from + 1;
        last = to;
    }
    Ok(total)
}

fn validate_update(old: &Object, new: &Object, causes: &mut Causes) {
    let (before, after) = (&old["spec"], &new["spec"]);
    let elastic = text(after, "completionMode") == "Indexed" && !after["completions"].is_null();
    if !elastic {
        causes.immutable("spec.completions", &before["completions"], &after["completions"]);
    } else if before["completions"] != after["completions"] && after["completions"] != after["parallelism"] {
        let why = "can only be modified in tandem with spec.parallelism";
        causes.invalid("spec.completions", &after["completions"], why);
    }
    causes.immutable("spec.selector", &before["selector"], &after["selector"]);
    let (mut old_template, mut template) = (before["template"].clone(), after["template"].clone());
    if rests(old) {
        // A queueing controller may still change the pods' placement and resources.
        for side in [&mut old_template, &mut template] {
            movable(side);
        }
    }
    if old_template != template {
        causes.invalid("spec.template", &after["template"], "field is immutable");
    }
    for field in ["completionMode", "podFailurePolicy", "backoffLimitPerIndex", "managedBy", "successPolicy"] {
        causes.immutable(format!("spec.{field}"), &before[field], &after[field]);
    }
}

/// Whether the Job is suspended and has no active pods.
fn rests(job: &Object) -> bool {
    let status = &job["status"];
    let has_stopped = items(&status["conditions"]).iter().any(|c| c["type"] == "Suspended" && c["status"] == "True");
    job["spec"]["suspend"] == true && number(&status["active"]) == 0 && (status["startTime"].is_null() || has_stopped)
}

/// Removes the placement fields and container resources from a template.
fn movable(template: &mut Value) {
    // The stored template may lack newer defaults.
    pod_spec(child_mut(template, "spec"));
    for list in ["containers", "initContainers"] {
        let containers = template["spec"].as_object_mut().into_iter().flat_map(|spec| each(spec, list));
        containers.for_each(|container| drop(container.remove("resources")));
    }
    for field in ["annotations", "labels"] {
        replace(&mut template["metadata"], field, Value::Null);
    }
    for field in ["nodeSelector", "tolerations", "schedulingGates"] {
        replace(&mut template["spec"], field, Value::Null);
    }
    if !template["spec"]["affinity"].is_null() {
        replace(&mut template["spec"]["affinity"], "nodeAffinity", Value::Null);
        if entries(&template["spec"]["affinity"]).is_empty() {
            replace(&mut template["spec"], "affinity", Value::Null);
        }
    }
}

fn status(status: &Value, causes: &mut Causes) {
    for field in ["active", "succeeded", "failed", "ready", "terminating"] {
        causes.not_negative(format!("status.{field}"), &status[field]);
    }
    for list in ["succeeded", "failed"] {
        let mut seen = HashSet::new();
        for (at, uid) in items(&status["uncountedTerminatedPods"][list]).iter().enumerate() {
            let path = format!("status.uncountedTerminatedPods.{list}[{at}]");
            if uid == "" {
                causes.invalid(path, uid, "must not be empty");
            } else if !seen.insert(uid.as_str()) {
                causes.duplicate(path, uid);
            }
        }
    }
}

fn has_condition(job: &Object, kind: &str) -> bool {
    items(&job["status"]["conditions"]).iter().any(|c| c["type"] == kind && c["status"] == "True")
}

/// Checks that a status from an external controller agrees with itself and with the spec.
fn consistent_status(job: &Object, causes: &mut Causes) {
    let (spec, status) = (&job["spec"], &job["status"]);
    for field in ["completedIndexes", "failedIndexes"] {
        if let Some(completions) = spec["completions"].as_i64()
            && let Err(why) = count_indexes(text(status, field), completions)
        {
            causes.invalid(format!("status.{field}"), &status[field], &format!("error parsing {field}: {why}"));
        }
    }
    let is_complete = has_condition(job, "Complete");
    for (field, is_wrong, why) in [
        (
            "completedIndexes",
            !text(status, "completedIndexes").is_empty() && spec["completionMode"] != "Indexed",
            "cannot set non-empty completedIndexes when non-indexed completion mode",
        ),
        (
            "failedIndexes",
            !status["failedIndexes"].is_null() && spec["backoffLimitPerIndex"].is_null(),
            "cannot set non-null failedIndexes when backoffLimitPerIndex is null",
        ),
        (
            "completionTime",
            !status["completionTime"].is_null() && !is_complete,
            "cannot set completionTime when there is no Complete=True condition",
        ),
        (
            "conditions",
            is_complete && has_condition(job, "Failed"),
            "cannot set Complete=True and Failed=true conditions",
        ),
        (
            "ready",
            number(&status["ready"]) > number(&status["active"]).max(0),
            "cannot set more ready pods than active",
        ),
    ] {
        if is_wrong {
            causes.invalid(format!("status.{field}"), &status[field], why);
        }
    }
}

/// Checks that a status keeps the times and counts that were recorded, on which deadlines and limits depend.
fn keeps_progress(old: &Object, new: &Object, causes: &mut Causes) {
    let (spec, was, is) = (&new["spec"], &old["status"], &new["status"]);
    let may_restart = spec["suspend"] == true || has_condition(old, "Suspended") && !has_condition(new, "Suspended");
    if !was["startTime"].is_null() && was["startTime"] != is["startTime"] && !may_restart {
        causes.invalid("status.startTime", &is["startTime"], "field is immutable for unsuspended job once set");
    }
    if !was["completionTime"].is_null() && !is["completionTime"].is_null() {
        causes.immutable("status.completionTime", &was["completionTime"], &is["completionTime"]);
    }
    // An elastic Job forgets the successes of the indexes that it drops.
    let is_elastic = spec["completionMode"] == "Indexed" && spec["completions"] == spec["parallelism"];
    for (counter, may_decrease) in [("failed", false), ("succeeded", is_elastic)] {
        let count = number(&is[counter]);
        if count < number(&was[counter]) && !may_decrease {
            let why = format!("cannot decrease the {counter} counter");
            causes.invalid(format_args!("status.{counter}"), &count.into(), &why);
        }
    }
}

fn stays_finished(old: &Object, new: &Object, causes: &mut Causes) {
    for kind in ["Complete", "Failed", "FailureTarget"] {
        if has_condition(old, kind) && !has_condition(new, kind) {
            let why = format!("cannot disable the terminal {kind}=True condition");
            causes.invalid("status.conditions", &new["status"]["conditions"], &why);
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let (succeeded, parallelism) = (number(&status["succeeded"]), number(&spec["parallelism"]));
    let completions = match spec["completions"].as_i64() {
        Some(completions) => format!("{succeeded}/{completions}"),
        None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        None => format!("{succeeded}/1"),
    };
    let time = |field: &str| status[field].as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    let duration = time("startTime")
        .map(|start| human_duration(time("completionTime").unwrap_or(row.now).as_second() - start.as_second()));
    let [age, names, images, selector] = row.end_of_workload();
    vec![
        row.name(),
        word(row.object).into(),
        completions.into(),
        duration.unwrap_or_default().into(),
        age,
        names,
        images,
        selector,
    ]
}

/// The Job's status column. A Job that no controller has started is not shown as running.
fn word(job: &Object) -> &'static str {
    let has = |kind: &str| has_condition(job, kind);
    let words = [
        (has("Complete"), "Complete"),
        (has("Failed"), "Failed"),
        (meta::is_terminating(job), "Terminating"),
        (has("Suspended"), "Suspended"),
        (has("FailureTarget"), "FailureTarget"),
        (has("SuccessCriteriaMet"), "SuccessCriteriaMet"),
        (job["status"]["startTime"].is_null(), "Pending"),
    ];
    words.into_iter().find(|(is_so, _)| *is_so).map_or("Running", |(_, word)| word)
}
