"""Scenarios for three servers, of which two have the copies. Each loses a copy and the leader at once."""

import random
import time

from .host import require
from .lab import Lab
from .machines import Machine, heal
from .workloads import Workload


def leader_power(lab: Lab) -> None:
    """The primary is the leader, and loses power."""
    writers = lab.writers()
    a, b = led_by(lab, writers, 0)

    lab.fail_over(writers, a, b)
    lab.cluster.boot(a)


def leader_partition(lab: Lab) -> None:
    """The primary is the leader, and is cut off. It cannot record that it goes on alone."""
    writers = lab.writers()
    a, b = led_by(lab, writers, 0)

    since = lab.fault(f"the primary {a} is cut off")
    lab.cluster.isolate(a)
    lab.takeover(writers, b, since)

    heal()
    require(writers.settle() == (b, a), f"{a} took the volume back")
    require(a.attempt("pidof writer")[0] == 1, f"the old pod still runs on {a}")


def leader_standby(lab: Lab) -> None:
    """The standby is the leader, and loses power. Writes wait for the election."""
    writers = lab.writers()
    _, b = led_by(lab, writers, 1)

    with writers.undisturbed():
        lab.fault(f"the standby {b} loses power")
        b.power_off()
        writers.go_on_alone()
    with writers.undisturbed():
        lab.cluster.boot(b)
        writers.settle()


def leader_shutdown(lab: Lab) -> None:
    """The primary is the leader, and shuts down."""
    writers = lab.writers()
    a, b = led_by(lab, writers, 0)

    since = lab.fault(f"the primary {a} shuts down")
    a.run("phalanx shutdown; sync", 240)
    require(writers.volume.read().has_request_or_left(a.name), "`shutdown` ended without a handover")
    a.power_off()
    lab.takeover(writers, b, since)
    lab.cluster.boot(a)


def led_by(lab: Lab, workload: Workload, copy: int) -> tuple[Machine, Machine]:
    """Returns the primary and the standby, once the one at this index leads."""
    while True:
        machines = workload.settle()
        time.sleep(random.random())
        if lab.cluster.leader() is machines[copy]:
            return machines
        lab.cluster.elect(machines[copy])
