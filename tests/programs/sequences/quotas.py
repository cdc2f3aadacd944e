"""Each name and each scope of a ResourceQuota, through the life of the objects that it counts."""

from comparison import manifests
from comparison.values import Object

from .judge import HOLD, Judge
from .objects import (
    CUSTOM_KINDS,
    LEGACY_CLASS,
    amounts,
    annotated,
    claim,
    containers,
    device_claim,
    each_operator,
    manifest,
    pod,
    quota,
    resources,
    running_with,
    service,
    storage,
    term,
)

FAST = "fast.storageclass.storage.k8s.io"
DEVICES = "deviceclass.resource.k8s.io/devices"
POD_SCOPES = "BestEffort NotBestEffort Terminating NotTerminating PriorityClass CrossNamespacePodAffinity".split()


def compute(judge: Judge) -> None:
    for resource, unit in (("cpu", ""), ("memory", "Gi"), ("ephemeral-storage", "G")):
        one, two, zero = (f"{resource}={count}{unit}" for count in (1, 2, 0))
        for prefix in ("", "requests.", "limits."):
            limit = judge.create(quota(f"{prefix}{resource}=3{unit}"))
            first = judge.create(pod(f"{one} | {two}"))
            judge.probe(pod(), pod(one), pod(f"| {one}"), pod(f"| {two}"), pod(f"| {zero}"), pod(f"| {one}", "init:"))
            judge.probe(pod(f"| {one}", f"| {two}"))
            judge.delete(first, limit)


def pod_totals(judge: Judge) -> None:
    judge.create(quota("cpu=99 limits.cpu=99 hugepages-2Mi=1Gi"))
    for each in (
        pod("| cpu=1", "init:| cpu=3"),
        pod("| cpu=1", "sidecar:| cpu=2", "init:| cpu=3"),
        pod("| cpu=1", "init:| cpu=3", "sidecar:| cpu=1"),
        pod("| cpu=0.0001"),
        pod("cpu=0 | cpu=1 memory=1Gi"),
        pod("| cpu=1", runtimeClassName="heavy"),
        pod("| cpu=0", runtimeClassName="heavy"),
        pod("cpu=1", "", resources=resources("| cpu=4")),
        pod(resources=resources("memory=1Gi"), runtimeClassName="heavy"),
        pod(resources=resources("| cpu=1 hugepages-2Mi=8Mi")),
        pod("| cpu=1 hugepages-2Mi=2Mi", resources=resources("| cpu=2 hugepages-2Mi=8Mi")),
    ):
        judge.create(each)


def huge_pages_and_extended_resources(judge: Judge) -> None:
    for hard in ("hugepages-2Mi=4Mi", "requests.hugepages-1Gi=1Gi", "requests.example.com/gpu=2"):
        user = pod(f"| cpu=1 {hard.removeprefix('requests.')}")
        judge.create(quota(hard))
        first = judge.create(user)
        judge.probe(user, pod())
        judge.delete(first)

    judge.prepare([quota("limits.example.com/gpu=1") | {"metadata": {"name": "limit"}}])
    judge.intended((201, 403), pod("| example.com/gpu=2"))


def names_that_nothing_counts(judge: Judge) -> None:
    judge.create(quota("pods=1 count/nodes=0 count/deployments=0 count/none.example.com=0 example.com/gpu=0"))
    judge.create(quota(f"{FAST}/other=0"))
    judge.delete(judge.create(pod("| example.com/gpu=1")))


def object_counts(judge: Judge) -> None:
    """Every namespaced kind, in each version."""
    custom = [manifest(f"example.com/{version}", kind) for kind in CUSTOM_KINDS for version in ("v1", "v2")]
    for (api_version, kind), [seed, *_] in manifests.by_kind(manifests.seeds() + custom).items():
        group = api_version.rpartition("/")[0]
        is_served = "." not in group or group.endswith(".k8s.io") or seed in custom
        if not is_served or not judge.resource(seed)["namespaced"] or kind == "ResourceQuota":
            continue

        # Only Phalanx has controllers that create further objects, so each kind gets its own namespace.
        def count(judge: Judge, seed: Object = seed, group: str = group) -> None:
            judge.create(manifest("v1", "ServiceAccount", "sample"))
            name = f"count/{judge.resource(seed)['name']}.{group}".rstrip(".")
            limit = judge.create(quota(f"{name}=0"))
            first = manifests.inert(seed, "first")
            for field in {"involvedObject", "regarding"} & first.keys():
                first[field]["namespace"] = judge.namespace
            judge.probe(first)
            judge.patch(limit, spec={"hard": {name: "3"}})
            judge.delete(judge.create(first))

        count.__name__ = f"count_{kind.lower()}_{next(judge.numbers)}"
        judge.run(count)


def short_names_of_counts(judge: Judge) -> None:
    judge.create(quota("configmaps=2 secrets=1 replicationcontrollers=1 resourcequotas=2 count/resourcequotas=9"))
    template = {"metadata": {"labels": {"a": "b"}}, "spec": pod()["spec"]}
    controller = manifest("v1", "ReplicationController", spec={"replicas": 0, "template": template})
    for each in (manifest("v1", "ConfigMap"), manifest("v1", "Secret"), controller, quota("pods=1")):
        first = judge.create(each)
        judge.probe(each)
        judge.patch(first, metadata={"labels": {"c": "d"}})
        judge.delete(first)


def services(judge: Judge) -> None:
    judge.create(quota("services=4 services.nodeports=3 services.loadbalancers=2"))
    plain = judge.create(service("ClusterIP", 0, 0))
    opened = judge.create(service("NodePort", 0, 0))
    balanced = judge.create(service("LoadBalancer", 30010, 0, allocateLoadBalancerNodePorts=False))
    for port in (0, 30011):
        judge.probe(service("NodePort", port), service("LoadBalancer", port))
        judge.probe(service("LoadBalancer", port, allocateLoadBalancerNodePorts=False))

    judge.patch(balanced, spec={"allocateLoadBalancerNodePorts": True})
    judge.patch(plain, spec={"type": "NodePort"})
    judge.patch(opened, spec={"type": "LoadBalancer", "externalTrafficPolicy": "Local"})
    judge.patch(opened, spec={"allocateLoadBalancerNodePorts": False})
    judge.patch(opened, spec={"type": "ClusterIP"})
    judge.patch(plain, spec={"type": "NodePort"})
    judge.create(service("ExternalName", externalName="example.com"))
    judge.probe(service("ClusterIP", 0))
    judge.delete(plain, balanced)


def devices(judge: Judge) -> None:
    judge.create(quota(f"gpu.{DEVICES}=4 nic.{DEVICES}=40"))
    for requests in (["gpu=8"], ["gpu=all"], ["nic=all"], ["gpu=2", "gpu=2"], ["gpu=1 gpu=3 nic=2", "gpu=1"], []):
        if path := judge.attempt(device_claim(*requests)):
            judge.probe(device_claim("gpu=1"), device_claim("other=9"))
            judge.delete(path)


def claims(judge: Judge) -> None:
    judge.create(quota("requests.storage=9Gi persistentvolumeclaims=3"))
    judge.create(quota(f"{FAST}/requests.storage=3Gi {FAST}/persistentvolumeclaims=2"))
    judge.probe(claim("10Gi"), claim("4Gi", "fast"), annotated(claim("4Gi"), LEGACY_CLASS, "fast"))
    for of, legacy in ((None, "fast"), ("slow", "fast"), ("fast", "slow"), ("fast", "")):
        if path := judge.attempt(annotated(claim(of=of), LEGACY_CLASS, legacy)):
            for name in ("slow", "fast"):
                judge.patch(path, spec={"storageClassName": name})
            judge.delete(path)

    for size in ("4Gi", "1.1Gi"):
        judge.patch(judge.create(claim(size)), spec={"storageClassName": "fast"})
    judge.create(claim(of="fast"))
    judge.probe(claim("1"))


def bound(judge: Judge, wanted: Object, of: str = "fast") -> str:
    """Creates a claim and its volume of 1Gi."""
    name = f"volume-{next(judge.numbers)}"
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "csi": {"driver": "example.com", "volumeHandle": name},
        "storageClassName": of,
        "claimRef": {"namespace": judge.namespace, "name": name},
    }
    judge.create(manifest("v1", "PersistentVolume", name, spec=spec))
    path = judge.create({**wanted, "metadata": {**wanted["metadata"], "name": name}})
    judge.eventually(path, lambda found: found["status"]["phase"] == "Bound")
    return path


def claim_resizes(judge: Judge) -> None:
    judge.create(quota(f"requests.storage=20Gi {FAST}/requests.storage=5Gi"))
    growing = bound(judge, claim(of="fast"))
    for size in ("6Gi", "4Gi"):
        judge.patch(growing, spec=storage(size))
    judge.patch(f"{growing}/status", status={"allocatedResources": {"storage": "4Gi"}})
    judge.patch(growing, spec=storage("2Gi"))
    judge.probe(claim("2Gi", "fast"))
    judge.patch(f"{growing}/status", status={"allocatedResources": {"storage": "2Gi"}})

    judge.patch(bound(judge, annotated(claim(), LEGACY_CLASS, "fast")), spec=storage("2Gi"))
    judge.patch(bound(judge, claim(of="slow"), "slow"), spec=storage("2Gi"))
    judge.patch(judge.create(claim(of="fast")), spec=storage("2Gi"))
    judge.patch(f"{growing}/status", status={"allocatedResources": {"storage": "9Gi"}})


def claim_scopes(judge: Judge) -> None:
    judge.create(quota("requests.storage=9Gi", "VolumeAttributesClass"))
    for each in each_operator("VolumeAttributesClass", "gold"):
        judge.create(quota("persistentvolumeclaims=3 count/pods=0", terms=[each]))
    changing = bound(judge, claim(of="fast"))
    for name in ("gold", "silver", None, None):
        judge.attempt(claim(volumeAttributesClassName=name))
    judge.attempt(pod())

    judge.patch(changing, spec={"volumeAttributesClassName": "gold"})
    judge.patch(f"{changing}/status", status={"currentVolumeAttributesClassName": "gold"})
    judge.patch(changing, spec={"volumeAttributesClassName": "silver"})
    judge.patch(f"{changing}/status", status={"currentVolumeAttributesClassName": "silver"})


def pod_scopes(judge: Judge) -> None:
    pods = [pod(), pod("cpu=1"), pod("cpu=0"), pod("ephemeral-storage=1"), pod(resources=resources("cpu=1"))]
    pods += [pod(runtimeClassName="heavy"), pod(activeDeadlineSeconds=3600)]
    pods += [pod(priorityClassName=name) for name in ("high", "low")]
    places: list[Object] = [{}, {"namespaces": ["other"]}, {"namespaceSelector": {}}]
    for place in places:
        near = {"topologyKey": "zone", **place}
        preferred = [{"weight": 1, "podAffinityTerm": near}]
        pods.append(pod(affinity={"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [near]}}))
        pods.append(pod(affinity={"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}}))
    for each in pods:
        judge.create(each)

    hard = "pods=0 count/secrets=0 count/persistentvolumeclaims=0"
    limits = [quota(hard, scope) for scope in POD_SCOPES]
    limits += [quota(hard, terms=[each]) for each in [*map(term, POD_SCOPES), *each_operator("PriorityClass", "high")]]
    limits.append(quota(hard, "BestEffort", terms=[term("NotTerminating"), term("PriorityClass", "NotIn", "low")]))
    for limit in limits:
        path = judge.create(limit)
        judge.probe(*pods, manifest("v1", "Secret"), claim())
        judge.delete(path)


def pod_lives(judge: Judge) -> None:
    judge.create(quota("pods=9 count/pods=9 cpu=9", "NotTerminating"))
    judge.create(quota("pods=1", "Terminating"))
    for _ in range(2):
        judge.patch(judge.create(pod("cpu=1")), spec={"activeDeadlineSeconds": 3600})
    for phase in ("Running", "Succeeded", "Failed"):
        judge.patch(f"{judge.create(pod('cpu=1'))}/status", status={"phase": phase})

    held = judge.create(pod("cpu=1") | {"metadata": {"finalizers": [HOLD]}})
    judge.delete(held)
    judge.patch(held, metadata={"finalizers": None})


def pod_resizes(judge: Judge) -> None:
    judge.create(quota("cpu=5 limits.cpu=8"))
    path = judge.create(pod("cpu=1 | cpu=2", "sidecar:cpu=1 | cpu=2"))
    for wanted in ("cpu=5 | cpu=5", "cpu=1 | cpu=7", "cpu=4 | cpu=6", "cpu=3 | cpu=4"):
        judge.patch(f"{path}/resize", spec=containers(wanted))
    judge.patch(f"{path}/resize", spec=containers("", "sidecar:cpu=3 | cpu=3"))


def pod_resizes_on_a_node(judge: Judge) -> None:
    """A pod is charged for what it has until its node has taken it away."""
    judge.create(quota("cpu=5 limits.cpu=8"))
    path = judge.create(pod("cpu=2 | cpu=3", "sidecar:cpu=2 | cpu=3"))
    for applied in ("cpu=2 | cpu=3", "cpu=1 | cpu=2"):
        status = {"containerStatuses": running_with(applied), "initContainerStatuses": running_with(applied, "c1")}
        judge.patch(f"{path}/status", status=status)
        judge.patch(f"{path}/resize", spec=containers("cpu=1 | cpu=2", "sidecar:cpu=1 | cpu=2"))
        judge.probe(pod("| cpu=2"))

    infeasible = {"type": "PodResizePending", "status": "True", "reason": "Infeasible"}
    judge.patch(f"{path}/status", status={"conditions": [infeasible]})
    judge.intended((200, 403), {"spec": containers("cpu=9 | cpu=9")}, f"{path}/resize")


def changed_quotas(judge: Judge) -> None:
    earlier = judge.create(pod("cpu=2", priorityClassName="high"))
    limit = judge.create(quota("cpu=1", terms=[term("PriorityClass", "In", "low")]))
    judge.patch(limit, spec={"scopeSelector": {"matchExpressions": [term("PriorityClass")]}})
    judge.probe(pod("cpu=0", priorityClassName="high"), pod("cpu=1m", priorityClassName="high"))

    judge.patch(limit, spec={"hard": {"cpu": None, **amounts("pods=0 limits.memory=1Gi")}})
    judge.patch(earlier, metadata={"labels": {"a": "b"}})
    judge.patch(f"{earlier}/resize", spec=containers("cpu=1"))
    judge.patch(earlier, spec={"activeDeadlineSeconds": 3600})
    judge.patch(limit, spec={"hard": None})
    judge.probe(pod(priorityClassName="high"))


SEQUENCES = [
    compute,
    pod_totals,
    huge_pages_and_extended_resources,
    names_that_nothing_counts,
    object_counts,
    short_names_of_counts,
    services,
    devices,
    claims,
    claim_resizes,
    claim_scopes,
    pod_scopes,
    pod_lives,
    pod_resizes,
    pod_resizes_on_a_node,
    changed_quotas,
]
