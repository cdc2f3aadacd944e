//! ResourceClaims: where they can be satisfied, what they get, and that no device is allocated twice.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

const DRIVER: &str = "gpu.example.com";

fn typed<K: k8s_openapi::serde::de::DeserializeOwned>(value: Value) -> K {
    serde_json::from_value(value).unwrap()
}

/// A node's devices, each with its model.
fn slice(node: &str, models: &[&str]) -> Arc<ResourceSlice> {
    let device = |(at, model): (usize, &&str)| json!({"name": format!("gpu-{at}"), "attributes": {"model": {"string": model}, "numa": {"int": at % 2}}});
    let devices: Vec<Value> = models.iter().enumerate().map(device).collect();
    Arc::new(typed(json!({"metadata": {"name": format!("{node}-gpus")}, "spec": {
        "driver": DRIVER, "nodeName": node, "devices": devices,
        "pool": {"name": node, "generation": 1, "resourceSliceCount": 1},
    }})))
}

fn view(slices: &[Arc<ResourceSlice>]) -> DeviceView {
    let mut view = DeviceView::default();
    let selectors = json!([{"cel": {"expression": format!("device.driver == '{DRIVER}'")}}]);
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": selectors}});
    view.upsert_class(&Arc::new(typed(class)));
    slices.iter().for_each(|slice| view.upsert_slice(slice));
    view
}

fn claim(name: &str, devices: Value) -> Arc<ResourceClaim> {
    let metadata = json!({"name": name, "namespace": "default", "uid": name, "resourceVersion": "1"});
    Arc::new(typed(json!({"metadata": metadata, "spec": {"devices": devices}})))
}

fn asking(count: usize) -> Value {
    json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": count}}]})
}

fn pod(name: &str, claim: &str) -> Pod {
    let claims = json!([{"name": "own", "resourceClaimName": claim}]);
    let metadata = json!({"name": name, "namespace": "default", "uid": name});
    typed(json!({"metadata": metadata, "spec": {"containers": [], "resourceClaims": claims}}))
}

const NODES: [&str; 3] = ["a", "b", "c"];

/// The nodes where the pod's claims can be satisfied, or why it waits.
fn needs(view: &mut DeviceView, pod: &Pod) -> Result<Vec<String>, String> {
    let labels = BTreeMap::new();
    match view.needs(pod, NODES.iter().map(|node| (*node, &labels))) {
        DeviceNeeds::None => panic!("it has a claim"),
        DeviceNeeds::Waits(why) => Err(why),
        DeviceNeeds::On { nodes, .. } => Ok(nodes),
    }
}

/// Allocates the pod's claims on a node, records them as the store would, and returns the devices.
fn granted(view: &mut DeviceView, pod: &Pod, node: &str) -> Vec<String> {
    let Grant::Write(claims) = view.grant(pod, (node, &BTreeMap::new())) else { return Vec::new() };
    let mut names = Vec::new();
    for mut claim in claims {
        names.extend(devices_of(&claim).into_iter().map(|device| format!("{}/{}", device.pool, device.device)));
        claim.metadata.resource_version = Some((version(&claim.metadata) + 1).to_string());
        view.settle(&claim.clone(), Some(claim));
    }
    names
}

#[test]
fn pod_goes_where_its_claim_fits_and_then_follows_its_devices() {
    let mut view = view(&[slice("a", &["x"]), slice("b", &["x", "x"])]);
    let pod = pod("p", "two");
    assert_eq!(needs(&mut view, &pod), Err("resourceclaim \"two\" not found".to_owned()));
    view.upsert_claim(&claim("two", asking(2)));
    assert_eq!(needs(&mut view, &pod), Ok(vec!["b".to_owned()]));
    assert_eq!(granted(&mut view, &pod, "b"), ["b/gpu-0", "b/gpu-1"]);
    assert_eq!(needs(&mut view, &pod), Ok(vec!["b".to_owned()]));
    assert_eq!(view.grant(&pod, ("b", &BTreeMap::new())), Grant::Ready);
    let written = &view.claims["default/two"];
    assert!(is_reserved_for(written, "p") && written.metadata.finalizers == Some(vec![PROTECTION.to_owned()]));
    let free = view.returned(&[Arc::new(pod.clone())]);
    assert_eq!((free.len(), &free[0].status), (1, &None), "its node may be full by now");
    assert!(
        needs(&mut view, &pod).unwrap_err().contains("is being written") && view.returned(&[Arc::new(pod)]).is_empty()
    );
    view.settle(&free[0], None);
    // Another pod may share it, and no other claim gets the devices.
    assert_eq!(needs(&mut view, &self::pod("q", "two")), Ok(vec!["b".to_owned()]));
    view.upsert_claim(&claim("one", asking(1)));
    assert_eq!(needs(&mut view, &self::pod("r", "one")), Ok(vec!["a".to_owned()]));
    view.remove_claim(&claim("two", asking(2)));
    assert_eq!(needs(&mut view, &self::pod("r", "one")), Ok(vec!["a".to_owned(), "b".to_owned()]));
}

#[test]
fn gang_device_allocations_are_tentative_until_all_pods_have_devices() {
    let mut view = view(&[slice("a", &["x"]), slice("b", &["x"])]);
    let pods = ["p", "q", "r"].map(|name| {
        view.upsert_claim(&claim(name, asking(1)));
        pod(name, name)
    });
    view.take_news();
    assert!(view.equip(&pods[0], ("a", &BTreeMap::new())) && !view.equip(&pods[1], ("a", &BTreeMap::new())));
    assert_eq!(needs(&mut view, &pods[1]), Ok(vec!["b".to_owned()]));
    assert!(view.equip(&pods[1], ("b", &BTreeMap::new())));
    assert_eq!(needs(&mut view, &pods[2]), Ok(vec![]));
    assert!(view.end_trial(false).is_empty());
    assert_eq!(needs(&mut view, &pods[2]), Ok(vec!["a".to_owned(), "b".to_owned()]), "nothing is held");
    assert!(!view.take_news().has_free, "nor was it for others");
    assert!(view.equip(&pods[0], ("a", &BTreeMap::new())) && view.equip(&pods[1], ("b", &BTreeMap::new())));
    let claims = view.end_trial(true);
    assert_eq!((claims.len(), needs(&mut view, &pods[2])), (2, Ok(vec![])), "they are being written");
    view.settle(&claims[0], None);
    assert!(view.take_news().has_free, "it could not be");
    assert_eq!(needs(&mut view, &pods[2]), Ok(vec!["a".to_owned()]));
}

#[test]
fn requests_support_alternatives_and_cross_device_constraints() {
    let mut view = view(&[slice("a", &["x", "x", "y"]), slice("b", &["y"])]);
    let of_model = |model: &str| {
        let selector = json!({"cel": {"expression": format!("device.attributes['{DRIVER}'].model == '{model}'")}});
        json!({"name": model, "deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1, "selectors": [selector]})
    };
    let either = json!({"requests": [{"name": "r", "firstAvailable": [of_model("z"), of_model("y")]}]});
    view.upsert_claim(&claim("either", either));
    assert_eq!(needs(&mut view, &pod("p", "either")), Ok(vec!["a".to_owned(), "b".to_owned()]));
    assert_eq!(granted(&mut view, &pod("p", "either"), "b"), ["b/gpu-0"]);
    let results = view.claims["default/either"].status.clone().unwrap().allocation.unwrap().devices.unwrap().results;
    assert_eq!(results.unwrap()[0].request, "r/y");
    let mut near = asking(2);
    near["constraints"] = json!([{"matchAttribute": format!("{DRIVER}/numa")}]);
    view.upsert_claim(&claim("near", near));
    assert_eq!(granted(&mut view, &pod("q", "near"), "a"), ["a/gpu-0", "a/gpu-2"]);
}

#[test]
fn unsatisfiable_claim_is_reported() {
    let mut view = view(&[slice("a", &["x"])]);
    let mut why = |devices: Value| {
        view.upsert_claim(&claim("c", devices));
        let found = needs(&mut view, &pod("p", "c"));
        view.remove_claim(&claim("c", json!({})));
        found.unwrap_err()
    };
    let of = |more: Value| {
        let mut devices = asking(1);
        devices["requests"][0]["exactly"].as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        devices
    };
    assert_eq!(why(of(json!({"deviceClassName": "none"}))), "resourceclaim \"c\": deviceclass \"none\" not found");
    assert!(why(of(json!({"adminAccess": true}))).contains("adminAccess"));
    assert!(why(of(json!({"selectors": [{"cel": {"expression": "device.x"}}]}))).contains("undefined field 'x'"));
}

#[test]
fn pool_needs_all_slices_and_tainted_device_needs_toleration() {
    let mut part = (*slice("a", &["x"])).clone();
    part.spec.pool.resource_slice_count = 2;
    let mut view = view(&[Arc::new(part)]);
    view.upsert_claim(&claim("c", asking(1)));
    assert_eq!(needs(&mut view, &pod("p", "c")), Ok(vec![]));
    let mut tainted = (*slice("a", &["x"])).clone();
    let taints = typed(json!([{"key": "broken", "effect": "NoSchedule"}]));
    tainted.spec.devices.as_mut().unwrap()[0].taints = Some(taints);
    view.upsert_slice(&Arc::new(tainted));
    assert_eq!(needs(&mut view, &pod("p", "c")), Ok(vec![]));
    let mut brave = asking(1);
    brave["requests"][0]["exactly"]["tolerations"] = json!([{"operator": "Exists"}]);
    view.upsert_claim(&claim("brave", brave));
    assert_eq!(needs(&mut view, &pod("p", "brave")), Ok(vec!["a".to_owned()]));
}

proptest! {
    /// Claims are added and removed, and the scheduler crashes before it learns the result of a write. No device is
    /// ever allocated twice.
    #[test]
    fn no_device_is_allocated_twice(steps in prop::collection::vec((0usize..8, 0usize..4, 0usize..3), 1..60)) {
        let slices = [slice("a", &["x", "x"]), slice("b", &["x", "x", "x"]), slice("c", &["x"])];
        let mut now = view(&slices);
        // The claims in the store.
        let mut stored: BTreeMap<String, Arc<ResourceClaim>> = BTreeMap::new();
        for (number, what, node) in steps {
            let name = format!("c{number}");
            match what {
                0 => if let Some(gone) = stored.remove(&name) { now.remove_claim(&gone) },
                3 => {
                    now = view(&slices);
                    stored.values().for_each(|claim| now.upsert_claim(claim));
                }
                _ => {
                    let known = stored.entry(name.clone()).or_insert_with(|| claim(&name, asking(what)));
                    now.upsert_claim(known);
                    let pod = pod(&format!("p{number}"), &name);
                    let may = needs(&mut now, &pod).is_ok_and(|nodes| nodes.iter().any(|name| name == NODES[node]));
                    if may {
                        granted(&mut now, &pod, NODES[node]);
                        stored.insert(name.clone(), Arc::clone(&now.claims[&format!("default/{name}")]));
                    }
                }
            }
            let mut given: Vec<DeviceId> = stored.values().flat_map(|claim| devices_of(claim)).collect();
            let count = given.len();
            given.sort();
            given.dedup();
            prop_assert_eq!(given.len(), count);
        }
    }
}
