"""Starts a cluster and its pods. Waits use watches, because polling would blur the times and add load."""

import json
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPResponse

from comparison.client import Client
from comparison.values import Object
from drills.cluster import Cluster, url
from drills.manifests import new
from drills.plan import Shape
from harness import Machine, wait

IMAGE = "busybox:1"
PORT = 8080
PODS = url("v1", "Pod", "default")
DEPLOYMENTS = url("apps/v1", "Deployment", "default")


def start_cluster(machine: Machine, nodes: int = 1) -> Cluster:
    """The first node, `n1`, is the only server."""
    cluster = Cluster(machine, Shape(1, [f"n{number + 1}" for number in range(nodes)]))
    layout = cluster.directory / "layout"
    cluster.phalanx("image", "build-layout", layout)
    cluster.phalanx("image", "load", "--name", IMAGE, layout)
    cluster.require("GET", url("v1", "ServiceAccount", "default") + "/default")
    return cluster


def deploy(cluster: Cluster, name: str, replicas: int, prelude: str = "true", /, **settings: object) -> None:
    """Waits until the pods are Ready. Each runs `prelude` and then a web server, and has an emptyDir at /cache."""
    container = {
        "name": "main",
        "image": IMAGE,
        "command": ["sh", "-c", f"{prelude}; echo started; exec httpd -f -p {PORT}"],
        "volumeMounts": [{"name": "cache", "mountPath": "/cache"}],
    }
    pod = {
        "containers": [container | settings],
        "volumes": [{"name": "cache", "emptyDir": {}}],
        "terminationGracePeriodSeconds": 0,
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}

    with stream(cluster, f"{DEPLOYMENTS}?watch=true&fieldSelector=metadata.name={name}") as watch:
        cluster.put("default", new("apps/v1", "Deployment", name, spec=spec))
        next(item for item in changes(watch) if item.get("status", {}).get("readyReplicas") == replicas)


def remove(cluster: Cluster, name: str) -> None:
    cluster.require("DELETE", f"{DEPLOYMENTS}/{name}")
    wait(f"the end of {name}", lambda: not cluster.require("GET", f"{PODS}?labelSelector=app={name}")["items"])


def stream(cluster: Cluster, path: str) -> closing[HTTPResponse]:
    connection = Client.from_kubeconfig(cluster.kubeconfig).connection
    # The response then owns the socket.
    connection.request("GET", path, headers={"Connection": "close"})
    response = connection.getresponse()
    assert response.status == 200, f"GET {path}: {response.read()}"
    return closing(response)


def changes(watch: HTTPResponse) -> Iterator[Object]:
    for line in watch:
        yield json.loads(line)["object"]
    raise AssertionError("the server ended a watch")
