//! ComponentStatus: the deprecated API for control plane health. It is computed, not stored.

use serde_json::Value;

use super::{KindDef, Rules};
use crate::fields::{items, text};
use crate::table::{Column, NAME, Row};

pub static KIND: KindDef = KindDef {
    short_names: &["cs"],
    namespaced: false,
    verbs: &["get", "list"],
    rules: Rules {
        columns: &[
            NAME,
            Column::text("Status", "Status of the component conditions"),
            Column::text("Message", "Message of the component conditions"),
            Column::text("Error", "Error of the component conditions"),
        ],
        cells,
        is_report: true,
        deprecation: Some("v1 ComponentStatus is deprecated in v1.19+"),
        ..Rules::NONE
    },
    ..KindDef::new("", "v1", "ComponentStatus", "componentstatuses")
};

fn cells(row: &Row<'_>) -> Vec<Value> {
    let healthy = items(&row.object["conditions"]).iter().find(|condition| condition["type"] == "Healthy");
    let word = match healthy.map(|condition| text(condition, "status")) {
        None => "Unknown",
        Some("True") => "Healthy",
        Some(_) => "Unhealthy",
    };
    let part = |field: &str| healthy.map_or("", |condition| text(condition, field)).into();
    vec![row.name(), word.into(), part("message"), part("error")]
}
