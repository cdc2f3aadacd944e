"""The objects of the application. The pods of a tier have its name as their label `app`."""

import shlex
from typing import NamedTuple

from comparison.values import Object

from . import image

NAMESPACE = "store"
HOST = "store.example"


class Tier(NamedTuple):
    command: str
    replicas: int = 1
    # The Service has the same port as the pods.
    port: int | None = None


TIERS = {
    "postgres": Tier("/app/postgres.sh", port=5432),
    "redis": Tier("redis-server --protected-mode no --save ''", port=6379),
    "pgbouncer": Tier("pgbouncer pgbouncer.ini", replicas=2, port=6432),
    "web": Tier("python3 -m gunicorn --bind=:8000 --threads=32 --keep-alive=75 web", replicas=2, port=8000),
    "nginx": Tier("nginx -e stderr -c /app/nginx.conf", replicas=2, port=8080),
    "worker": Tier("python3 -m celery --app=tasks worker --pool=solo --without-mingle --without-gossip"),
    "scheduler": Tier("python3 -m celery --app=tasks beat"),
}
# A second copy of these loses data, or sends tasks twice.
SINGLETONS = ["redis", "scheduler"]


def objects() -> list[Object]:
    """Returns everything in the order of creation: nginx exits if the name of its upstream does not resolve."""
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}
    services = [service(name, tier.port) for name, tier in TIERS.items() if tier.port]
    deployments = [deployment(name) for name in TIERS if name != "postgres"]
    return [namespace, *services, ingress(), postgres(), *deployments]


def deployment(name: str) -> Object:
    tier = TIERS[name]
    container = {"name": name, "image": image.NAME, "command": ["tini", "--", *shlex.split(tier.command)]}
    if tier.port:
        action = {"tcpSocket": {"port": tier.port}}
        if name == "web":
            action = {"httpGet": {"port": tier.port, "path": "/health"}}
        container["ports"] = [{"containerPort": tier.port}]
        container["readinessProbe"] = {**action, "periodSeconds": 2, "timeoutSeconds": 5}

    labels = {"app": name}
    pod = {"containers": [container], "terminationGracePeriodSeconds": 2}
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": tier.replicas, "selector": {"matchLabels": labels}, "template": template}
    return new("apps/v1", "Deployment", name, spec)


def postgres() -> Object:
    spec = deployment("postgres")["spec"]
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "200Mi"}}}
    spec["serviceName"] = "postgres"
    spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]

    pod = spec["template"]["spec"]
    pod["securityContext"] = {"fsGroup": 1000}
    pod["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    return new("apps/v1", "StatefulSet", "postgres", spec)


def service(name: str, port: int) -> Object:
    return new("v1", "Service", name, {"selector": {"app": name}, "ports": [{"port": port}]})


def ingress() -> Object:
    backend = {"service": {"name": "nginx", "port": {"number": TIERS["nginx"].port}}}
    path = {"path": "/", "pathType": "Prefix", "backend": backend}
    return new("networking.k8s.io/v1", "Ingress", "nginx", {"rules": [{"host": HOST, "http": {"paths": [path]}}]})


def new(version: str, kind: str, name: str, spec: Object) -> Object:
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec}
