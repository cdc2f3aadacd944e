"""Default classes of storage, Ingresses and priority, and what a RuntimeClass adds to a pod."""

import time

from comparison.values import Object

from .judge import Judge
from .objects import (
    LEGACY_CLASS,
    amounts,
    annotated,
    claim,
    manifest,
    pod,
    priority_class,
    quota,
    runtime_class,
    storage_class,
)

STORAGE = "storageclass.kubernetes.io/is-default-class"
STORAGE_BETA = "storageclass.beta.kubernetes.io/is-default-class"
INGRESS = "ingressclass.kubernetes.io/is-default-class"


def default_storage_class(judge: Judge) -> None:
    claims = [claim(), claim(of=""), claim(of="slow"), claim(volumeName="none")]
    claims += [annotated(claim(), LEGACY_CLASS, name) for name in ("slow", "")]
    for key in (STORAGE, STORAGE_BETA):
        _defaults(judge, storage_class(""), key, claims)


def default_ingress_class(judge: Judge) -> None:
    def ingress(**spec: str) -> Object:
        backend = {"service": {"name": "web", "port": {"number": 80}}}
        return manifest("networking.k8s.io/v1", "Ingress", spec={"defaultBackend": backend, **spec})

    ingresses = [ingress(), ingress(ingressClassName="other")]
    ingresses += [annotated(ingress(), "kubernetes.io/ingress.class", name) for name in ("other", "")]
    of = manifest("networking.k8s.io/v1", "IngressClass", spec={"controller": "example.com/none"})
    for key in (INGRESS, "ingressclass.beta.kubernetes.io/is-default-class"):
        _defaults(judge, of, key, ingresses)


def _defaults(judge: Judge, of: Object, key: str, users: list[Object]) -> None:
    """No default, three from the same second, a newer one, and marks that are not `true`."""
    judge.probe(*users)
    tied = _in_a_new_second(judge, of, key, "b", "a", "c")
    judge.probe(*users)
    [newest] = _in_a_new_second(judge, of, key, "d")
    judge.probe(*users)

    for path, value in zip([newest, *sorted(tied)], ("false", "True", "", None), strict=True):
        judge.patch(path, metadata={"annotations": {key: value}})
        judge.probe(users[0])
    judge.delete(newest, *tied)


def _in_a_new_second(judge: Judge, of: Object, key: str, *names: str) -> list[str]:
    """Creates default classes with the same creation timestamp, which has whole seconds."""
    collection = f"/apis/{of['apiVersion']}/{judge.resource(of)['name']}"
    paths = [f"{collection}/{name}" for name in names]
    bodies = [annotated({**of, "metadata": {"name": name}}, key, "true") for name in names]
    for client in judge.both:
        while True:
            time.sleep(1 - time.time() % 1)
            if len({client.require("POST", collection, body)["metadata"]["creationTimestamp"] for body in bodies}) == 1:
                break
            for path in paths:
                client.require("DELETE", path)
    return paths


def late_default_storage_class(judge: Judge) -> None:
    judge.create(quota("late.storageclass.storage.k8s.io/requests.storage=5Gi"))
    chosen = [claim(of=""), claim(volumeName="none"), annotated(claim(), LEGACY_CLASS, "slow")]
    others = [judge.create(each) for each in chosen]

    for key in (STORAGE, STORAGE_BETA):
        waiting = judge.create(claim())
        late = judge.create(annotated(storage_class("late"), key, "true"))
        judge.eventually(waiting, lambda found: found["spec"].get("storageClassName"))
        for path in others:
            judge.eventually(path, lambda found: found["spec"])
        judge.delete(waiting, late)


def default_priority_class(judge: Judge) -> None:
    pods = [pod(priorityClassName=name) for name in ("", "high", "low", "missing", "system-node-critical")]
    pods += [pod(priority=7), pod(priority=100, priorityClassName="high"), pod(priority=7, priorityClassName="high")]
    pods += [pod(preemptionPolicy="Never", priorityClassName=name) for name in ("", "high", "low")]
    earlier = judge.create(pod())
    judge.probe(*pods)
    judge.intended((403, 201), pod(priority=0, priorityClassName="high"))
    judge.intended((403, 201), pod(preemptionPolicy="PreemptLowerPriority", priorityClassName="low"))

    first = judge.create(priority_class("first", 7, globalDefault=True, preemptionPolicy="Never"))
    judge.probe(*pods, priority_class("second", 8, globalDefault=True))
    judge.patch(earlier, metadata={"labels": {"a": "b"}})
    judge.patch(first, description="still the default")

    second = judge.create(priority_class("second", 8))
    for path, is_default in ((second, True), (first, False), (second, True)):
        judge.patch(path, globalDefault=is_default)
        judge.probe(pod())

    judge.create(quota("pods=1", "PriorityClass"))
    judge.create(pod())
    judge.probe(pod())
    judge.delete(first, second)
    judge.probe(pod())


def runtime_classes(judge: Judge) -> None:
    taint = {"key": "vm", "operator": "Equal", "value": "yes", "effect": "NoExecute", "tolerationSeconds": 60}
    judge.create(runtime_class("placed", scheduling={"nodeSelector": {"vm": "yes"}, "tolerations": [taint]}))

    for name in (None, "heavy", "placed", "missing"):
        for overhead in ("", "cpu=0.25 memory=64Mi", "cpu=250m", "cpu=1 memory=64Mi"):
            judge.probe(pod(runtimeClassName=name, overhead=amounts(overhead) or None))
    judge.intended((403, 201), pod(overhead={}))
    for selector in ("vm=yes", "vm=no", "disk=ssd"):
        judge.probe(pod(runtimeClassName="placed", nodeSelector=amounts(selector)))

    changes: list[Object] = [{}, {"value": "no"}, {"operator": None}]
    changes += [{"tolerationSeconds": seconds} for seconds in (None, 30, 90)]
    for own in [{"operator": "Exists"}, {"key": "vm", "operator": "Exists"}, *(taint | each for each in changes)]:
        judge.probe(pod(runtimeClassName="placed", tolerations=[own]))


SEQUENCES = [
    default_storage_class,
    default_ingress_class,
    late_default_storage_class,
    default_priority_class,
    runtime_classes,
]
