//! The table columns of a kind.

use serde_json::{Value, json};

use super::UNKNOWN;
use crate::schema::type_named;
use crate::{Kind, Object};

/// A column of `kubectl get`.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    name: &'static str,
    /// The OpenAPI type.
    ty: &'static str,
    /// A schema field (`Type.field`) whose description to use, or the description itself.
    doc: &'static str,
    /// Printed with `-o wide` only.
    wide: bool,
    /// See [`Column::of_status`].
    is_of_status: bool,
}

impl Column {
    /// A string column. `doc` is a description, or a schema field such as `PodStatus.podIP` whose description to use.
    pub const fn text(name: &'static str, doc: &'static str) -> Self {
        Column::of("string", name, doc)
    }

    /// As [`Column::text`], of another type: `integer`, `boolean` or `date`.
    pub const fn of(ty: &'static str, name: &'static str, doc: &'static str) -> Self {
        Column { name, ty, doc, wide: false, is_of_status: false }
    }

    /// Printed with `-o wide` only.
    pub const fn wide(mut self) -> Self {
        self.wide = true;
        self
    }

    /// Marks a column that comes from the object's status and would be misleading without it.
    pub const fn of_status(mut self) -> Self {
        self.is_of_status = true;
        self
    }
}

pub const NAME: Column = Column::text("Name", "ObjectMeta.name");
pub const AGE: Column = Column::text("Age", "ObjectMeta.creationTimestamp");
pub const CREATED_AT: Column = Column::of("date", "Created At", "ObjectMeta.creationTimestamp");
pub const CONTAINERS: Column = Column::text("Containers", "Names of each container in the template.").wide();
pub const IMAGES: Column = Column::text("Images", "Images referenced by each container in the template.").wide();

/// The columns of a `scale`, for any kind.
const SCALE: [Column; 4] = [
    NAME,
    Column::of("integer", "Desired", "ScaleSpec.replicas"),
    Column::of("integer", "Available", "ScaleStatus.replicas"),
    AGE,
];

/// The column definitions of a kind.
pub fn of(kind: &Kind) -> Vec<Value> {
    if let Some(custom) = &kind.custom {
        return custom.column_definitions();
    }
    let own = kind.schema.get().name.rsplit_once('.').map_or("", |(module, _)| module);
    definitions(kind.rules.columns, own)
}

/// The column definitions of a `scale`.
pub fn of_scale() -> Vec<Value> {
    definitions(&SCALE, "io.k8s.api.autoscaling.v1")
}

fn definitions(columns: &[Column], module: &str) -> Vec<Value> {
    let definition = |column: &Column| {
        json!({
            "name": column.name,
            "type": column.ty,
            // Kubernetes also gives the Attacher column the format `name`.
            "format": if matches!(column.name, "Name" | "Attacher") { "name" } else { "" },
            "description": describe(module, column.doc),
            "priority": i32::from(column.wide),
        })
    };
    columns.iter().map(definition).collect()
}

/// If the response is a table, blanks the cells that come from the status. Earlier versions are stored without their
/// status. Desired values stay, so `0/6` becomes `-/6`.
pub fn without_status(kind: &Kind, answer: &mut Object) {
    if answer["kind"] != "Table" {
        return;
    }
    let rows = answer["rows"].as_array_mut().into_iter().flatten();
    for cells in rows.filter_map(|row| row["cells"].as_array_mut()) {
        let known = cells.iter_mut().zip(kind.rules.columns);
        for (cell, _) in known.filter(|(_, column)| column.is_of_status) {
            let wanted = cell.as_str().and_then(|text| text.split_once('/')).map(|(_, wanted)| format!("-/{wanted}"));
            *cell = wanted.unwrap_or_else(|| UNKNOWN.to_owned()).into();
        }
    }
}

/// The schema's description of `Type.field`, or else the text itself. The type is looked up in the module `own` and
/// among the shared types.
fn describe(own: &str, text: &'static str) -> &'static str {
    let Some((ty, field)) = text.split_once('.').filter(|_| !text.contains(' ')) else {
        return text;
    };
    let modules = [own, "io.k8s.apimachinery.pkg.apis.meta.v1", "io.k8s.api.core.v1"];
    let known = modules.iter().find_map(|module| type_named(&format!("{module}.{ty}")));
    known.and_then(|id| id.get().field(field)).map_or(text, |field| field.doc)
}
