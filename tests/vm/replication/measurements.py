"""Scenarios that also measure. Emulation makes every start of a process about ten times slower."""

import json
import re

from .cluster import Object
from .host import now, require, say, sh, until
from .images import POSTGRES
from .lab import Lab
from .machines import Machine, heal
from .workloads import Idle, Postgres, Workload

# How much later than forecast the record may change, besides the time to notice the silence.
FORECAST_SLACK_SECONDS = 10


def postgres(lab: Lab) -> None:
    """An unchanged PostgreSQL loses its machine, and later its network."""
    lab.clear()
    database = lab.add(Postgres(lab.cluster, lab.ledger, lab.storage_class))
    database.start()
    a, b = database.settle()
    database.progress(30)

    lab.fail_over(database, a, b)
    lab.cluster.boot(a)
    database.audit()

    since = lab.fault(f"the primary {b} is cut off")
    lab.cluster.isolate(b)
    lab.takeover(database, a, since)
    heal()
    database.settle()

    # PostgreSQL waits for its client, so it is killed, and recovers as after a takeover.
    since = now()
    lab.cluster.phalanx(f"delete pod {database.name}-0 --grace-period 1")
    database.progress()
    say(f"for comparison, a new pod on the same machine interrupts commits for {database.stall(since):.1f} s")


def pgbench(lab: Lab) -> None:
    """pgbench on a local volume, and on a replicated one."""
    lab.clear()
    for storage_class in "local-path", lab.storage_class:
        database = Postgres(lab.cluster, lab.ledger, storage_class)
        database.start()
        database.settle()

        command = f"{POSTGRES}/pgbench -h {lab.cluster.servers[0].address} -p {database.port} -U nobody"
        sh(f"{command} --initialize --init-steps dtGvp postgres")
        for clients in 1, 4:
            output = sh(f"{command} --client {clients} --time 15 postgres")
            rate = float(re.search(r"tps = ([\d.]+)", output)[1])
            say(f"{storage_class}, with {clients} clients: {rate:.1f} transactions a second")

        if storage_class != "local-path":
            database.audit()
        database.delete()


def forecast(lab: Lab) -> None:
    """The forecast of `phalanx drill` for each copy's machine, beside what happens."""
    writers = lab.writers()
    a, b = writers.settle()
    print(lab.cluster.phalanx("drill"), flush=True)
    primary, standby = line_of(lab, writers, a), line_of(lab, writers, b)
    require(primary["outcome"] == "downFor", f"the forecast for the primary is {primary}")
    require(standby["outcome"] in ("keepsServing", "downFor"), f"the forecast for the standby is {standby}")

    decided, resumed = lab.fail_over(writers, a, b)
    say(f"forecast: {primary['seconds']} s and the pod's start; outcome: {decided:.1f} s and {resumed - decided:.1f} s")
    allowed = primary["seconds"] + lab.options.suspect_after + FORECAST_SLACK_SECONDS
    require(decided <= allowed, f"the takeover came after {decided:.1f} s, but the forecast was {primary}")

    alone = line_of(lab, writers, b)
    require(alone["outcome"] == "downUntilReturn", f"the forecast for the only current copy is {alone}")
    for command in "volume list", "status":
        print(f"$ phalanx {command}\n{lab.cluster.attempt(command)[1]}", flush=True)
    lab.cluster.boot(a)


def line_of(lab: Lab, workload: Workload, machine: Machine) -> Object:
    (loss,) = json.loads(lab.cluster.phalanx(f"drill {machine} -o json"))["nodes"]
    return next((line for line in loss["lines"] if line.get("name") == workload.name), {"outcome": "keepsServing"})


def memory(lab: Lab) -> None:
    """What ten volumes cost a node, with one idle pod."""
    lab.clear()
    before = {machine: mebibytes(machine) for machine in lab.cluster.machines}
    idle = lab.add(Idle(lab.cluster, lab.ledger, "idle", lab.storage_class, claims=10))
    idle.create("Deployment", size="32Mi")
    until("the pod", lambda: [pod["status"]["phase"] for pod in idle.pods()] == ["Running"], 600, pause=2)

    for role, machine in zip(("primary", "standby"), idle.settle(), strict=True):
        used, node = (now - then for now, then in zip(mebibytes(machine), before[machine], strict=True))
        say(f"the {role} {machine} has {used:.1f} MiB less available, of which the node's process took {node:.1f}")


def mebibytes(machine: Machine) -> tuple[float, float]:
    """Returns the memory that the machine cannot reclaim, and the node's own."""
    text = machine.run("sync; echo 3 >/proc/sys/vm/drop_caches; cat /proc/meminfo /proc/$(cat /run/agent.pid)/status")
    sizes = {name: int(size) / 1024 for name, size in re.findall(r"(\w+):\s+(\d+) kB", text)}
    return sizes["MemTotal"] - sizes["MemAvailable"], sizes["RssAnon"]
