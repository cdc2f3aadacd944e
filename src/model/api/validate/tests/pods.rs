//! Pod validation: each rule's field and message, and what is accepted.

use serde_json::{Value, json};

use super::{pod, problems, problems_of_change, problems_of_status};
use crate::Object;

/// A pod whose spec has these fields, too.
pub(crate) fn with(fields: Value) -> Object {
    let mut pod = pod(json!({"containers": [{"name": "c", "image": "i"}], "volumes": [
        {"name": "v", "emptyDir": {}}, {"name": "claim", "persistentVolumeClaim": {"claimName": "x"}},
    ]}));
    pod["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    pod
}

/// A pod whose container has these fields, too.
fn container(fields: Value) -> Object {
    let mut pod = with(json!({}));
    pod["spec"]["containers"][0].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    pod
}

/// A pod with this volume, which nothing mounts.
pub(crate) fn volume(source: Value) -> Object {
    let mut volume = json!({"name": "w"});
    volume.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
    with(json!({"volumes": [volume]}))
}

pub(crate) fn all_refused(table: Vec<(Object, &str)>) {
    for (object, want) in table {
        let found = problems(object.clone());
        assert!(found.len() == 1 && found[0].starts_with(want), "{want}\n{found:#?}\n{}", object["spec"]);
    }
}

#[test]
fn pods_accepted_by_kubernetes_are_accepted() {
    let token = json!({"serviceAccountToken": {"path": "t/token", "expirationSeconds": 600}});
    for object in [
        with(json!({"terminationGracePeriodSeconds": 0})),
        with(json!({"terminationGracePeriodSeconds": i64::MAX})),
        with(json!({"schedulerName": "any thing"})),
        with(
            json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"], "searches": [".", "_tcp.a_b.c."], "options": [{"name": "ndots"}]}}),
        ),
        with(
            json!({"securityContext": {"runAsUser": i32::MAX, "sysctls": [{"name": "net/ipv4/conf/eno2.100/rp_filter", "value": "1"}]}}),
        ),
        with(
            json!({"initContainers": [{"name": "s", "image": "i", "restartPolicy": "Always", "lifecycle": {"preStop": {"sleep": {"seconds": 0}}}}]}),
        ),
        with(json!({"affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
            {"weight": 100, "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"a": "b"}}}}]}}})),
        container(
            json!({"env": [{"name": "with space", "value": "x"}, {"name": "L", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app.io/name']"}}}]}),
        ),
        container(json!({"resources": {"limits": {"example.com/gpu": 1, "hugepages-2Mi": "4Mi", "cpu": 1}}})),
        container(
            json!({"volumeMounts": [{"name": "v", "mountPath": "/a", "subPath": "b/..c"}], "volumeDevices": [{"name": "claim", "devicePath": "/dev/x"}]}),
        ),
        container(
            json!({"restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [42]}}]}),
        ),
        volume(
            json!({"projected": {"defaultMode": 0o777, "sources": [token, {"configMap": {"name": "c", "items": [{"key": "k", "path": "p/k", "mode": 0}]}}]}}),
        ),
        volume(
            json!({"ephemeral": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}}}),
        ),
        with(json!({"volumes": [{"name": "w", "image": {"reference": "i:1"}}], "containers": [
            {"name": "c", "image": "i", "volumeMounts": [{"name": "w", "mountPath": "/w", "subPath": "bin"}]}]})),
    ] {
        assert_eq!(problems(object.clone()), [""; 0], "{}", object["spec"]);
    }
}

#[test]
fn mounts() {
    let mount = |fields: Value| {
        let mut mount = json!({"name": "v", "mountPath": "/a"});
        mount.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        container(json!({"volumeMounts": [mount]}))
    };
    let list = "spec.containers[0].volumeMounts";
    all_refused(vec![
        (mount(json!({"subPath": "../b"})), &format!("{list}.subPath: Invalid value: \"../b\": must not contain '..'")),
        (mount(json!({"subPath": "/b"})), &format!("{list}.subPath: Invalid value: \"/b\": must be a relative path")),
        (
            mount(json!({"subPathExpr": "$(A)/.."})),
            &format!("{list}.subPathExpr: Invalid value: \"$(A)/..\": must not contain '..'"),
        ),
        (
            mount(json!({"subPath": "b", "subPathExpr": "c"})),
            &format!("{list}[0].subPathExpr: Invalid value: \"c\": subPathExpr and subPath are mutually exclusive"),
        ),
        (
            mount(json!({"mountPropagation": "Bidirectional"})),
            &format!(
                "{list}.mountPropagation: Forbidden: Bidirectional mount propagation is available only to privileged containers"
            ),
        ),
        (
            mount(json!({"mountPropagation": "Some"})),
            &format!(
                "{list}.mountPropagation: Unsupported value: \"Some\": supported values: \"Bidirectional\", \"HostToContainer\", \"None\""
            ),
        ),
        (
            mount(json!({"recursiveReadOnly": "Enabled"})),
            &format!("{list}.recursiveReadOnly: Forbidden: may only be specified when readOnly is true"),
        ),
        (
            container(json!({"volumeMounts": [{"name": "v", "mountPath": "/a"}, {"name": "v", "mountPath": "/a"}]})),
            &format!("{list}[1].mountPath: Invalid value: \"/a\": must be unique"),
        ),
        (
            container(json!({"volumeDevices": [{"name": "v", "devicePath": "/dev/x"}]})),
            "spec.containers[0].volumeDevices[0].name: Invalid value: \"v\": can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
        ),
    ]);
}

#[test]
fn probes_and_hooks() {
    let hook = |hook: Value| container(json!({"lifecycle": {"preStop": hook}}));
    let probe = |name: &str, fields: Value| {
        let mut probe = json!({"tcpSocket": {"port": 80}});
        probe.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        container(json!({(name): probe}))
    };
    let of = "spec.containers[0]";
    let init = |fields: Value| {
        let mut init = json!({"name": "i", "image": "i"});
        init.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        with(json!({"initContainers": [init]}))
    };
    let not_init = "Forbidden: may not be set for init containers without restartPolicy=Always";
    all_refused(vec![
        (
            hook(json!({"sleep": {"seconds": 100}})),
            &format!(
                "{of}.lifecycle.preStop.sleep: Invalid value: 100: must be non-negative and less than terminationGracePeriodSeconds (30)"
            ),
        ),
        (
            hook(json!({"sleep": {"seconds": -1}})),
            &format!("{of}.lifecycle.preStop.sleep: Invalid value: -1: must be non-negative"),
        ),
        (
            hook(json!({"exec": {"command": ["a"]}, "sleep": {"seconds": 1}})),
            &format!("{of}.lifecycle.preStop.sleep: Forbidden: may not specify more than 1 handler type"),
        ),
        (
            hook(json!({"httpGet": {"port": "no such port!"}})),
            &format!("{of}.lifecycle.preStop.httpGet.port: Invalid value: \"no such port!\": must "),
        ),
        (
            hook(json!({"httpGet": {"port": 80, "httpHeaders": [{"name": "a b"}]}})),
            &format!("{of}.lifecycle.preStop.httpGet.httpHeaders: Invalid value: \"a b\": a valid HTTP header"),
        ),
        (
            probe("readinessProbe", json!({"terminationGracePeriodSeconds": 5})),
            &format!(
                "{of}.readinessProbe.terminationGracePeriodSeconds: Invalid value: 5: must not be set for readinessProbes"
            ),
        ),
        (
            probe("livenessProbe", json!({"terminationGracePeriodSeconds": 0})),
            &format!("{of}.livenessProbe.terminationGracePeriodSeconds: Invalid value: 0: must be greater than 0"),
        ),
        (
            probe("startupProbe", json!({"successThreshold": 2})),
            &format!("{of}.startupProbe.successThreshold: Invalid value: 2: must be 1"),
        ),
        (
            probe("livenessProbe", json!({"periodSeconds": -1})),
            &format!("{of}.livenessProbe.periodSeconds: Invalid value: -1: must be greater than or equal to 0"),
        ),
        (
            init(json!({"lifecycle": {"preStop": {"sleep": {"seconds": 1}}}})),
            &format!("spec.initContainers[0].lifecycle: {not_init}"),
        ),
        (
            init(json!({"readinessProbe": {"tcpSocket": {"port": 80}}})),
            &format!("spec.initContainers[0].readinessProbe: {not_init}"),
        ),
        (init(json!({"name": "c"})), "spec.initContainers[0].name: Duplicate value: \"c\""),
    ]);
}

#[test]
fn environment() {
    let from = |source: Value| container(json!({"env": [{"name": "A", "valueFrom": source}]}));
    let of = "spec.containers[0].env[0].valueFrom";
    all_refused(vec![
        (from(json!({})), &format!("{of}: Invalid value: \"\": must specify one of: `fieldRef`")),
        (
            from(json!({"fieldRef": {"fieldPath": "spec.nope"}})),
            &format!(
                "{of}.fieldRef.fieldPath: Invalid value: \"spec.nope\": error converting fieldPath: field label not supported: spec.nope"
            ),
        ),
        (
            from(json!({"fieldRef": {"fieldPath": "metadata.labels"}})),
            &format!(
                "{of}.fieldRef.fieldPath: Unsupported value: \"metadata.labels\": supported values: \"metadata.name\""
            ),
        ),
        (
            from(json!({"fieldRef": {"fieldPath": "metadata.name['a']"}})),
            &format!(
                "{of}.fieldRef.fieldPath: Invalid value: \"metadata.name['a']\": error converting fieldPath: field label does not support subscript"
            ),
        ),
        (
            from(json!({"resourceFieldRef": {"resource": "limits.disk"}})),
            &format!("{of}.resourceFieldRef.resource: Unsupported value: \"limits.disk\""),
        ),
        (
            from(json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": "2"}})),
            &format!(
                "{of}.resourceFieldRef.divisor: Invalid value: \"limits.cpu\": only divisor's values 1m and 1 are supported with the cpu resource"
            ),
        ),
        (
            from(json!({"configMapKeyRef": {"name": "c", "key": "a b"}})),
            &format!("{of}.configMapKeyRef.key: Invalid value: \"a b\": a valid config key"),
        ),
        (
            container(
                json!({"env": [{"name": "A", "value": "x", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]}),
            ),
            &format!("{of}: Invalid value: \"\": may not be specified when `value` is not empty"),
        ),
        (
            container(json!({"envFrom": [{"prefix": "a=", "configMapRef": {"name": "c"}}]})),
            "spec.containers[0].envFrom[0].prefix: Invalid value: \"a=\": a valid environment variable name",
        ),
        (
            from(json!({"fileKeyRef": {"volumeName": "claim", "path": "f", "key": "k"}})),
            &format!(
                "{of}.fileKeyRef.volumeName: Invalid value: \"claim\": referenced volume must be of type emptyDir"
            ),
        ),
        (
            container(json!({"envFrom": [{}]})),
            "spec.containers[0].envFrom: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`",
        ),
    ]);
}

#[test]
fn resources() {
    let of = |resources: Value| problems(container(json!({"resources": resources})));
    let path = "spec.containers[0].resources";
    for (resources, want) in [
        (
            json!({"requests": {"pods": 1}}),
            vec!["requests[pods]: Invalid value: \"pods\": must be a standard resource for containers"],
        ),
        (
            json!({"requests": {"gpu": 1}}),
            vec![
                "requests[gpu]: Invalid value: \"gpu\": must be a standard resource type or fully qualified",
                "requests[gpu]: Invalid value: \"gpu\": must be a standard resource for containers",
            ],
        ),
        (
            json!({"requests": {"cpu": "-1"}}),
            vec!["requests[cpu]: Invalid value: \"-1\": must be greater than or equal to 0"],
        ),
        (
            json!({"requests": {"e.com/gpu": 1}}),
            vec!["limits: Required value: Limit must be set for non overcommitable resources"],
        ),
        (
            json!({"requests": {"e.com/gpu": 1}, "limits": {"e.com/gpu": 2}}),
            vec!["requests: Invalid value: \"1\": must be equal to e.com/gpu limit of 2"],
        ),
        (
            json!({"requests": {"e.com/gpu": "500m"}, "limits": {"e.com/gpu": 1}}),
            vec![
                "requests[e.com/gpu]: Invalid value: \"500m\": must be an integer",
                "requests: Invalid value: \"500m\": must be equal to e.com/gpu limit of 1",
            ],
        ),
        (
            json!({"claims": [{"name": "d"}]}),
            vec!["claims[0]: Not found: \"d\": must be one of the names in pod.spec.resourceClaims which is empty"],
        ),
    ] {
        assert_eq!(of(resources), want.into_iter().map(|want| format!("{path}.{want}")).collect::<Vec<_>>());
    }
    let pages = json!({"limits": {"hugepages-2Mi": "4Mi"}});
    assert_eq!(of(pages), [format!("{path}: Forbidden: HugePages require cpu or memory")]);
}

#[test]
fn pod_level_resources_are_validated() {
    let of = |whole: Value| {
        let mut pod = container(json!({"resources": {"requests": {"cpu": "1"}, "limits": {"memory": "1Gi"}}}));
        pod["spec"]["resources"] = whole;
        pod
    };
    assert_eq!(problems(of(json!({"limits": {"cpu": 2, "memory": "2Gi"}}))), [""; 0]);
    all_refused(vec![
        (
            of(json!({"requests": {"cpu": "500m"}})),
            "spec.resources.requests[cpu]: Invalid value: \"500m\": must be greater than or equal to aggregate container requests of 1",
        ),
        (
            of(json!({"requests": {"ephemeral-storage": "1"}})),
            "spec.resources.requests[ephemeral-storage]: Unsupported value: \"ephemeral-storage\"",
        ),
    ]);
}

#[test]
fn pod_level_requests_default_to_container_requests_or_the_limit() {
    let mut pod = container(json!({"resources": {"requests": {"cpu": "1"}}}));
    pod["spec"]["resources"] = json!({"limits": {"cpu": "2", "memory": "1Gi"}});
    let (_, pod) = super::create(pod);
    assert_eq!(pod["spec"]["resources"]["requests"], json!({"cpu": "1", "memory": "1Gi"}));
    assert_eq!(pod["status"]["qosClass"], "Burstable");
}

#[test]
fn security() {
    let pod = |context: Value| with(json!({"securityContext": context}));
    let of = |context: Value| container(json!({"securityContext": context}));
    let sysctl = |name: &str| pod(json!({"sysctls": [{"name": name, "value": "1"}]}));
    let path = "spec.containers[0].securityContext";
    let mut shared = sysctl("net.core.somaxconn");
    shared["spec"]["hostNetwork"] = true.into();
    all_refused(vec![
        (
            sysctl("Kernel.x"),
            "spec.securityContext.sysctls[0].name: Invalid value: \"Kernel.x\": must have at most 253 characters and match regex ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
        ),
        (sysctl("kernel..x"), "spec.securityContext.sysctls[0].name: Invalid value"),
        (sysctl(""), "spec.securityContext.sysctls[0].name: Required value"),
        (
            shared,
            "spec.securityContext.sysctls[0].name: Invalid value: \"net.core.somaxconn\": may not be specified when 'hostNetwork' is true",
        ),
        (
            pod(json!({"sysctls": [{"name": "kernel.sem", "value": "1"}, {"name": "kernel.sem", "value": "2"}]})),
            "spec.securityContext.sysctls[1].name: Duplicate value: \"kernel.sem\"",
        ),
        (
            pod(json!({"runAsUser": -1})),
            "spec.securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive",
        ),
        (
            pod(json!({"fsGroup": 2_147_483_648_i64})),
            "spec.securityContext.fsGroup: Invalid value: 2147483648: must be between 0 and 2147483647, inclusive",
        ),
        (pod(json!({"supplementalGroups": [1, -1]})), "spec.securityContext.supplementalGroups[1]: Invalid value: -1"),
        (
            pod(json!({"fsGroupChangePolicy": "Never"})),
            "spec.securityContext.fsGroupChangePolicy: Unsupported value: \"Never\": supported values: \"Always\", \"OnRootMismatch\"",
        ),
        (
            pod(json!({"seccompProfile": {"type": "Localhost"}})),
            "spec.securityContext.seccompProfile.localhostProfile: Required value: must be set when seccomp type is Localhost",
        ),
        (
            pod(json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "../x"}})),
            "spec.securityContext.seccompProfile.localhostProfile: Invalid value: \"../x\": must not contain '..'",
        ),
        (
            pod(json!({"seccompProfile": {"type": "Other"}})),
            "spec.securityContext.seccompProfile.type: Unsupported value: \"Other\"",
        ),
        (
            of(json!({"appArmorProfile": {"type": "Localhost"}})),
            &format!(
                "{path}.appArmorProfile.localhostProfile: Required value: must be set when AppArmor type is Localhost"
            ),
        ),
        (
            of(json!({"privileged": true, "allowPrivilegeEscalation": false})),
            &format!(
                "{path}: Invalid value: {{\"allowPrivilegeEscalation\":false,\"privileged\":true}}: cannot set `allowPrivilegeEscalation` to false and `privileged` to true"
            ),
        ),
        (
            of(json!({"procMount": "Unmasked"})),
            &format!("{path}.procMount: Invalid value: \"Unmasked\": `hostUsers` must be false to use `Unmasked`"),
        ),
        (
            with(json!({"hostUsers": false, "hostPID": true})),
            "spec.HostPID: Forbidden: when `pod.Spec.HostUsers` is false",
        ),
        (
            with(json!({"shareProcessNamespace": true, "hostPID": true})),
            "spec.securityContext.shareProcessNamespace: Invalid value: true: ShareProcessNamespace and HostPID cannot both be enabled",
        ),
        (
            with(json!({"os": {"name": "windows"}, "hostPID": true})),
            "spec.hostPID: Forbidden: cannot be set for a windows pod",
        ),
        (
            of(json!({"windowsOptions": {"runAsUserName": "a\\b\\c"}})),
            &format!(
                "{path}.windowsOptions.runAsUserName: Invalid value: \"a\\\\b\\\\c\": runAsUserName cannot contain more than one backslash"
            ),
        ),
        (
            pod(json!({"windowsOptions": {"runAsUserName": "..\\a"}})),
            "spec.securityContext.windowsOptions.runAsUserName: Invalid value: \"..\\\\a\": runAsUserName's Domain doesn't match",
        ),
        (
            pod(json!({"windowsOptions": {"hostProcess": true}})),
            "spec.hostNetwork: Invalid value: false: hostNetwork must be true if pod contains any hostProcess containers",
        ),
        (
            with(json!({"os": {"name": "plan9"}})),
            "spec.os: Unsupported value: \"plan9\": supported values: \"linux\", \"windows\"",
        ),
    ]);
}

#[test]
fn security_profiles_in_annotation_and_field_must_match() {
    let named = |context: Value, key: &str, value: &str| {
        let mut pod = container(json!({"securityContext": context}));
        pod["metadata"]["annotations"] = json!({(key): value});
        problems(pod)
    };
    let seccomp = "container.seccomp.security.alpha.kubernetes.io/c";
    let app_armor = "container.apparmor.security.beta.kubernetes.io/c";
    let default = || json!({"type": "RuntimeDefault"});
    assert_eq!(named(json!({"seccompProfile": default()}), seccomp, "docker/default"), [""; 0]);
    let of = "spec.containers[0].securityContext";
    assert_eq!(
        named(json!({"seccompProfile": default()}), seccomp, "unconfined"),
        [format!("{of}.seccompProfile.type: Forbidden: seccomp type in annotation and field must match")]
    );
    let local = json!({"type": "Localhost", "localhostProfile": "a"});
    assert_eq!(named(json!({"appArmorProfile": local}), app_armor, "localhost/a"), [""; 0]);
    assert_eq!(
        named(json!({"appArmorProfile": local}), app_armor, "localhost/b"),
        [format!(
            "{of}.appArmorProfile.localhostProfile: Forbidden: apparmor profile in annotation and field must match"
        )]
    );
}

#[test]
fn places_and_names() {
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let node = |term: Value| with(json!({"affinity": {"nodeAffinity": {(required): {"nodeSelectorTerms": [term]}}}}));
    let pods = |term: Value| with(json!({"affinity": {"podAffinity": {(required): [term]}}}));
    let spread = |fields: Value| {
        let mut constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway"});
        constraint.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        with(json!({"topologySpreadConstraints": [constraint]}))
    };
    let terms = format!("spec.affinity.nodeAffinity.{required}.nodeSelectorTerms[0]");
    let of_spread = "spec.topologySpreadConstraints[0]";
    all_refused(vec![
        (
            node(json!({"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1", "2"]}]})),
            &format!(
                "{terms}.matchExpressions[0].values: Required value: must be specified single value when `operator` is 'Lt' or 'Gt'"
            ),
        ),
        (
            node(json!({"matchFields": [{"key": "metadata.uid", "operator": "In", "values": ["n"]}]})),
            &format!("{terms}.matchFields[0].key: Invalid value: \"metadata.uid\": not a valid field selector key"),
        ),
        (
            pods(json!({"topologyKey": "a", "namespaces": ["A"]})),
            &format!("spec.affinity.podAffinity.{required}[0].namespace: Invalid value: \"A\""),
        ),
        (
            pods(json!({"topologyKey": "a", "matchLabelKeys": ["x"]})),
            &format!(
                "spec.affinity.podAffinity.{required}[0].matchLabelKeys: Forbidden: must not be specified when labelSelector is not set"
            ),
        ),
        (
            with(json!({"affinity": {"podAntiAffinity": {(required): vec![json!({"topologyKey": "a"}); 101]}}})),
            &format!("spec.affinity.podAntiAffinity.{required}: Too many: 101: must have at most 100 items"),
        ),
        (spread(json!({"maxSkew": 0})), &format!("{of_spread}.maxSkew: Invalid value: 0: must be greater than zero")),
        (
            spread(json!({"minDomains": 2})),
            &format!(
                "{of_spread}.minDomains: Invalid value: 2: can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway"
            ),
        ),
        (
            spread(json!({"nodeTaintsPolicy": "Maybe"})),
            &format!(
                "{of_spread}.nodeTaintsPolicy: Unsupported value: \"Maybe\": supported values: \"Honor\", \"Ignore\""
            ),
        ),
        (
            with(json!({"dnsPolicy": "None"})),
            "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
        ),
        (
            with(json!({"dnsConfig": {"nameservers": ["a"]}})),
            "spec.dnsConfig.nameservers[0]: Invalid value: \"a\": must be a valid IP address",
        ),
        (
            with(json!({"dnsConfig": {"nameservers": ["1.1.1.1", "1.1.1.2", "1.1.1.3", "1.1.1.4"]}})),
            "spec.dnsConfig.nameservers: Invalid value: [\"1.1.1.1\",\"1.1.1.2\",\"1.1.1.3\",\"1.1.1.4\"]: must not have more than 3 nameservers",
        ),
        (
            with(json!({"hostAliases": [{"ip": "1.2.3", "hostnames": ["a"]}]})),
            "spec.hostAliases[0].ip: Invalid value: \"1.2.3\": must be a valid IP address",
        ),
        (
            with(json!({"schedulingGates": [{"name": "g"}, {"name": "g"}]})),
            "spec.schedulingGates[1]: Duplicate value: \"g\"",
        ),
        (
            with(json!({"schedulingGates": [{"name": "g"}], "nodeName": "n"})),
            "spec.nodeName: Forbidden: cannot be set until all schedulingGates have been cleared",
        ),
        (
            with(json!({"readinessGates": [{"conditionType": "a b"}]})),
            "spec.readinessGates[0].conditionType: Invalid value: \"a b\"",
        ),
        (
            with(json!({"hostnameOverride": "h", "hostNetwork": true})),
            "spec.hostnameOverride: Forbidden: may not be specified when hostNetwork is true",
        ),
        (
            with(json!({"activeDeadlineSeconds": 2_147_483_648_i64})),
            "spec.activeDeadlineSeconds: Invalid value: 2147483648: must be between 1 and 2147483647, inclusive",
        ),
        (
            container(
                json!({"restartPolicyRules": [{"action": "Restart", "exitCodes": {"operator": "In", "values": [1]}}]}),
            ),
            "spec.containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used",
        ),
    ]);
    let mut cost = with(json!({}));
    cost["metadata"]["annotations"] = json!({"controller.kubernetes.io/pod-deletion-cost": "+1"});
    all_refused(vec![(
        cost,
        "metadata.annotations[controller.kubernetes.io/pod-deletion-cost]: Invalid value: \"+1\": must be a 32bit integer",
    )]);
}

#[test]
fn a_negative_grace_period_becomes_one_second() {
    let (_, pod) = super::create(with(json!({"terminationGracePeriodSeconds": -5})));
    assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], 1);
}

#[test]
fn updates() {
    let change = |change: &dyn Fn(&mut Value)| problems_of_change(with(json!({})), |pod| change(&mut pod["spec"]));
    assert_eq!(
        change(&|spec| spec["containers"].as_array_mut().unwrap().push(json!({"name": "d", "image": "i"}))),
        ["spec.containers: Forbidden: pod updates may not add or remove containers"]
    );
    assert!(
        change(&|spec| spec["nodeName"] = "n".into())[0].starts_with("spec: Forbidden: pod updates may not change")
    );
    let gate = change(&|spec| spec["schedulingGates"] = json!([{"name": "g"}]));
    assert_eq!(
        gate,
        ["spec.schedulingGates[0].name: Forbidden: only deletion is allowed, but found new scheduling gate 'g'"]
    );
    let toleration =
        |seconds: i64| json!([{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}]);
    let tolerant = with(json!({"tolerations": toleration(1)}));
    assert_eq!(problems_of_change(tolerant.clone(), |pod| pod["spec"]["tolerations"] = toleration(9)), [""; 0]);
    assert_eq!(
        problems_of_change(tolerant, |pod| pod["spec"]["tolerations"] = json!([])),
        ["spec.tolerations: Forbidden: existing toleration can not be modified except its tolerationSeconds"]
    );
    let gated = || with(json!({"schedulingGates": [{"name": "g"}], "nodeSelector": {"a": "b"}}));
    let selector = |selector: Value| problems_of_change(gated(), |pod| pod["spec"]["nodeSelector"] = selector);
    assert_eq!(selector(json!({"a": "b", "c": "d"})), [""; 0]);
    assert!(selector(json!({"a": "c"}))[0].contains("only additions to spec.nodeSelector are allowed"));
    assert_eq!(problems_of_change(gated(), |pod| pod["spec"]["schedulingGates"] = json!([])), [""; 0]);
}

#[test]
fn statuses() {
    let ended = |exit: i64| json!([{"name": "c", "state": {"terminated": {"exitCode": exit}}}]);
    let again = json!([{"name": "c", "state": {"running": {}}}]);
    let of = |policy: &str, exit: i64| {
        let mut pod = with(json!({"restartPolicy": policy}));
        pod["status"] = json!({"containerStatuses": ended(exit)});
        problems_of_status(pod, |pod| pod["status"]["containerStatuses"] = again.clone())
    };
    assert_eq!((of("Always", 0), of("OnFailure", 1)), (vec![], vec![]));
    let why = "status.containerStatuses[0].state: Forbidden: may not be transitioned to non-terminated state";
    assert_eq!((of("Never", 1), of("OnFailure", 0)), (vec![why.to_owned()], vec![why.to_owned()]));
    let ips = problems_of_status(with(json!({})), |pod| {
        pod["status"]["podIPs"] = json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}])
    });
    assert!(ips[0].ends_with("may specify no more than one IP for each IP family"), "{ips:?}");
}
