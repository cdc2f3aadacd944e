"""Loads the objects from which cases are derived: `seeds.yaml`, and any further directories of manifests."""

import json
from collections import defaultdict
from pathlib import Path

import yaml

from .values import REMOVE, Object, edited, objects_in

SERVER_FIELDS = {
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "generation",
    "managedFields",
    "namespace",
    "resourceVersion",
    "selfLink",
    "uid",
}
KINDS_WITH_MEANINGFUL_NAMES = {"APIService", "CustomResourceDefinition", "IPAddress"}

ByKind = dict[tuple[str, str], list[Object]]
"""Manifests by API version and kind."""


def seeds() -> list[Object]:
    loaded = yaml.safe_load(Path(__file__).with_name("seeds.yaml").read_text())
    return [{"metadata": {"name": "seed"}, **each} for each in loaded]


def read(directory: Path) -> list[Object]:
    """Returns the manifests below a directory. Skips files that are not plain YAML or JSON, such as templates."""
    assert directory.is_dir(), f"{directory} is not a directory"
    found = []
    for file in sorted(directory.rglob("*")):
        if file.suffix in (".yaml", ".yml", ".json") and file.is_file():
            try:
                documents = yaml.load_all(file.read_text(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))
                found += json.loads(json.dumps(list(documents), default=str))
            except (yaml.YAMLError, TypeError, ValueError):
                continue
    shape = {"apiVersion": str, "kind": str, "metadata": dict}
    objects = [each for each in found if isinstance(each, dict)]
    return [each for each in objects if all(isinstance(each.get(key), wanted) for key, wanted in shape.items())]


def by_kind(manifests: list[Object]) -> ByKind:
    """Groups manifests, without duplicates and without the fields that a server sets."""
    kinds: ByKind = defaultdict(list)
    for manifest in manifests:
        manifest = edited(manifest, [(("status",), REMOVE), *((("metadata", key), REMOVE) for key in SERVER_FIELDS)])
        if manifest not in (group := kinds[manifest["apiVersion"], manifest["kind"]]):
            group.append(manifest)
    return kinds


def inert(manifest: Object, name: str) -> Object:
    """Returns a copy that can be stored without running a pod, calling a webhook or binding a volume."""
    manifest = edited(manifest, [(("metadata", "finalizers"), REMOVE), (("metadata", "ownerReferences"), REMOVE)])
    if manifest["kind"] not in KINDS_WITH_MEANINGFUL_NAMES:
        manifest["metadata"]["name"] = name
    for part in objects_in(manifest):
        if isinstance(part.get("containers"), list) and "." not in manifest["apiVersion"]:
            part.update(schedulerName="nobody", nodeSelector={"matches": "nothing"})
            part.pop("nodeName", None)
        if "clientConfig" in part and "sideEffects" in part:
            part["objectSelector"] = {"matchLabels": {"matches": "nothing"}}
        part.pop("claimRef", None)
    if manifest["kind"] == "PersistentVolumeClaim":
        manifest["spec"]["storageClassName"] = "nobody"
    return manifest
