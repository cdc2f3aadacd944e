"""The one image of all tiers, with the directory `files` as /app."""

import re
import shutil
import sys
from pathlib import Path

from harness import Debian, run
from harness.images import assemble
from harness.packages import INSTALL_SECONDS_MAX

NAME = "application:1"
FILES = Path(__file__).with_name("files")


class Programs(Debian):
    """The files of Debian's packages that match `keep`, their shared libraries, and pure Python packages from PyPI.

    The complete packages are several times as large, and every node has to load them.
    """

    def __init__(self, *names: str, keep: list[str], pip: list[str]) -> None:
        super().__init__(*names)
        self.keep = keep
        self.pip = pip

    def download(self) -> None:
        unpacked = self.path / "unpacked"
        self.unpack(unpacked)

        kept = [path.relative_to(unpacked) for pattern in self.keep for path in unpacked.glob(pattern)]
        run("cp", "--archive", "--parents", *kept, self.path, cwd=unpacked)

        search = {"LD_LIBRARY_PATH": ":".join(map(str, unpacked.glob("**/lib/*-linux-gnu")))}
        binaries = [*self.path.glob("usr/**/*bin/*"), *self.path.glob("usr/**/*.so")]
        libraries = re.findall(f"=> {re.escape(str(unpacked))}/(\\S+)", run("ldd", *binaries, env=search, check=False))
        run("cp", "--dereference", "--parents", *set(libraries), self.path, cwd=unpacked)

        install = [sys.executable, "-m", "pip", "install", "--no-compile", "--no-cache-dir"]
        run(*install, "--target", self.path / "usr/lib/python3/dist-packages", *self.pip, timeout=INSTALL_SECONDS_MAX)

        # Otherwise every container would compile its imports when it starts.
        options = ["-m", "compileall", "-f", "-q", "-x", "sitecustomize", "--invalidation-mode=unchecked-hash"]
        run(self.bin("python3"), *options, *self.path.glob("usr/lib/python3*"), env=search)
        shutil.rmtree(unpacked)

    def unpack(self, directory: Path) -> None:
        """Includes the dependencies that this machine has, except for the C library, which every image gets."""
        options = ["--simulate", "--no-install-recommends", "--option=Dir::State::status=/dev/null"]
        names = re.findall(r"^Inst (\S+)", run("apt-get", "install", *options, *self.names), re.MULTILINE)
        needed = [name for name in names if not re.match("libc6|libllvm|libz3|locales|(lib)?perl", name)]

        directory.mkdir(parents=True)
        run("apt-get", "download", *needed, cwd=directory, timeout=INSTALL_SECONDS_MAX)
        for archive in list(directory.iterdir()):
            run("dpkg-deb", "--extract", archive, directory)


PROGRAMS = Programs(
    "pgbouncer",
    "nginx",
    "postgresql",
    "python3-psycopg2",
    "redis-server",
    "tini",
    keep=[
        "usr/bin/python3*",
        "usr/bin/redis-check-rdb",  # redis-server links to it.
        "usr/bin/redis-server",
        "usr/bin/tini",
        "usr/lib/postgresql/*/bin/initdb",
        "usr/lib/postgresql/*/bin/postgres",
        "usr/lib/postgresql/*/lib/dict_snowball.so",
        "usr/lib/postgresql/*/lib/plpgsql.so",
        "usr/lib/python3*",
        "usr/sbin/nginx",
        "usr/sbin/pgbouncer",
        "usr/share/postgresql/*/*.*",
        "usr/share/postgresql/*/extension/plpgsql*",
        "usr/share/postgresql/*/timezonesets",
        "usr/share/postgresql/*/tsearch_data",
        "usr/share/zoneinfo/Etc/UTC",
        "usr/share/zoneinfo/UTC",
    ],
    # pip omits async-timeout if its own Python is newer than that of the image.
    pip=["async-timeout==5.0.1", "celery==5.5.3", "gunicorn==23.0.0", "redis==5.2.1"],
)


def write(layout: Path) -> None:
    files = {f"/app/{file.name}": file.read_text() for file in FILES.iterdir() if file.is_file()}
    assemble(layout, [PROGRAMS], files, User="1000:1000", WorkingDir="/app")
