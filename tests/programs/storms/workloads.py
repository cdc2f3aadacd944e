"""The objects of the cluster. Their pods answer with their UID, and record in /shared what they experience."""

from comparison.values import Object

from .cluster import Cluster, new

# Users change and delete this namespace. The workloads of `default` stay.
SPACE = "shop"
APPS = {"web": "RollingUpdate", "api": "Recreate"}
FENCING = {"fenced": "true", "leased": "3s", "plain": "false"}
COMPLETIONS = 3

NOTE = 'note() { read up _ </proc/uptime; echo "$up $1 $NAMESPACE/$POD $POD_UID $NODE $2" >>/shared/ledger; }\n'
START = """trap exit TERM; note start
for file in /config/v /etc/one /made/v /etc/hosts /etc/resolv.conf; do grep -q '[0-9]' $file || note empty $file; done
"""
CLAIM = """[ -s /data/id ] || { echo $POD_UID >/data/id; sync /data/id /data || exit 1; }
note data $(cat /data/id)
"""
TICK = "while :; do note tick; usleep 300000; done &\n"
SERVE = "cd /dev/shm; echo $POD_UID >index.html; ln -sf /config/v v; httpd -f -p 8080 & wait"
FIELDS = {"POD": "metadata.name", "NAMESPACE": "metadata.namespace", "NODE": "spec.nodeName", "POD_UID": "metadata.uid"}


def pod(script: str, **more: object) -> Object:
    volumes = {
        "shared": {"hostPath": {"path": "/shared"}},
        "config": {"configMap": {"name": "config"}},
        "made": {"emptyDir": {}},
    }
    mounts = [{"name": name, "mountPath": f"/{name}"} for name in volumes]
    init = {"name": "init", "image": "busybox:1", "command": ["sh", "-c", "echo 1 >/made/v"], "volumeMounts": mounts}
    container = {
        "name": "main",
        "image": "busybox:1",
        "command": ["sh", "-c", NOTE + script],
        "env": [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in FIELDS.items()],
        "volumeMounts": [*mounts, {"name": "config", "mountPath": "/etc/one", "subPath": "v"}],
        **more,
    }
    return {
        "terminationGracePeriodSeconds": 2,
        "initContainers": [init],
        "containers": [container],
        "volumes": [{"name": name, **source} for name, source in volumes.items()],
    }


def workload(kind: str, name: str, script: str = "", **more: object) -> Object:
    labels = {"app": name}
    probe = {"httpGet": {"port": 8080}, "periodSeconds": 2, "timeoutSeconds": 5}
    template = {"metadata": {"labels": labels}, "spec": pod(START + script + SERVE, readinessProbe=probe)}
    return new(kind, name, spec={"selector": {"matchLabels": labels}, "template": template, **more})


def service(name: str, app: str, **more: object) -> Object:
    return new("Service", name, spec={"selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}], **more})


def ingress(name: str) -> Object:
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    return new("Ingress", name, spec={"rules": [{"host": name, "http": {"paths": [path]}}]})


def config(value: int) -> Object:
    return new("ConfigMap", "config", data={"v": str(value)})


def database() -> Object:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    claims = [{"metadata": {"name": "data"}, "spec": spec}]
    item = workload("StatefulSet", "db", CLAIM + TICK, serviceName="db", replicas=2, volumeClaimTemplates=claims)
    item["spec"]["template"]["spec"]["containers"][0]["volumeMounts"].append({"name": "data", "mountPath": "/data"})
    return item


def create_lasting(cluster: Cluster) -> None:
    items = [config(0), workload("DaemonSet", "site"), service("site", "site"), ingress("site")]
    for name, lease in FENCING.items():
        items.append(workload("StatefulSet", name, TICK, serviceName=name, replicas=1))
        items[-1]["spec"]["template"]["metadata"]["annotations"] = {"phalanx.dev/exclusive": lease}

    for item in items:
        answer = cluster.create("default", item)
        assert answer.accepted or answer.code == 409, answer


def create_changing(cluster: Cluster) -> bool:
    """Creates what is missing, and returns whether everything exists."""
    budget = {"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}}
    items = [
        config(0),
        database(),
        service("db", "db", clusterIP="None"),
        new("PodDisruptionBudget", "web", spec=budget),
    ]
    for app, strategy in APPS.items():
        items += [workload("Deployment", app, replicas=2, strategy={"type": strategy}), service(app, app), ingress(app)]
    items.append(new("ResourceQuota", "quota", spec={"hard": {"pods": "40"}}))

    cluster.create("", new("Namespace", SPACE))
    return all(cluster.create(SPACE, item).code in (201, 409) for item in items)
