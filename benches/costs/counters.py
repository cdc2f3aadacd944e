"""Counts what one process does during a piece of work."""

import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from harness import run

Counts = dict[str, float]
Command = Sequence[str | Path]

EVENTS = {"raw_syscalls:sys_enter": "System calls", "context-switches": "Thread switches"}
ALLOCATOR = re.compile(r"mi_\w*alloc\w*")


class Kernel:
    """Counts system calls and thread switches, with the process at its normal speed."""

    wrapper: Command = ()

    def __init__(self, work: Path) -> None:
        self.output = work / "perf.csv"
        if not Path("/sys/kernel/tracing/events").exists():
            run("mount", "-t", "tracefs", "tracefs", "/sys/kernel/tracing")

    def count(self, pid: int, command: Command, _name: str) -> Counts:
        # With --pid, perf does not pass on the exit code of its command.
        checked = ["sh", "-c", '"$@" 2>&1 && echo succeeded', "sh", *command]
        text = run("perf", "stat", "-x,", f"--event={','.join(EVENTS)}", f"--pid={pid}", "-o", self.output, *checked)
        assert text.rstrip().endswith("succeeded"), text

        rows = [line.split(",") for line in self.output.read_text().splitlines() if line[:1].isdigit()]
        return {EVENTS[row[2]]: float(row[0]) for row in rows}


class Callgrind:
    """Counts instructions and allocations. Unlike the CPU's counters, this works in every virtual machine."""

    def __init__(self, work: Path, profiles: Path | None) -> None:
        self.work = work
        self.profiles = profiles
        self.pipes = f"--vgdb-prefix={work}/vgdb"
        self.wrapper: Command = [
            *("valgrind", "--tool=callgrind", "--fair-sched=yes", "--compress-strings=no", self.pipes),
            "--instr-atstart=no",
            f"--callgrind-out-file={work}/profile-%p",
        ]

    def count(self, pid: int, command: Command, name: str) -> Counts:
        self.order(pid, "instrumentation on")
        self.order(pid, "zero")
        run(*command)
        self.order(pid, "dump")

        [profile] = self.work.glob(f"profile-{pid}.*")
        counts = totals(profile.read_text(errors="replace"))
        if self.profiles:
            shutil.copy(profile, self.profiles / name)
        profile.unlink()
        return counts

    def order(self, pid: int, command: str) -> None:
        # The server's timers wake it often enough, so vgdb need not interrupt a system call.
        run("vgdb", self.pipes, "--max-invoke-ms=0", f"--pid={pid}", command)


def totals(profile: str) -> Counts:
    """Reads a profile in Callgrind's format."""
    instructions = 0
    allocations = 0
    caller = ""
    called = ""
    for line in profile.splitlines():
        key, _, value = line.partition("=")
        if line.startswith("totals:"):
            instructions = int(line.split()[1])
        elif key == "fn":
            caller = value
        elif key == "cfn":
            called = value
        elif key == "calls" and ALLOCATOR.fullmatch(called) and not caller.lstrip("_").startswith("mi_"):
            allocations += int(value.split()[0])

    assert allocations, "found no call of the allocator; pass a binary that has its symbols"
    return {"Instructions": instructions, "Allocations": allocations}
