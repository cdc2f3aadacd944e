"""Faults that STORM_PLANT plants in Phalanx's configuration. The check must fail with each."""

import os

from application.manifests import SINGLETONS
from comparison.values import Object

from .cluster import name

PLANTS = ["no-suspicion", "no-resets", "extra-singletons", "early-eviction", "no-volume"]


def selected() -> str:
    plant = os.environ.get("STORM_PLANT", "")
    assert plant in ["", *PLANTS], f"STORM_PLANT must be one of {', '.join(PLANTS)}"
    return plant


def settings() -> dict[str, str]:
    return {"suspectAfter": "50s", "suspectAfterMax": "50s"} if selected() == "no-suspicion" else {}


def flags() -> str:
    return "--eviction-hard 'nodefs.available<15%'" if selected() == "early-eviction" else ""


def replace_claims(item: Object) -> None:
    if selected() == "no-volume" and item["kind"] == "StatefulSet":
        claims = item["spec"].pop("volumeClaimTemplates")
        volumes = [{"name": name(claim), "emptyDir": {"medium": "Memory"}} for claim in claims]
        item["spec"]["template"]["spec"]["volumes"] = volumes


def annotations(item: Object) -> dict[str, str]:
    match selected(), item["kind"]:
        case "no-resets", "Service":
            return {"phalanx.dev/reset-connections-after": "never"}
        case "extra-singletons", "Deployment" if name(item) in SINGLETONS:
            return {"phalanx.dev/extra-replica": "true"}
    return {}
