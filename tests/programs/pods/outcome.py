"""How a pod ended, as lines of text without what depends on the run."""

import hashlib
import re
from dataclasses import dataclass, field

from comparison.values import Object

LINE_LENGTH_MAX = 200
# Pods, Services and the cluster's DNS server have addresses in this range.
CLUSTER_ADDRESS = re.compile(r"\b10(\.\d{1,3}){3}\b")
PROBE_VERSION = re.compile(r"(kube-probe|kube-lifecycle)/[\d.]+")


@dataclass
class Outcome:
    lines: list[str]
    """`CONTAINER: ` starts a line about a container's status, and `CONTAINER| ` a line of its output."""
    notes: list[str] = field(default_factory=list)
    """The node's explanations, which are not compared."""


def container_statuses(pod: Object) -> list[Object]:
    return [*pod["status"].get("initContainerStatuses", []), *pod["status"].get("containerStatuses", [])]


def states(pod: Object) -> list[str]:
    """Describes the pod's phase and the state of each container."""
    lines = [f"phase {pod['status']['phase']} {pod['status'].get('reason', '')}".strip()]
    for status in container_statuses(pod):
        for state, detail in status["state"].items():
            restarts = status["restartCount"] and f"after {status['restartCount']} restarts"
            words = [state, detail.get("reason"), detail.get("exitCode"), restarts]
            lines.append(f"{status['name']}: " + " ".join(str(word) for word in words if word))
    return lines


def printable(text: str, pod: Object) -> str:
    """Returns one short line of ASCII that stands for `text`."""
    address = pod["status"].get("podIP")
    text = CLUSTER_ADDRESS.sub(lambda found: "POD_IP" if found[0] == address else "CLUSTER_IP", text)
    text = PROBE_VERSION.sub(r"\1/VERSION", text)
    text = text.replace(pod["metadata"]["uid"], "POD_UID")

    line = re.sub(r" $", r"\\x20", text.encode("unicode_escape").decode())
    if len(line) <= LINE_LENGTH_MAX:
        return line

    digest = hashlib.sha256(line.encode()).hexdigest()[:8]
    return f"{line[:60]}...{line[-30:]} ({len(text)} characters, {digest})"
