"""A generated pod while its parts are added."""

import random
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import TypeVar

from comparison.values import Object

from .case import manifest
from .images import Layer

T = TypeVar("T")

REPORT = "/opt/app/report"
"""The script that each container runs."""
SYNC = "/sync"
"""A volume in which containers, probes and hooks leave marks for each other."""


class Dice(random.Random):
    def chance(self, probability: float) -> bool:
        return self.random() < probability

    def pick(self, *options: T) -> T:
        return self.choice(options)

    def some(self, options: Sequence[T], most: int) -> list[T]:
        """Returns between one and `most` of the options, in any order."""
        return self.sample(options, self.randint(1, min(most, len(options))))

    def maybe(self, probability: float, **options: Sequence[object]) -> Object:
        """Returns each field with this probability, and with one of its values."""
        return {name: self.choice(values) for name, values in options.items() if self.chance(probability)}


class Role(Enum):
    """Containers report in this order, except that `BESIDE` runs at the same time as `MAIN`."""

    INIT = "init"
    SIDECAR = "sidecar"
    BESIDE = "beside"
    MAIN = "main"


@dataclass
class Pod:
    name: str
    metadata: Object = field(default_factory=dict)
    spec: Object = field(default_factory=dict)
    security: Object = field(default_factory=dict)
    volumes: list[Object] = field(default_factory=list)
    objects: list[Object] = field(default_factory=list)
    reusable: list["Volume"] = field(default_factory=list)
    """The volumes of the containers that have already reported."""
    observations: list[str] = field(default_factory=list)
    """Shell commands for the main container."""

    def add_object(self, each: Object) -> str:
        """Gives an object a name of its own, and returns that."""
        name = f"{each['kind'].lower()}-{len(self.objects)}"
        self.objects.append(each | manifest(each["kind"], name))
        return name

    def add_volume(self, source: Object) -> str:
        name = f"volume-{len(self.volumes)}"
        self.volumes.append({"name": name, **source})
        return name


@dataclass
class Volume:
    name: str
    files: list[str]
    directories: list[str]
    """With `files`, the values of `subPath` that work."""
    is_shared: bool = False
    """Whether other pods see it, so that nothing may be written to it."""


@dataclass
class Container:
    role: Role
    may_fail: bool
    """Whether parts may choose what keeps the container from starting."""
    fields: Object = field(default_factory=dict)
    security: Object = field(default_factory=dict)
    env: list[Object] = field(default_factory=list)
    mounts: list[Object] = field(default_factory=list)
    image: Object = field(default_factory=dict)
    files: Layer = field(default_factory=dict)
    observations: list[str] = field(default_factory=list)
    """Shell commands, which may use the functions of `files/observe.sh`."""
    ending: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return self.role.value

    def observe(self, *commands: str) -> None:
        self.observations += [command for command in commands if command not in self.observations]
