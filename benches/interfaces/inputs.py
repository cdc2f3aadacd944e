"""Generates the manifests and the data from a seed. The constants are the usual sizes."""

import json
import string
from pathlib import Path
from random import Random

from comparison.values import Object
from drills.manifests import new

APPLICATIONS = 20
NODES = 10
COMPOSE_SERVICES = 5
DATA_BYTES = 30_000_000
LOG_LINES = 10_000

IMAGE = "busybox:1"
PORT = 8080
SIMULATED = "phalanx.dev/simulated"


def write_all(directory: Path, seed: int, scale: int) -> None:
    random = Random(seed)
    # Commands about one object use the first.
    names = ["web", *(f"{word(random)}-{number}" for number in range(1, APPLICATIONS * scale))]

    write(directory / "apps.yaml", [item for name in names for item in application(random, name, "apps")])
    drafts = [item for name in names for item in application(random, name, "drafts")]
    write(directory / "drafts.yaml", drafts)
    write(directory / "one.yaml", application(random, "one", "drafts"))
    write(directory / "tool.yaml", tool(scale))

    kustomization = {"resources": ["drafts.yaml"], "namePrefix": "staging-", "labels": [{"pairs": {"env": "staging"}}]}
    write(directory / "kustomization.yaml", [kustomization])
    (directory / "project").mkdir()
    services = {name: compose_service(random) for name in names[: COMPOSE_SERVICES * scale]}
    write(directory / "project/compose.yaml", [{"services": services}])

    with (directory / "data").open("wb") as data:
        for _ in range(scale):
            data.write(random.randbytes(DATA_BYTES))


def application(random: Random, name: str, namespace: str) -> list[Object]:
    """Its pods run on simulated nodes. A draft has none, so that commands can create and delete it quickly."""
    container = {
        "name": "main",
        "image": f"registry.example/{name}:{random.randrange(100)}",
        "env": [{"name": key, "value": value} for key, value in settings(random).items()],
        "envFrom": [{"configMapRef": {"name": name}}, {"secretRef": {"name": name}}],
        "ports": [{"containerPort": PORT}],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
    }
    placement = {"nodeSelector": {SIMULATED: "true"}, "tolerations": [{"key": SIMULATED, "operator": "Exists"}]}
    replicas = random.randint(1, 5) if namespace == "apps" else 0
    backend = {"service": {"name": name, "port": {"number": PORT}}}
    paths = [{"path": "/", "pathType": "Prefix", "backend": backend}]
    rules = [{"host": f"{name}.{namespace}.example", "http": {"paths": paths}}]

    items = [
        new("v1", "ConfigMap", name, data=settings(random)),
        new("v1", "Secret", name, stringData=settings(random)),
        new("apps/v1", "Deployment", name, spec=workload(name, replicas, {"containers": [container]} | placement)),
        new("v1", "Service", name, spec={"selector": {"app": name}, "ports": [{"port": PORT}]}),
        new("networking.k8s.io/v1", "Ingress", name, spec={"rules": rules}),
    ]
    for item in items:
        item["metadata"] |= {"namespace": namespace, "labels": {"app": name, "set": namespace}}
    return items


def tool(scale: int) -> list[Object]:
    """The only real pod, `tool-0`. It has a long log and a volume, which it serves."""
    log = f"seq {LOG_LINES * scale} | sed 's/^/status=200 request=/'"
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["sh", "-c", f"{log}; exec httpd -f -p {PORT} -h /volume"],
        "readinessProbe": {"tcpSocket": {"port": PORT}},
        "volumeMounts": [{"name": "data", "mountPath": "/volume"}],
    }
    claim = {
        "metadata": {"name": "data", "annotations": {"phalanx.dev/backup": "false"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}},
    }
    spec = workload("tool", 1, {"containers": [container], "terminationGracePeriodSeconds": 0})
    return [new("apps/v1", "StatefulSet", "tool", spec=spec | {"volumeClaimTemplates": [claim]})]


def workload(name: str, replicas: int, pod: Object) -> Object:
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": pod}
    return {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}


def compose_service(random: Random) -> Object:
    return {"image": IMAGE, "command": ["httpd", "-f"], "expose": ["80"], "environment": settings(random)}


def settings(random: Random) -> dict[str, str]:
    return {word(random).upper(): word(random) for _ in range(random.randint(2, 12))}


def word(random: Random) -> str:
    return "".join(random.choices(string.ascii_lowercase, k=random.randint(5, 12)))


def write(file: Path, documents: list[Object]) -> None:
    # With a leading comment, clients parse it as YAML.
    file.write_text("".join(f"---\n# generated\n{json.dumps(document, indent=1)}\n" for document in documents))
