"""Seeded faults. Each is healed before the next one."""

import json
import os
import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress

from harness import wait

import nodes
from api import RETRY_SECONDS, Api
from nodes import AGENT, FOLLOWER, LEADER, SERVERS, VICTIM
from workload import RESIDENT, retry

OUTAGE_SECONDS = 3
ACTORS = ["agent/sync", "agent/services", "agent/volumes", "agent/reporter", "infra/service-feed"]


class Faults:
    """An election restarts the controllers and hides their leaks, so none is caused after `last_election`."""

    def __init__(self, seed: int, last_election: float, log: Callable[[str], None]) -> None:
        self.random, self.last_election, self.log = random.Random(seed), last_election, log
        self.frozen: int | None = None

    def inject(self, api: Api, _name: str) -> None:
        faults = [self.crash_actor, self.crash_pod_actor, self.freeze, self.kill]
        if time.monotonic() < self.last_election:
            faults.append(self.kill_leader)
        try:
            self.random.choice(faults)(api)
        finally:
            lead(api, LEADER)

    def crash_actor(self, api: Api) -> None:
        self.chaos(api, "crash-actor", self.random.choice([FOLLOWER, VICTIM]), self.random.choice(ACTORS))

    def crash_pod_actor(self, api: Api) -> None:
        self.chaos(api, "crash-actor", AGENT, f"agent/pods/default_{RESIDENT}")

    def freeze(self, api: Api) -> None:
        node = self.random.choice([FOLLOWER, VICTIM, AGENT])
        self.log(f"freeze {node}")
        self.frozen = nodes.pid(api.cluster, node)
        os.kill(self.frozen, signal.SIGSTOP)
        time.sleep(OUTAGE_SECONDS)
        self.close()

    def kill(self, api: Api) -> None:
        try:
            self.chaos(api, "kill", VICTIM)
            time.sleep(OUTAGE_SECONDS)
        finally:
            retry(api, "chaos", "start", VICTIM)

    def kill_leader(self, api: Api) -> None:
        self.log(f"hand the leadership to {VICTIM}")
        lead(api, VICTIM)
        self.kill(api)

    def chaos(self, api: Api, *arguments: str) -> None:
        self.log(" ".join(arguments))
        api.cluster.phalanx("chaos", *arguments)

    def close(self) -> None:
        """Resumes the frozen node, if there is one."""
        pid, self.frozen = self.frozen, None
        if pid:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def lead(api: Api, node: str) -> None:
    """Makes `node` the leader: a server whose disk seems full hands over to one with space."""

    def leads() -> bool:
        return bool(json.loads(api.cluster.phalanx("status", "--output=json", check=False) or "{}")["leader"] == node)

    if wait("a status", lambda: [leads()], RETRY_SECONDS)[0]:
        return
    others = [server for server in SERVERS if server != node]
    try:
        for other in others:
            retry(api, "chaos", "fill-disk", other)
        wait(f"{node} to lead", leads, RETRY_SECONDS)
    finally:
        for other in others:
            retry(api, "chaos", "heal", other)
