"""Follows the remedies of an application as printed: runs a command, or changes the source that a text names."""

import re
from collections import Counter
from collections.abc import Callable
from functools import partial

from .application import Application
from .forecast import Forecast, Line, Outcome
from .plan import FIRST, LAST
from .remedies import ROUNDS_MAX, run_all
from .scene import app

# There are no further machines, and these have no DRBD.
IMPOSSIBLE = re.compile("server|add a machine|StorageClass replicated")
INDIRECT = "follow the remedy for "
IN_CHART = " in the chart or values of the Helm release"


def follow(scene: Application) -> tuple[int, dict[str, str]]:
    """Returns the number of lines that are better after the next upgrade, and the lines that are not."""
    before = scene.forecast()
    treated = treatable(scene, before)
    current = before
    failures = {}

    def unimproved() -> list[str]:
        return [name for name in treated if current[name].severity() >= before[name].severity()]

    for _ in range(ROUNDS_MAX):
        lines = {name: current[name] for name in treatable(scene, current) if name in unimproved()}
        if not lines:
            break

        # The sources come first, so that their upgrades cannot hide or undo what a command does.
        for name, line in lines.items():
            print(f"  {name}: {line.remedy} {' '.join(line.command)}", flush=True)
            if line.command or line.remedy.startswith(INDIRECT):
                continue
            if action := translate(scene, name, line):
                action()
            else:
                failures[name] = f"cannot follow the remedy `{line.remedy}`"

        run_all(scene, [line.command for line in lines.values() if line.command])
        current = scene.forecast()

    remedied = current
    scene.upgrade()
    scene.settle()
    current = scene.forecast()

    for name in unimproved():
        failures.setdefault(name, f"{before[name]} is {current[name]} after the remedy `{before[name].remedy}`")
    for name in treated:
        if current[name].severity() > remedied[name].severity():
            failures[name] = f"the upgrade has undone the remedy `{before[name].remedy}`"
    return len(set(treated) - set(failures)), failures


def treatable(scene: Application, forecast: Forecast) -> list[str]:
    """Returns the parts that stop, and whose remedies can be followed here, as can those of what they need."""
    stopped = [name for name in scene.parts if forecast[name].outcome is not Outcome.KEEPS_SERVING]
    hopeless = {FIRST, LAST}
    for name in stopped:
        remedy = forecast[name].remedy
        if not remedy or IMPOSSIBLE.search(remedy) or hopeless.intersection(scene.parts[name].needs):
            hopeless.add(name)
    return [name for name in stopped if name not in hopeless]


def translate(scene: Application, name: str, line: Line) -> Callable[[], None] | None:
    """A text that names the wrong source has no translation."""
    part = scene.parts[name]
    second = "`deploy: {replicas: 2}` in the Compose file" if part.is_compose else f"`replicas: 2`{IN_CHART}"

    if second in line.remedy:
        return partial(add_replica, scene, name)
    if re.match("add a replica on another node|change the disruption budget .* or the replicas", line.remedy):
        return partial(add_replica, scene, name, emptiest(scene, name))
    if found := re.fullmatch(r"spread its replicas, so that no node has more than (\d+)", line.remedy):
        return partial(spread, scene, name, int(found[1]))
    if (found := re.search(f'set `(\\S+): "(\\w+)"`{IN_CHART}', line.remedy)) and not part.is_compose:
        return partial(annotate, scene, name, {found[1]: found[2]})
    return None


def add_replica(scene: Application, name: str, node: str | None = None) -> None:
    if node:
        scene.open_only(node)
    scene.replicas[name] += 1
    scene.upgrade()
    scene.settle()
    scene.bar({})


def annotate(scene: Application, name: str, annotations: dict[str, str]) -> None:
    part = scene.parts[name]
    part.own_annotations = part.own_annotations | annotations
    scene.upgrade()
    scene.settle()


def spread(scene: Application, name: str, replicas_max: int) -> None:
    for node in scene.plan.shape.nodes:
        pods = [pod for pod in scene.pods() if app(pod) == name and pod["spec"]["nodeName"] == node]
        for pod in pods[replicas_max:]:
            scene.open_only(emptiest(scene, name))
            scene.cluster.phalanx("delete", "pod", pod["metadata"]["name"], "--namespace", scene.namespace)
            scene.settle()
    scene.bar({})


def emptiest(scene: Application, name: str) -> str:
    replicas = Counter(pod["spec"]["nodeName"] for pod in scene.pods() if app(pod) == name)
    return min(scene.plan.others, key=lambda node: replicas[node])
