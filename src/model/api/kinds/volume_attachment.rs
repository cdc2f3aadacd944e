//! VolumeAttachment: the intent to attach a volume to a node, and its status.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::Object;
use crate::fields::{absent, entries, text};
use crate::meta::child_mut;
use crate::table::{AGE, Column, NAME, Row};
use crate::validate::{Causes, dns_subdomain, storage};

pub static KIND: KindDef = KindDef {
    namespaced: false,
    has_status: true,
    example: "{spec: {attacher: example.org, nodeName: a, source: {persistentVolumeName: a}}}",
    rules: Rules {
        defaults: |attachment| absent(child_mut(attachment, "status"), "attached", false),
        validate,
        validate_update: |old: &Object, new: &Object, causes: &mut Causes| {
            causes.immutable("spec", &old["spec"], &new["spec"]);
        },
        validate_status: |old, new, causes| causes.since(old, new, |of, causes| status(&of["status"], causes)),
        columns: &[
            NAME,
            Column::text("Attacher", "VolumeAttachmentSpec.attacher"),
            Column::text("PV", "VolumeAttachmentSource.persistentVolumeName"),
            Column::text("Node", "VolumeAttachmentSpec.nodeName"),
            Column::of("boolean", "Attached", "VolumeAttachmentStatus.attached"),
            AGE,
        ],
        cells,
        is_report: true,
        needs_version: true,
        ..Rules::NONE
    },
    ..KindDef::new("storage.k8s.io", "v1", "VolumeAttachment", "volumeattachments")
};

/// The maximum sizes in bytes of the attachment metadata and of an error message.
const METADATA_LEN_MAX: usize = 256 << 10;
const MESSAGE_LEN_MAX: usize = 1 << 10;

fn validate(attachment: &Object, causes: &mut Causes) {
    let spec = &attachment["spec"];
    let attacher = text(spec, "attacher");
    if attacher.is_empty() {
        causes.required("spec.attacher", "");
    }
    storage::driver(attacher, &"spec.attacher", causes);
    let (inline, name) = (&spec["source"]["inlineVolumeSpec"], &spec["source"]["persistentVolumeName"]);
    let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (inline.is_null(), name.as_str()) {
        (true, None) => causes.required("spec.source", why),
        (false, Some(_)) => causes.forbidden("spec.source", why),
        (true, Some("")) => {
            causes.required("spec.source.persistentVolumeName", "must specify non empty persistentVolumeName");
        }
        (_, name) => causes.form("spec.source.persistentVolumeName", name.unwrap_or_default(), dns_subdomain),
    }
    if let Err(why) = dns_subdomain(text(spec, "nodeName")) {
        causes.invalid("spec.nodeName", &text(spec, "nodeName").into(), &why);
    }
}

fn status(status: &Value, causes: &mut Causes) {
    let metadata = entries(&status["attachmentMetadata"]).iter();
    if metadata.map(|(key, value)| key.len() + value.as_str().map_or(0, str::len)).sum::<usize>() > METADATA_LEN_MAX {
        causes.too_long("status.attachmentMetadata", METADATA_LEN_MAX);
    }
    for error in ["attachError", "detachError"] {
        if text(&status[error], "message").len() > MESSAGE_LEN_MAX {
            causes.too_long(format!("status.{error}.message"), MESSAGE_LEN_MAX);
        }
        causes.in_range(format!("status.{error}.errorCode"), &status[error]["errorCode"], 0, i32::MAX.into());
    }
}

fn cells(row: &Row<'_>) -> Vec<Value> {
    let (spec, status) = (&row.object["spec"], &row.object["status"]);
    vec![
        row.name(),
        text(spec, "attacher").into(),
        text(&spec["source"], "persistentVolumeName").into(),
        text(spec, "nodeName").into(),
        (status["attached"] == true).into(),
        row.age(),
    ]
}
