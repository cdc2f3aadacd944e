"""The words that the listed cases are written in."""

from collections.abc import Sequence
from typing import Any

from comparison.values import Object

from .case import POD, Case, manifest, variable
from .images import Image, Layer, program


def case(
    name: str,
    script: str = "",
    *,
    image: Object | None = None,
    files: Layer | None = None,
    objects: Sequence[Object] = (),
    pod: Object | None = None,
    volumes: Sequence[Object] = (),
    init: Sequence[Object] = (),
    beside: Sequence[Object] = (),
    **fields: Any,
) -> Case:
    """`script` and `fields` belong to the container `main`, and `pod` to the pod's spec.

    `image` adds to the image's configuration, and `files` to its content.
    """
    reference = f"images.example/{name if image or files else 'base'}:1"
    defaults = {"image": reference, "imagePullPolicy": "Never"}
    mounts = [{"name": each["name"], **place} for each in volumes for place in each["at"]]
    main = container("main", script, **{"volumeMounts": mounts} | fields)

    spec = {
        "restartPolicy": "Never",
        "initContainers": [defaults | each for each in init],
        "containers": [defaults | each for each in [main, *beside]],
        "volumes": [{key: value for key, value in each.items() if key != "at"} for each in volumes],
    }
    images = {reference: Image(image or {}, [files] if files else [])}
    return Case(name, manifest("Pod", POD, spec=spec | (pod or {})), list(objects), images)


def container(name: str, script: str = "", **fields: object) -> Object:
    """Standard error joins standard output, because two pipes have no order."""
    command = {"command": ["/bin/sh", "-c", f"exec 2>&1; {script}"]} if script else {}
    return {"name": name, **command, **fields}


def volume(name: str, *places: str | Object, **source: object) -> Object:
    """A volume that `main` mounts at each of `places`. The default source is an emptyDir."""
    mounts = [mount(place) if isinstance(place, str) else place for place in places]
    return {"name": name, "at": mounts, **(source or {"emptyDir": {}})}


def mount(path: str, **fields: object) -> Object:
    return {"mountPath": path, **fields}


def env(*pairs: tuple[str, str | Object]) -> list[Object]:
    return [variable(name, value) for name, value in pairs]


def gated(name: str, server: str, probe: Object, script: str, side: Object | None = None, **more: Any) -> Case:
    """A pod whose main container starts once a sidecar has passed its startup probe. They share /s."""
    sidecar = container(
        "side",
        f"trap 'exit 0' TERM; {server} >/dev/null 2>&1 & touch /s/trapped; wait",
        restartPolicy="Always",
        startupProbe=probe | {"periodSeconds": 1, "failureThreshold": 1000, "timeoutSeconds": 60},
        volumeMounts=[mount("/s", name="s")],
        **(side or {}),
    )
    return case(name, f"{awaiting('/s/trapped')}; {script}", init=[sidecar], volumes=[volume("s", "/s")], **more)


def answering(name: str, answer: str, path: str = "/") -> Case:
    """A pod whose HTTP probe gets this answer, and that then prints the probe's request line."""
    read_head = "read -r first; while read -r line && [ ${#line} -gt 1 ]; do :; done"
    reply = program(f"{read_head}; echo $first >>/s/asked; printf '{answer}'")
    probe = {"httpGet": {"port": 8080, "path": path}}
    return gated(name, "nc -ll -p 8080 -e /reply", probe, r"head -1 /s/asked | tr -d '\r'", files={"reply": reply})


def awaiting(path: str) -> str:
    return f"until [ -e {path} ]; do sleep 0.1; done"
