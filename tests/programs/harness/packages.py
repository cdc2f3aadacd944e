"""Packages, each installed once into its own directory of the cache."""

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from .commands import Skip, run

INSTALL_SECONDS_MAX = 1200
DEBIAN_MIRROR = "http://deb.debian.org/debian"
DEBIAN_KEYS = "/usr/share/keyrings/debian-archive-keyring.gpg"


class Package:
    cache: Path

    def __init__(self, *names: str) -> None:
        self.names = names

    @property
    def path(self) -> Path:
        digest = hashlib.sha256(repr((type(self).__name__, vars(self))).encode()).hexdigest()[:8]
        return self.cache / f"{re.split('[=<>]', self.names[0])[0]}-{digest}"

    def install(self) -> None:
        self.cache.mkdir(parents=True, exist_ok=True)
        with open(f"{self.path}.lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if (self.path / ".installed").exists():
                return
            shutil.rmtree(self.path, ignore_errors=True)
            try:
                self.download()
            except (OSError, AssertionError, subprocess.TimeoutExpired) as error:
                raise Skip(f"cannot install {', '.join(self.names)}: {error}") from error
            (self.path / ".installed").touch()

    def download(self) -> None:
        raise NotImplementedError

    def bin(self, name: str) -> Path:
        """Returns the path of a program."""
        for directory in ("bin", "sbin", "usr/bin", "usr/sbin"):
            if (path := self.path / directory / name).exists():
                return path
        raise FileNotFoundError(f"{self.path} has no program {name}")


class Conda(Package):
    """An environment from conda-forge. With packages from PyPI, it also has Python."""

    def __init__(self, *names: str, pip: Sequence[str] = ()) -> None:
        super().__init__(*names, *(["python=3.11", "pip"] if pip else []))
        self.pip = list(pip)

    def download(self) -> None:
        create = ["micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]
        root = {"MAMBA_ROOT_PREFIX": str(self.cache / "mamba")}
        run(*create, "--prefix", self.path, *self.names, env=root, timeout=INSTALL_SECONDS_MAX)
        if self.pip:
            run(self.bin("python"), "-m", "pip", "install", "--no-cache-dir", *self.pip, timeout=INSTALL_SECONDS_MAX)

    def version(self, name: str) -> str:
        if records := list(self.path.glob(f"conda-meta/{name}-[0-9]*.json")):
            return str(json.loads(records[0].read_text())["version"])
        return run(self.bin("python"), "-c", f"import importlib.metadata as m; print(m.version({name!r}))").strip()


class Debian(Package):
    """Debian packages and the dependencies that this machine lacks, unpacked without running their scripts."""

    def download(self) -> None:
        plan = run("apt-get", "install", "--simulate", "--no-install-recommends", *self.names)
        archives = self.path / "archives"
        archives.mkdir(parents=True)
        names = {*self.names, *re.findall(r"^Inst (\S+)", plan, re.MULTILINE)}
        run("apt-get", "download", *names, cwd=archives, timeout=INSTALL_SECONDS_MAX)
        for archive in archives.iterdir():
            run("dpkg-deb", "--extract", archive, self.path)

    def version(self, name: str) -> str:
        return run("dpkg-deb", "--field", next(self.path.glob(f"archives/{name}_*.deb")), "Version").strip()


class DebianSuite(Debian):
    """Packages of one release of Debian, without dependencies: they must run with this machine's libraries."""

    def __init__(self, suite: str, *names: str) -> None:
        super().__init__(*names)
        self.suite = suite

    def download(self) -> None:
        archives = self.path / "archives"
        archives.mkdir(parents=True)

        with tempfile.TemporaryDirectory() as state:
            sources = Path(state, "sources")
            sources.mkdir()
            (sources / "suite.list").write_text(f"deb [signed-by={DEBIAN_KEYS}] {DEBIAN_MIRROR} {self.suite} main\n")
            places = {"Etc::SourceList": os.devnull, "Etc::SourceParts": sources, "State::Lists": state, "Cache": state}
            apt = ["apt-get", *(f"--option=Dir::{name}={place}" for name, place in places.items())]
            run(*apt, "update", "--error-on=any", timeout=INSTALL_SECONDS_MAX)
            run(*apt, "download", *(f"{name}/{self.suite}" for name in self.names), cwd=archives)

        for archive in archives.iterdir():
            run("dpkg-deb", "--extract", archive, self.path)


# Debian 13 has containerd 1.7, and Debian 12 only 1.6.
CONTAINERD = DebianSuite("trixie", "containerd", "containernetworking-plugins")
