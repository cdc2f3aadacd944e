"""The images of the projects, as archives that both sides can load."""

import json
import tarfile
import tempfile
from pathlib import Path

from harness.images import assemble

from .plan import Image, Place

PROGRAM = Path(__file__).with_name("files") / "program"
FORWARD = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
timeout 3 wget -qO- "http://$(cat /upstream):8000/" || echo bad gateway
"""


def save(image: Image, build: int, target: Path) -> None:
    """Writes the format of `docker save`, because Debian's engine reads no OCI layout."""
    files = {"/bin/program": PROGRAM.read_text(), "/site/cgi-bin/forward": FORWARD, "/build": str(build)}
    # A volume gets the files of the build that first mounts it.
    files |= {f"{place}/build-{build}": "" for place in Place}

    with tempfile.TemporaryDirectory(dir=target.parent) as directory, tarfile.open(target, "w") as archive:
        layout = Path(directory)
        assemble(layout, [], files)

        def blob(descriptor: dict[str, str]) -> Path:
            return layout / "blobs" / descriptor["digest"].replace(":", "/")

        index = json.loads((layout / "index.json").read_text())
        manifest = json.loads(blob(index["manifests"][0]).read_text())
        config = json.loads(blob(manifest["config"]).read_text())
        if image is Image.WITH_VOLUME:
            config["config"]["Volumes"] = {Place.IMAGE: {}}

        contents = [{"Config": "config.json", "RepoTags": [image], "Layers": ["layer.tar"]}]
        archive.add(blob(manifest["layers"][0]), "layer.tar")
        for name, value in {"config.json": config, "manifest.json": contents}.items():
            (layout / name).write_text(json.dumps(value))
            archive.add(layout / name, name)
