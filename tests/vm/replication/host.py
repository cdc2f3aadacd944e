"""Commands, waits and output on the machine that runs the lab."""

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

HERE = Path(__file__).resolve().parent
CACHE = HERE.parents[2] / os.environ.get("CARGO_TARGET_DIR", "target") / "vm"
# A tmpfs in the lab's mount namespace, with the disks and the servers' directories.
SCRATCH = Path("/run/lab")
# The bridge's own address. It is never cut off, so that it hears what a partitioned pod acknowledges.
JUDGE = "192.0.2.1"
WAIT_SECONDS_MAX = 240

T = TypeVar("T")
now = time.monotonic


class Failed(Exception):
    """The product broke a promise, or the lab cannot continue."""


def say(text: str) -> None:
    print(f"{time.strftime('%T', time.gmtime())}  {text}", flush=True)


def require(condition: object, complaint: str) -> None:
    if not condition:
        raise Failed(complaint)


def attempt(command: str, seconds: float = 600, cwd: Path | None = None) -> tuple[int, str]:
    """Returns the exit status, which is 124 after a timeout, and both outputs."""
    done = subprocess.run(
        ["timeout", "--kill-after=5", str(seconds), "sh", "-ec", command],
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    return done.returncode, done.stdout.decode(errors="replace").strip()


def sh(command: str, seconds: float = 600, cwd: Path | None = None) -> str:
    status, output = attempt(command, seconds, cwd)
    require(status == 0, f"`{command}` failed with {status}:\n{output}")
    return output


def until(what: str, test: Callable[[], T | None], seconds: float = WAIT_SECONDS_MAX, pause: float = 0.3) -> T:
    result = within(seconds, test, pause)
    if not result:
        raise Failed(f"waited {seconds:.0f} s in vain for {what}")
    return result


def within(seconds: float, test: Callable[[], T | None], pause: float = 0.3) -> T | None:
    """Waits for something that need not happen."""
    deadline = now() + seconds
    while not (result := test()) and now() < deadline:
        time.sleep(pause)
    return result


def cpu_seconds(process: subprocess.Popen[bytes] | None) -> float:
    if not process or process.poll() is not None:
        return 0
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
