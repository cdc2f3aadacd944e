"""Runs `phalanx drill --prove` on the real application with the default settings, and compares its two results."""

import json
from functools import partial

from application import image, manifests
from application.customers import Customers
from application.manifests import HOST, NAMESPACE, TIERS
from comparison.values import Object
from drills import forecast
from drills.cluster import Cluster
from drills.forecast import Line, Outcome
from drills.plan import Shape
from harness import Machine, run, wait
from harness.images import BUSYBOX
from harness.machine import is_ready

BASE = [BUSYBOX]
NEEDS = [image.PROGRAMS]
# The tiers that each URL needs, which no forecast knows.
URLS = {
    f"http://{HOST}/health": ["nginx", "web"],
    f"http://{HOST}/carts": ["nginx", "web", "redis"],
    f"http://{HOST}/orders": ["nginx", "web", "pgbouncer", "postgres"],
}
# Programs take time to start, and pools keep their connections to a lost replica until those are reset.
LATE_SECONDS_MAX = 10
EARLY_SECONDS_MAX = 3
PROOF_SECONDS_MAX = 1200


def check(machine: Machine) -> str:
    cluster = Cluster(machine, Shape(3, ["n1", "n2", "n3"]))
    deploy(cluster)
    customers = Customers("127.0.0.1")
    for kind in ("orders", "carts"):
        wait(f"the application to accept {kind}", partial(customers.write, kind))

    outcomes = set()
    failures = []
    # One at a time, because requests that wait for a lost tier occupy all threads of the web tier.
    for url, tiers in URLS.items():
        proof = prove(cluster, url)
        for trial in proof["nodes"]:
            lines = forecast.parse(proof, trial["name"], NAMESPACE)
            line = max((lines[tier] for tier in tiers), key=Line.severity)
            outcomes.add(line.outcome)

            (measured,) = trial["urls"]
            text = f"{trial['name']}: the forecast was {line}, and the measurement {measured}"
            print(text, flush=True)
            if not matches(line, measured):
                failures.append(text)

    assert not failures, "\n".join(failures)
    assert outcomes == set(Outcome) - {Outcome.UNKNOWN}, f"only these outcomes occurred: {outcomes}"
    wait("the order to be there", lambda: not list(customers.problems("orders")))
    return f"{len(URLS)} URLs, {len(cluster.shape.nodes)} nodes"


def deploy(cluster: Cluster) -> None:
    with open("/etc/hosts", "a") as hosts:
        print("127.0.0.1", HOST, file=hosts)

    layout = cluster.machine.work / "application"
    image.write(layout)
    cluster.phalanx("image", "load", "--name", image.NAME, layout)
    for item in manifests.objects():
        cluster.put(item["metadata"].get("namespace", ""), item)

    replicas = sum(tier.replicas for tier in TIERS.values())
    wait("the application", lambda: sum(map(is_ready, cluster.items("v1", "Pod", NAMESPACE))) == replicas, 300)


def prove(cluster: Cluster, url: str) -> Object:
    arguments = ["drill", "--prove", url, "--yes", "--output=json"]
    output = run(cluster.machine.phalanx, "--dir", cluster.directory, *arguments, timeout=PROOF_SECONDS_MAX)

    proof: Object = json.loads(output)["proof"]
    assert sorted(trial["name"] for trial in proof["nodes"]) == cluster.shape.nodes
    return proof


def matches(line: Line, measured: Object) -> bool:
    error = measured["outageMs"] / 1000 - line.seconds
    is_on_time = bool(measured["recovered"] and -EARLY_SECONDS_MAX <= error <= LATE_SECONDS_MAX)

    match line.outcome:
        case Outcome.KEEPS_SERVING:
            return is_on_time and measured["service"] != "down"
        case Outcome.DOWN_FOR:
            return is_on_time
        case Outcome.UNKNOWN:
            return False
        case Outcome.DOWN_UNTIL_RETURN:
            return not measured["recovered"]
