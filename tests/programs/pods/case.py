"""A pod with everything that it needs, and short ways to write Kubernetes objects."""

import base64
import hashlib
from collections.abc import Mapping
from dataclasses import dataclass

from comparison.values import Object

from .images import BASE, Image

POD = "web"


@dataclass(frozen=True)
class Case:
    name: str
    """Also the name of its namespace."""
    pod: Object
    objects: list[Object]
    images: dict[str, Image]

    @property
    def digest(self) -> str:
        """Changes with anything that the pod is made of."""
        return hashlib.sha256(ascii((self, BASE)).encode()).hexdigest()[:12]

    @property
    def containers(self) -> list[Object]:
        return [*self.pod["spec"].get("initContainers", []), *self.pod["spec"]["containers"]]


def manifest(kind: str, name: str, **fields: object) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}


def config_map(name: str, data: Mapping[str, str], **fields: object) -> Object:
    return manifest("ConfigMap", name, data=data, **fields)


def secret(name: str, data: Mapping[str, str]) -> Object:
    return manifest("Secret", name, data={key: base64.b64encode(text.encode()).decode() for key, text in data.items()})


def service(name: str, *ports: Object, **fields: object) -> Object:
    return manifest("Service", name, spec={"ports": list(ports), **fields})


def variable(name: str, value: str | Object) -> Object:
    return {"name": name, "value" if isinstance(value, str) else "valueFrom": value}


def field_ref(path: str) -> Object:
    return {"fieldRef": {"fieldPath": path}}


def shell(script: str) -> Object:
    """The action of a probe or a hook."""
    return {"exec": {"command": ["/bin/sh", "-c", script]}}
