"""Random quotas and a LimitRange, followed by random creates, changes and deletes."""

from random import Random

from comparison.values import Object

from .judge import Judge, Sequence
from .objects import claim, containers, device_claim, each_operator, limit_range, pod, quota, running_with, service
from .quotas import DEVICES, FAST, POD_SCOPES

ROUNDS = 10
STEPS = 40
COMPUTE = "pods=4 count/pods=6 cpu=6 limits.cpu=9 requests.memory=6 limits.memory=9".split()
OTHERS = f"""
    services=3 services.nodeports=3 services.loadbalancers=1 requests.storage=6Gi persistentvolumeclaims=3
    {FAST}/requests.storage=3Gi gpu.{DEVICES}=5
""".split()
SERVICE_TYPES = ["ClusterIP", "NodePort", "LoadBalancer"]


def sequences(seed: int) -> list[Sequence]:
    def named(name: str) -> Sequence:
        def sequence(judge: Judge) -> None:
            _run(judge, Random(name))

        sequence.__name__ = name
        return sequence

    return [named(f"random_{seed}_{index}") for index in range(ROUNDS)]


def _run(judge: Judge, random: Random) -> None:
    bounds = {"min": "cpu=500m", "max": "cpu=4 memory=4", "maxLimitRequestRatio": "cpu=3"}
    judge.create(limit_range(random.choice(["Container", "Pod"]), **dict(random.sample(sorted(bounds.items()), 1))))
    judge.create(quota(" ".join(random.sample(COMPUTE, 2) + random.sample(OTHERS, 4))))
    terms = random.sample(each_operator("PriorityClass", "high"), random.randint(0, 1))
    judge.attempt(quota(" ".join(random.sample(COMPUTE, 2)), random.choice(POD_SCOPES), terms=terms))

    paths: list[str] = []
    for _ in range(STEPS):
        step = random.random()
        if step < 0.5 or not paths:
            if path := judge.attempt(_object(random)):
                paths.append(path)
        elif step < 0.85:
            _change(judge, random, random.choice(paths))
        else:
            judge.delete(paths.pop(random.randrange(len(paths))))


def _resources(random: Random) -> str:
    def part(*choices: str) -> str:
        return " ".join(f"{name}={random.choice(choices)}" for name in ("cpu", "memory") if random.random() < 0.85)

    return f"{part('0', '1', '1', '2')} | {part('2', '2', '3')}"


def _object(random: Random) -> Object:
    if random.random() < 0.6:
        roles = ["", *random.choices(["", "init:", "sidecar:"], k=random.choice([0, 0, 1, 2]))]
        return pod(
            *(role + _resources(random) for role in roles),
            priorityClassName=random.choice([None, "high", "low"]),
            runtimeClassName=random.choice([None, None, None, "heavy"]),
            activeDeadlineSeconds=random.choice([None, None, 3600]),
        )

    count = random.randint(1, 3)
    others = [
        service(random.choice(SERVICE_TYPES), *[0] * count),
        claim(f"{count}Gi", random.choice([None, "fast", "slow"])),
        device_claim(*random.choices(["gpu=1", "gpu=2 gpu=1", "nic=1 gpu=3"], k=count)),
    ]
    return random.choice(others)


def _change(judge: Judge, random: Random, path: str) -> None:
    changes: dict[str, list[tuple[str, Object]]] = {
        "pods": [
            ("", {"spec": {"activeDeadlineSeconds": 3600}}),
            ("/resize", {"spec": containers(_resources(random))}),
            ("/resize", {"spec": containers(f"cpu={random.randint(1, 2000)}m")}),
            ("/status", {"status": {"containerStatuses": running_with(_resources(random))}}),
            ("/status", {"status": {"phase": "Succeeded"}}),
        ],
        "services": [("", {"spec": {"type": each}}) for each in SERVICE_TYPES],
        "persistentvolumeclaims": [("", {"spec": {"storageClassName": "fast"}})],
        "resourceclaims": [("", {"metadata": {"labels": {"a": "b"}}})],
    }
    subresource, patch = random.choice(changes[path.split("/")[-2]])
    judge.patch(path + subresource, **patch)
