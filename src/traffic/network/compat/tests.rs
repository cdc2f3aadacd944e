//! Programs see the entries that the release 441a0afe gave them, and can pass those to a table.
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::json;

use super::*;
use crate::catalog::testing::{applied, ready, removed, slice};
use crate::objects::Change;
use crate::{ServiceTable, ServiceTableError};

const HTTP: &str = "shop/web:http";
const EXTRA: &str = "shop/web:http (retried)";
const ALL: &str = "shop/web:*";

/// A program's own table, which records its last call.
#[derive(Debug, Default)]
struct Recorder(Mutex<TableChange>);

#[async_trait]
impl ServiceTable for Recorder {
    async fn replace(&self, all: Vec<ServicePort>) -> Result<(), ServiceTableError> {
        self.apply(all, Vec::new()).await
    }

    async fn apply(&self, changed: Vec<ServicePort>, removed: Vec<String>) -> Result<(), ServiceTableError> {
        *self.0.lock() = TableChange { changed, removed };
        Ok(())
    }
}

fn web(port: u16, retries: bool) -> Change {
    let annotations = json!({"phalanx.dev/retry-refused": retries.to_string(), "phalanx.dev/all-ports": "true"});
    let metadata = json!({"name": "web", "namespace": "shop", "annotations": annotations});
    let spec = json!({"clusterIP": "10.96.0.20", "ports": [{"name": "http", "port": port}]});
    applied("Service", json!({"metadata": metadata, "spec": spec}))
}

fn with_endpoints() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply([slice("a", "web", json!([ready("10.0.0.1"), ready("10.0.0.2")]))]);
    catalog
}

fn names(entries: &[ServicePort]) -> Vec<&str> {
    entries.iter().map(|entry| entry.name.as_str()).collect()
}

#[test]
fn flags_are_carried_in_names() {
    let mut catalog = with_endpoints();
    catalog.apply([web(80, true)]);
    let key = ServiceKey::new("shop", "web");

    let entries = service_ports(&key, catalog.service(&key).unwrap(), &Vec::from_iter(catalog.slices(&key)), "n1");
    assert_eq!(names(&entries), [HTTP, EXTRA, ALL]);
    assert_eq!(entries[1], ServicePort { name: EXTRA.into(), port: 0, cluster_ips: vec![], ..entries[0].clone() });

    let flags = Vec::from_iter(decode(entries).iter().map(|port| (port.retries_refused, port.is_all_ports)));
    assert_eq!(flags, [(false, false), (true, true), (false, true)]);
}

#[tokio::test]
async fn a_program_gets_only_the_entries_that_changed() {
    let mut catalog = with_endpoints();
    let mut of_program = ServicePorts::new("n1");
    let mut of_agent = ports::ServicePorts::new("n1");
    let table = Recorder::default();

    for (event, changed, gone) in [
        (web(80, true), vec![ALL, HTTP, EXTRA], vec![]),
        (web(81, true), vec![HTTP], vec![]),
        (web(81, false), vec![], vec![EXTRA]),
        (web(81, true), vec![EXTRA], vec![]),
        (removed("Service", "web"), vec![], vec![ALL, HTTP, EXTRA]),
    ] {
        let touched = catalog.apply([event]).services;
        let change = of_program.update_with(&catalog, &touched, |_, _, port| assert_ne!(port.name, EXTRA));
        assert_eq!(names(&change.changed), changed);
        assert_eq!(change.removed, gone);

        table.apply_change(of_agent.update(&catalog, &touched)).await.unwrap();
        assert_eq!(*table.0.lock(), change);

        table.replace_ports(of_agent.all()).await.unwrap();
        assert_eq!(table.0.lock().changed, of_program.all());
    }
}
