"""Makes a pod from a seed. Each of its containers gets some parts, and prints what those parts should affect."""

from collections.abc import Callable
from pathlib import Path

from comparison.values import Object

from .case import POD, Case, manifest, shell
from .draft import REPORT, SYNC, Container, Dice, Pod, Role
from .images import Image, Layer, program
from .parts import commands, endings, environment, files, limits, names, privileges, probes, users, volumes

PREFIX = "seed-"
OBSERVE: Layer = {"lib/observe.sh": (Path(__file__).with_name("files") / "observe.sh").read_text()}

# Each part with its probability. A part may depend on what earlier ones chose.
ROLES = {Role.INIT: 0.25, Role.SIDECAR: 0.12, Role.BESIDE: 0.12, Role.MAIN: 1.0}
POD_PARTS: dict[Callable[[Dice, Pod], None], float] = {
    users.pod_identity: 0.4,
    names.shared_namespaces: 0.25,
    names.host_names: 0.2,
    names.resolver: 0.2,
    names.sysctls: 0.08,
    environment.services: 0.1,
    volumes.unused: 0.15,
    volumes.service_account: 0.1,
}
CONTAINER_PARTS: dict[Callable[[Dice, Pod, Container], None], float] = {
    users.identity: 0.5,
    privileges.capabilities: 0.35,
    privileges.confinement: 0.25,
    limits.resources: 0.2,
    environment.of_image: 0.3,
    environment.of_container: 0.35,
    volumes.mounts: 0.5,
    volumes.over_standard_path: 0.15,
    volumes.of_image: 0.15,
    files.layers: 0.1,
    files.standard: 0.1,
    commands.working_directory: 0.3,
    commands.command: 1.0,
    probes.any_handler: 0.35,
    endings.termination: 0.2,
    endings.restart: 0.06,
}
# The share of main containers whose parts may be wrong.
FAILING = 0.15


def name_of(seed: int) -> str:
    return f"{PREFIX}{seed}"


def generate(name: str) -> Case:
    """Each part has dice of its own, so a change to one part leaves most pods as they were."""
    pod = Pod(name, {"labels": {"app": "shop", "example.com/tier": ""}, "annotations": {"note": 'two\n"lines"'}})
    for pod_part, probability in POD_PARTS.items():
        dice = Dice(f"{name} {pod_part.__name__}")
        if dice.chance(probability):
            pod_part(dice, pod)

    dice = Dice(name)
    roles = [role for role, probability in ROLES.items() if dice.chance(probability)]
    containers = [Container(role, may_fail=role is Role.MAIN and dice.chance(FAILING)) for role in roles]
    for container in containers:
        for part, probability in CONTAINER_PARTS.items():
            dice = Dice(f"{name} {container.name} {part.__module__.rpartition('.')[2]} {part.__name__}")
            if dice.chance(probability):
                part(dice, pod, container)
        if container.role is Role.SIDECAR:
            keep_running(container)

    containers[-1].observe(*pod.observations)
    return assemble(pod, containers)


def keep_running(sidecar: Container) -> None:
    """The next container starts once the sidecar has reported."""
    probe = shell(f"test -e {SYNC}/reported") | {"periodSeconds": 1, "failureThreshold": 1000, "timeoutSeconds": 60}
    sidecar.fields |= {"restartPolicy": "Always", "startupProbe": probe}
    sidecar.ending += ["trap 'echo stopped; exit 0' TERM", f"touch {SYNC}/reported", "await /never"]


def assemble(pod: Pod, containers: list[Container]) -> Case:
    spec: Object = {"restartPolicy": "Never", "automountServiceAccountToken": False, **pod.spec}
    spec |= {"securityContext": pod.security, "initContainers": [], "containers": []}
    spec["volumes"] = [*pod.volumes, {"name": "sync", "emptyDir": {}}]

    images = {}
    for container in containers:
        reference = f"images.example/{pod.name}:{container.name}"
        script = program("\n".join([". /lib/observe.sh", *container.observations, *container.ending, "exit 0"]))
        images[reference] = Image(container.image, [OBSERVE | files.LOWER, container.files | {REPORT[1:]: script}])

        fields = {
            "name": container.name,
            "image": reference,
            "imagePullPolicy": "Never",
            "securityContext": container.security,
            "env": container.env,
            "volumeMounts": [*container.mounts, {"name": "sync", "mountPath": SYNC}],
        }
        is_init = container.role in (Role.INIT, Role.SIDECAR)
        spec["initContainers" if is_init else "containers"].append(fields | container.fields)

    body = manifest("Pod", POD, spec=spec)
    body["metadata"] |= pod.metadata
    return Case(pod.name, body, pod.objects, images)
