//! The container spans in a pod's trace.
use std::fmt::{Debug, Write};
use std::sync::{Arc, Mutex};

use phalanx_actors::STEP_SPANS;
use serde_json::json;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use super::{Node, SLEEP, sh_with};

const UID: &str = "4bf92f35-77b3-4da6-a3ce-929d0e0e4736";

/// The spans of all traces, each formatted with its fields.
#[derive(Clone, Default)]
struct Steps(Arc<Mutex<Vec<String>>>);

struct Fields<'a>(&'a mut String);

impl Visit for Fields<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, "{}={value:?};", field.name()).unwrap();
    }
}

impl Subscriber for Steps {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target() == STEP_SPANS
    }
    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut steps = self.0.lock().unwrap();
        let mut fields = String::new();
        span.record(&mut Fields(&mut fields));
        steps.push(fields);
        Id::from_u64(steps.len() as u64)
    }
    fn record(&self, span: &Id, values: &Record<'_>) {
        let mut steps = self.0.lock().unwrap();
        values.record(&mut Fields(&mut steps[span.into_u64() as usize - 1]));
    }
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn event(&self, _: &Event<'_>) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[tokio::test]
async fn pod_trace_records_container_start_and_readiness() {
    let steps = Steps::default();
    // No other test in this binary sets a subscriber.
    tracing::subscriber::set_global_default(steps.clone()).unwrap();
    let node = Node::start().await;
    let asked = node.dir.path().join("asked").display().to_string();
    let second = format!("test -e {asked} || {{ touch {asked}; exit 1; }}");
    let probe = json!({"exec": {"command": ["sh", "-c", second]}, "periodSeconds": 1});
    node.control.apply("web", UID, sh_with(SLEEP, json!({"readinessProbe": probe})));
    node.control.ready(UID).await;
    let all = steps.0.lock().unwrap().clone();
    let of = |name: &str| -> Vec<&String> {
        let (name, trace) = (format!("name={name:?};"), UID.replace('-', ""));
        all.iter().filter(|step| step.contains(&name) && step.contains(&trace)).collect()
    };
    assert_eq!((of("start container").len(), of("until ready").len()), (1, 1), "{all:?}");
    let probes = of("Readiness probe");
    assert!(
        probes.len() > 1 && probes[0].contains("error=") && !probes[probes.len() - 1].contains("error="),
        "{all:?}"
    );
}
