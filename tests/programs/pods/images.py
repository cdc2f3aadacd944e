"""Small images that share one layer with busybox, in the format of `docker save`."""

import hashlib
import io
import json
import platform
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from comparison.values import Object
from harness.images import BUSYBOX

PAUSE = "images.example/pause:1"
PASSWD = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
GROUP = "root:x:0:\nwheel:x:10:root\nstaff:x:50:app\napp:x:1000:\nnogroup:x:65534:\n"
APPLETS = """
    cat chmod cp cut df echo env find grep head hostname httpd id ln ls mkdir mknod mount mv nc printf pwd readlink rm
    sed seq sh sleep sort stat stty tail test touch tr true tty unshare wc xargs
""".split()


@dataclass(frozen=True)
class Entry:
    """A member of a layer."""

    text: str = ""
    mode: int = 0o644
    uid: int = 0
    gid: int = 0
    kind: bytes = tarfile.REGTYPE
    target: str = ""
    is_busybox: bool = False
    xattrs: Mapping[str, str] = field(default_factory=dict)


Layer = dict[str, Entry | str]


@dataclass
class Image:
    config: Object = field(default_factory=dict)
    layers: list[Layer] = field(default_factory=list)
    """The layers above `BASE`."""


def program(text: str) -> Entry:
    return Entry(f"#!/bin/sh\n{text}\n", 0o755)


def directory(mode: int = 0o755, uid: int = 0, gid: int = 0) -> Entry:
    return Entry(mode=mode, uid=uid, gid=gid, kind=tarfile.DIRTYPE)


def link(target: str) -> Entry:
    return Entry(mode=0o777, kind=tarfile.SYMTYPE, target=target)


def hard_link(target: str, original: Entry) -> Entry:
    return replace(original, text="", kind=tarfile.LNKTYPE, target=target)


BASE: Layer = {
    **{name: directory() for name in ("bin", "etc", "home", "run", "var")},
    "bin/busybox": Entry(mode=0o755, is_busybox=True),
    **{f"bin/{applet}": link("busybox") for applet in APPLETS},
    "etc/passwd": PASSWD,
    "etc/group": GROUP,
    "home/app": directory(uid=1000, gid=1000),
    "root": directory(0o700),
    "tmp": directory(0o1777),
    "var/run": link("/run"),
}


def save(path: Path, images: Mapping[str, Image]) -> None:
    """Writes an archive with these images, and one for the sandboxes of containerd."""
    files: dict[str, bytes] = {}

    def store(content: bytes) -> str:
        digest = hashlib.sha256(content).hexdigest()
        files[digest] = content
        return digest

    base = store(pack(BASE))
    manifest = []
    for name, image in {PAUSE: Image({"Cmd": ["sleep", "1000000"]}), **images}.items():
        layers = [base, *(store(pack(layer)) for layer in image.layers)]
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "config": {"Env": ["PATH=/bin"]} | image.config,
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in layers]},
        }
        manifest.append({"Config": store(json.dumps(config).encode()), "RepoTags": [name], "Layers": layers})
    files["manifest.json"] = json.dumps(manifest).encode()

    with tarfile.open(path, "w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))


def pack(layer: Layer) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, value in layer.items():
            entry = Entry(value) if isinstance(value, str) else value
            content = BUSYBOX.bin("busybox").read_bytes() if entry.is_busybox else entry.text.encode()

            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = entry.mode
            member.uid = entry.uid
            member.gid = entry.gid
            member.type = entry.kind
            member.linkname = entry.target
            member.pax_headers = {f"SCHILY.xattr.{key}": text for key, text in entry.xattrs.items()}
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()
