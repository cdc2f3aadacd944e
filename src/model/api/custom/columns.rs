//! The `kubectl get` columns of custom resources, from their definition (`pkg/registry/customresource/tableconvertor`).

use serde_json::{Value, json};

use super::{Custom, JsonPath};
use crate::fields::{items, text};
use crate::quantity::age;
use crate::table::Row;

/// A column of a definition.
pub(super) struct PrinterColumn {
    /// The column definition in a Table.
    definition: Value,
    ty: String,
    /// `None` if the path is invalid. The cell is then empty.
    path: Option<JsonPath>,
}

impl PrinterColumn {
    /// The columns of a version. Defaults to the age column.
    pub fn all(columns: &Value) -> Vec<PrinterColumn> {
        if items(columns).is_empty() {
            let words = described("creationTimestamp");
            let age =
                json!({"name": "Age", "type": "date", "description": words, "jsonPath": ".metadata.creationTimestamp"});
            return vec![PrinterColumn::new(&age)];
        }
        items(columns).iter().map(PrinterColumn::new).collect()
    }

    fn new(column: &Value) -> PrinterColumn {
        let path = text(column, "jsonPath");
        let words = match text(column, "description") {
            "" => format!("Custom resource definition column (in JSONPath format): {path}"),
            words => words.to_owned(),
        };
        PrinterColumn {
            definition: json!({
                "name": column["name"],
                "type": column["type"],
                "format": text(column, "format"),
                "description": words,
                "priority": column["priority"].as_i64().unwrap_or(0),
            }),
            ty: text(column, "type").to_owned(),
            path: JsonPath::parse(path).ok(),
        }
    }

    fn cell(&self, row: &Row<'_>) -> Value {
        let found = self.path.as_ref().map(|path| path.find(row.object)).unwrap_or_default();
        let Some(&value) = found.first().filter(|value| !value.is_null()) else { return Value::Null };
        match self.ty.as_str() {
            "string" => value.as_str().map_or_else(|| value.to_string(), str::to_owned).into(),
            "integer" => value.as_i64().or_else(|| value.as_f64().map(|number| number as i64)).into(),
            "number" => value.as_f64().into(),
            "boolean" => value.as_bool().into(),
            "date" => match value.as_str().map(str::parse::<jiff::Timestamp>) {
                Some(Ok(time)) => age(Some(time), row.now).into(),
                Some(Err(_)) => "<invalid>".into(),
                None => Value::Null,
            },
            _ => Value::Null,
        }
    }
}

impl Custom {
    /// The columns of a Table.
    pub(crate) fn column_definitions(&self) -> Vec<Value> {
        let name = json!({"name": "Name", "type": "string", "format": "name", "description": described("name"), "priority": 0});
        std::iter::once(name).chain(self.columns.iter().map(|column| column.definition.clone())).collect()
    }

    /// One cell for each column.
    pub(crate) fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        std::iter::once(row.name()).chain(self.columns.iter().map(|column| column.cell(row))).collect()
    }
}

/// Kubernetes' description of an `ObjectMeta` field.
fn described(field: &str) -> &'static str {
    super::object_meta().get().field(field).map_or("", |field| field.doc)
}
