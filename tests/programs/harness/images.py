"""Assembles OCI images from packages and this machine's C library."""

import hashlib
import io
import json
import os
import platform
import re
import tarfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from .commands import run
from .packages import Conda, Debian, Package

BUSYBOX = Debian("busybox-static")
UNUSED = re.compile(r"(archives|conda-meta|include|(usr/)?share/(doc|man|locale|terminfo))(/|$)|.*\.a$")
USERS = "root:x:0:0::/root:/bin/sh\nuser:x:1000:1000::/tmp:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
GROUPS = "root:x:0:\nuser:x:1000:\nnogroup:x:65534:\n"
LIBC = ["dl", "m", "pthread", "resolv", "rt", "util"]
OCI = "application/vnd.oci.image"


def assemble(
    layout: Path, packages: Sequence[Package], files: dict[str, str], command: str = "sh", **settings: str
) -> None:
    """Writes an OCI layout with `settings` in its config.

    Conda environments are not relocatable, so they keep their paths.
    """
    blobs = layout / "blobs/sha256"
    blobs.mkdir(parents=True)
    draft = layout / "draft"

    def blob(media_type: str, content: object = None) -> dict[str, object]:
        if content:
            draft.write_text(json.dumps(content))
        with draft.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        size = draft.rename(blobs / digest).stat().st_size
        return {"mediaType": f"{OCI}.{media_type}", "digest": f"sha256:{digest}", "size": size}

    with tarfile.open(draft, "w") as archive:
        fill(archive, packages, {"/etc/passwd": USERS, "/etc/group": GROUPS} | files)
    layer = blob("layer.v1.tar")
    path = [f"{package.path}/bin" for package in packages if isinstance(package, Conda)]
    config = {
        "os": "linux",
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "config": {"Env": ["PATH=" + ":".join([*path, "/usr/sbin:/usr/bin:/sbin:/bin"])], "Cmd": [command]} | settings,
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    manifest = {"schemaVersion": 2, "config": blob("config.v1+json", config), "layers": [layer]}
    index = {"schemaVersion": 2, "manifests": [blob("manifest.v1+json", manifest)]}
    (layout / "index.json").write_text(json.dumps(index))
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')


def extend(layout: Path, files: dict[str, str]) -> None:
    """Adds a layer to the image of a layout, as a rebuild after a change of its source does."""
    blobs = layout / "blobs/sha256"

    def read(descriptor: dict[str, str]) -> Any:
        return json.loads((blobs / descriptor["digest"].removeprefix("sha256:")).read_text())

    def store(content: bytes) -> dict[str, object]:
        digest = hashlib.sha256(content).hexdigest()
        (blobs / digest).write_bytes(content)
        return {"digest": f"sha256:{digest}", "size": len(content)}

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.size = len(text.encode())
            archive.addfile(entry, io.BytesIO(text.encode()))
    layer = store(buffer.getvalue())

    index = json.loads((layout / "index.json").read_text())
    manifest = read(index["manifests"][0])
    config = read(manifest["config"])

    config["rootfs"]["diff_ids"].append(layer["digest"])
    manifest["layers"].append(manifest["layers"][0] | layer)
    manifest["config"] |= store(json.dumps(config).encode())
    index["manifests"][0] |= store(json.dumps(manifest).encode())
    (layout / "index.json").write_text(json.dumps(index))


def fill(archive: tarfile.TarFile, packages: Sequence[Package], files: dict[str, str]) -> None:
    def entry(name: str, content: bytes = b"", **fields: object) -> None:
        info = tarfile.TarInfo(name.lstrip("/"))
        for field, value in {"size": len(content), "mode": 0o755, **fields}.items():
            setattr(info, field, value)
        archive.addfile(info, io.BytesIO(content))

    entry("/tmp", type=tarfile.DIRTYPE, mode=0o1777)
    # Programs load these at run time, so ldd does not list them.
    libc = [path for name in LIBC for path in Path("/lib").glob(f"*-linux-gnu/lib{name}.so.[0-9]")]
    contents = {str(path): path.resolve() for path in libc}
    for package in packages:
        root = package.path if isinstance(package, Conda) else Path("/")
        paths = [path for path in package.path.rglob("*") if not UNUSED.match(str(path.relative_to(package.path)))]
        paths = [path for path in paths if path.is_symlink() or path.is_file()]
        contents |= {name: Path(name).resolve() for name in libraries(package, paths)}
        contents |= {str(root / path.relative_to(package.path)): path for path in paths}
    busybox = BUSYBOX.bin("busybox")
    contents["/bin/busybox"] = busybox
    for name, path in contents.items():
        archive.add(path, name)
    for applet in run(busybox, "--list").split():
        if f"/bin/{applet}" not in contents:
            entry(f"/bin/{applet}", type=tarfile.SYMTYPE, linkname="busybox")
    for name, text in files.items():
        entry(name, text.encode())


def libraries(package: Package, paths: list[Path]) -> Iterator[str]:
    """Yields the shared libraries that a package takes from this machine."""
    programs = [path for path in paths if not path.is_symlink() and (os.access(path, os.X_OK) or ".so" in path.name)]
    if isinstance(package, Conda):
        programs = [path for path in programs if path.parent.name == "bin"]
    own = ":".join(map(str, package.path.glob("**/lib/*-linux-gnu"))) if isinstance(package, Debian) else ""
    listed = run("ldd", *programs, env={"LD_LIBRARY_PATH": own}, check=False)
    yield from (name for name in set(re.findall(r"(/\S+) \(0x", listed)) if not name.startswith(str(package.path)))
