"""The objects of a workload. Each pod serves its UID."""

from comparison.values import Object

from . import webhook
from .plan import IMAGE, WEBHOOK, Workload

PORT = 8000
SERVE = f"echo -n $POD >/tmp/index.html; exec httpd -f -p {PORT} -h /tmp"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}


def new(version: str, kind: str, name: str, **fields: object) -> Object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}


def pool_label(workload: Workload) -> str:
    return f"example.org/{workload.name}"


def service(workload: Workload) -> Object:
    ports = [{"name": "http", "port": PORT}]
    if workload.name == WEBHOOK:
        ports.append({"name": "https", "port": webhook.PORT})
    return new("v1", "Service", workload.name, spec={"selector": {"app": workload.name}, "ports": ports})


def objects(workload: Workload, namespace: str, replicas: int, allocatable: dict[str, int]) -> list[Object]:
    name = workload.name
    pod = template(workload, namespace, allocatable)
    if workload.kind == "Pod":
        return [new("v1", "Pod", name, metadata=pod["metadata"] | {"name": name}, spec=pod["spec"])]

    spec = {"selector": {"matchLabels": {"app": name}}, "template": pod} | workload.spec
    if workload.kind != "DaemonSet":
        spec["replicas"] = replicas

    claims = []
    if workload.has_claim and workload.kind == "StatefulSet":
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": CLAIM}]
    elif workload.has_claim:
        claims.append(new("v1", "PersistentVolumeClaim", name, spec=CLAIM))
        pod["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
    return [*claims, new("apps/v1", workload.kind, name, spec=spec)]


def template(workload: Workload, namespace: str, allocatable: dict[str, int]) -> Object:
    script = f"{webhook.RELAY} & {SERVE}" if workload.name == WEBHOOK else SERVE
    requests = {name: f"{int(share * 100) * allocatable[name] * 10}m" for name, share in workload.shares.items()}
    container: Object = {
        "name": "main",
        "image": IMAGE,
        "command": ["sh", "-c", script],
        "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}],
        "ports": [{"name": "http", "containerPort": PORT}],
        "resources": {"requests": requests},
        # Unlike a readiness probe, this costs nothing afterwards.
        "startupProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1, "failureThreshold": 120},
    }
    if workload.has_claim or "volumes" in workload.pod:
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]

    spec = {"containers": [container | workload.container], "terminationGracePeriodSeconds": 1} | workload.pod
    if workload.pool:
        spec["nodeSelector"] = {pool_label(workload): namespace}

    labels = {"app": workload.name} | (webhook.GUARDED if workload.is_guarded else {})
    return {"metadata": {"labels": labels, "annotations": workload.annotations}, "spec": spec}
