"""Follows the remedies of a forecast, and checks that each improves its line."""

import json
from contextlib import suppress
from functools import partial

from harness import wait

from .forecast import Forecast, Line, Outcome
from .manifests import pool_label
from .plan import FIRST, LAST, RARE_IMAGE
from .scene import Scene

Command = tuple[str, ...]
# A remedy may uncover another obstacle, which has a remedy of its own.
ROUNDS_MAX = 3
# Nodes take a while to report their images.
REPORT_SECONDS_MAX = 30


def offered(scene: Scene, forecast: Forecast) -> dict[str, Command]:
    """Returns the remedies that can be followed here. The sentinels stay as they are."""
    names = [name for name in scene.workloads if name not in (FIRST, LAST) and forecast[name].remedy]
    names = [name for name in names if forecast[name].outcome is not Outcome.KEEPS_SERVING]
    return {name: words for name in names if (words := forecast[name].command or manual(scene, name, forecast[name]))}


def apply(scene: Scene) -> tuple[int, dict[str, str]]:
    """Returns the number of improved lines, and the lines that have not improved."""
    before = scene.forecast()
    current = before
    commands = offered(scene, before)
    treated = list(commands)

    for _ in range(ROUNDS_MAX):
        run_all(scene, list(dict.fromkeys(commands.values())))
        with suppress(AssertionError):
            wait("a change", partial(has_changed, scene, current, list(commands)), REPORT_SECONDS_MAX)

        current = scene.forecast()
        left = [name for name in treated if current[name].severity() >= before[name].severity()]
        commands = {name: words for name, words in offered(scene, current).items() if name in left}
        if not commands:
            break

    failures = {name: f"{before[name]} is {current[name]} after the remedy `{before[name].remedy}`" for name in left}
    return len(treated) - len(left), failures


def has_changed(scene: Scene, earlier: Forecast, names: list[str]) -> bool:
    forecast = scene.forecast()
    return all(forecast[name] != earlier[name] for name in names)


def run_all(scene: Scene, commands: list[Command]) -> None:
    # A rollout that moved a pod off the victim would improve its line, whatever the patch was.
    if patches := [words for words in commands if "patch" in words]:
        scene.bar(dict.fromkeys(scene.plan.others, "cordon"))
        for words in patches:
            scene.cluster.phalanx(*words)
        scene.settle()
        scene.bar(scene.plan.barriers)

    for words in commands:
        if words not in patches:
            scene.cluster.phalanx(*words)

    if make_room(scene) in commands:
        scene.workloads = {name: workload for name, workload in scene.workloads.items() if not workload.is_ballast}
    scene.settle()


def manual(scene: Scene, name: str, line: Line) -> Command | None:
    """Translates a remedy that has only a text. There are no further servers, and these have no DRBD."""
    workload = scene.workloads[name]

    def remove(*fields: str) -> Command:
        patch = json.dumps({"spec": {"template": {"spec": dict.fromkeys(fields)}}})
        return "patch", workload.kind.lower(), name, "--namespace", scene.namespace, "--type=merge", "--patch", patch

    match line.cause:
        case "capacity":
            return make_room(scene)
        case "placement":
            return remove("affinity", "nodeSelector")
        case "class" if "toleration" in line.remedy:
            return remove("tolerations")
        case "replicas" if workload.kind == "DaemonSet":
            return "label", "node", scene.plan.spare, "--overwrite", f"{pool_label(workload)}={scene.namespace}"
        case "image":
            return "image", "load", "--name", RARE_IMAGE, str(scene.cluster.layout(RARE_IMAGE))
    return None


def make_room(scene: Scene) -> Command:
    ballast = [workload.name for workload in scene.plan.workloads if workload.is_ballast]
    return "delete", "deployments", *ballast, "--namespace", scene.namespace, "--ignore-not-found"
