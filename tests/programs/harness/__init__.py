"""What the checks share: packages, images, an isolated machine with a cluster, and waiting."""

from .commands import Skip, http, run, wait
from .machine import ADDRESS, BASE, ISOLATED, Cluster, Machine
from .packages import CONTAINERD, Conda, Debian, Package

__all__ = [
    "ADDRESS",
    "BASE",
    "CONTAINERD",
    "ISOLATED",
    "Cluster",
    "Conda",
    "Debian",
    "Machine",
    "Package",
    "Skip",
    "http",
    "run",
    "wait",
]
