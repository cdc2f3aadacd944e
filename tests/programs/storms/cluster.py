"""A cluster, by default of three servers and two agents, and a client that tries any server."""

import json
import os
import random
import re
import shutil
import ssl
import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPException, HTTPSConnection

from comparison.client import Answer, api_root, tls_of
from comparison.values import Object
from harness import run
from harness.hosts import Hosts
from harness.images import assemble

from .machines import Node, read, uptime

PUBLIC = "192.0.2.80"
VERSIONS = {
    "v1": "ConfigMap Namespace Node PersistentVolume PersistentVolumeClaim Pod ResourceQuota Service",
    "apps/v1": "DaemonSet Deployment StatefulSet",
    "batch/v1": "Job",
    "discovery.k8s.io/v1": "EndpointSlice",
    "networking.k8s.io/v1": "Ingress NetworkPolicy",
    "policy/v1": "PodDisruptionBudget",
}
KINDS = {kind: version for version, kinds in VERSIONS.items() for kind in kinds.split()}
PLURALS = {"Ingress": "ingresses", "NetworkPolicy": "networkpolicies"}


class Cluster:
    def __init__(self, hosts: Hosts, names: Sequence[str] = ("s1", "s2", "s3", "a1", "a2")) -> None:
        self.machines: list[Node] = hosts.boot(*names, kind=Node)
        self.nodes = [machine for machine in self.machines if machine.role != "witness"]
        self.servers = [node for node in self.nodes if node.role == "server"]
        self.shared = hosts.directory / "shared"
        assemble(self.shared / "image", [], {})

        first = self.nodes[0]
        first.run("phalanx install server --load-balancer-addresses 192.0.2.96/28")
        for node in self.machines[1:]:
            token = first.run(f"phalanx token create --role {node.role}")
            role = "server --witness" if node.role == "witness" else node.role
            node.run(f"phalanx install {role} --join-file -", stdin=token)
        first.run(f"phalanx annotate ingressclass phalanx phalanx.dev/public-address={PUBLIC}")
        self.tls: ssl.SSLContext = tls_of(json.loads(read(first.home / "kubeconfig")))

        for node in self.nodes:
            node.run("phalanx image load --name busybox:1 /shared/image")
            run("sync", "--file-system", node.disk)

    def leader(self) -> Node:
        def last_term(server: Node) -> int:
            return max(map(int, re.findall(r"this server is the leader term=(\d+)", read(server.log))), default=-1)

        return max(self.servers, key=last_term)

    def connect(self, server: Node | None = None) -> closing[HTTPSConnection]:
        address = (server or random.choice(self.servers)).address
        return closing(HTTPSConnection(address, 6443, timeout=5, context=self.tls))

    def ask_once(self, method: str, path: str, body: Object | None = None, server: Node | None = None) -> Answer:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            with self.connect(server) as connection:
                connection.request(method, path, body and json.dumps(body), {"Content-Type": content_type})
                response = connection.getresponse()
                text = response.read().decode()
        except (OSError, HTTPException) as error:
            return Answer(0, {"message": repr(error)})

        assert response.status not in (400, 415, 422), f"{method} {path}: {text}"
        return Answer(response.status, json.loads(text) if text.startswith("{") else {"message": text})

    def ask(self, method: str, path: str, body: Object | None = None) -> Answer:
        """Tries several times, but may fail during a fault."""
        for _ in range(6):
            answer = self.ask_once(method, path, body)
            if 0 < answer.code < 500:
                break
            time.sleep(0.3)
        return answer

    def create(self, namespace: str, item: Object) -> Answer:
        return self.ask("POST", url(item["kind"], namespace), item)

    def apply(self, namespace: str, item: Object) -> None:
        if self.create(namespace, item).code == 409:
            self.ask("PATCH", url(item["kind"], namespace, name(item)), item)

    def note(self, text: str) -> None:
        with (self.shared / "steps.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), f"{uptime():.2f}", text, file=log)

    def save_logs(self) -> None:
        if logs := os.environ.get("STORM_LOGS"):
            shutil.copytree(self.shared, logs, ignore=shutil.ignore_patterns("image"), dirs_exist_ok=True)


def url(kind: str, namespace: str = "", name: str = "") -> str:
    parts = [
        api_root(KINDS[kind]),
        namespace and f"namespaces/{namespace}",
        PLURALS.get(kind, f"{kind.lower()}s"),
        name,
    ]
    return "/".join(filter(None, parts))


def new(kind: str, name: str, **fields: object) -> Object:
    return {"apiVersion": KINDS[kind], "kind": kind, "metadata": {"name": name}, **fields}


def name(item: Object) -> str:
    return item["metadata"]["name"]


def space(item: Object) -> str:
    return item["metadata"].get("namespace", "")


def key(item: Object) -> str:
    return f"{space(item)}/{name(item)}"


def uid(item: Object) -> str:
    return item["metadata"]["uid"]
