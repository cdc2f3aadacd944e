//! PriorityLevelConfiguration: the concurrency and queuing limits for requests of one priority.

use serde_json::{Map, Value};

use super::{KindDef, Rules, flow_schema};
use crate::Object;
use crate::fields::{absent, present, text};
use crate::meta::{self, child_mut};
use crate::table::{AGE, Column, NAME, NONE, Row, number};
use crate::validate::Causes;

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_status: true,
    has_generation: true,
    example: "{spec: {type: Limited, limited: {limitResponse: {type: Reject}}}}",
    rules: Rules {
        defaults,
        validate,
        validate_status: |_, new, causes| flow_schema::conditions(&new["status"], causes),
        columns: &[
            NAME,
            Column::text("Type", "PriorityLevelConfigurationSpec.type"),
            Column::text("NominalConcurrencyShares", "LimitedPriorityLevelConfiguration.nominalConcurrencyShares"),
            Column::text("Queues", "QueuingConfiguration.queues"),
            Column::text("HandSize", "QueuingConfiguration.handSize"),
            Column::text("QueueLengthLimit", "QueuingConfiguration.queueLengthLimit"),
            AGE,
        ],
        cells,
        ..Rules::NONE
    },
    ..KindDef::new("flowcontrol.apiserver.k8s.io", "v1", "PriorityLevelConfiguration", "prioritylevelconfigurations")
};

const QUEUES_MAX: i64 = 10_000_000;
/// The number of hash bits available for shuffle sharding.
const HASH_BITS: f64 = 60.0;

fn defaults(level: &mut Object) {
    let spec = child_mut(level, "spec");
    if let Some(exempt) = present(spec, "exempt") {
        absent(exempt, "nominalConcurrencyShares", 0);
        absent(exempt, "lendablePercent", 0);
    }
    if let Some(limited) = present(spec, "limited") {
        absent(limited, "nominalConcurrencyShares", 30);
        absent(limited, "lendablePercent", 0);
        absent(limited, "limitResponse", Map::new());
        if let Some(queuing) = present(limited, "limitResponse").and_then(|response| present(response, "queuing")) {
            absent(queuing, "queues", 64);
            absent(queuing, "handSize", 8);
            absent(queuing, "queueLengthLimit", 50);
        }
    }
    child_mut(level, "status");
}

fn validate(level: &Object, causes: &mut Causes) {
    let spec = &level["spec"];
    let (of, exempt, limited) = (text(spec, "type"), &spec["exempt"], &spec["limited"]);
    if (meta::name(level) == "exempt") != (of == "Exempt") {
        causes.invalid("spec.type", &of.into(), "type must be 'Exempt' if and only if name is 'exempt'");
    }
    match of {
        "Exempt" => {
            if !limited.is_null() {
                causes.forbidden("spec.limited", "must be nil if the type is not Limited");
            }
            shares(exempt, "spec.exempt", causes);
        }
        "Limited" => {
            if !exempt.is_null() {
                causes.forbidden("spec.exempt", "must be nil if the type is Limited");
            }
            if limited.is_null() {
                return causes.required("spec.limited", "must not be empty when type is Limited");
            }
            shares(limited, "spec.limited", causes);
            if number(&limited["borrowingLimitPercent"]) < 0 {
                let why = "if specified, must be a non-negative integer";
                causes.invalid("spec.limited.borrowingLimitPercent", &limited["borrowingLimitPercent"], why);
            }
            response(&limited["limitResponse"], "spec.limited.limitResponse", causes);
        }
        _ => causes.not_supported("spec.type", of, &["Exempt", "Limited"]),
    }
}

fn shares(of: &Value, path: &str, causes: &mut Causes) {
    let shares = &of["nominalConcurrencyShares"];
    if number(shares) < 0 {
        causes.invalid(format!("{path}.nominalConcurrencyShares"), shares, "must be a non-negative integer");
    }
    causes.in_range(format!("{path}.lendablePercent"), &of["lendablePercent"], 0, 100);
}

fn response(response: &Value, path: &str, causes: &mut Causes) {
    let (queuing, path_of_queuing) = (&response["queuing"], format!("{path}.queuing"));
    match text(response, "type") {
        "Reject" if !queuing.is_null() => {
            causes.forbidden(path_of_queuing, "must be nil if limited.limitResponse.type is not Limited");
        }
        "Reject" => {}
        "Queue" if queuing.is_null() => {
            causes.required(path_of_queuing, "must not be empty if limited.limitResponse.type is Limited");
        }
        "Queue" => queues(queuing, &path_of_queuing, causes),
        other => causes.not_supported(format!("{path}.type"), other, &["Queue", "Reject"]),
    }
}

fn queues(queuing: &Value, path: &str, causes: &mut Causes) {
    for field in ["queueLengthLimit", "queues", "handSize"] {
        if number(&queuing[field]) <= 0 {
            causes.invalid(format!("{path}.{field}"), &number(&queuing[field]).into(), "must be positive");
        }
    }
    let (queues, hand) = (number(&queuing["queues"]), number(&queuing["handSize"]));
    if queues > QUEUES_MAX {
        causes.invalid(format!("{path}.queues"), &queues.into(), &format!("must not be greater than {QUEUES_MAX}"));
    }
    if hand > queues {
        let why = format!("should not be greater than queues ({queues})");
        causes.invalid(format!("{path}.handSize"), &hand.into(), &why);
    } else if hand > 0 {
        // A hand with more cards than there are bits can never be dealt, so the loop stops there.
        let bits: f64 = (0..hand.min(HASH_BITS as i64 + 1)).map(|card| ((queues - card) as f64).log2()).sum();
        if bits.ceil() > HASH_BITS {
            let why = format!(
                "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS}"
            );
            causes.invalid(format!("{path}.handSize"), &hand.into(), &why);
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let spec = &row.object["spec"];
    let queuing = &spec["limited"]["limitResponse"]["queuing"];
    let shown = |value: &Value| value.as_i64().map_or_else(|| NONE.into(), Value::from);
    vec![
        row.name(),
        text(spec, "type").into(),
        shown(&spec["limited"]["nominalConcurrencyShares"]),
        shown(&queuing["queues"]),
        shown(&queuing["handSize"]),
        shown(&queuing["queueLengthLimit"]),
        row.age(),
    ]
}
