//! Formats the server's tables as lines, with the columns selected by the flags of `get`.

use jiff::Timestamp;
use phalanx_cli_base::Output;
use phalanx_cli_base::columns::Columns;
use phalanx_cli_base::text;
use serde_json::{Value, json};

use super::GetArgs;
use crate::discovery::Resource;

/// Turns the server's tables into lines.
pub struct Printer<'a> {
    resource: &'a Resource,
    /// Names carry their kind, since several kinds are printed.
    kinds: bool,
    namespaces: bool,
    labels: bool,
    label_columns: Vec<String>,
    wide: bool,
    headers: bool,
    /// Widths so far.
    pub columns: Columns,
    /// The event type of the next rows, if it is printed.
    pub event: Option<String>,
    definitions: Vec<(String, bool)>,
}

impl<'a> Printer<'a> {
    /// For one resource; `kinds` puts its kind before each name.
    pub fn new(resource: &'a Resource, kinds: bool, args: &GetArgs, form: Output) -> Self {
        Self {
            resource,
            kinds,
            namespaces: args.all_namespaces && resource.namespaced,
            labels: args.show_labels,
            label_columns: args.label_columns.clone(),
            wide: form == Output::Wide,
            headers: !args.no_headers,
            columns: Columns::default(),
            event: None,
            definitions: Vec::new(),
        }
    }

    /// Returns the rows of a table. If the server returns no table, the columns are name and age.
    pub fn rows(&mut self, answer: &Value) -> Vec<Vec<String>> {
        if answer["kind"] != "Table" {
            self.definitions = vec![("NAME".into(), true), ("AGE".into(), true)];
            let items = answer["items"].as_array().cloned().unwrap_or_else(|| vec![answer.clone()]);
            return items.iter().map(|o| self.row(&[json!(text::name(o)), json!(age(o))], o)).collect();
        }
        let defined = text::list_at(answer, "/columnDefinitions");
        // In a watch only the first event carries the definitions.
        if !defined.is_empty() {
            self.definitions = defined
                .iter()
                .map(|c| (text::str_at(c, "/name").to_uppercase(), self.wide || text::int_at(c, "/priority") == 0))
                .collect();
        }
        text::list_at(answer, "/rows").iter().map(|r| self.row(text::list_at(r, "/cells"), &r["object"])).collect()
    }

    fn row(&self, cells: &[Value], object: &Value) -> Vec<String> {
        let mut row = Vec::with_capacity(cells.len() + 3);
        row.extend(self.event.clone());
        if self.namespaces {
            row.push(text::namespace(object).to_owned());
        }
        for (i, (cell, (_, shown))) in cells.iter().zip(&self.definitions).enumerate() {
            if !shown {
                continue;
            }
            let cell = if cell.is_null() { String::new() } else { text::scalar(cell).replace('\n', "\\n") };
            row.push(if i == 0 && self.kinds { self.resource.display(&cell) } else { cell });
        }
        let labels = &object["metadata"]["labels"];
        row.extend(self.label_columns.iter().map(|name| labels[name.as_str()].as_str().unwrap_or_default().to_owned()));
        if self.labels {
            row.push(text::labels(labels));
        }
        row
    }

    /// Widens the columns to fit the rows, and returns the header line.
    pub fn fit(&mut self, rows: &[Vec<String>]) -> String {
        // The header for `example.org/tier` is its last segment.
        let of_label = |name: &String| name.rsplit('/').next().unwrap_or_default().to_uppercase();
        let label_columns: Vec<String> = self.label_columns.iter().map(of_label).collect();
        let mut header: Vec<&str> = if self.event.is_some() { vec!["EVENT"] } else { Vec::new() };
        if self.namespaces {
            header.push("NAMESPACE");
        }
        header.extend(self.definitions.iter().filter(|(_, shown)| *shown).map(|(name, _)| name.as_str()));
        header.extend(label_columns.iter().map(String::as_str));
        if self.labels {
            header.push("LABELS");
        }
        if self.headers {
            self.columns.fit(&header);
        }
        for row in rows {
            self.columns.fit(row);
        }
        if self.headers { self.columns.line(&header) } else { String::new() }
    }
}

fn age(object: &Value) -> String {
    text::age(&object["metadata"]["creationTimestamp"], Timestamp::now())
}
