"""Compares the objects that the two servers return for an accepted request."""

import json
import re
from collections.abc import Iterator
from typing import Any

from .values import FieldPath, Object, dotted

ABSENT = "(absent)"
EMPTY: tuple[Any, ...] = (None, "", [])
"""What Go writes for many absent fields."""
CONTROLLER_ANNOTATIONS = [
    "autoscaling.alpha.kubernetes.io/conditions",
    "autoscaling.alpha.kubernetes.io/current-metrics",
    "deployment.kubernetes.io/revision",
]


def comparable(returned: Object, sent: Object, verb: str) -> Object:
    """Returns the object without what each server chooses for itself, and without what only controllers write."""
    text = json.dumps(returned)
    sent_metadata = sent.get("metadata") or {}
    if verb == "create" and not sent_metadata.get("name") and (name := returned["metadata"].get("name")):
        text = text.replace(name, "NAME")
    if uid := returned["metadata"].get("uid"):
        text = text.replace(uid, "UID")
    text = re.sub(r"kube-api-access-\w{5}", "kube-api-access", text)
    text = re.sub(r"X509SHA256=\w+", "CERTIFICATE", text)
    text = re.sub(r'"(lastTransitionTime|lastUpdateTime|lastPhaseTransitionTime|timeAdded)": "[^"]+"', r'"\1": "TIME"', text)
    value: Object = json.loads(text)
    if verb == "status":
        return {"status": value.get("status")}

    metadata = value["metadata"]
    for key in ("uid", "resourceVersion", "creationTimestamp", "managedFields"):
        metadata.pop(key, None)
    if verb == "update":
        metadata["generation"] = metadata.get("generation", 0) - sent_metadata.get("generation", 0)
        _remove_controller_output(value)
    if value.get("kind") == "Service":
        _mask_allocations(value.get("spec") or {})
    return value


def differences(reference: Any, phalanx: Any, path: FieldPath = ()) -> Iterator[tuple[str, Any, Any]]:
    """Yields each field that differs, with both values."""
    if isinstance(reference, dict) and isinstance(phalanx, dict):
        for key in sorted(reference.keys() | phalanx.keys()):
            if reference.get(key) not in EMPTY or phalanx.get(key) not in EMPTY:
                yield from differences(reference.get(key, ABSENT), phalanx.get(key, ABSENT), (*path, key))
    elif isinstance(reference, list) and isinstance(phalanx, list) and len(reference) == len(phalanx):
        for index, (left, right) in enumerate(zip(reference, phalanx)):
            yield from differences(left, right, (*path, index))
    elif reference != phalanx:
        yield dotted(path), reference, phalanx


def _remove_controller_output(value: Object) -> None:
    """Phalanx always runs its controllers, and the reference runs none."""
    value.pop("status", None)
    metadata = value["metadata"]
    if value.get("kind") in ("Deployment", "HorizontalPodAutoscaler"):
        for key in CONTROLLER_ANNOTATIONS:
            metadata.setdefault("annotations", {}).pop(key, None)
    if value.get("kind") == "ServiceCIDR":
        metadata["finalizers"] = [each for each in metadata.get("finalizers", []) if "service-cidr" not in each]
    if value.get("aggregationRule"):
        value.pop("rules", None)


def _mask_allocations(spec: Object) -> None:
    if spec.get("clusterIP", "None") != "None":
        spec["clusterIP"], spec["clusterIPs"] = "IP", len(spec.get("clusterIPs", []))
    spec["healthCheckNodePort"] = bool(spec.get("healthCheckNodePort"))
    for port in spec.get("ports", []):
        port["nodePort"] = bool(port.get("nodePort"))
