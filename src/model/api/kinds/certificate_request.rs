//! CertificateSigningRequest: a requester asks for a certificate, an approver approves it, and a signer issues it.

use std::collections::HashSet;

use serde_json::Value;

use super::{KindDef, Part, Rules, STATUS_VERBS, SubDef};
use crate::Object;
use crate::fields::{absent, items, replace, text, text_or};
use crate::meta::{self, child_mut};
use crate::quantity::human_duration;
use crate::table::{AGE, Column, NAME, NONE, Row};
use crate::validate::{Causes, data, names};

pub static KIND: KindDef = KindDef {
    short_names: &["csr"],
    namespaced: false,
    subresources: &[SubDef::new("approval", "CertificateSigningRequest", STATUS_VERBS)],
    selectable_fields: &["spec.signerName"],
    has_status: true,
    example: "{spec: {request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K, signerName: example.org/a, \
              usages: [client auth]}}",
    rules: Rules {
        name: names::path_segment,
        defaults: |request| {
            child_mut(request, "status");
        },
        // The server sets the requester's identity.
        prepare_create: |request, _| {
            REQUESTER.iter().for_each(|field| replace(&mut request["spec"], field, Value::Null))
        },
        prepare_update: |old, new| replace(new, "spec", old["spec"].clone()),
        validate,
        validate_status: |old, new, causes| {
            conditions(&new["status"], causes);
            kept(old, new, &APPROVAL, causes);
            if certificate(old).is_some() && certificate(old) != certificate(new) {
                causes.forbidden("status.certificate", "updates may not modify existing certificate content");
            }
            causes.since(old, new, issued);
        },
        stamp,
        parts: &[Part {
            subresource: "approval",
            write: |request, mut wanted| {
                for field in WRITERS_METADATA {
                    replace(&mut request["metadata"], field, wanted["metadata"][field].take());
                }
                let conditions = wanted["status"]["conditions"].take();
                child_mut(request, "status");
                replace(&mut request["status"], "conditions", conditions);
            },
            validate: |old, new, causes| {
                conditions(&new["status"], causes);
                kept(old, new, &[], causes);
            },
        }],
        columns: &[
            NAME,
            AGE,
            Column::text("SignerName", "CertificateSigningRequestSpec.signerName"),
            Column::text("Requestor", "CertificateSigningRequestSpec.request"),
            Column::text("RequestedDuration", "CertificateSigningRequestSpec.expirationSeconds"),
            Column::text("Condition", "CertificateSigningRequestStatus.conditions"),
        ],
        cells,
        is_report: true,
        ..Rules::NONE
    },
    ..KindDef::new("certificates.k8s.io", "v1", "CertificateSigningRequest", "certificatesigningrequests")
};

const REQUESTER: [&str; 4] = ["username", "uid", "groups", "extra"];
/// The metadata fields that an approval may update, as a status write may.
const WRITERS_METADATA: [&str; 4] = ["annotations", "finalizers", "labels", "ownerReferences"];
const APPROVAL: [&str; 2] = ["Approved", "Denied"];
/// Conditions that cannot be removed.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];
const EXPIRATION_SECONDS_MIN: i64 = 600;
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

fn certificate(request: &Object) -> Option<&str> {
    request["status"]["certificate"].as_str().filter(|text| !text.is_empty())
}

/// A certificate cannot be replaced, so a signer must not store anything else.
fn issued(request: &Object, causes: &mut Causes) {
    if certificate(request).is_some_and(|encoded| !data::contains(encoded, "-----BEGIN CERTIFICATE-----")) {
        let why = "must contain at least one CERTIFICATE PEM block";
        causes.invalid("status.certificate", &"<certificate data>".into(), why);
    }
}

fn validate(request: &Object, causes: &mut Causes) {
    let spec = &request["spec"];
    if !data::contains(text(spec, "request"), "-----BEGIN CERTIFICATE REQUEST-----") {
        causes.invalid("spec.request", &spec["request"], "PEM block type must be CERTIFICATE REQUEST");
    }
    let usages = items(&spec["usages"]);
    if usages.is_empty() {
        causes.required("spec.usages", "");
    }
    let mut seen = HashSet::new();
    for (at, usage) in usages.iter().enumerate() {
        let (word, path) = (usage.as_str().unwrap_or_default(), format!("spec.usages[{at}]"));
        if !USAGES.contains(&word) {
            causes.not_supported(&path, word, &USAGES);
        }
        if !seen.insert(word) {
            causes.duplicate(path, usage);
        }
    }
    signer(text(spec, "signerName"), causes);
    if spec["expirationSeconds"].as_i64().is_some_and(|seconds| seconds < EXPIRATION_SECONDS_MIN) {
        let why = "may not specify a duration less than 600 seconds (10 minutes)";
        causes.invalid("spec.expirationSeconds", &spec["expirationSeconds"], why);
    }
}

fn signer(name: &str, causes: &mut Causes) {
    let path = "spec.signerName";
    if name.is_empty() {
        return causes.required(path, "");
    }
    if name == "kubernetes.io/legacy-unknown" {
        return causes.invalid(path, &name.into(), "the legacy signerName is not allowed via this API version");
    }
    let Some((domain, part)) = name.split_once('/').filter(|(_, part)| !part.contains('/')) else {
        let why = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return causes.invalid(path, &name.into(), why);
    };
    if let Err(why) = names::full_domain(domain).and_then(|()| names::dns_subdomain(part)) {
        causes.invalid(path, &name.into(), &why);
    }
}

fn conditions(status: &Value, causes: &mut Causes) {
    let path = "status.conditions";
    let mut seen = HashSet::new();
    for (at, condition) in items(&status["conditions"]).iter().enumerate() {
        let (kind, word) = (text(condition, "type"), text(condition, "status"));
        if kind.is_empty() {
            causes.required(format!("{path}[{at}].type"), "");
        }
        let allowed: &[&str] = if FINAL.contains(&kind) { &["True"] } else { &["False", "True", "Unknown"] };
        causes.one_of(format!("{path}[{at}].status"), &word.into(), allowed);
        if !seen.insert(kind) {
            causes.duplicate(format!("{path}[{at}].type"), &kind.into());
        }
        let other = APPROVAL.iter().find(|other| **other != kind);
        if APPROVAL.contains(&kind) && other.is_some_and(|other| seen.contains(other)) {
            causes.invalid(path, &kind.into(), "Approved and Denied conditions are mutually exclusive");
        }
    }
}

/// Checks that final conditions are kept. Conditions of the `closed` types can be changed only through the approval
/// subresource.
fn kept(old: &Object, new: &Object, closed: &[&str], causes: &mut Causes) {
    let path = "status.conditions";
    let of = |request: &Object, kind: &str| -> Vec<Value> {
        items(&request["status"]["conditions"]).iter().filter(|c| c["type"] == kind).cloned().collect()
    };
    for kind in FINAL {
        let (before, after) = (of(old, kind), of(new, kind));
        if after.len() < before.len() {
            causes.forbidden(path, &format!("updates may not remove a condition of type {kind:?}"));
        } else if closed.contains(&kind) && after.len() > before.len() {
            causes.forbidden(path, &format!("updates may not add a condition of type {kind:?}"));
        } else if closed.contains(&kind) && after != before {
            causes.forbidden(path, &format!("updates may not modify a condition of type {kind:?}"));
        }
    }
}

/// Sets missing timestamps on new and changed conditions. A request is deleted an hour after them.
fn stamp(old: &Object, new: &mut Object, now: jiff::Timestamp) {
    let before = items(&old["status"]["conditions"]);
    let conditions = new.get_mut("status").and_then(|status| status.get_mut("conditions"));
    let conditions = conditions.and_then(Value::as_array_mut).into_iter().flatten();
    for condition in conditions.filter(|condition| !before.contains(condition)) {
        let same = |other: &&Value| other["type"] == condition["type"] && other["status"] == condition["status"];
        let since = before.iter().find(same).map(|other| other["lastTransitionTime"].clone());
        let since = since.filter(|since| !since.is_null()).unwrap_or_else(|| meta::time(now).into());
        if let Some(condition) = condition.as_object_mut() {
            absent(condition, "lastUpdateTime", meta::time(now));
            absent(condition, "lastTransitionTime", since);
        }
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    let has = |kind: &str| items(&status["conditions"]).iter().any(|condition| condition["type"] == kind);
    let mut word = if has("Denied") {
        "Denied"
    } else if has("Approved") {
        "Approved"
    } else {
        "Pending"
    }
    .to_owned();
    if has("Failed") {
        word.push_str(",Failed");
    }
    if certificate(row.object).is_some() {
        word.push_str(",Issued");
    }
    vec![
        row.name(),
        row.age(),
        text_or(&spec["signerName"], NONE).into(),
        text(spec, "username").into(),
        spec["expirationSeconds"].as_i64().map_or(NONE.to_owned(), human_duration).into(),
        word.into(),
    ]
}
