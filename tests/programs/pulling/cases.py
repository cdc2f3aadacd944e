"""Generates a pull from a seed: a registry, an image, a login and some trouble."""

from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from random import Random

from . import registries
from .images import Image, Layers, Shape
from .registries import Access, Registry

TAG = "latest"


class Login(StrEnum):
    NONE = "no login"
    RIGHT = "right login"
    WRONG = "wrong login"


class Reference(StrEnum):
    IMPLIED = "without a tag"
    TAG = "by tag"
    DIGEST = "by digest"
    BOTH = "by tag and digest"
    UNKNOWN_TAG = "by an unknown tag"
    UNKNOWN_DIGEST = "by an unknown digest"


class Trouble(StrEnum):
    NONE = "no trouble"
    RATE_LIMIT = "429 for each GET of a manifest"
    THROTTLED = "429 once"
    OUTAGE = "503 always"
    HICCUP = "503 once"
    NO_HEAD = "405 for HEAD"
    NO_DIGEST = "no Docker-Content-Digest"
    NO_LENGTH = "no Content-Length"
    CHARSET = "Content-Type with a charset"
    GENERIC_TYPE = "Content-Type application/json"
    CUT = "a cut layer"
    CUT_WITHOUT_RANGES = "a cut layer without ranges"
    CORRUPT = "a corrupt layer"
    TOKEN_OUTAGE = "503 for tokens"
    LOOSE_CHALLENGE = "an untidy challenge"
    TWO_CHALLENGES = "a challenge of an unknown scheme first"
    LOOSE_TOKEN = "an untidy token response"
    EARLY_EXPIRY = "tokens expire at the config"
    LATE_EXPIRY = "tokens expire at the layers"
    UNREACHABLE_STORAGE = "unreachable storage"
    REFUSING_STORAGE = "403 from storage"


OF_TOKENS = {Trouble.TOKEN_OUTAGE, Trouble.EARLY_EXPIRY, Trouble.LATE_EXPIRY}
OF_TOKENS |= {Trouble.LOOSE_CHALLENGE, Trouble.TWO_CHALLENGES, Trouble.LOOSE_TOKEN}
OF_STORAGE = {Trouble.UNREACHABLE_STORAGE, Trouble.REFUSING_STORAGE}


@dataclass(frozen=True)
class Case:
    seed: int
    registry: Registry
    prefix: str
    shape: Shape
    layers: Layers
    is_docker: bool
    reference: Reference
    is_private: bool
    login: Login
    trouble: Trouble
    # Whether the client has pulled the image before, with the right login and without trouble.
    is_cached: bool

    def __str__(self) -> str:
        image = [f"{'Docker' if self.is_docker else 'OCI'} {self.shape}", self.layers, self.reference]
        access = ["private" if self.is_private else "public", self.login]
        return ", ".join([self.registry.name, *image, *access, self.trouble, *["cached"] * self.is_cached])

    @cached_property
    def image(self) -> Image:
        return Image(self.seed, self.shape, self.layers, self.is_docker)

    @property
    def repository(self) -> str:
        return f"{self.registry.prefixes[self.prefix]}case-{self.seed}"

    @property
    def name(self) -> str:
        """The image as a pod names it."""
        suffixes = {
            Reference.IMPLIED: "",
            Reference.TAG: f":{TAG}",
            Reference.DIGEST: f"@{self.image.top.digest}",
            Reference.BOTH: f":outdated@{self.image.top.digest}",
            Reference.UNKNOWN_TAG: ":unknown",
            Reference.UNKNOWN_DIGEST: f"@sha256:{'0' * 64}",
        }
        return f"{self.prefix}case-{self.seed}{suffixes[self.reference]}"


def generate(seed: int) -> Case:
    """Consecutive seeds take the registries in turn, and each registry takes its troubles in turn."""
    random = Random(seed)
    turn, position = divmod(seed, len(registries.ALL))
    registry = registries.ALL[position]
    troubles = troubles_of(registry)
    trouble = troubles[turn % len(troubles)]

    # Most pulls with trouble should get far enough to meet it.
    is_careful = trouble != Trouble.NONE and random.random() < 0.85
    shape = random.choice([shape for shape in Shape if not (is_careful and shape == Shape.FOREIGN_INDEX)])
    layers = random.choice(list(Layers))
    needs_oci = shape in (Shape.BARE, Shape.ATTESTED) or layers == Layers.ZSTD
    is_docker = random.random() < 0.6 and not needs_oci

    known = [Reference.IMPLIED, Reference.TAG, Reference.TAG, Reference.TAG, Reference.DIGEST, Reference.BOTH]
    reference = random.choice(known if is_careful else [*known, *Reference])
    prefix = random.choice(list(registry.prefixes))

    # The public images of some registries need no token.
    must_be_private = trouble in OF_TOKENS and (registry.access != Access.TOKEN or bool(registry.mirror))
    is_private = {Access.OPEN: False, Access.PASSWORD: True}.get(registry.access, random.random() < 0.5)
    is_private |= must_be_private
    sufficient = [Login.RIGHT] if is_private else [Login.NONE, Login.NONE, Login.RIGHT]
    login = random.choice(sufficient if is_careful else list(Login))

    # After a failed pull, containerd keeps the parts until its garbage collector happens to run.
    is_cached = reference in known and shape != Shape.FOREIGN_INDEX and random.random() < (0.1 if is_careful else 0.3)
    return Case(seed, registry, prefix, shape, layers, is_docker, reference, is_private, login, trouble, is_cached)


def troubles_of(registry: Registry) -> list[Trouble]:
    if registry.real_port:
        return [Trouble.NONE]

    impossible = (set() if registry.realm else OF_TOKENS) | (set() if registry.storage else OF_STORAGE)
    return [trouble for trouble in Trouble if trouble not in impossible] + [Trouble.NONE] * 6
