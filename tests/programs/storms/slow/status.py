"""What `phalanx status` tells an operator."""

import json
import re
from typing import NamedTuple

from comparison.values import Object

from .machine import AgingNode
from .site import Site


class Complaint(NamedTuple):
    """A warning or an error."""

    text: str
    # The machines that it names, in that order, or else the one that printed it.
    nodes: list[AgingNode]
    # Whether the command that printed it failed.
    fails: bool


def complaints(site: Site) -> list[Complaint]:
    """Runs the command on every machine. A clean status has no complaints."""
    found = []
    nodes = {node.name: node for node in site.nodes}
    for node in site.nodes:
        done = node.attempt("status --output json")
        status = json.loads(done.stdout or "{}")
        # Up to 0.1.11, an agent has no status.
        if node.role == "agent" and not status and node.running("agent"):
            continue

        texts = problems(node, status)
        texts += filter(None, [status.get("failingPods"), done.stderr.strip()])
        if done.returncode and not texts:
            texts = ["it fails without a reason"]

        site.note(f"status on {node.name} exits with {done.returncode}: {texts}")
        for text in texts:
            named = [nodes[word] for word in re.findall(r"\w+", text) if word in nodes]
            found.append(Complaint(text, named or [node], done.returncode != 0))
    return found


def problems(node: AgingNode, status: Object) -> list[str]:
    if not status:
        return []
    if "problems" in status:
        return [problem["message"] for problem in status["problems"] if problem["severity"] != "note"]

    # Versions up to 0.1.11 have them only below the table.
    lines = node.attempt("status").stdout.splitlines()[1 + len(status["nodes"]) :]
    return [line for line in lines if not line.startswith("claims without backups")]


def describe(found: list[Complaint]) -> str:
    verb = "fails" if any(complaint.fails for complaint in found) else "succeeds"
    return f"`status` {verb} with {sorted({complaint.text for complaint in found})}"
