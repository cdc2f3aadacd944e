"""What must hold during the faults, as clients and pods have observed it."""

import contextlib
import itertools
import json
import re
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException
from typing import NamedTuple

from comparison.values import Object
from harness import wait

from .cluster import Cluster, key, new, uid, url
from .machines import read, uptime

# How long after its deletion a start that was under way may still happen.
LATE_START_SECONDS_MAX = 5


class Watch:
    """An informer that resumes at its last revision on any server."""

    def __init__(self, cluster: Cluster, kind: str) -> None:
        self.cluster = cluster
        self.kind = kind
        self.findings: list[str] = []
        self.added: dict[str, tuple[str, int]] = {}
        self.deleted: dict[str, float] = {}
        self.lists = 0
        wait(f"a list of {kind}", self.relist)
        threading.Thread(target=self.follow, daemon=True).start()

    def relist(self) -> bool:
        answer = self.cluster.ask("GET", url(self.kind))
        if answer.accepted:
            self.lists += 1
            self.revision = revision(answer.body)
            self.cache = {uid(item): item for item in answer.body["items"]}
        return answer.accepted

    def follow(self) -> None:
        while True:
            with contextlib.suppress(OSError, HTTPException, ValueError), self.cluster.connect() as connection:
                connection.request("GET", f"{url(self.kind)}?watch=1&resourceVersion={self.revision}")
                for event in map(json.loads, connection.getresponse()):
                    item = event.get("object", event)
                    if item["kind"] != "Status":
                        self.take(event["type"], item)
                    elif item["code"] == 410:
                        self.relist()
            time.sleep(0.3)

    def take(self, change: str, item: Object) -> None:
        before = self.cache.get(uid(item))
        if revision(item) <= self.revision or (change == "ADDED") != (before is None):
            self.findings.append(f"a watch got {change} {key(item)} at {revision(item)} after {self.revision}")
        if before and has_ended(before) and item["status"]["phase"] != before["status"]["phase"]:
            self.findings.append(f"{key(item)} had ended, and became {item['status']['phase']} at {uptime():.0f}")

        self.revision = revision(item)
        self.added.setdefault(uid(item), (key(item), self.revision))
        self.cache[uid(item)] = item
        if change == "DELETED":
            del self.cache[uid(item)]
            self.deleted[uid(item)] = uptime()


class Note(NamedTuple):
    """A line that a pod has written."""

    at: float
    what: str
    pod: str
    uid: str
    node: str
    detail: str = ""


class History:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.nodes = {node.name: node for node in cluster.nodes}
        self.pods = Watch(cluster, "Pod")
        self.claims = Watch(cluster, "PersistentVolumeClaim")
        self.watches = [self.pods, self.claims, Watch(cluster, "ConfigMap")]
        self.acknowledged: set[str] = set()
        self.names = (f"row{number}" for number in itertools.count())

    def keep_writing(self, ended: threading.Event) -> None:
        while not ended.wait(0.3):
            name = next(self.names)
            if self.cluster.ask_once("POST", url("ConfigMap", "default"), new("ConfigMap", name)).accepted:
                self.acknowledged.add(name)

    def notes(self, what: str) -> list[Note]:
        lines = map(str.split, read(self.cluster.shared / "ledger").split("\n")[:-1])
        return [Note(float(at), *rest) for at, *rest in lines if rest[0] == what]

    def findings(self) -> Iterator[str]:
        for watch in self.watches:
            yield from watch.findings
        yield from (f"a container started with an empty file: {note}" for note in self.notes("empty"))
        yield from self.second_copies()
        yield from self.wrong_starts()
        yield from self.lost_data()
        for node in self.cluster.nodes:
            yield from (f"{node.name}: {line}" for line in re.findall(r"^.*panicked.*", read(node.log), re.MULTILINE))

    def second_copies(self) -> Iterator[str]:
        seen = set()
        newest = {}
        for note in self.notes("tick"):
            if note.uid not in seen:
                seen.add(note.uid)
                newest[note.pod] = note.uid

            # Fencing does not cover the moment in which a frozen machine resumes.
            resumes = any(began - 1 < note.at < ended + 1 for began, ended in self.nodes[note.node].hangs)
            if newest[note.pod] != note.uid and not resumes:
                yield f"{note.pod} ({note.uid}) ran on {note.node} beside its successor"

    def wrong_starts(self) -> Iterator[str]:
        started = {}
        for note in self.notes("start"):
            if note.uid in started:
                has_rebooted = any(started[note.uid] - 1 < at < note.at for at in self.nodes[note.node].power_cuts)
                is_fenced = re.search("/(fenced|leased)-", note.pod)
                if note.detail == "Never" or not (has_rebooted or is_fenced):
                    yield f"a container started again: {note}"
            started[note.uid] = note.at

            # A DaemonSet's pod may start without the control plane.
            is_late = note.at > self.pods.deleted.get(note.uid, note.at) + LATE_START_SECONDS_MAX
            if is_late and "/site-" not in note.pod:
                yield f"a deleted pod started: {note}"

    def lost_data(self) -> Iterator[str]:
        # After a gap in that watch, a new claim cannot be told from the old one of its name.
        if self.claims.lists > 1:
            return

        contents = {}
        for note in self.notes("data"):
            if note.uid not in self.pods.added:
                continue
            claim = note.pod.replace("/", "/data-")
            _, pod_added = self.pods.added[note.uid]
            versions = sum(name == claim and added < pod_added for name, added in self.claims.added.values())
            if contents.setdefault((claim, versions), note.detail) != note.detail:
                yield f"a claim has lost its data: {note}"


def revision(item: Object) -> int:
    return int(item["metadata"]["resourceVersion"])


def has_ended(pod: Object) -> bool:
    return pod.get("status", {}).get("phase") in ("Succeeded", "Failed")
