"""A false alarm must cost the real application nothing, although every mechanism of failover fires."""

import time
from collections.abc import Callable, Iterator
from enum import Enum
from typing import NamedTuple

from application.connections import half_open, has_ended
from application.customers import WRITES
from application.manifests import NAMESPACE, SINGLETONS
from harness import wait

from .faults import hang, partition, pause, stop
from .store import SETTLING_SECONDS_MAX, Store

# A single pod is replaced after 15 s of silence. Phalanx samples the silence, and may measure a little more.
SHORT_SECONDS_MAX = 13
# How long the queue may take to drain, and the far side of a connection to end.
REPAIR_SECONDS_MAX = 45
ATTEMPTS_MAX = 3


class Mechanism(Enum):
    SUSPICION = "suspicion"
    EXTRA_REPLICA = "extra replica"
    RESET = "reset on suspicion"
    FAR_SIDE = "ending of the far side"


class Alarm(NamedTuple):
    """A fault that lasts `seconds_min`, and then until the `awaited` mechanisms have fired or `seconds_max` is over."""

    fault: Callable
    awaited: frozenset[Mechanism] = frozenset({Mechanism.SUSPICION, Mechanism.EXTRA_REPLICA, Mechanism.RESET})
    seconds_min: float = 6
    seconds_max: float = 11
    # On an overloaded machine, a fault may last so long that it is no false alarm.
    harmless_seconds_max: float = SHORT_SECONDS_MAX


PAUSE = Alarm(pause)
# The pods keep answering, so this is harmless until the node is not Ready. It outlasts the 10 s in which a node may
# restart unsuspected, plus the 15 s after which a silent pod would be replaced.
AGENT_DOWN = Alarm(stop, frozenset({Mechanism.SUSPICION}), seconds_min=30, seconds_max=35, harmless_seconds_max=50)
ALARMS = [PAUSE, Alarm(partition, seconds_min=10), Alarm(hang), AGENT_DOWN]


def raise_false_alarms(store: Store) -> None:
    unseen = set(Mechanism)
    for alarm in ALARMS:
        unseen -= raise_alarm(store, alarm)

    # An overloaded leader delays suspicion on purpose, so no single alarm has to fire anything.
    for _ in range(ATTEMPTS_MAX):
        if unseen:
            unseen -= raise_alarm(store, PAUSE)
    assert not unseen, f"these mechanisms never fired: {describe(unseen)}"


def raise_alarm(store: Store, alarm: Alarm) -> set[Mechanism]:
    """Checks the invariants, and returns the mechanisms that fired."""
    for _ in range(ATTEMPTS_MAX):
        store.arrange()
        trial = Trial(store)
        with trial.transaction, trial.to_redis:
            with store.customers.writing(*WRITES):
                seconds = trial.disturb(alarm)
                what = f"{alarm.fault.__name__} of {store.victim.name} for {seconds:.1f} s"
                wait(f"calm after the {what}", store.assert_calm, SETTLING_SECONDS_MAX)

            if seconds < alarm.harmless_seconds_max:
                harm = trial.harm()
                assert not harm, f"after the {what}: {'; '.join(harm)}"
                print(f"{what} did no harm, and fired: {describe(trial.fired)}", flush=True)
                return trial.fired

        print(f"{what} was too long for a false alarm", flush=True)
        store.forget_redis()

    raise AssertionError(f"this machine is too slow to end a {alarm.fault.__name__} in time")


class Trial:
    """The observations of one false alarm."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.fired: set[Mechanism] = set()
        self.is_orphaned = False
        self.earlier_pods = set(store.history.pods.added)
        self.earlier_schedulers = wait("the periodic tasks", store.customers.schedulers)
        self.earlier_half_open = half_open(wait("the pods' processes", store.processes))

        # The application's own pools may happen to avoid the victim, and their traffic can repair a connection.
        self.transaction, self.lock = store.hold_lock(store.pods("worker")[0], store.on_victim("pgbouncer")[0])
        self.to_redis = wait("a connection to Redis", lambda: store.connect("redis"))

    def disturb(self, alarm: Alarm) -> float:
        """Returns an upper bound for the duration of the fault."""
        cluster = self.store.cluster
        cluster.note(f"false alarm: {alarm.fault.__name__} begins")
        began = time.monotonic()

        with alarm.fault(cluster, self.store.victim):
            while (elapsed := time.monotonic() - began) < alarm.seconds_max:
                for mechanism in set(self.observe()) - self.fired:
                    cluster.note(f"fired: {mechanism.value}")
                    self.fired.add(mechanism)
                if elapsed >= alarm.seconds_min and alarm.awaited <= self.fired:
                    break
                time.sleep(0.1)

            # The kernel of a hung machine receives the reset itself. Otherwise the lock is now orphaned.
            self.is_orphaned = Mechanism.RESET in self.fired and alarm.fault is not hang

        cluster.note(f"false alarm: {alarm.fault.__name__} has ended")
        return time.monotonic() - began

    def observe(self) -> Iterator[Mechanism]:
        if self.store.is_victim_suspect():
            yield Mechanism.SUSPICION

        for pod in self.store.pods("pgbouncer", "web"):
            is_extra = "phalanx.dev/replaces" in pod["metadata"].get("annotations", {})
            if is_extra and pod["status"].get("phase") == "Running":
                yield Mechanism.EXTRA_REPLICA

        if has_ended(self.transaction):
            yield Mechanism.RESET

    def harm(self) -> list[str]:
        """Waits for the repairs, and returns the invariants that remain broken."""
        deadline = time.monotonic() + REPAIR_SECONDS_MAX
        lasting = half_open(wait("the pods' processes", self.store.processes)) - self.earlier_half_open
        while True:
            harm = list(self.store.customers.problems(*WRITES))
            if lasting:
                harm.append(f"connections are half open: {', '.join(map(str, sorted(lasting)))}")
            if not harm or time.monotonic() > deadline:
                break
            time.sleep(1)
            lasting &= half_open(wait("the pods' processes", self.store.processes))

        if self.is_orphaned and not lasting:
            wait("the release of a reset transaction's lock", lambda: self.store.is_free(self.lock), REPAIR_SECONDS_MAX)
            self.fired.add(Mechanism.FAR_SIDE)

        if has_ended(self.to_redis):
            harm.append("a connection to the only Redis has ended")
        return [*harm, *self.second_copies()]

    def second_copies(self) -> Iterator[str]:
        prefixes = tuple(f"{NAMESPACE}/{tier}-" for tier in SINGLETONS)
        for uid, (pod, _) in dict(self.store.history.pods.added).items():
            if uid not in self.earlier_pods and pod.startswith(prefixes):
                yield f"a singleton got a second pod, {pod}"

        for pod in wait("the periodic tasks", self.store.customers.schedulers) - self.earlier_schedulers:
            yield f"a second scheduler, {pod}, sent tasks"


def describe(mechanisms: set[Mechanism]) -> str:
    return ", ".join(mechanism.value for mechanism in Mechanism if mechanism in mechanisms) or "nothing"
