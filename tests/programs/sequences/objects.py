"""Short ways to write objects. Amounts are text, such as `cpu=1 memory=1Gi`."""

from typing import Any

from comparison.values import Object

LEGACY_CLASS = "volume.beta.kubernetes.io/storage-class"


def manifest(api_version: str, kind: str, name: str = "", /, **fields: Any) -> Object:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name} if name else {}, **fields}


def annotated(of: Object, key: str, value: str) -> Object:
    return {**of, "metadata": {**of["metadata"], "annotations": {key: value}}}


def amounts(text: str) -> dict[str, str]:
    return dict(word.split("=") for word in text.split())


def resources(text: str) -> Object:
    """Parses `REQUESTS | LIMITS`."""
    requests, _, limits = text.partition("|")
    return {part: amounts(each) for part, each in (("requests", requests), ("limits", limits)) if each.strip()}


def containers(*texts: str) -> Object:
    """A container for each text of `resources`, which may start with `init:` or `sidecar:`."""
    spec: Object = {}
    for index, text in enumerate(texts):
        role, _, own = text.rpartition(":")
        container = {"name": f"c{index}", "image": "none:1", "resources": resources(own)}
        if role == "sidecar":
            container["restartPolicy"] = "Always"
        spec.setdefault("initContainers" if role else "containers", []).append(container)
    return spec


def pod(*texts: str, **spec: Any) -> Object:
    return manifest("v1", "Pod", spec={"schedulerName": "nobody", **containers(*texts or [""]), **spec})


def running_with(text: str, name: str = "c0") -> list[Object]:
    """The container statuses of a node that has applied these resources."""
    applied = resources(text)
    return [{"name": name, "image": "none:1", "resources": applied, "allocatedResources": applied.get("requests")}]


def quota(hard: str, *scopes: str, terms: list[Object] | None = None) -> Object:
    selector = {"scopeSelector": {"matchExpressions": terms}} if terms else {}
    return manifest("v1", "ResourceQuota", spec={"hard": amounts(hard), "scopes": scopes, **selector})


def term(scope: str, operator: str = "Exists", *values: str) -> Object:
    return {"scopeName": scope, "operator": operator, "values": values}


def each_operator(scope: str, value: str) -> list[Object]:
    return [term(scope), term(scope, "DoesNotExist"), term(scope, "In", value), term(scope, "NotIn", value)]


def limit_range(of: str, **lists: str) -> Object:
    limit = {"type": of, **{name: amounts(text) for name, text in lists.items()}}
    return manifest("v1", "LimitRange", spec={"limits": [limit]})


def storage(size: str) -> Object:
    return {"resources": {"requests": {"storage": size}}}


def claim(size: str = "1Gi", of: str | None = None, **spec: Any) -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": of, **storage(size), **spec}
    return manifest("v1", "PersistentVolumeClaim", spec=spec)


def storage_class(name: str, **fields: Any) -> Object:
    return manifest("storage.k8s.io/v1", "StorageClass", name, provisioner="example.com/none", **fields)


def priority_class(name: str, value: int, **fields: Any) -> Object:
    return manifest("scheduling.k8s.io/v1", "PriorityClass", name, value=value, **fields)


def runtime_class(name: str, **fields: Any) -> Object:
    return manifest("node.k8s.io/v1", "RuntimeClass", name, handler=name, **fields)


def service(of: str, *node_ports: int, **spec: Any) -> Object:
    """Has a port for each node port. 0 leaves the choice to the server."""
    ports = [{"name": f"p{index}", "port": 80 + index, "nodePort": port} for index, port in enumerate(node_ports)]
    return manifest("v1", "Service", spec={"type": of, "ports": ports, **spec})


def device_claim(*requests: str) -> Object:
    """A request is `CLASS=COUNT` or `CLASS=all`, or several such alternatives."""

    def wanted(word: str) -> Object:
        of, count = word.split("=")
        return {"deviceClassName": of, **({"allocationMode": "All"} if count == "all" else {"count": int(count)})}

    def request(words: list[str]) -> Object:
        if len(words) == 1:
            return {"exactly": wanted(words[0])}
        return {"firstAvailable": [{"name": f"s{index}", **wanted(word)} for index, word in enumerate(words)]}

    listed = [{"name": f"r{index}", **request(text.split())} for index, text in enumerate(requests)]
    return manifest("resource.k8s.io/v1", "ResourceClaim", spec={"devices": {"requests": listed}})


def _definition(kind: str) -> Object:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object"}}
    versions = [{"name": name, "served": True, "storage": name == "v1", "schema": schema} for name in ("v1", "v2")]
    names = {"kind": kind, "plural": plural}
    spec = {"group": "example.com", "scope": "Namespaced", "names": names, "versions": versions}
    return manifest("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.example.com", spec=spec)


# Two have the names of built-in kinds with rules of their own.
CUSTOM_KINDS = ["Widget", "Event", "Pod"]
# The cluster-scoped objects that every sequence can use.
SHARED = [
    *map(_definition, CUSTOM_KINDS),
    priority_class("high", 100),
    priority_class("low", -1, preemptionPolicy="Never"),
    runtime_class("heavy", overhead={"podFixed": amounts("cpu=250m memory=64Mi")}),
    storage_class("fast", allowVolumeExpansion=True),
    storage_class("slow"),
]
