//! Checks a stored text against a schema without decoding it. Nearly every object was stored under the current schema,
//! and can be served as it is.
//!
//! This must follow [`Schema::prune`] and [`Schema::fill`]. When in doubt it reports a change, and the caller decodes.

use super::{Additional, META_FIELDS, Schema};
use crate::stored::Scan;

impl Schema {
    /// Whether pruning and defaulting would leave this whole object as it is.
    pub(crate) fn leaves_unchanged(&self, text: &str) -> bool {
        fields(Some(self), &mut Scan::new(text), self.preserve).is_some()
    }
}

/// Consumes a value, unless it would change. `keep` preserves unknown fields at this level.
fn value(schema: Option<&Schema>, scan: &mut Scan<'_>, keep: bool) -> Option<()> {
    let keep = keep || schema.is_some_and(|schema| schema.preserve);
    let each = schema.and_then(|schema| schema.items.as_deref());
    match scan.peek()? {
        // The metadata of an embedded resource is normalized too.
        _ if schema.is_some_and(|schema| schema.embedded) => None,
        // It is removed, or replaced by a default.
        b'n' if schema.is_some_and(|schema| !schema.nullable) => None,
        b'{' if schema.is_some() || !keep => fields(schema, scan, keep),
        b'[' if each.is_some() || !keep => scan.items(|scan| value(each, scan, keep)),
        _ => scan.value().map(drop),
    }
}

fn fields(schema: Option<&Schema>, scan: &mut Scan<'_>, keep: bool) -> Option<()> {
    let Some(schema) = schema else { return scan.fields(|_, _, _| None) };
    let mut missing_defaults = schema.properties.values().filter(|field| field.default.is_some()).count();
    scan.fields(|scan, name, _| {
        if name.contains('\\') {
            return None;
        }
        let is_meta = schema.embedded && META_FIELDS.contains(&name);
        match (schema.properties.get(name), &schema.additional) {
            (Some(field), _) => {
                missing_defaults = missing_defaults.checked_sub(usize::from(field.default.is_some()))?;
                value(Some(field), scan, is_meta)
            }
            (None, Additional::Each(each)) => value(Some(&**each), scan, is_meta),
            (None, Additional::Anything | Additional::Nothing) => value(None, scan, is_meta),
            (None, Additional::Unsaid) if keep || is_meta => scan.value().map(drop),
            (None, Additional::Unsaid) => None,
        }
    })?;
    (missing_defaults == 0).then_some(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn agrees_with_pruning_and_defaulting() {
        let leaves = [
            json!({"type": "string"}),
            json!({"type": "string", "default": "d"}),
            json!({"type": "string", "default": "d", "nullable": true}),
            json!({"type": "object", "additionalProperties": true}),
            json!({"x-kubernetes-preserve-unknown-fields": true}),
        ];
        let around = |inner: &Value| {
            [
                inner.clone(),
                json!({"type": "object", "properties": {"a": inner}}),
                json!({"type": "object", "properties": {"a": inner}, "x-kubernetes-preserve-unknown-fields": true}),
                json!({"type": "object", "additionalProperties": inner}),
                json!({"type": "array", "items": inner}),
                json!({"type": "array", "items": inner, "x-kubernetes-preserve-unknown-fields": true}),
            ]
        };
        let within = |inner: Value| [json!({"a": inner}), json!({"b": inner}), json!([inner]), inner];
        let values = [json!(null), json!("x"), json!({}), json!({"c": {"d": 1}})];
        let values: Vec<Value> = values.into_iter().flat_map(within).flat_map(within).collect();
        for spec in leaves.iter().flat_map(around).flat_map(|inner| around(&inner)) {
            let properties = json!({"metadata": {"type": "object"}, "spec": spec});
            let schema = Schema::new(&json!({"type": "object", "properties": properties}));
            for value in &values {
                let stored = json!({"kind": "A", "metadata": {"labels": {"a": "b"}}, "spec": value});
                let mut read = stored.clone();
                schema.prune(&mut read, None);
                schema.fill(&mut read);
                let text = stored.to_string();
                let is_unchanged = schema.leaves_unchanged(&text);
                // A null in a list stays without a default, but it is invalid and needs no fast path.
                assert!(is_unchanged == (read == stored) || !is_unchanged && text.contains("[null]"), "{spec} {value}");
            }
        }
    }
}
