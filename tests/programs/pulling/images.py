"""Small images in the shapes that registries hold. Each part has a name that is the same on every machine."""

import gzip
import hashlib
import io
import json
import platform
import subprocess
import tarfile
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Any

from harness import Debian

ZSTD = Debian("zstd")
OCI = "application/vnd.oci.image"
DOCKER = "application/vnd.docker"
# This machine's architecture, its baseline variant, a variant that needs more, and another architecture.
OWN, BASELINE, NEWER, OTHER = {
    "x86_64": ("amd64", "v1", "v3", "arm64"),
    "aarch64": ("arm64", "v8", "v9", "amd64"),
}[platform.machine()]
# The one layer that has trouble, because a client may never start the later ones.
FIRST_LAYER = "layer1"

Descriptor = dict[str, Any]


class Shape(StrEnum):
    SINGLE = "single"
    BARE = "single without mediaType"
    INDEX = "index"
    ATTESTED = "index with attestations"
    VARIANTS = "index with variants"
    NESTED = "nested index"
    UNLABELED = "index without platforms"
    FOREIGN_INDEX = "index for other platforms"
    FOREIGN = "single for another platform"


class Layers(StrEnum):
    GZIP = "gzip"
    ZSTD = "zstd"
    PLAIN = "uncompressed"
    EMPTY = "an empty layer"
    REPEATED = "a repeated layer"
    MANY = "five layers"


@dataclass(frozen=True)
class Part:
    name: str
    media_type: str
    content: bytes

    @property
    def digest(self) -> str:
        return digest_of(self.content)

    @property
    def is_manifest(self) -> bool:
        return "manifest" in self.media_type or "index" in self.media_type


class Image:
    """`parts` has each part after those that it refers to. Images with different seeds share no part."""

    def __init__(self, seed: int, shape: Shape, layers: Layers, is_docker: bool) -> None:
        self.seed = seed
        self.layers = layers
        self.is_docker = is_docker
        self.parts: dict[str, Part] = {}
        self.top = self.parts[self.build(shape)["digest"]]

    def build(self, shape: Shape) -> Descriptor:
        match shape:
            case Shape.SINGLE:
                return self.manifest()
            case Shape.BARE:
                return self.manifest(has_media_type=False)
            case Shape.FOREIGN:
                return self.manifest("other-", OTHER)
            case Shape.INDEX:
                return self.index([*self.foreign_entries(), self.entry()])
            case Shape.ATTESTED:
                own = self.entry()
                return self.index([self.attestation(own), *self.foreign_entries(), own])
            case Shape.VARIANTS:
                return self.index([self.entry("newer-", variant=NEWER), self.entry(variant=BASELINE)])
            case Shape.NESTED:
                return self.index([self.index([*self.foreign_entries(), self.entry()], "inner-index")])
            case Shape.UNLABELED:
                return self.index([self.manifest()])
            case Shape.FOREIGN_INDEX:
                return self.index(self.foreign_entries())

    def index(self, entries: list[Descriptor], name: str = "index") -> Descriptor:
        media_type = f"{DOCKER}.distribution.manifest.list.v2+json" if self.is_docker else f"{OCI}.index.v1+json"
        return self.document(name, media_type, {"schemaVersion": 2, "mediaType": media_type, "manifests": entries})

    def foreign_entries(self) -> list[Descriptor]:
        return [self.entry("other-", OTHER), self.entry("windows-", os="windows")]

    def entry(self, prefix: str = "", architecture: str = OWN, os: str = "linux", **more: str) -> Descriptor:
        return self.manifest(prefix, architecture, os) | {"platform": {"architecture": architecture, "os": os, **more}}

    def attestation(self, subject: Descriptor) -> Descriptor:
        unknown = {"architecture": "unknown", "os": "unknown"}
        statement = self.document("statement", "application/vnd.in-toto+json", {"subject": [subject]})
        rootfs = {"type": "layers", "diff_ids": [statement["digest"]]}
        config = self.document("attestation-config", f"{OCI}.config.v1+json", unknown | {"rootfs": rootfs})

        media_type = f"{OCI}.manifest.v1+json"
        manifest = {"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": [statement]}
        notes = {"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": subject["digest"]}
        return self.document("attestation", media_type, manifest) | {"platform": unknown, "annotations": notes}

    def manifest(
        self, prefix: str = "", architecture: str = OWN, os: str = "linux", has_media_type: bool = True
    ) -> Descriptor:
        numbers = {Layers.REPEATED: [1, 2, 1], Layers.MANY: [1, 2, 3, 4, 5]}.get(self.layers, [1, 2])
        archives = [(f"{prefix}layer{number}", archive(f"{self.seed}-{prefix}{number}")) for number in numbers]
        if self.layers == Layers.EMPTY:
            archives.insert(1, (f"{prefix}layer-empty", bytes(1024)))
        layers = [self.layer(name, content) for name, content in archives]

        rootfs = {"type": "layers", "diff_ids": [digest_of(content) for _, content in archives]}
        settings = {"architecture": architecture, "os": os, "config": {"Cmd": ["/app"]}, "rootfs": rootfs}
        config_type = f"{DOCKER}.container.image.v1+json" if self.is_docker else f"{OCI}.config.v1+json"
        config = self.document(f"{prefix}config", config_type, settings)

        media_type = f"{DOCKER}.distribution.manifest.v2+json" if self.is_docker else f"{OCI}.manifest.v1+json"
        header = {"schemaVersion": 2} | ({"mediaType": media_type} if has_media_type else {})
        return self.document(f"{prefix}manifest", media_type, header | {"config": config, "layers": layers})

    def layer(self, name: str, content: bytes) -> Descriptor:
        plain = f"{DOCKER}.image.rootfs.diff.tar" if self.is_docker else f"{OCI}.layer.v1.tar"
        if self.layers == Layers.PLAIN:
            return self.add(name, plain, content)
        if self.layers == Layers.ZSTD:
            packed = subprocess.run([ZSTD.bin("zstd")], input=content, capture_output=True, check=True).stdout
            return self.add(name, f"{OCI}.layer.v1.tar+zstd", packed)

        # The name in the header keeps even an empty layer from being shared.
        buffer = io.BytesIO()
        with gzip.GzipFile(f"{self.seed}-{name}", "wb", fileobj=buffer, mtime=0) as file:
            file.write(content)
        return self.add(name, plain + (".gzip" if self.is_docker else "+gzip"), buffer.getvalue())

    def document(self, name: str, media_type: str, content: object) -> Descriptor:
        return self.add(name, media_type, json.dumps(content, indent=3).encode())

    def add(self, name: str, media_type: str, content: bytes) -> Descriptor:
        part = Part(name, media_type, content)
        self.parts[part.digest] = part
        return {"mediaType": media_type, "digest": part.digest, "size": len(content)}


def archive(name: str) -> bytes:
    content = Random(name).randbytes(2_000)
    entry = tarfile.TarInfo(name)
    entry.size = len(content)

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def role_of(name: str) -> str:
    """Returns a part's name without its platform."""
    return name.rpartition("-")[2]


def digest_of(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"
