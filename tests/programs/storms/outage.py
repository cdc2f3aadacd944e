"""A real power loss: the single pods are replaced without proof, and proof frees the locks of the dead pods."""

import time
from collections.abc import Callable

from application.manifests import SINGLETONS
from comparison.values import Object
from harness import wait
from harness.machine import is_ready

from .alarms import REPAIR_SECONDS_MAX, SHORT_SECONDS_MAX
from .cluster import name, uid
from .faults import power_cut, set_proof
from .store import SETTLING_SECONDS_MAX, Store

# Far less than the 350 s after which an eviction would replace the pods too.
REPLACEMENT_SECONDS_MAX = 120


def lose_power(store: Store) -> None:
    cluster = store.cluster
    customers = store.customers
    store.arrange()
    originals = {tier: uid(store.on_victim(tier)[0]) for tier in SINGLETONS}
    transaction, lock = store.hold_lock(store.on_victim("web")[0], store.pods("postgres")[0])

    cluster.note("the outage begins")
    began = time.monotonic()
    with transaction, customers.writing("orders"), power_cut(cluster, store.victim):
        await_replacements(store.pods, originals, began)
        store.forget_redis()
        wait("the new Redis to serve", lambda: customers.write("carts"))
        print(f"the single pods were replaced {time.monotonic() - began:.0f} s after a power loss", flush=True)

        wait("the proof", lambda: set_proof(cluster, store.victim, True))
        wait("proof of death to free a dead pod's lock", lambda: store.is_free(lock), REPAIR_SECONDS_MAX)
        wait("the proof's withdrawal", lambda: set_proof(cluster, store.victim, False))

    cluster.note("the outage has ended")
    wait("calm after the outage", store.assert_calm, SETTLING_SECONDS_MAX)
    wait("a task of the new scheduler", lambda: name(store.pods("scheduler")[0]) in customers.schedulers())
    wait("the carts in the new Redis", lambda: not any(customers.problems("carts")))


def await_replacements(pods_of: Callable[[str], list[Object]], originals: dict[str, str], began: float) -> None:
    pending = dict(originals)
    while pending:
        for tier, original in list(pending.items()):
            pods = pods_of(tier)
            elapsed = time.monotonic() - began
            successors = [pod for pod in pods if uid(pod) != original]
            assert elapsed < REPLACEMENT_SECONDS_MAX, f"this mechanism never fired: replacement of the single {tier}"
            assert elapsed > SHORT_SECONDS_MAX or not successors, f"{tier} got a second pod after only {elapsed:.0f} s"

            if all("deletionTimestamp" in pod["metadata"] for pod in pods if uid(pod) == original):
                assert any(map(is_ready, successors)), f"{tier} was deleted before its replacement was Ready"
                del pending[tier]

        time.sleep(0.1)
