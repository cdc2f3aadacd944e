"""A cluster of any size with the real application, operated only through the commands on its machines."""

import json
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from application import image, manifests
from application.customers import Customers
from comparison.values import Object
from harness import run
from harness.hosts import Hosts

from .. import planted
from ..cluster import new
from .machine import AgingNode

# `Node.containers` recognizes a pod by this variable.
POD_UID = {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}


class Site:
    def __init__(self, hosts: Hosts, names: list[str]) -> None:
        self.hosts = hosts
        self.shared = hosts.directory / "shared"
        self.nodes: list[AgingNode] = hosts.boot(*names, kind=AgingNode)
        self.servers = [node for node in self.nodes if node.role == "server"]
        self.first = self.nodes[0]
        self.customers = Customers(self.first.address)
        # The file that fills a machine's disk.
        self.ballast: dict[AgingNode, Path] = {}
        # Whether the current event has changed an address.
        self.is_renumbered = False

    def install(self) -> None:
        self.note("installing")
        self.first.phalanx(f"install server {planted.flags()}")
        for node in self.nodes[1:]:
            token = self.first.phalanx(f"token create --role {node.role}")
            node.phalanx(f"install {node.role} {planted.flags()} --join-file -", stdin=token)

        if not (self.shared / "image").exists():
            image.write(self.shared / "image")
        each(self.nodes, lambda node: node.phalanx(f"image load --name {image.NAME} /shared/image"))

        items = manifests.objects()
        for item in items:
            planted.replace_claims(item)
            if template := item.get("spec", {}).get("template"):
                template["spec"]["containers"][0]["env"] = [POD_UID]
        self.apply(*items)

    def discard(self) -> None:
        """Frees the names and addresses of the machines."""
        for node in self.nodes:
            node.cut_power()
            run("umount", "--lazy", node.disk)
            shutil.rmtree(node.directory)
            self.hosts.all.remove(node)

    def apply(self, *items: Object) -> None:
        self.first.phalanx("apply --filename -", stdin="\n---\n".join(map(json.dumps, items)))

    def items(self, kinds: str) -> list[Object]:
        return json.loads(self.first.phalanx(f"get {kinds} --all-namespaces --output json"))["items"]

    def containers(self) -> dict[str, int]:
        return dict(container for node in self.nodes for container in node.containers())

    def power_on(self, nodes: list[AgingNode]) -> None:
        for node in nodes:
            node.power_on()
        for node in nodes:
            node.wait_for_login()

    def note(self, text: str) -> None:
        with (self.shared / "steps.log").open("a") as log:
            print(time.strftime("%T", time.gmtime()), text, file=log)


def each(nodes: list[AgingNode], action: Callable[[AgingNode], object]) -> None:
    with ThreadPoolExecutor(len(nodes)) as threads:
        list(threads.map(action, nodes))


def idle_pod(name: str, node: AgingNode) -> Object:
    """Returns a pod that the scheduler must place on `node`, with an emptyDir at /scratch."""
    container = {
        "name": "main",
        "image": image.NAME,
        "command": ["tini", "--", "sleep", "86400"],
        "env": [POD_UID],
        "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}],
    }
    spec = {
        "nodeSelector": {"kubernetes.io/hostname": node.name},
        "containers": [container],
        "volumes": [{"name": "scratch", "emptyDir": {}}],
    }
    return new("Pod", name, spec=spec)
