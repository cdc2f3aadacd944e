//! Validation of kinds other than pods: each rule's field and message, and what existing objects may keep.

use serde_json::{Value, json};

use super::{create, pod, problems, problems_of_change, problems_of_status};
use crate::{Object, validate_update};

fn object(kind: &str, fields: Value) -> Object {
    let (api_version, kind) = kind.rsplit_once('/').expect("version and kind");
    let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "x"}});
    object.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    object
}

fn all(table: Vec<(Object, &[&str])>) {
    for (object, want) in table {
        let found = problems(object.clone());
        let same = found.len() == want.len() && found.iter().zip(want).all(|(found, want)| found.starts_with(want));
        assert!(same, "{want:#?}\n{found:#?}\n{object}");
    }
}

#[test]
fn secrets() {
    let of = |kind: &str, data: Value| {
        object("v1/Secret", json!({"type": format!("kubernetes.io/{kind}"), "stringData": data}))
    };
    let docker = |text: &str| of("dockerconfigjson", json!({".dockerconfigjson": text}));
    let redacted = "data[.dockerconfigjson]: Invalid value: \"<secret contents redacted>\": ";
    all(vec![
        (docker("{}"), &[]),
        (docker("nojson"), &[&format!("{redacted}invalid character 'o' in literal null (expecting 'u')")]),
        (
            docker("[]"),
            &[&format!("{redacted}json: cannot unmarshal array into Go value of type map[string]interface {{}}")],
        ),
        (docker("{"), &[&format!("{redacted}unexpected end of JSON input")]),
        (docker("x"), &[&format!("{redacted}invalid character 'x' looking for beginning of value")]),
        (
            of("service-account-token", json!({})),
            &["metadata.annotations[kubernetes.io/service-account.name]: Required value"],
        ),
        (of("ssh-auth", json!({"ssh-privatekey": ""})), &["data[ssh-privatekey]: Required value"]),
        (of("basic-auth", json!({"password": ""})), &[]),
    ]);
}

#[test]
fn the_data_size_limit_applies_to_decoded_bytes() {
    // Four base64 characters encode three bytes: one mebibyte, and one byte more.
    let most = format!("{}AA==", "AAAA".repeat((1 << 20) / 3));
    let more = format!("{}AAA=", "AAAA".repeat((1 << 20) / 3));
    let secret = |text: &str| object("v1/Secret", json!({"data": {"a": text}}));
    let map = |text: &str| object("v1/ConfigMap", json!({"binaryData": {"a": text}}));
    let refused = ["data: Too long: may not be more than 1048576 bytes"];
    all(vec![(secret(&most), &[]), (secret(&more), &refused), (map(&most), &[]), (map(&more), &refused)]);
}

#[test]
fn an_event_may_be_named_after_any_object() {
    let about = json!({"kind": "Role", "name": "system:Viewer", "namespace": "default"});
    let metadata = json!({"name": "system:Viewer.17a"});
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": metadata, "involvedObject": about});
    assert_eq!(problems(event), [""; 0]);
}

#[test]
fn an_issued_certificate_must_be_pem() {
    let request = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": {"name": "r"}, "spec": {}});
    for (certificate, errors) in [("LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0t", 0), ("YQ==", 1)] {
        let issue = |request: &mut Value| request["status"]["certificate"] = certificate.into();
        assert_eq!(problems_of_status(request.clone(), issue).len(), errors, "{certificate}");
    }
}

#[test]
fn services() {
    let service = |fields: Value| {
        let mut service = object("v1/Service", json!({"spec": {"ports": [{"port": 80}]}}));
        service["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        service
    };
    all(vec![
        (
            service(json!({"externalIPs": ["127.0.0.1"]})),
            &["spec.externalIPs[0]: Invalid value: \"127.0.0.1\": may not be in the loopback range"],
        ),
        (
            service(json!({"externalIPs": ["169.254.1.1"]})),
            &["spec.externalIPs[0]: Invalid value: \"169.254.1.1\": may not be in the link-local range"],
        ),
        (
            service(json!({"trafficDistribution": "Far"})),
            &["spec.trafficDistribution: Unsupported value: \"Far\": supported values: \"PreferClose\""],
        ),
        (
            service(json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})),
            &["spec.LoadBalancerSourceRanges: Forbidden: may only be used when `type` is 'LoadBalancer'"],
        ),
        (
            service(json!({"type": "LoadBalancer", "loadBalancerSourceRanges": [" 10.0.0.0/8 ", "x"]})),
            &["spec.LoadBalancerSourceRanges[1]: Invalid value: \"x\": must be a valid CIDR value"],
        ),
        (
            service(json!({"type": "LoadBalancer", "loadBalancerClass": "a b"})),
            &["spec.loadBalancerClass: Invalid value: \"a b\""],
        ),
        (
            service(
                json!({"type": "ExternalName", "externalName": "e.com", "ports": [{"port": 80, "nodePort": 30000}]}),
            ),
            &[],
        ),
    ]);
    let balanced = service(json!({"type": "LoadBalancer", "loadBalancerClass": "a.com/b"}));
    let changed = problems_of_change(balanced, |service| service["spec"]["loadBalancerClass"] = "a.com/c".into());
    assert_eq!(changed, ["spec.loadBalancerClass: Invalid value: \"a.com/c\": may not change once set"]);
    let place = |ip: &str| json!({"loadBalancer": {"ingress": [{"ip": ip}]}});
    let status = |kind: &str, ip: &str| {
        let of = service(json!({"type": kind}));
        problems_of_status(of, |service| service["status"] = place(ip))
    };
    assert_eq!(status("LoadBalancer", "10.0.0.1"), [""; 0]);
    assert!(status("LoadBalancer", "10.0.0")[0].starts_with("status.loadBalancer.ingress[0].ip: Invalid value"));
    assert!(status("ClusterIP", "10.0.0.1")[0].starts_with("status.loadBalancer.ingress: Forbidden"));
}

#[test]
fn networks() {
    let ingress = |spec: Value| object("networking.k8s.io/v1/Ingress", json!({"spec": spec}));
    let service = json!({"service": {"name": "s", "port": {"number": 80}}});
    let path = |path: &str, backend: &Value| {
        ingress(
            json!({"rules": [{"host": "*.a.com", "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]}}]}),
        )
    };
    let class = |spec: Value| object("networking.k8s.io/v1/IngressClass", json!({"spec": spec}));
    let policy =
        |port: Value| object("networking.k8s.io/v1/NetworkPolicy", json!({"spec": {"ingress": [{"ports": [port]}]}}));
    let slice = |fields: Value| {
        let mut slice = object("discovery.k8s.io/v1/EndpointSlice", json!({"addressType": "FQDN", "endpoints": []}));
        slice.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        slice
    };
    let of = "spec.rules[0].http.paths[0]";
    all(vec![
        (path("/a", &service), &[]),
        (path("/a/..", &service), &[&format!("{of}.path: Invalid value: \"/a/..\": cannot end with '/..'")]),
        (
            path("/a", &json!({})),
            &[&format!("{of}.backend: Invalid value: \"\": resource or service backend is required")],
        ),
        (path("/a", &json!({"resource": {"kind": "K"}})), &[&format!("{of}.backend.resource.name: Required value")]),
        (ingress(json!({})), &["spec: Invalid value: null: either `defaultBackend` or `rules` must be specified"]),
        (
            ingress(json!({"defaultBackend": service, "tls": [{"hosts": ["1.2.3.4", "*"], "secretName": "A"}]})),
            &[
                "spec.tls[0].hosts[1]: Invalid value: \"*\": a wildcard DNS-1123 subdomain must start with '*.'",
                "spec.tls[0].secretName: Invalid value: \"A\"",
            ],
        ),
        (
            class(json!({"controller": "a.com/b", "parameters": {"kind": "K", "name": "n", "scope": "Namespace"}})),
            &["spec.parameters.namespace: Required value: `parameters.scope` is set to 'Namespace'"],
        ),
        (
            class(json!({"controller": "a"})),
            &["spec.controller: Invalid value: \"a\": must be a domain-prefixed path (such as \"acme.io/foo\")"],
        ),
        (
            policy(json!({"endPort": 80})),
            &["spec.ingress[0].ports[0].endPort: Invalid value: 80: may not be specified when `port` is not specified"],
        ),
        (
            policy(json!({"port": 90, "endPort": 80})),
            &["spec.ingress[0].ports[0].endPort: Invalid value: 80: must be greater than or equal to `port`"],
        ),
        (
            slice(json!({"endpoints": [{"addresses": ["a.com", "a"]}]})),
            &[
                "endpoints[0].addresses[1]: Invalid value: \"a\": should be a domain with at least two segments separated by dots",
            ],
        ),
        (
            slice(json!({"endpoints": [{"addresses": ["a.com"], "hostname": "A"}]})),
            &["endpoints[0].hostname: Invalid value: \"A\""],
        ),
    ]);
}

#[test]
fn storage() {
    let volume = |fields: Value| {
        let mut volume = object(
            "v1/PersistentVolume",
            json!({"spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]}}),
        );
        volume["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        volume
    };
    let claim = |fields: Value| {
        let mut claim = object(
            "v1/PersistentVolumeClaim",
            json!({"spec": {"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"]}}),
        );
        claim["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        claim
    };
    let class = |fields: Value| {
        let mut class = object("storage.k8s.io/v1/StorageClass", json!({"provisioner": "a.com/b"}));
        class.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        class
    };
    let fits = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "a", "operator": "Exists"}]}]}});
    all(vec![
        (volume(json!({"local": {"path": "/a"}, "nodeAffinity": fits})), &[]),
        (
            volume(json!({"local": {"path": "/a"}})),
            &["spec.nodeAffinity: Required value: Local volume requires node affinity"],
        ),
        (
            volume(json!({"local": {"path": "/a"}, "nodeAffinity": {"required": {"nodeSelectorTerms": []}}})),
            &[
                "spec.nodeAffinity.required.nodeSelectorTerms: Required value: must have at least one node selector term",
            ],
        ),
        (volume(json!({})), &["spec: Required value: must specify a volume type"]),
        (
            volume(json!({"hostPath": {"path": "/"}, "persistentVolumeReclaimPolicy": "Recycle"})),
            &["spec.persistentVolumeReclaimPolicy: Forbidden: may not be 'recycle' for a hostPath mount of '/'"],
        ),
        (volume(json!({"csi": {"driver": "d.com"}})), &["spec.csi.volumeHandle: Required value"]),
        (
            volume(json!({"iscsi": {"targetPortal": "p", "iqn": "x", "lun": 1, "secretRef": {"namespace": "n"}}})),
            &[
                "spec.iscsi.iqn: Invalid value: \"x\": must be valid format",
                "spec.iscsi.secretRef.name: Required value",
            ],
        ),
        (
            volume(json!({"glusterfs": {"endpoints": "e", "path": "p", "endpointsNamespace": ""}})),
            &["spec.glusterfs.endpointsNamespace: Invalid value: \"\": if the endpointnamespace is set"],
        ),
        (
            volume(json!({"cinder": {"volumeID": "v", "secretRef": {"name": "s"}}})),
            &["spec.cinder.secretRef.namespace: Required value"],
        ),
        (
            claim(json!({"dataSourceRef": {"kind": "Pod", "name": "x"}})),
            &[
                "spec.dataSource: Invalid value: \"Pod\": must be 'PersistentVolumeClaim' when referencing the default apiGroup",
                "spec.dataSourceRef: Invalid value: \"Pod\": must be 'PersistentVolumeClaim'",
            ],
        ),
        (
            class(json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "a", "values": ["b", "b"]}]}]})),
            &["allowedTopologies[0].matchLabelExpressions[0].values[1]: Duplicate value: \"b\""],
        ),
    ]);
    let changed =
        problems_of_change(class(json!({})), |class| class["volumeBindingMode"] = "WaitForFirstConsumer".into());
    assert_eq!(changed, ["volumeBindingMode: Invalid value: \"WaitForFirstConsumer\": field is immutable"]);
}

#[test]
fn claims_keep_their_class_and_have_sizes() {
    let spec = json!({"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"]});
    let mut claim = object("v1/PersistentVolumeClaim", json!({"spec": spec}));
    let class = "volume.beta.kubernetes.io/storage-class";
    claim["metadata"]["annotations"] = json!({(class): "fast"});
    let now_a_field = problems_of_change(claim.clone(), |claim| {
        claim["metadata"]["annotations"] = json!({});
        claim["spec"]["storageClassName"] = "fast".into();
    });
    assert_eq!(now_a_field, [""; 0]);
    let other = problems_of_change(claim.clone(), |claim| claim["metadata"]["annotations"][class] = "slow".into());
    assert_eq!(other, [format!("metadata.annotations.{class}: Invalid value: \"slow\": field is immutable")]);
    let negative = json!({"capacity": {"storage": "-1"}, "allocatedResourceStatuses": {"storage": "Soon"}});
    let refused = problems_of_status(claim, |claim| claim["status"] = negative);
    assert!(
        matches!(&refused[..], [size, growth] if size == "status.capacity[storage]: Invalid value: -1: must be a valid resource quantity"
            && growth.starts_with("status.allocatedResourceStatus: Unsupported value: \"storage\"")),
        "{refused:#?}"
    );
}

#[test]
fn a_claim_cannot_unset_the_attributes_class_its_volume_has() {
    let spec = json!({"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"],
        "volumeAttributesClassName": "gold"});
    let (kind, old) = create(object("v1/PersistentVolumeClaim", json!({"spec": spec})));
    let refusal = |current: Value, wanted: Value| -> String {
        let mut old = old.clone();
        old["status"] = json!({"phase": "Bound", "currentVolumeAttributesClassName": current});
        let mut new = old.clone();
        new["spec"]["volumeAttributesClassName"] = wanted;
        validate_update(&kind, "", &old, &new).into_iter().map(|cause| cause.message).collect()
    };
    assert_eq!(refusal("gold".into(), "silver".into()), "");
    let why = "is forbidden when status.currentVolumeAttributesClassName is not nil";
    assert_eq!(refusal("gold".into(), Value::Null), format!("Forbidden: update to nil {why}"));
    assert_eq!(refusal("gold".into(), "".into()), format!("Forbidden: update to empty string {why}"));
    assert_eq!(refusal(Value::Null, Value::Null), "", "the change has come to nothing");
}

#[test]
fn job_resources_and_placement_are_mutable_while_suspended_without_pods() {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    let (kind, old) = create(object("batch/v1/Job", json!({"spec": {"suspend": true, "template": {"spec": pod}}})));
    let takes = |status: Value, change: fn(&mut Value)| {
        let mut old = old.clone();
        old["status"] = status;
        let mut new = old.clone();
        change(&mut new["spec"]["template"]["spec"]);
        validate_update(&kind, "", &old, &new).is_empty()
    };
    let asks: fn(&mut Value) = |pod| pod["containers"][0]["resources"] = json!({"requests": {"cpu": "2"}});
    let moves: fn(&mut Value) = |pod| pod["nodeSelector"] = json!({"pool": "b"});
    let stopped = json!([{"type": "Suspended", "status": "True"}]);
    for change in [asks, moves] {
        assert!(takes(json!({}), change));
        assert!(takes(json!({"startTime": "2026-01-01T00:00:00Z", "conditions": stopped}), change));
        assert!(!takes(json!({"active": 1, "conditions": stopped}), change), "one still runs");
        assert!(!takes(json!({"startTime": "2026-01-01T00:00:00Z"}), change));
    }
    assert!(!takes(json!({}), |pod| pod["containers"][0]["image"] = "j".into()));
}

#[test]
fn nodes_classes_and_events_are_validated() {
    let node = |spec: Value| object("v1/Node", json!({"spec": spec}));
    let event = |fields: Value| {
        let mut event = object("v1/Event", json!({"involvedObject": {"namespace": "default"}}));
        event.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        event
    };
    let taint = json!({"key": "a", "effect": "NoSchedule"});
    all(vec![
        (
            node(json!({"taints": [taint, taint]})),
            &[
                "metadata.taints[1]: Duplicate value: {\"effect\":\"NoSchedule\",\"key\":\"a\"}: taints must be unique by key and effect pair",
            ],
        ),
        (
            node(json!({"podCIDRs": ["10.0.0.0/24", "10.0.1.0/24"]})),
            &[
                "spec.podCIDRs: Invalid value: [\"10.0.0.0/24\",\"10.0.1.0/24\"]: may specify no more than one CIDR for each IP family",
            ],
        ),
        (
            object("node.k8s.io/v1/RuntimeClass", json!({"handler": "h", "overhead": {"podFixed": {"cpu": "-1"}}})),
            &["overhead.limits[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"],
        ),
        (event(json!({})), &[]),
        (
            event(
                json!({"eventTime": "2026-01-01T00:00:00.000000Z", "reason": "R", "action": "A", "reportingComponent": "c"}),
            ),
            &["reportingInstance: Required value"],
        ),
    ]);
    let named = node(json!({"providerID": "a"}));
    let changed = problems_of_change(named, |node| node["spec"]["providerID"] = "b".into());
    assert_eq!(
        changed,
        ["spec.providerID: Forbidden: node updates may not change providerID except from \"\" to valid"]
    );
}

/// The example of a kind, with `patch` merged into it.
fn example(kind: &str, patch: &Value) -> Object {
    fn merge(into: &mut Value, patch: &Value) {
        match patch.as_object() {
            Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut into[name], value)),
            None => *into = patch.clone(),
        }
    }
    let mut made = object(kind, json!({}));
    let fields = match kind.rsplit('/').next().unwrap() {
        "CSINode" => json!({"spec": {"drivers": [{"name": "a", "nodeID": "a"}]}}),
        "EndpointSlice" => json!({"addressType": "IPv4", "endpoints": []}),
        "Event" => json!({"eventTime": "2026-01-02T03:04:05.000006Z", "regarding": {"namespace": "default"},
            "reportingController": "a", "reportingInstance": "a", "action": "A", "reason": "R", "type": "Normal"}),
        "HorizontalPodAutoscaler" => json!({"spec": {"maxReplicas": 3,
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}}),
        "PersistentVolume" => json!({"spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1"},
            "hostPath": {"path": "/a"}}}),
        "PersistentVolumeClaim" => {
            json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}})
        }
        "Service" => json!({"spec": {"ports": [{"port": 80}]}}),
        "StorageClass" => json!({"provisioner": "a"}),
        _ => json!({}),
    };
    merge(&mut made, &fields);
    merge(&mut made, patch);
    made
}

const AUTOSCALER: &str = "autoscaling/v2/HorizontalPodAutoscaler";
const BUDGET: &str = "policy/v1/PodDisruptionBudget";
const CLAIM: &str = "v1/PersistentVolumeClaim";
const EVENT: &str = "events.k8s.io/v1/Event";

/// The field of each problem.
fn fields(problems: &[String]) -> String {
    problems.iter().filter_map(|problem| problem.split(':').next()).collect::<Vec<_>>().join(" ")
}

#[test]
fn common_mistakes_get_the_verdict_of_kubernetes() {
    let spec = |spec: Value| json!({"spec": spec});
    let hinted = json!({"addresses": ["10.0.0.1"], "hints": {"forNodes": [{"name": "A"}]}});
    let class = "storage.k8s.io/v1/StorageClass";
    for (kind, patch, wrong) in [
        (BUDGET, spec(json!({"minAvailable": ""})), "spec.minAvailable"),
        (BUDGET, json!({"metadata": {"name": "my_Budget"}}), ""),
        (CLAIM, spec(json!({"volumeMode": ""})), "spec.volumeMode"),
        (EVENT, json!({"series": {"count": 1}}), "series.count series.lastObservedTime"),
        (AUTOSCALER, spec(json!({"scaleTargetRef": {"apiVersion": ""}})), "spec.scaleTargetRef.apiVersion"),
        (AUTOSCALER, spec(json!({"scaleTargetRef": {"apiVersion": "v1", "kind": "ReplicationController"}})), ""),
        (AUTOSCALER, spec(json!({"behavior": {"scaleUp": {"policies": []}}})), "spec.behavior.scaleUp.policies"),
        ("v1/Service", spec(json!({"ipFamilyPolicy": ""})), "spec.ipFamilyPolicy"),
        ("v1/Service", spec(json!({"clusterIPs": ["10.96.0.7"]})), "spec.clusterIPs"),
        ("v1/Service", spec(json!({"ports": [{"port": 80, "appProtocol": ""}]})), "spec.ports[0].appProtocol"),
        ("v1/Node", spec(json!({"podCIDR": "a"})), "spec.podCIDRs[0]"),
        ("v1/Namespace", spec(json!({"finalizers": ["mine"]})), "spec.finalizers"),
        ("v1/LimitRange", spec(json!({"limits": [{"type": "Pod", "max": {"pods": "1"}}]})), "spec.limits[0].max[pods]"),
        ("discovery.k8s.io/v1/EndpointSlice", json!({"endpoints": [hinted]}), "endpoints[0].hints.forNodes[0].name"),
        (class, json!({"allowedTopologies": [{}]}), "allowedTopologies[0].matchLabelExpressions"),
    ] {
        assert_eq!(fields(&problems(example(kind, &patch))), wrong, "{kind} {patch}");
    }
}

#[test]
fn updates_get_the_verdict_of_kubernetes() {
    let change = |kind: &str, change: fn(&mut Object)| fields(&problems_of_change(example(kind, &json!({})), change));
    assert_eq!(change(EVENT, |event| event["note"] = "other".into()), "message");
    let seen_again: fn(&mut Object) =
        |event| event["series"] = json!({"count": 2, "lastObservedTime": "2026-01-02T03:04:06.000000Z"});
    assert_eq!(change(EVENT, seen_again), "");
    assert_eq!(change("v1/Node", |node| node["spec"]["externalID"] = "a".into()), "spec.externalID");
    let grows: fn(&mut Object) = |node| node["spec"]["drivers"][0]["allocatable"] = json!({"count": 3});
    assert_eq!(change("storage.k8s.io/v1/CSINode", grows), "");

    let status = |kind: &str, old: &Value, new: &Value| {
        let old = example(kind, &json!({"status": old}));
        fields(&problems_of_status(old, |object| object["status"] = new.clone()))
    };
    let address = json!({"type": "Hostname", "address": "a"});
    let condition =
        json!({"type": "A", "status": "True", "reason": "a b", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    for (kind, bad, wrong) in [
        ("v1/Node", json!({"addresses": [address, address]}), "status.addresses[1]"),
        (BUDGET, json!({"conditions": [condition]}), "status.conditions[0].reason"),
        (CLAIM, json!({"allocatedResources": {"memory": "1"}}), "status.allocatedResources"),
    ] {
        assert_eq!(status(kind, &json!({}), &bad), wrong);
        assert_eq!(status(kind, &bad, &bad), "", "what an earlier version stored stays writable");
    }
}

#[test]
fn dependent_fields_are_filled_in() {
    let made = |kind: &str, spec: Value| create(example(kind, &json!({"spec": spec})));
    assert_eq!(made("v1/Node", json!({"podCIDRs": ["10.0.0.0/24"]})).1["spec"]["podCIDR"], "10.0.0.0/24");
    let (_, namespace) = made("v1/Namespace", json!({"finalizers": ["a.com/b"]}));
    assert_eq!(namespace["spec"]["finalizers"], json!(["a.com/b", "kubernetes"]));
    let unknown = json!({"apiGroup": "example.org", "kind": "Backup", "name": "a"});
    assert_eq!(made(CLAIM, json!({"dataSource": unknown})).1["spec"]["dataSourceRef"], unknown);

    let source = json!({"kind": "PersistentVolumeClaim", "name": "a"});
    let (kind, claim) = made(CLAIM, json!({"dataSource": source}));
    assert_eq!(claim["spec"]["dataSourceRef"], source);
    let mut earlier = claim.clone();
    earlier["spec"].as_object_mut().unwrap().remove("dataSourceRef");
    assert_eq!(validate_update(&kind, "", &earlier, &claim), []);

    let (kind, pending) = made("v1/PersistentVolume", json!({}));
    let mut bound = pending.clone();
    bound["status"]["phase"] = "Bound".into();
    crate::prepare_update(&kind, "status", &pending, &mut bound, jiff::Timestamp::UNIX_EPOCH);
    assert_eq!(bound["status"]["lastPhaseTransitionTime"], "1970-01-01T00:00:00Z");
}

#[test]
fn status_replica_counts_are_validated() {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    for kind in ["apps/v1/Deployment", "apps/v1/ReplicaSet"] {
        let status = |status: Value| {
            let of = object(kind, json!({"spec": spec}));
            problems_of_status(of, |object| object["status"] = status)
        };
        assert_eq!(status(json!({"replicas": 2, "readyReplicas": 2, "availableReplicas": 1})), [""; 0]);
        assert_eq!(
            status(json!({"replicas": 1, "readyReplicas": 2})),
            ["status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas"]
        );
        let negative = "status.replicas: Invalid value: -1: must be greater than or equal to 0";
        assert_eq!(status(json!({"replicas": -1}))[0], negative);
    }
}

#[test]
fn metadata() {
    let of = |metadata: Value| {
        let mut object = object("v1/ConfigMap", json!({}));
        object["metadata"].as_object_mut().unwrap().extend(metadata.as_object().unwrap().clone());
        object
    };
    let owner = json!({"apiVersion": "v1", "kind": "Event", "name": "e", "uid": "u"});
    let dot = "metadata.generateName: Invalid value: \"a.\": a lowercase RFC 1123 subdomain";
    all(vec![
        (of(json!({"generateName": "a-"})), &[]),
        (of(json!({"generateName": "a".repeat(253)})), &[]),
        (of(json!({"generateName": "a."})), &[dot]),
        (
            of(json!({"finalizers": ["a.com/b", "mine"]})),
            &[
                "metadata.finalizers[1]: Invalid value: \"mine\": name is neither a standard finalizer name nor is it fully qualified",
            ],
        ),
        (
            of(json!({"finalizers": ["orphan", "foregroundDeletion"]})),
            &[
                "metadata.finalizers: Invalid value: [\"orphan\",\"foregroundDeletion\"]: finalizer orphan and foregroundDeletion cannot be both set",
            ],
        ),
        (
            of(json!({"ownerReferences": [owner]})),
            &[
                "metadata.ownerReferences[0]: Invalid value: {\"apiVersion\":\"v1\",\"kind\":\"Event\",\"name\":\"e\",\"uid\":\"u\"}: /v1, Kind=Event is disallowed from being an owner",
            ],
        ),
    ]);
}

#[test]
fn objects_accepted_by_an_earlier_version_can_still_be_updated() {
    let bad = json!([{"name": "v", "secret": {"secretName": "s", "defaultMode": 640}}]);
    let (kind, old) = create(pod(json!({"containers": [{"name": "c", "image": "i"}], "volumes": bad})));
    assert_eq!(crate::validate_create(&kind, &old).len(), 1, "no new one may be so");
    let mut labelled = old.clone();
    labelled["metadata"]["labels"] = json!({"a": "b"});
    labelled["metadata"]["finalizers"] = json!([]);
    assert_eq!(validate_update(&kind, "", &old, &labelled), []);
    labelled["metadata"]["labels"] = json!({"a": "-"});
    assert_eq!(validate_update(&kind, "", &old, &labelled).len(), 1, "but it is not made worse");
}
