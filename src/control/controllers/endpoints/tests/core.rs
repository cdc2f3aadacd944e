use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use serde_json::{Value, json};

use crate::endpoints::core::*;
use crate::endpoints::failover::Roles;
use crate::pods::class::Listed;

fn plan(
    service: &Service,
    pods: &[Arc<Pod>],
    zone: &dyn Fn(&str) -> Option<String>,
    slices: &[Arc<EndpointSlice>],
) -> Plan {
    let roles = Roles::new(pods, &Listed::default(), Duration::ZERO, Timestamp::MAX);
    plan_with_zones(service, pods, zone, slices, &Default::default(), &roles)
}

fn service(spec: Value) -> Service {
    let metadata = json!({"name": "web", "namespace": "default", "uid": "s", "labels": {"team": "a"}});
    let mut service = json!({"metadata": metadata, "spec": {"selector": {"app": "web"}, "ports": [{"name": "h", "port": 80, "targetPort": "http"}]}});
    for (field, value) in spec.as_object().unwrap() {
        service["spec"][field] = value.clone();
    }
    serde_json::from_value(service).unwrap()
}

/// A ready pod, with `changes` applied.
fn pod(number: usize, changes: &[(&str, Value)]) -> Arc<Pod> {
    let mut pod = json!({
        "metadata": {"name": format!("p{number}"), "namespace": "default", "uid": format!("u{number:04}"), "labels": {"app": "web"}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]},
        "status": {
            "phase": "Running", "podIP": format!("10.244.{}.{}", number / 250, number % 250 + 1),
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    });
    for (pointer, change) in changes {
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        let parent = pod.pointer_mut(parent).unwrap();
        match key.parse::<usize>() {
            Ok(at) => parent[at] = change.clone(),
            Err(_) => parent[key] = change.clone(),
        }
    }
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn pods(count: usize) -> Vec<Arc<Pod>> {
    (0..count).map(|number| pod(number, &[])).collect()
}

fn zone(node: &str) -> Option<String> {
    (node == "n1").then(|| "z1".to_owned())
}

/// The slices after a plan is carried out.
fn carried_out(slices: &[Arc<EndpointSlice>], plan: Plan) -> Vec<Arc<EndpointSlice>> {
    let name = |slice: &EndpointSlice| slice.metadata.name.clone();
    let replaced = |slice: &&Arc<EndpointSlice>| {
        !plan.update.iter().any(|new| name(new) == name(slice))
            && !plan.delete.iter().any(|old| name(old) == name(slice))
    };
    let mut next: Vec<Arc<EndpointSlice>> = slices.iter().filter(replaced).cloned().collect();
    next.extend(plan.update.into_iter().map(Arc::new));
    for mut slice in plan.create {
        let free = (0..)
            .map(|n| format!("web-{n:03}"))
            .find(|name| next.iter().all(|s| s.metadata.name.as_ref() != Some(name)));
        slice.metadata.name = free;
        next.push(Arc::new(slice));
    }
    next
}

fn endpoints(slices: &[Arc<EndpointSlice>]) -> Vec<Endpoint> {
    slices.iter().flat_map(|slice| slice.endpoints.clone().unwrap_or_default()).collect()
}

fn settled(service: &Service, pods: &[Arc<Pod>], slices: &[Arc<EndpointSlice>]) -> Vec<Arc<EndpointSlice>> {
    let next = carried_out(slices, plan(service, pods, &zone, slices));
    assert!(plan(service, pods, &zone, &next).is_empty(), "a second look finds nothing to do");
    next
}

/// Ready, serving, terminating.
fn conditions(endpoint: &Endpoint) -> [Option<bool>; 3] {
    let conditions = endpoint.conditions.clone().unwrap();
    [conditions.ready, conditions.serving, conditions.terminating]
}

#[test]
fn a_slice_lists_the_location_and_readiness_of_each_pod() {
    let waiting = pod(1, &[("/status/conditions/0/status", json!("False"))]);
    let going = pod(2, &[("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"))]);
    let done = pod(3, &[("/status/phase", json!("Succeeded"))]);
    let without = pod(4, &[("/status/podIP", Value::Null)]);
    let pods = [pod(0, &[]), waiting, going, done, without];
    let slices = settled(&service(json!({})), &pods, &[]);
    let [slice] = slices.as_slice() else { panic!("{slices:?}") };
    let found: Vec<_> = slice.endpoints.iter().flatten().map(conditions).collect();
    let (yes, no) = (Some(true), Some(false));
    assert_eq!(found, [[yes, yes, no], [no, no, no], [no, yes, yes]]);
    let first = &slice.endpoints.as_ref().unwrap()[0];
    assert_eq!((first.addresses[0].as_str(), first.zone.as_deref()), ("10.244.0.1", Some("z1")));
    assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(8080), "by the name of the pod's port");
    let labels = slice.metadata.labels.as_ref().unwrap();
    assert_eq!((labels[SERVICE_NAME].as_str(), labels["team"].as_str()), ("web", "a"));
    let open = settled(&service(json!({"publishNotReadyAddresses": true})), &pods, &[]);
    assert!(endpoints(&open).iter().all(|endpoint| conditions(endpoint)[0] == yes));
}

#[test]
fn a_pod_on_a_suspect_node_stays_only_if_no_other_endpoint_can_serve() {
    let silent = |reason: &str, host: Value| {
        let ready = json!({"type": "Ready", "status": "False", "reason": reason});
        pod(0, &[("/status/conditions/0", ready), ("/spec/hostname", host), ("/spec/subdomain", json!("web"))])
    };
    let is_ready = |spec: Value, pods: &[Arc<Pod>]| conditions(&endpoints(&settled(&service(spec), pods, &[]))[0])[0];
    let (suspect, headless) = (silent("NodeSuspect", json!("db-0")), json!({"clusterIP": "None"}));
    assert_eq!(is_ready(json!({}), &[suspect.clone(), pod(1, &[])]), Some(false));
    assert_eq!(is_ready(json!({}), std::slice::from_ref(&suspect)), Some(true));
    assert_eq!(is_ready(headless.clone(), &[suspect, pod(1, &[])]), Some(true), "it has a name of its own");
    assert_eq!(is_ready(headless, &[silent("NodeSuspect", Value::Null), pod(1, &[])]), Some(false));
    for reason in ["NodeNotReady", "Fenced"] {
        assert_eq!(is_ready(json!({}), &[silent(reason, Value::Null)]), Some(false), "{reason}");
    }
}

#[test]
fn a_compose_name_keeps_unhealthy_pods_but_drops_those_of_a_silent_node() {
    let silent = json!({"type": "Ready", "status": "False", "reason": "NodeNotReady"});
    let unhealthy = pod(1, &[("/status/conditions/0/status", json!("False"))]);
    let pods = [pod(0, &[("/status/conditions/0", silent)]), unhealthy, pod(2, &[])];

    let plain = service(json!({"clusterIP": "None", "publishNotReadyAddresses": true}));
    let mut compose = plain.clone();
    compose.metadata.labels.get_or_insert_default().insert(phalanx_api::meta::COMPOSE_PROJECT.into(), "shop".into());
    let published = |service, pods| -> Vec<bool> {
        endpoints(&settled(service, pods, &[])).iter().map(|endpoint| conditions(endpoint)[0].unwrap()).collect()
    };

    assert_eq!(published(&compose, &pods[..]), [false, true, true]);
    assert_eq!(published(&compose, &pods[..2]), [true, true], "no other pod could answer");
    assert_eq!(published(&plain, &pods[..]), [true, true, true], "as in Kubernetes");
}

#[test]
fn a_stable_address_leads_to_unhealthy_pods_only_while_none_is_healthy() {
    let unready = ("/status/conditions/0/status", json!("False"));
    let deleted = ("/metadata/deletionTimestamp", json!("1970-01-01T00:00:00Z"));
    let lost = ("/status/conditions/0", json!({"type": "Ready", "status": "False", "reason": "NodeNotReady"}));
    let unhealthy = pod(0, std::slice::from_ref(&unready));

    let mut published = service(json!({}));
    published.metadata.labels.get_or_insert_default().insert(phalanx_api::meta::COMPOSE_PROJECT.into(), "shop".into());
    let mut stable = published.clone();
    stable.metadata.annotations.get_or_insert_default().insert("phalanx.dev/all-ports".into(), "true".into());

    for (service, other, expected) in [
        (&stable, vec![], [false, true]),
        (&stable, vec![unready.clone()], [true, true]),
        (&stable, vec![lost], [true, false]),
        (&stable, vec![deleted.clone()], [false, false]),
        (&stable, vec![deleted, unready.clone()], [true, false]),
        (&published, vec![unready], [false, false]),
    ] {
        let slices = settled(service, &[unhealthy.clone(), pod(1, &other)], &[]);
        let ready: Vec<bool> = endpoints(&slices).iter().map(|endpoint| conditions(endpoint)[0].unwrap()).collect();
        assert_eq!(ready, expected, "{other:?}");
    }
}

/// The recorded result of Kubernetes for two pods, one of which is not ready.
#[test]
fn a_service_has_the_endpoints_that_kubernetes_gives_it() {
    let ports = json!([{"name": "h", "port": 80, "protocol": "TCP", "targetPort": 80}]);
    let pods = [pod(0, &[("/status/conditions/0/status", json!("False"))]), pod(1, &[])];
    let target =
        |n: i32| json!({"kind": "Pod", "namespace": "default", "name": format!("p{n}"), "uid": format!("u000{n}")});
    let ip = |n: i32| format!("10.244.0.{}", n + 1);
    for publishes in [false, true] {
        let service = service(json!({"ports": ports, "publishNotReadyAddresses": publishes}));
        let slices = carried_out(&[], plan(&service, &pods, &|_| None, &[]));
        let endpoint = |n: i32, ready: bool, serving: bool| {
            json!({
                "addresses": [ip(n)], "conditions": {"ready": ready, "serving": serving, "terminating": false},
                "targetRef": target(n), "nodeName": "n1",
            })
        };
        let slice = serde_json::to_value(&*slices[0]).unwrap();
        assert_eq!(slice["endpoints"], json!([endpoint(0, publishes, false), endpoint(1, true, true)]));
        assert_eq!(slice["ports"], json!([{"name": "h", "protocol": "TCP", "port": 80}]));
        let address = |n: i32| json!({"ip": ip(n), "nodeName": "n1", "targetRef": target(n)});
        let mut subset = json!({"addresses": [address(1)], "notReadyAddresses": [address(0)], "ports": slice["ports"]});
        if publishes {
            subset = json!({"addresses": [address(0), address(1)], "ports": slice["ports"]});
        }
        assert_eq!(serde_json::to_value(legacy(&service, &slices).subsets).unwrap(), json!([subset]));
    }
}

#[test]
fn one_change_among_many_pods_is_one_write_of_one_slice() {
    let service = service(json!({}));
    let mut pods = pods(250);
    let slices = settled(&service, &pods, &[]);
    let sizes: Vec<usize> = slices.iter().map(|slice| slice.endpoints.as_ref().unwrap().len()).collect();
    assert_eq!(sizes, [100, 100, 50]);
    pods[120] = pod(120, &[("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"))]);
    let going = plan(&service, &pods, &zone, &slices);
    assert_eq!((going.create.len(), going.update.len(), going.delete.len()), (0, 1, 0));
    let slices = carried_out(&slices, going);
    // A deleted pod and its replacement also take one write.
    pods[120] = pod(300, &[]);
    let replaced = plan(&service, &pods, &zone, &slices);
    assert_eq!((replaced.create.len(), replaced.update.len(), replaced.delete.len()), (0, 1, 0));
    assert_eq!(endpoints(&carried_out(&slices, replaced)).len(), 250);
}

#[test]
fn empty_slices_are_deleted_except_the_last() {
    let service = service(json!({}));
    let slices = settled(&service, &pods(150), &[]);
    let slices = settled(&service, &pods(60), &slices);
    assert_eq!(slices.len(), 1);
    let none = plan(&service, &[], &zone, &slices);
    assert_eq!((none.update.len(), none.delete.len()), (1, 0));
    let slices = settled(&service, &[], &slices);
    assert_eq!((slices.len(), endpoints(&slices).len()), (1, 0));
    let back = plan(&service, &pods(1), &zone, &slices);
    assert_eq!((back.create.len(), back.update.len()), (0, 1));
}

#[test]
fn pods_whose_named_port_differs_are_in_slices_of_their_own() {
    let other = |number: usize| pod(number, &[("/spec/containers/0/ports/0/containerPort", json!(9090))]);
    let service = service(json!({}));
    let slices = settled(&service, &[pod(0, &[]), other(1)], &[]);
    let mut ports: Vec<_> = slices.iter().map(|slice| slice.ports.as_ref().unwrap()[0].port.unwrap()).collect();
    ports.sort_unstable();
    assert_eq!(ports, [8080, 9090]);
    let legacy = legacy(&service, &slices);
    assert_eq!(legacy.subsets.unwrap().len(), 2);
}

#[test]
fn each_family_of_a_service_has_slices_of_its_own() {
    let ips = |number: usize| json!([{"ip": format!("10.244.0.{number}")}, {"ip": format!("fd00::{number}")}]);
    let pods = [1, 2].map(|number| pod(number, &[("/status/podIPs", ips(number))]));
    let both = service(json!({"ipFamilies": ["IPv6", "IPv4"]}));
    let slices = settled(&both, &pods, &[]);
    let shown = |slices: &[Arc<EndpointSlice>]| {
        let one = |slice: &Arc<EndpointSlice>| {
            let endpoints = slice.endpoints.iter().flatten();
            (slice.address_type.clone(), endpoints.map(|of| of.addresses[0].clone()).collect::<Vec<_>>().join(" "))
        };
        slices.iter().map(one).collect::<Vec<_>>()
    };
    let (four, six) = (("IPv4".into(), "10.244.0.1 10.244.0.2".into()), ("IPv6".into(), "fd00::1 fd00::2".into()));
    assert_eq!(shown(&slices), [six, four.clone()]);
    let legacy = legacy(&both, &slices).subsets.unwrap();
    assert_eq!(legacy[0].addresses.as_ref().unwrap()[0].ip, "fd00::1", "the first family alone");
    // The Service drops one of its families.
    assert_eq!(shown(&settled(&service(json!({"ipFamilies": ["IPv4"]})), &pods, &slices)), [four]);
}

#[test]
fn legacy_endpoints_omit_terminating_pods() {
    let going = pod(2, &[("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"))]);
    let waiting = pod(1, &[("/status/conditions/0/status", json!("False"))]);
    let service = service(json!({"clusterIP": "None"}));
    let endpoints = legacy(&service, &settled(&service, &[pod(0, &[]), waiting, going], &[]));
    let subsets = endpoints.subsets.unwrap();
    let count = |list: &Option<Vec<_>>| list.as_ref().map_or(0, Vec::len);
    assert_eq!((count(&subsets[0].addresses), count(&subsets[0].not_ready_addresses)), (1, 1));
    assert!(endpoints.metadata.labels.unwrap().contains_key("service.kubernetes.io/headless"));
}

#[test]
fn the_api_has_a_slice_for_each_port_of_its_servers() {
    let servers = ["10.0.0.1:6443", "10.0.0.2:6443", "10.0.0.3:7443"].map(|address| address.parse().unwrap());
    let slices = api_slices(&service(json!({})), &servers.into());
    let sizes: Vec<_> =
        slices.iter().map(|s| (s.metadata.name.as_deref().unwrap(), s.endpoints.as_ref().unwrap().len())).collect();
    assert_eq!(sizes, [("web", 2), ("web-7443", 1)]);
}

#[test]
fn endpoints_written_by_hand_become_slices_of_one_family_each() {
    let endpoints = json!({"metadata": {"name": "db", "namespace": "default", "uid": "e"}, "subsets": [{
        "addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
        "notReadyAddresses": [{"ip": "10.0.0.2"}],
        "ports": [{"port": 5432}],
    }]});
    let slices = mirrored(&serde_json::from_value(endpoints).unwrap());
    let shown: Vec<_> = slices.iter().map(|s| (s.address_type.as_str(), s.endpoints.as_ref().unwrap().len())).collect();
    assert_eq!(shown, [("IPv4", 2), ("IPv6", 1)]);
    assert_eq!(slices[0].metadata.labels.as_ref().unwrap()[SERVICE_NAME], "db");
    assert_eq!(slices[0].endpoints.as_ref().unwrap()[1].conditions.as_ref().unwrap().ready, Some(false));
}

#[test]
fn endpoint_hints_follow_the_traffic_distribution() {
    let hints = |distribution: &str, changes: &[(&str, Value)]| {
        let service = service(json!({"trafficDistribution": distribution}));
        let plan = plan(&service, &[pod(1, changes)], &zone, &[]);
        serde_json::to_value(&plan.create[0].endpoints.as_ref().unwrap()[0].hints).unwrap()
    };
    let zone = json!([{"name": "z1"}]);
    for distribution in ["PreferClose", "PreferSameZone"] {
        assert_eq!(hints(distribution, &[]), json!({"forZones": zone}), "{distribution}");
    }
    assert_eq!(hints("PreferSameNode", &[]), json!({"forNodes": [{"name": "n1"}], "forZones": zone}));
    assert_eq!(hints("PreferSameZone", &[("/spec/nodeName", json!("n2"))]), Value::Null, "nobody knows its zone");
    let unready = [("/status/conditions/0/status", json!("False"))];
    assert_eq!(hints("PreferSameZone", &unready), Value::Null);
}

#[test]
fn automatic_hints_take_precedence_and_follow_the_zones_cpu() {
    let mut service = service(json!({"trafficDistribution": "PreferSameZone"}));
    service.metadata.annotations = Some([("service.kubernetes.io/topology-mode".to_owned(), "Auto".to_owned())].into());
    let hints = |zones: &[&str]| {
        let zones = zones.iter().map(|zone| ((*zone).to_owned(), 1_000)).collect();
        let slices = carried_out(&[], plan_with_zones(&service, &pods(2), &zone, &[], &zones, &Default::default()));
        assert!(plan_with_zones(&service, &pods(2), &zone, &slices, &zones, &Default::default()).is_empty());
        json!(endpoints(&slices).into_iter().map(|endpoint| endpoint.hints).collect::<Vec<_>>())
    };
    assert_eq!(hints(&["z1", "z2"]), json!([{"forZones": [{"name": "z1"}]}, {"forZones": [{"name": "z2"}]}]));
    assert_eq!(hints(&["z1"]), json!([null, null]));
}
