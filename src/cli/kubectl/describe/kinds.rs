//! Table-driven `describe` output, worded as in kubectl. [`PAGES`] lists the fields of each kind, and [`part`] renders
//! sections that need code.
//!
//! To support another kind, add its lines to [`PAGES`].

use jiff::Timestamp;
use phalanx_api::service::SERVICE_NAME;
use phalanx_api::table::ListMeta;
use phalanx_api::{IncludeObject, Kinds};
use phalanx_cli_base::text::{self, NONE, int_at, list_at, str_at};
use serde_json::{Map, Value};

use super::page::{Page, controller, format_value, head, labels, nested_field, sorted, table};
use super::pod::{pod_template, source};
use crate::pod::selector_text;

/// Maximum number of endpoints to list.
const ENDPOINTS_MAX: usize = 3;

/// Each kind, followed by its lines:
/// - `TITLE: /FIELD DEFAULT`: a field, with the text for an unset one (`-` omits the line). `/get/COLUMN` is a column
///   of `get`.
/// - `TITLE: /FIELD *`: the field with all its contents; with `A,B`: a table of these fields; with `@LINES`: these
///   lines for each list item
/// - `TITLE: TEXT`: text in which `{/FIELD}` is replaced by a number; `|TEXT` is not aligned
/// - a single word: a [`part`]
const PAGES: &str = "\
Namespace
labels
Status: /status/phase
Conditions: /status/conditions Type,Status,LastTransitionTime,Reason,Message
room

ResourceQuota
Scopes: /spec/scopes -
quota

LimitRange
limits

ServiceAccount
labels
Image pull secrets: /imagePullSecrets <none>

Service
labels
Selector: /spec/selector <none>
Type: /spec/type
IP Family Policy: /spec/ipFamilyPolicy -
IP Families: /spec/ipFamilies <none>
IP: /spec/clusterIP
IPs: /spec/clusterIPs <none>
External IPs: /spec/externalIPs -
Desired LoadBalancer IP: /spec/loadBalancerIP -
External Name: /spec/externalName -
LoadBalancer Ingress: /status/loadBalancer/ingress -
ports
Session Affinity: /spec/sessionAffinity
External Traffic Policy: /spec/externalTrafficPolicy -
Internal Traffic Policy: /spec/internalTrafficPolicy -
HealthCheck NodePort: /spec/healthCheckNodePort -
LoadBalancer Source Ranges: /spec/loadBalancerSourceRanges -
Traffic Distribution: /spec/trafficDistribution -

EndpointSlice.discovery.k8s.io
labels
AddressType: /addressType
Ports: /ports Name,Port,Protocol
Endpoints: /endpoints @Endpoint

@Endpoint
  - Addresses: /addresses <none>
    Conditions:
      Ready: /conditions/ready <unset>
    Hostname: /hostname <unset>
    TargetRef: /targetRef/name -
    NodeName: /nodeName <unset>
    Zone: /zone <unset>

Ingress.networking.k8s.io
labels
Address: /get/Address
Ingress Class: /spec/ingressClassName <none>
rules

IngressClass.networking.k8s.io
labels
Controller: /spec/controller
Parameters: /spec/parameters *

NetworkPolicy.networking.k8s.io
Created on: /metadata/creationTimestamp
labels
policy

PersistentVolumeClaim
StorageClass: /get/StorageClass
Status: /get/Status
Volume: /spec/volumeName
labels
Finalizers: /metadata/finalizers
Capacity: /get/Capacity
Access Modes: /get/AccessModes
VolumeMode: /spec/volumeMode
users
Conditions: /status/conditions Type,Status,LastProbeTime,LastTransitionTime,Reason,Message

PersistentVolume
labels
Finalizers: /metadata/finalizers
StorageClass: /get/StorageClass
Status: /get/Status
Claim: /get/Claim
Reclaim Policy: /get/ReclaimPolicy
Access Modes: /get/AccessModes
VolumeMode: /spec/volumeMode
Capacity: /get/Capacity
Node Affinity: /spec/nodeAffinity *
Message: /status/message
source

StorageClass.storage.k8s.io
labels
Provisioner: /provisioner
Parameters: /parameters <none>
AllowVolumeExpansion: /allowVolumeExpansion <unset>
MountOptions: /mountOptions <none>
ReclaimPolicy: /reclaimPolicy
VolumeBindingMode: /volumeBindingMode
Allowed Topologies: /allowedTopologies *

PodDisruptionBudget.policy
Min available: /spec/minAvailable -
Max unavailable: /spec/maxUnavailable -
Selector: /spec/selector <unset>
Status:
    Allowed disruptions: /status/disruptionsAllowed 0
    Current: /status/currentHealthy 0
    Desired: /status/desiredHealthy 0
    Total: /status/expectedPods 0

PriorityClass.scheduling.k8s.io
labels
Value: /value
GlobalDefault: /globalDefault false
PreemptionPolicy: /preemptionPolicy
Description: /description

Role.rbac.authorization.k8s.io ClusterRole.rbac.authorization.k8s.io
labels
grants

RoleBinding.rbac.authorization.k8s.io ClusterRoleBinding.rbac.authorization.k8s.io
labels
Role:
  Kind: /roleRef/kind
  Name: /roleRef/name
Subjects: /subjects Kind,Name,Namespace

HorizontalPodAutoscaler.autoscaling
labels
CreationTimestamp: /metadata/creationTimestamp
Reference: /get/Reference
Metrics: /get/Targets
Min replicas: /spec/minReplicas <unset>
Max replicas: /spec/maxReplicas
Behavior: /spec/behavior *
Pods: {/status/currentReplicas} current / {/status/desiredReplicas} desired
Conditions: /status/conditions Type,Status,Reason,Message

ReplicaSet.apps ReplicationController
Selector: /spec/selector <none>
labels
Replicas: {/status/replicas} current / {/spec/replicas} desired
pods
template

StatefulSet.apps
CreationTimestamp: /metadata/creationTimestamp
Selector: /spec/selector <none>
labels
Service Name: /spec/serviceName -
Pod Management Policy: /spec/podManagementPolicy -
Replicas: {/spec/replicas} desired | {/status/replicas} total
Update Strategy: /spec/updateStrategy/type
  Partition: /spec/updateStrategy/rollingUpdate/partition -
pods
template
Volume Claims: /spec/volumeClaimTemplates @Claim

@Claim
  Name: /metadata/name
  StorageClass: /spec/storageClassName
  Capacity: /spec/resources/requests/storage
  Access Modes: /spec/accessModes

DaemonSet.apps
Selector: /spec/selector <none>
Node-Selector: /spec/template/spec/nodeSelector <none>
labels
|Desired Number of Nodes Scheduled: {/status/desiredNumberScheduled}
|Current Number of Nodes Scheduled: {/status/currentNumberScheduled}
|Number of Nodes Scheduled with Up-to-date Pods: {/status/updatedNumberScheduled}
|Number of Nodes Scheduled with Available Pods: {/status/numberAvailable}
|Number of Nodes Misscheduled: {/status/numberMisscheduled}
pods
template

Job.batch
Selector: /spec/selector <none>
labels
Parallelism: /spec/parallelism -
Completions: /spec/completions <unset>
Completion Mode: /spec/completionMode -
Suspend: /spec/suspend -
Backoff Limit: /spec/backoffLimit -
TTL Seconds After Finished: /spec/ttlSecondsAfterFinished -
Start Time: /status/startTime -
Completed At: /status/completionTime -
Duration: /get/Duration -
Active Deadline Seconds: /spec/activeDeadlineSeconds -
Pods Statuses: {/status/active} Active ({/status/ready} Ready) / {/status/succeeded} Succeeded / {/status/failed} Failed
Completed Indexes: /status/completedIndexes -
template

CronJob.batch
labels
Schedule: /spec/schedule
Concurrency Policy: /spec/concurrencyPolicy
Suspend: /spec/suspend <unset>
Time Zone: /spec/timeZone <unset>
Successful Job History Limit: /spec/successfulJobsHistoryLimit <unset>
Failed Job History Limit: /spec/failedJobsHistoryLimit <unset>
Starting Deadline Seconds: /spec/startingDeadlineSeconds <unset>
Selector: /spec/jobTemplate/spec/selector <unset>
Parallelism: /spec/jobTemplate/spec/parallelism <unset>
Completions: /spec/jobTemplate/spec/completions <unset>
template
Last Schedule Time: /status/lastScheduleTime <unset>
Active Jobs: /status/active <none>";

/// Describes an object, if its kind is in [`PAGES`]. `others` are its [related](super::related) objects.
pub fn page(kind: &str, object: &Value, others: &[Vec<Value>], now: Timestamp) -> Option<String> {
    let text = section(kind)?;
    let (object, mut page) = (with_cells(object, now), Page::default());
    head(&mut page, &object);
    lines(&mut page, text, &object, others);
    Some(page.finish())
}

fn section(name: &str) -> Option<&'static str> {
    PAGES.split("\n\n").find_map(|section| {
        let (names, lines) = section.split_once('\n')?;
        names.split(' ').any(|known| known == name).then_some(lines)
    })
}

/// Returns the object with its `get` columns added under `get`.
fn with_cells(object: &Value, now: Timestamp) -> Value {
    let mut with = object.clone();
    let kinds = Kinds::builtin();
    if let Some(kind) = kinds.of(object) {
        let table = phalanx_api::table(kind, &[object], now, IncludeObject::None, &ListMeta::default());
        let columns = list_at(&table, "/columnDefinitions").iter();
        for (column, cell) in columns.zip(list_at(&table, "/rows/0/cells")) {
            with["get"][str_at(column, "/name").replace(' ', "")] = cell.clone();
        }
    }
    with
}

fn lines(page: &mut Page, text: &str, object: &Value, others: &[Vec<Value>]) {
    for line in text.lines() {
        let bare = line.trim_start();
        let indent = (line.len() - bare.len()) / 2;
        match (bare.strip_prefix('|'), bare.split_once(": ")) {
            (Some(text), _) => page.line(indent, filled(text, object)),
            (None, Some((title, place))) => field(page, indent, title, place, object),
            (None, None) if bare.ends_with(':') => page.line(indent, bare),
            (None, None) => part(page, bare, object, others),
        }
    }
}

fn filled(text: &str, object: &Value) -> String {
    let part = |part: &str| match part.starts_with('/') {
        true => int_at(object, part).to_string(),
        false => part.to_owned(),
    };
    text.split(['{', '}']).map(part).collect()
}

fn field(page: &mut Page, indent: usize, title: &str, place: &str, object: &Value) {
    if !place.starts_with('/') {
        return page.field(indent, title, filled(place, object));
    }
    let (pointer, or) = place.split_once(' ').unwrap_or((place, ""));
    let value = object.pointer(pointer).unwrap_or(&Value::Null);
    match (format_value(value, pointer), section(or)) {
        (_, Some(each)) => {
            page.line(indent, format!("{title}:"));
            for item in list_at(object, pointer) {
                lines(page, each, item, &[]);
            }
        }
        (None, _) if matches!(or, "-" | "*") || or.contains(',') => {}
        (Some(_), _) if or == "*" => nested_field(page, indent, pointer.rsplit('/').next().unwrap_or_default(), value),
        (Some(_), _) if or.contains(',') => table(page, indent, title, list_at(object, pointer), or),
        (format_value, _) => page.field(indent, title, format_value.unwrap_or_else(|| or.to_owned())),
    }
}

fn part(page: &mut Page, name: &str, object: &Value, others: &[Vec<Value>]) {
    let spec = &object["spec"];
    let other = |at: usize| others.get(at).map_or(&[][..], Vec::as_slice);
    match name {
        "labels" => {
            labels(page, object);
            if let Some(controller) = controller(object) {
                page.field(0, "Controlled By", controller);
            }
        }
        "template" => {
            let of = if spec["jobTemplate"].is_object() { &spec["jobTemplate"]["spec"] } else { spec };
            page.line(0, pod_template(&of["template"]));
        }
        "pods" => page.field(0, "Pods Status", phases(other(0))),
        "users" => page.list(0, "Used By", &other(0).iter().map(|pod| text::name(pod).to_owned()).collect::<Vec<_>>()),
        "source" => {
            page.line(0, "Source:");
            let is_source = |(field, value): &(&String, &Value)| {
                value.is_object() && !["capacity", "claimRef", "nodeAffinity"].contains(&field.as_str())
            };
            for (kind, of) in sorted(spec).into_iter().filter(is_source) {
                source(page, 1, kind, of);
            }
        }
        "ports" => ports(page, object, other(0)),
        "rules" => rules(page, spec, other(0), other(1)),
        "policy" => policy(page, spec),
        "grants" => grants(page, object),
        "quota" => quota(page, 0, object),
        "limits" => limits(page, 0, std::slice::from_ref(object)),
        "room" => quotas_and_limits(page, other(0), other(1)),
        _ => {}
    }
}

/// Counts pods by phase.
fn phases(pods: &[Value]) -> String {
    let count = |phase: &str| pods.iter().filter(|pod| str_at(pod, "/status/phase") == phase).count();
    let [running, waiting, succeeded, failed] = ["Running", "Pending", "Succeeded", "Failed"].map(count);
    format!("{running} Running / {waiting} Waiting / {succeeded} Succeeded / {failed} Failed")
}

/// Renders a Service's ports with their endpoints.
fn ports(page: &mut Page, service: &Value, slices: &[Value]) {
    for port in list_at(service, "/spec/ports") {
        let (name, protocol) = (str_at(port, "/name"), str_at(port, "/protocol"));
        let shown = if name.is_empty() { "<unset>" } else { name };
        page.field(0, "Port", format!("{shown}  {}/{protocol}", int_at(port, "/port")));
        page.field(0, "TargetPort", format!("{}/{protocol}", text::scalar(&port["targetPort"])));
        if let Some(number) = port["nodePort"].as_i64() {
            page.field(0, "NodePort", format!("{shown}  {number}/{protocol}"));
        }
        page.field(0, "Endpoints", endpoints(slices, text::name(service), name));
    }
}

/// Lists the ready endpoints of a Service port.
fn endpoints(slices: &[Value], service: &str, port: &str) -> String {
    let mut all = Vec::new();
    for slice in slices.iter().filter(|slice| slice["metadata"]["labels"][SERVICE_NAME] == service) {
        for known in list_at(slice, "/ports").iter().filter(|known| str_at(known, "/name") == port) {
            for endpoint in list_at(slice, "/endpoints").iter().filter(|one| one["conditions"]["ready"] != false) {
                let address = str_at(endpoint, "/addresses/0");
                let host = if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
                all.push(format!("{host}:{}", int_at(known, "/port")));
            }
        }
    }
    let more = all.len().saturating_sub(ENDPOINTS_MAX);
    all.truncate(ENDPOINTS_MAX);
    match more {
        0 if all.is_empty() => NONE.to_owned(),
        0 => all.join(","),
        _ => format!("{} + {more} more...", all.join(",")),
    }
}

/// The rules of an Ingress.
fn rules(page: &mut Page, spec: &Value, slices: &[Value], services: &[Value]) {
    let default = match &spec["defaultBackend"] {
        Value::Null => "<default>".to_owned(),
        known => backend(known, slices, services),
    };
    page.field(0, "Default backend", default.as_str());
    let secrets = list_at(spec, "/tls");
    if !secrets.is_empty() {
        page.line(0, "TLS:");
    }
    for one in secrets {
        let hosts = format_value(&one["hosts"], "").unwrap_or_default();
        page.line(1, format!("{} terminates {hosts}", str_at(one, "/secretName")));
    }
    page.line(0, "Rules:");
    page.row(1, ["Host", "Path", "Backends"]);
    page.row(1, ["----", "----", "--------"]);
    let rules = list_at(spec, "/rules");
    if rules.is_empty() {
        page.row(1, ["*", "*", default.as_str()]);
    }
    for rule in rules {
        let host = str_at(rule, "/host");
        page.row(1, [if host.is_empty() { "*" } else { host }, "", ""]);
        for path in list_at(rule, "/http/paths") {
            page.row(1, ["", str_at(path, "/path"), backend(&path["backend"], slices, services).as_str()]);
        }
    }
}

/// `web:80 (10.1.2.3:8080)`.
fn backend(backend: &Value, slices: &[Value], services: &[Value]) -> String {
    let service = &backend["service"];
    let Some(name) = service["name"].as_str() else { return text::pairs(&backend["resource"], ": ").join(", ") };
    let port = if service["port"]["number"].is_null() { &service["port"]["name"] } else { &service["port"]["number"] };
    let leads = match services.iter().find(|known| text::name(known) == name) {
        Some(known) => {
            let own = list_at(known, "/spec/ports").iter().find(|own| own["port"] == *port || own["name"] == *port);
            endpoints(slices, name, own.map_or("", |own| str_at(own, "/name")))
        }
        None => format!("<error: services \"{name}\" not found>"),
    };
    format!("{name}:{} ({leads})", text::scalar(port))
}

/// Renders the rules of a NetworkPolicy.
fn policy(page: &mut Page, spec: &Value) {
    let selector = |of: &Value| selector_text(of).unwrap_or_else(|| NONE.to_owned());
    let everywhere = "<none> (Allowing the specific traffic to all pods in this namespace)";
    page.line(0, "Spec:");
    let pods = selector_text(&spec["podSelector"]).unwrap_or_else(|| everywhere.to_owned());
    page.line(1, format!("PodSelector: {pods}"));
    for (way, rules, peers, title, end) in
        [("ingress", "/ingress", "/from", "From", "source"), ("egress", "/egress", "/to", "To", "destination")]
    {
        if !list_at(spec, "/policyTypes").iter().any(|known| text::scalar(known).to_lowercase() == way) {
            page.line(1, format!("Not affecting {way} traffic"));
            continue;
        }
        page.line(1, format!("Allowing {way} traffic:"));
        let rules = list_at(spec, rules);
        if rules.is_empty() {
            page.line(2, format!("<none> (Selected pods are isolated for {way} connectivity)"));
        }
        for (at, rule) in rules.iter().enumerate() {
            if at > 0 {
                page.line(2, "----------");
            }
            let (ports, peers) = (list_at(rule, "/ports"), list_at(rule, peers));
            if ports.is_empty() {
                page.line(2, "To Port: <any> (traffic allowed to all ports)");
            }
            for port in ports {
                let last = port["endPort"].as_i64().map(|last| format!("-{last}")).unwrap_or_default();
                let protocol = port["protocol"].as_str().unwrap_or("TCP");
                page.line(2, format!("To Port: {}{last}/{protocol}", text::scalar(&port["port"])));
            }
            if peers.is_empty() {
                page.line(2, format!("{title}: <any> (traffic not restricted by {end})"));
            }
            for peer in peers {
                page.line(2, format!("{title}:"));
                for (title, of) in
                    [("NamespaceSelector", &peer["namespaceSelector"]), ("PodSelector", &peer["podSelector"])]
                {
                    if of.is_object() {
                        page.line(3, format!("{title}: {}", selector(of)));
                    }
                }
                if let Some(range) = peer["ipBlock"]["cidr"].as_str() {
                    let except = format_value(&peer["ipBlock"]["except"], "").unwrap_or_default();
                    page.line(3, "IPBlock:");
                    page.line(4, format!("CIDR: {range}"));
                    page.line(4, format!("Except: {except}"));
                }
            }
        }
    }
}

/// Renders a role's rules, one line per resource.
fn grants(page: &mut Page, role: &Value) {
    page.line(0, "PolicyRule:");
    page.row(1, ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"]);
    page.row(1, ["---------", "-----------------", "--------------", "-----"]);
    for rule in list_at(role, "/rules") {
        let list = |field: &str| {
            let words: Vec<String> = list_at(rule, field).iter().map(text::scalar).collect();
            format!("[{}]", words.join(" "))
        };
        let mut kinds = Vec::new();
        for resource in list_at(rule, "/resources").iter().filter_map(Value::as_str) {
            let (plural, part) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
            let groups = list_at(rule, "/apiGroups").iter().filter_map(Value::as_str);
            kinds.extend(groups.map(|group| phalanx_api::kinds::in_group(plural, group) + part));
        }
        if kinds.is_empty() {
            kinds.push(String::new());
        }
        for kind in kinds {
            page.row(1, [kind, list("/nonResourceURLs"), list("/resourceNames"), list("/verbs")]);
        }
    }
}

/// Renders a namespace's quotas and limit ranges.
fn quotas_and_limits(page: &mut Page, quotas: &[Value], ranges: &[Value]) {
    page.line(0, "");
    page.line(0, if quotas.is_empty() { "No resource quota." } else { "Resource Quotas" });
    for one in quotas {
        page.field(1, "Name", text::name(one));
        quota(page, 1, one);
    }
    page.line(0, "");
    if ranges.is_empty() {
        return page.line(0, "No LimitRange resource.");
    }
    page.line(0, "Resource Limits");
    limits(page, 1, ranges);
}

/// Renders a ResourceQuota's limits and usage.
fn quota(page: &mut Page, indent: usize, quota: &Value) {
    page.row(indent, ["Resource", "Used", "Hard"]);
    page.row(indent, ["--------", "----", "----"]);
    for (name, hard) in sorted(&quota["status"]["hard"]) {
        let used = text::scalar(&quota["status"]["used"][name.as_str()]);
        page.row(indent, [name.as_str(), used.as_str(), text::scalar(hard).as_str()]);
    }
}

/// Renders LimitRanges.
fn limits(page: &mut Page, indent: usize, ranges: &[Value]) {
    const FIELDS: [&str; 5] = ["min", "max", "defaultRequest", "default", "maxLimitRequestRatio"];
    let titles = ["Type", "Resource", "Min", "Max", "Default Request", "Default Limit", "Max Limit/Request Ratio"];
    page.row(indent, titles);
    page.row(indent, titles.map(|title| "-".repeat(title.len())));
    for limit in ranges.iter().flat_map(|range| list_at(range, "/spec/limits")) {
        let mut names: Vec<&String> = Vec::new();
        for name in FIELDS.iter().filter_map(|field| limit[*field].as_object()).flat_map(Map::keys) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        for name in names {
            let [min, max, request, default, ratio] = FIELDS.map(|field| match &limit[field][name.as_str()] {
                Value::Null => "-".to_owned(),
                amount => text::scalar(amount),
            });
            page.row(indent, [str_at(limit, "/type").to_owned(), name.clone(), min, max, request, default, ratio]);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Asserts that the output contains these lines, ignoring column widths.
    fn assert_lines(object: Value, others: &[Vec<Value>], lines: &[&str]) {
        let now = "2026-11-23T02:48:50Z".parse().expect("a time");
        let (group, _) = phalanx_api::kinds::parse_group_version(str_at(&object, "/apiVersion"));
        let kind = phalanx_api::kinds::in_group(str_at(&object, "/kind"), group);
        let page = page(&kind, &object, others, now).expect("a page");
        let narrow: Vec<String> =
            page.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in lines {
            assert!(narrow.iter().any(|known| known == line), "missing {line:?} in\n{page}");
        }
    }

    fn slice() -> Value {
        let endpoint = |at: u8| json!({"addresses": [format!("10.1.0.{at}")], "conditions": {"ready": at != 2}});
        let endpoints = [1, 2, 3, 4, 5].map(endpoint);
        json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"name": "web-1", "labels": {SERVICE_NAME: "web"}},
            "ports": [{"name": "http", "port": 8080, "protocol": "TCP"}], "endpoints": endpoints})
    }

    fn service() -> Value {
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "x"},
            "spec": {"selector": {"app": "web"}, "clusterIPs": ["10.0.0.1", "fd00::1"],
                "ports": [{"name": "http", "port": 80, "protocol": "TCP", "targetPort": "web", "nodePort": 30080}]}})
    }

    #[test]
    fn services_and_ingresses_show_their_backends() {
        let ready = "10.1.0.1:8080,10.1.0.3:8080,10.1.0.4:8080 + 1 more...";
        let endpoints = format!("Endpoints: {ready}");
        let ports = ["Port: http 80/TCP", "TargetPort: web/TCP", "NodePort: http 30080/TCP", endpoints.as_str()];
        assert_lines(service(), &[vec![slice()]], &ports);
        assert_lines(service(), &[Vec::new()], &["Selector: app=web", "IPs: 10.0.0.1,fd00::1", "Endpoints: <none>"]);
        let path = |service: &str| json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": service, "port": {"number": 80}}}});
        let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
            "spec": {"ingressClassName": "proxy", "tls": [{"secretName": "key", "hosts": ["a.b"]}],
                "rules": [{"host": "a.b", "http": {"paths": [path("web"), path("gone")]}}]}});
        let leads = format!("/ web:80 ({ready})");
        let gone = "/ gone:80 (<error: services \"gone\" not found>)";
        let lines = ["Ingress Class: proxy", "key terminates a.b", "a.b", leads.as_str(), gone];
        assert_lines(ingress, &[vec![slice()], vec![service()]], &lines);
        let lines =
            ["AddressType: IPv4", "http 8080 TCP", "- Addresses: 10.1.0.2", "Ready: false", "NodeName: <unset>"];
        assert_lines(slice(), &[], &lines);
    }

    #[test]
    fn claims_and_volumes_show_their_get_columns_and_users() {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"volumeName": "pv", "storageClassName": "fast", "accessModes": ["ReadWriteOnce"]},
            "status": {"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}}});
        let pod = json!({"metadata": {"name": "db"},
            "spec": {"volumes": [{"name": "a", "emptyDir": {}}, {"name": "b", "persistentVolumeClaim": {"claimName": "data"}}]}});
        let lines = ["Status: Bound", "Capacity: 1Gi", "Access Modes: RWO", "StorageClass: fast", "Used By: db"];
        assert_lines(claim, &[vec![pod]], &lines);
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"},
            "spec": {"capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "x", "name": "data"}, "hostPath": {"path": "/x"}}});
        assert_lines(volume, &[], &["Claim: x/data", "Source:", "Type: hostPath", "path: /x"]);
    }

    #[test]
    fn a_namespace_shows_its_quotas_and_limits() {
        let namespace = || json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "x"}});
        let quota = json!({"metadata": {"name": "few"}, "status": {"hard": {"pods": "4"}, "used": {"pods": "1"}}});
        let limit = json!({"type": "Container", "max": {"cpu": "2"}, "default": {"cpu": "1"}});
        let range = json!({"metadata": {"name": "small"}, "spec": {"limits": [limit]}});
        let lines = ["Name: few", "pods 1 4", "Container cpu - 2 - 1 -"];
        assert_lines(namespace(), &[vec![quota], vec![range]], &lines);
        assert_lines(namespace(), &[Vec::new(), Vec::new()], &["No resource quota.", "No LimitRange resource."]);
    }

    #[test]
    fn roles_and_policies_are_described_rule_by_rule() {
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "r"}, "rules": [
            {"apiGroups": ["", "apps"], "resources": ["pods/log"], "verbs": ["get", "list"]},
            {"nonResourceURLs": ["/metrics"], "verbs": ["get"]}]});
        assert_lines(
            role,
            &[],
            &["pods/log [] [] [get list]", "pods.apps/log [] [] [get list]", "[/metrics] [] [get]"],
        );
        let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "b"},
            "roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "ServiceAccount", "name": "robot", "namespace": "x"}]});
        assert_lines(binding, &[], &["Kind: Role", "ServiceAccount robot x"]);
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "p"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [
                {"ports": [{"port": 80, "endPort": 90}], "from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]}});
        let lines = ["To Port: 80-90/TCP", "PodSelector: app=web", "Not affecting egress traffic"];
        assert_lines(policy, &[], &lines);
    }

    #[test]
    fn workloads_count_their_pods_by_phase() {
        let pods = Vec::from(["Running", "Pending"].map(|phase| json!({"status": {"phase": phase}})));
        let set = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "web", "uid": "1"},
            "spec": {"replicas": 2, "template": {"metadata": {"labels": {"app": "web"}}}}, "status": {"replicas": 2}});
        let lines = [
            "Replicas: 2 current / 2 desired",
            "Pods Status: 1 Running / 1 Waiting / 0 Succeeded / 0 Failed",
            "Pod Template:",
            "Labels: app=web",
        ];
        assert_lines(set, &[pods], &lines);
        let job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "j"}, "spec": {"schedule": "@daily",
            "jobTemplate": {"spec": {"template": {"spec": {"containers": [{"name": "c", "image": "i"}]}}}}},
            "status": {"active": [{"name": "j-1"}, {"name": "j-2"}]}});
        assert_lines(job, &[], &["Schedule: @daily", "Time Zone: <unset>", "Image: i", "Active Jobs: j-1,j-2"]);
    }
}
