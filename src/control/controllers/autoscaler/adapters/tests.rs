//! The requests to metrics APIs, and the replica counts that their responses lead to.

use serde_json::json;

use super::*;

fn metric(value: Value) -> MetricSpec {
    serde_json::from_value(value).unwrap()
}

fn of_pods(average: &str) -> MetricSpec {
    metric(json!({"type": "Pods", "pods": {
        "metric": {"name": "requests"}, "target": {"type": "AverageValue", "averageValue": average},
    }}))
}

fn of_object(kind: (&str, &str, &str), target: Value) -> MetricSpec {
    let object = json!({"apiVersion": kind.0, "kind": kind.1, "name": kind.2});
    metric(json!({"type": "Object", "object": {
        "metric": {"name": "hits"}, "describedObject": object, "target": target,
    }}))
}

fn of_others(target: Value) -> MetricSpec {
    let labels =
        json!({"matchLabels": {"queue": "mail"}, "matchExpressions": [{"key": "old", "operator": "DoesNotExist"}]});
    metric(json!({"type": "External", "external": {
        "metric": {"name": "waiting", "selector": labels}, "target": target,
    }}))
}

fn pods(ready: &[(&str, bool)]) -> Vec<Arc<Pod>> {
    let pod = |(name, is_ready): &(&str, bool)| {
        let ready = json!({"type": "Ready", "status": if *is_ready { "True" } else { "False" }});
        let pod = json!({"metadata": {"name": name}, "status": {"phase": "Running", "conditions": [ready]}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        Arc::new(pod)
    };
    ready.iter().map(pod).collect()
}

/// An answer with the value of each of these objects.
fn said(values: &[(&str, &str)]) -> Answer {
    let item = |(name, value): &(&str, &str)| json!({"describedObject": {"name": name}, "value": value});
    Ok(Some(json!({"items": values.iter().map(item).collect::<Vec<_>>()})))
}

fn ask(metric: &MetricSpec, answer: Answer, pods: &[Arc<Pod>], replicas: i32) -> Result<(i32, Value), Unknown> {
    let proposal = propose(metric, answer, pods, (replicas, Tolerance { up: 0.1, down: 0.1 }))?;
    Ok((proposal.replicas, serde_json::to_value(proposal.status).unwrap()))
}

#[test]
fn each_metric_type_is_fetched_from_the_same_path_as_in_kubernetes() {
    let resource_of = |object: &CrossVersionObjectReference| {
        (object.kind == "Ingress").then(|| "ingresses.networking.k8s.io".to_owned())
    };
    let asked = |metric: &MetricSpec| {
        let question = question(metric, ("shop", "app=web,tier in (a,b)"), resource_of)?;
        Some(question.map(|question| format!("{}/{}", question.group, question.path)))
    };
    let path = |metric: &MetricSpec| asked(metric).unwrap().unwrap();
    let selector = "labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29";
    let wanted = format!("custom.metrics.k8s.io/namespaces/shop/pods/*/requests?{selector}");
    assert_eq!(path(&of_pods("1")), wanted);
    let target = json!({"type": "Value", "value": "1"});
    let ingress = of_object(("networking.k8s.io/v1", "Ingress", "main"), target.clone());
    assert_eq!(path(&ingress), "custom.metrics.k8s.io/namespaces/shop/ingresses.networking.k8s.io/main/hits");
    let namespace = of_object(("v1", "Namespace", "another"), target.clone());
    assert_eq!(path(&namespace), "custom.metrics.k8s.io/namespaces/shop/metrics/hits");
    let unknown = of_object(("v1", "Nothing", "n"), target.clone());
    assert_eq!(asked(&unknown).unwrap().unwrap_err(), "no matches for kind \"Nothing\"");
    let outside = "external.metrics.k8s.io/namespaces/shop/waiting?labelSelector=%21old%2Cqueue%3Dmail";
    assert_eq!(path(&of_others(target)), outside);
    let cpu = json!({"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}});
    assert_eq!(asked(&metric(json!({"type": "Resource", "resource": cpu}))), None);
}

#[test]
fn the_replica_count_brings_the_pod_average_to_the_target() {
    let (metric, two) = (of_pods("100"), pods(&[("a", true), ("b", true)]));
    let (replicas, status) = ask(&metric, said(&[("a", "250"), ("b", "150"), ("gone", "9k")]), &two, 2).unwrap();
    assert_eq!((replicas, &status["pods"]["current"]), (4, &json!({"averageValue": "200"})));
    assert_eq!(ask(&metric, said(&[("a", "105"), ("b", "95500m")]), &two, 2).unwrap().0, 2, "close enough");
    // A pod without a metric counts against a change.
    assert_eq!(ask(&metric, said(&[("a", "150")]), &two, 2).unwrap().0, 2);
    assert_eq!(ask(&metric, said(&[("a", "10")]), &two, 2).unwrap().0, 2);
}

#[test]
fn a_single_metric_is_compared_as_a_total_or_per_pod() {
    let three = pods(&[("a", true), ("b", true), ("starting", false)]);
    let whole = json!({"type": "Value", "value": "100"});
    let each = json!({"type": "AverageValue", "averageValue": "100"});
    let object = |target: &Value| of_object(("v1", "Service", "web"), target.clone());
    let (replicas, status) = ask(&object(&whole), said(&[("web", "200")]), &three, 3).unwrap();
    assert_eq!((replicas, &status["object"]["current"]), (4, &json!({"value": "200"})), "for those that are ready");
    let (replicas, status) = ask(&object(&each), said(&[("web", "500")]), &three, 3).unwrap();
    assert_eq!((replicas, &status["object"]["current"]), (5, &json!({"averageValue": "166667m"})));
    // The sum of all series.
    assert_eq!(ask(&of_others(each.clone()), said(&[("", "150"), ("", "550")]), &three, 3).unwrap().0, 7);
    assert_eq!(ask(&of_others(each.clone()), said(&[("", "310")]), &three, 3).unwrap().0, 3, "close enough");
    // Scaling from zero and back to zero.
    for target in [whole, each] {
        assert_eq!(ask(&of_others(target.clone()), said(&[("", "1")]), &[], 0).unwrap().0, 1);
        assert_eq!(ask(&of_others(target), said(&[("", "0")]), &three, 3).unwrap().0, 0);
    }
}

#[test]
fn an_unserved_metric_is_reported_with_the_kubernetes_message() {
    let target = json!({"type": "Value", "value": "1"});
    let why = |metric: &MetricSpec, answer: Answer| {
        let why = ask(metric, answer, &pods(&[("a", true)]), 1).unwrap_err();
        (why.reason, why.message)
    };
    let custom =
        "unable to fetch metrics from custom metrics API: no custom metrics API (custom.metrics.k8s.io) registered";
    let wanted = ("FailedGetPodsMetric", format!("unable to get metric requests: {custom}"));
    assert_eq!(why(&of_pods("1"), Ok(None)), wanted);
    let service = of_object(("v1", "Service", "web"), target.clone());
    let wanted = ("FailedGetObjectMetric", format!("unable to get metric hits: {custom} on Service web"));
    assert_eq!(why(&service, Ok(None)), wanted);
    let (reason, message) = why(&of_others(target), Ok(None));
    assert_eq!(reason, "FailedGetExternalMetric");
    assert!(
        message.ends_with("could not find the requested resource (get waiting.external.metrics.k8s.io)"),
        "{message}"
    );
    let (_, message) = why(&of_pods("1"), Err("it does not answer in time".to_owned()));
    assert!(message.ends_with("from custom metrics API: it does not answer in time"), "{message}");
    let (_, message) = why(&service, said(&[("a", "1"), ("b", "1")]));
    assert!(message.contains("returned 2 results when we asked for exactly one"), "{message}");
    for nothing in [json!({"items": []}), json!({"items": [{"value": "much"}]}), json!("nonsense")] {
        let (_, message) = why(&of_pods("1"), Ok(Some(nothing)));
        assert_eq!(message, "unable to get metric requests: no metrics returned from custom metrics API");
    }
}
