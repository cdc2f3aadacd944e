"""Running commands and waiting for results."""

import os
import subprocess
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
Word = str | Path


class Skip(Exception):
    """This machine cannot run the check."""


def run(
    *command: Word,
    stdin: str = "",
    env: dict[str, str] | None = None,
    cwd: Path | None = None,
    check: bool = True,
    timeout: float = 300,
) -> str:
    """Returns a command's standard output. `env` is added to the environment."""
    variables = os.environ | (env or {})
    done = subprocess.run(command, input=stdin, env=variables, cwd=cwd, timeout=timeout, capture_output=True, text=True)
    if check and done.returncode:
        words = " ".join(map(str, command))
        raise AssertionError(f"`{words}` exited with {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
    return done.stdout


def wait(what: str, probe: Callable[[], T | None], timeout: float = 120) -> T:
    """Returns the first true result of `probe`. A failed command, request, assertion or lookup is retried."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            if result := probe():
                return result
            last = repr(result)
        except (AssertionError, OSError, LookupError) as error:
            last = f"{type(error).__name__}: {error}"
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}\nlast result: {last}")
        time.sleep(0.5)


def http(url: str, headers: dict[str, str] | None = None) -> str:
    """Returns the body of a successful GET request."""
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=10) as response:
        return str(response.read().decode())
