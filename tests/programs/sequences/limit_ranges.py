"""LimitRanges of each type, alone, together and with a quota."""

from .judge import Judge
from .objects import claim, containers, limit_range, pod, quota, resources, storage
from .quotas import bound

PODS = [
    *map(pod, ["", "cpu=0", "cpu=500m", "cpu=1", "cpu=3", "| cpu=500m", "| cpu=2", "| cpu=2001m", "memory=1Gi"]),
    *map(pod, ["cpu=0 | cpu=1", "cpu=1 | cpu=2", "cpu=999m | cpu=2", "cpu=4 | cpu=3", "| example.com/gpu=2"]),
    *(pod("| cpu=1", role + other) for role in ("", "init:", "sidecar:") for other in ("", "| cpu=2", "| cpu=3")),
    *(pod(resources=resources(whole)) for whole in ("cpu=1", "| cpu=1", "| cpu=3", "| memory=1Gi")),
    pod("| cpu=2", runtimeClassName="heavy"),
]


def ranges_of_pods_and_containers(judge: Judge) -> None:
    bounds = [{"min": "cpu=1"}, {"max": "cpu=2"}, {"maxLimitRequestRatio": "cpu=2"}, {"max": "example.com/gpu=1"}]
    ranges = [limit_range(of, **each) for of in ("Container", "Pod") for each in bounds]
    ranges += [
        limit_range("Container", default="cpu=2 memory=1Gi"),
        limit_range("Container", defaultRequest="cpu=1 ephemeral-storage=1G"),
        limit_range("Container", min="cpu=500m", defaultRequest="cpu=1", default="cpu=2", max="cpu=3"),
        limit_range("example.com/other", max="cpu=1", default="cpu=1"),
    ]

    # Kubernetes can answer from an old list for 30 seconds when a namespace has no range left.
    path = judge.create(ranges[-1])
    for each in ranges:
        judge.patch(path, spec=each["spec"])
        judge.probe(*PODS, claim())


def several_ranges(judge: Judge) -> None:
    """Kubernetes applies ranges in a random order, so no two have a default for the same resource."""
    judge.compares_annotation = False
    for each in (
        limit_range("Pod", max="cpu=3 memory=2Gi"),
        limit_range("Container", default="cpu=1"),
        limit_range("Container", max="memory=1Gi"),
        limit_range("Container", maxLimitRequestRatio="cpu=1500m"),
        quota("limits.cpu=3 memory=2Gi"),
    ):
        judge.create(each)
        judge.probe(*PODS)
    for _ in range(3):
        judge.attempt(pod())


def ranges_and_resizes(judge: Judge) -> None:
    path = judge.create(pod("| cpu=1", "sidecar:| cpu=1"))
    too_large = judge.create(pod("| cpu=9"))
    judge.create(limit_range("Container", min="cpu=500m", max="cpu=3"))
    judge.create(limit_range("Pod", max="cpu=4"))
    for wanted in ("| cpu=4", "cpu=100m", "| cpu=3"):
        judge.patch(f"{path}/resize", spec=containers(wanted))
        judge.patch(f"{path}/resize", spec=containers("", f"sidecar:{wanted}"))

    judge.patch(too_large, metadata={"labels": {"a": "b"}})
    judge.patch(f"{too_large}/resize", spec=containers("cpu=8 | cpu=8"))
    judge.create(limit_range("Container", max="memory=1Gi"))
    judge.intended((200, 403), {"spec": containers("cpu=1 | cpu=2")}, f"{too_large}/resize")


def ranges_of_claims(judge: Judge) -> None:
    too_large = judge.create(claim("9Gi"))
    for bounds in ({"min": "storage=1Gi"}, {"max": "storage=3Gi", "defaultRequest": "storage=2Gi"}):
        judge.create(limit_range("PersistentVolumeClaim", **bounds))
        judge.probe(*map(claim, ("0", "1G", "1Gi", "3Gi", "3073Mi")), claim(resources={}), pod())

    growing = bound(judge, claim(of="fast"))
    for size in ("4Gi", "3Gi"):
        judge.patch(growing, spec=storage(size))
    judge.intended((403, 200), {"metadata": {"labels": {"a": "b"}}}, too_large)
    judge.delete(too_large)


SEQUENCES = [ranges_of_pods_and_containers, several_ranges, ranges_and_resizes, ranges_of_claims]
