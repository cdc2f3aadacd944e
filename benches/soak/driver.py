"""Starts the cluster, repeats each activity at its own fixed rate, and records the samples."""

import csv
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness import Cluster, Machine

import workload
from api import Api
from faults import Faults
from nodes import NODES, SERVERS
from samples import Sampler

SAMPLE_SECONDS = 13  # Shares no factor with the periods of the activities, so it sees all of their phases.
FAULT_SECONDS = 45
ERRORS = (AssertionError, OSError, LookupError, ValueError, subprocess.SubprocessError)


@dataclass
class Activity:
    name: str
    period_seconds: float
    round: Callable[[Api, str], None]
    """Takes a name that no earlier round has used."""
    done: int = 0
    failed: int = 0

    def repeat(self, api: Api, started: float, ended: threading.Event) -> None:
        """A slow round skips the rounds that were due meanwhile, so a busy machine gets no bursts."""
        number = 0
        while not ended.wait(started + number * self.period_seconds - time.monotonic()):
            try:
                self.round(api, f"{self.name}-{number}")
                self.done += 1
            except ERRORS as error:
                if not ended.is_set():
                    self.failed += 1
                    log(started, f"{self.name}-{number} failed: {error}")
            number = int((time.monotonic() - started) / self.period_seconds) + 1

    def counts(self, seconds: float) -> dict[str, float]:
        due = int(seconds / self.period_seconds)
        return {f"due.{self.name}": due, f"done.{self.name}": self.done, f"failed.{self.name}": self.failed}


def soak(machine: Machine, minutes: float, seed: int, out: Path, interrupted: threading.Event) -> None:
    cluster = Cluster(machine, machine.work / "cluster")
    machine.clusters.append(cluster)
    cluster.phalanx("up", "--detach", "--runtime=oci", f"--nodes={len(NODES)}", f"--servers={len(SERVERS)}")
    workload.fill_history(cluster, interrupted)
    sampler = Sampler(Api(cluster), workload.prepare(Api(cluster)))
    started, ended = time.monotonic(), threading.Event()
    faults = Faults(seed, last_election=started + minutes * 60 / 2, log=lambda text: log(started, text))
    activities = [Activity(round.__name__, seconds, round) for round, seconds in workload.PERIOD_SECONDS.items()]
    activities.append(Activity("faults", FAULT_SECONDS, faults.inject))
    for activity in activities:
        threading.Thread(target=activity.repeat, args=(Api(cluster), started, ended), daemon=True).start()
    try:
        with (out / "soak.csv").open("w", newline="", buffering=1) as file:
            writer = csv.DictWriter(file, ["minutes", *Sampler.COLUMNS, *(c for a in activities for c in a.counts(0))])
            writer.writeheader()
            while (seconds := time.monotonic() - started) < minutes * 60:
                counts = {column: count for each in activities for column, count in each.counts(seconds).items()}
                writer.writerow({"minutes": round(seconds / 60, 2)} | sampler.sample() | counts)
                if interrupted.wait(SAMPLE_SECONDS - (time.monotonic() - started) % SAMPLE_SECONDS):
                    break
    finally:
        ended.set()
        faults.close()
        for node in NODES:
            shutil.copy(cluster.directory / "nodes" / node / "log", out / f"{node}.log")


def log(started: float, text: str) -> None:
    print(f"{(time.monotonic() - started) / 60:6.1f} min: {text}", file=sys.stderr, flush=True)
