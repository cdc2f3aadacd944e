"""Scenarios that force the timings in which DRBD calls a stale copy `UpToDate`, or the record names one."""

import re
import threading
import time

from .host import require, say, until, within
from .lab import Lab
from .machines import NODE_DIRECTORY, Machine, cut, heal
from .workloads import Workload


def lost_flush(lab: Lab) -> None:
    """The standby loses power while its disk flushes, and returns. When all is well, the primary loses power."""
    # The loss needs a block that the standby has never written.
    writers = lab.writers(is_fresh=True)
    a, b = writers.settle()
    writers.pause(a)
    file = a.run(f"find {writers.volume.mount} -name fsync").removesuffix("fsync") + "flushed"
    expected = a.run(f"head -c 4096 /dev/urandom >/run/block; touch {file}; sync; md5sum </run/block")
    b.run("sync")

    lab.fault(f"the standby {b} loses power during a flush")
    b.slow_disk(octets=1)
    outage = threading.Timer(1.5, b.power_off)
    outage.start()
    a.run(f"dd if=/run/block of={file} bs=4096 conv=fsync")
    outage.join()

    a.run("kill -CONT $(pidof writer)")
    lab.cluster.boot(b)
    writers.audit()

    lab.fail_over(writers, a, b)
    require(b.run(f"md5sum <{file}") == expected, f"LOST WRITES: {b} lacks the contents of a synced file")
    lab.cluster.boot(a)


def full_disk(lab: Lab) -> None:
    """The standby's disk fills up, and then fails out of the store's sight. After a blackout, it returns first."""
    writers = lab.writers()
    a, b = writers.settle()
    file = writers.volume.file_on(b)

    lab.fault(f"the disk of the standby {b} fills up")
    b.run(f"cd {NODE_DIRECTORY}; fallocate -l 8G filler || true; cat /dev/zero >rest || true")
    a.run(f"cd {writers.volume.mount}; dd if=/dev/zero of=more bs=1M count=8 conv=fsync; rm more")
    require(writers.volume.on(a).peer == "UpToDate", "the standby's space was not reserved")
    b.run(f"cd {NODE_DIRECTORY}; rm filler rest")
    writers.settle()

    lab.fault(f"the copy on {b} fails, and no agent reaches a server")
    lab.cluster.hide_store()
    b.run(f"chattr +i {file}")
    until("the disk error", lambda: writers.volume.on(a).peer != "UpToDate")
    go_on_if_able(writers, a)

    a.power_off()
    b.run(f"chattr -i {file}; sync")
    b.power_off()
    heal()
    lab.cluster.boot(b)
    only_current_copy_is_off(lab, writers, a, b)


def clean_stop(lab: Lab) -> None:
    """The standby stops cleanly, out of the store's sight. The primary then loses power."""
    writers = lab.writers()
    a, b = writers.settle()

    lab.fault(f"the standby {b} stops cleanly, and no agent reaches a server")
    lab.cluster.hide_store()
    b.attempt("phalanx shutdown --grace 10", 60)
    # Unlike a power loss, this takes leave of the peer.
    names = re.findall(r"exists resource name:(\S+)", b.run("drbdsetup events2 --now all"))
    b.run("".join(f"drbdsetup down {name}; " for name in names) + "sync")
    b.power_off()
    go_on_if_able(writers, a)

    a.power_off()
    heal()
    lab.cluster.boot(b)
    only_current_copy_is_off(lab, writers, a, b)


def late_pairing(lab: Lab) -> None:
    """After a resync, the servers hang, so that `Paired` arrives after the link has broken again."""
    writers = lab.writers()
    a, b = writers.settle()
    lab.fault("the link between the copies is cut")
    cut([a], [b])
    writers.go_on_alone()

    lab.fault("the servers hang, while the link returns and breaks again")
    for server in lab.cluster.servers:
        server.pause()
    heal()
    is_forced = within(60, lambda: writers.volume.on(a).is_in_sync, pause=0.2)
    # The primary's request now waits in a server's socket, unless its node has already given the server up.
    time.sleep(0.5)
    cut([a], [b])
    until("the break", lambda: writers.volume.on(a).link != "Connected", pause=0.2)
    for server in lab.cluster.servers:
        server.resume()
    say("the copies were in sync meanwhile" if is_forced else "the copies do not meet without a server")
    writers.go_on_alone()

    lab.fault(f"the primary {a} loses power")
    a.power_off()
    heal()
    only_current_copy_is_off(lab, writers, a, b)


def early_return(lab: Lab) -> None:
    """The standby reboots while the primary is frozen and has no store. Just after they meet, the primary dies."""
    writers = lab.writers()
    a, b = writers.settle()

    lab.fault(f"the standby {b} reboots, and {a} reaches no server")
    cut([a], lab.cluster.servers)
    b.power_off()
    until("the freeze", lambda: writers.volume.on(a).is_frozen)
    before = lab.ledger.total()

    # A command would miss the moment at which the kernel completes the frozen writes, but its console does not.
    logged = a.console.stat().st_size
    b.power_on()
    has_met = within(90, lambda: b"Handshake successful" in a.console.read_bytes()[logged:], pause=0.02)
    if has_met:
        within(5, lambda: b"susp( 1 -> 0 )" in a.console.read_bytes()[logged:], pause=0.01)
    cut([a], [b])
    time.sleep(1)
    say(f"they have {'met' if has_met else 'not met'}, and {a} has acknowledged {lab.ledger.total() - before} more")

    lab.fault(f"the primary {a} loses power")
    a.power_off()
    heal()
    only_current_copy_is_off(lab, writers, a, b)


def broken_handshake(lab: Lab) -> None:
    """The link breaks during a handshake, and returns by itself. No write may be left waiting for an answer."""
    writers = lab.writers()
    a, b = writers.settle()
    volume = writers.volume

    with writers.undisturbed():
        lab.fault("the link between the copies is cut")
        cut([a], [b])
        writers.go_on_alone()

        # A hanging disk keeps the standby in the handshake, and a slow one keeps the primary's writes in flight.
        b.slow_disk(octets=1)
        heal()
        until("the handshake", lambda: volume.on(a).link == "WFBitMapS")
        writers.progress()
        lab.fault("the link breaks during the handshake, and returns while the primary's agent is paused")
        a.signal_agent("STOP")
        a.slow_disk(requests=2)
        cut([a], [b])
        until("the break", lambda: volume.on(a).link == "WFConnection")
        a.slow_disk()
        b.slow_disk()
        heal()

        until("the next handshake", lambda: volume.on(a).link != "WFConnection")
        writers.progress(seconds=60)
        a.signal_agent("CONT")
        writers.settle()


def go_on_if_able(workload: Workload, primary: Machine) -> None:
    """Gives the primary time for writes that only it has."""
    before = workload.ledger.total()
    within(10, lambda: workload.ledger.total() > before + 30)
    say(f"{primary} is {workload.volume.on(primary)}, and has acknowledged {workload.ledger.total() - before} more")


def only_current_copy_is_off(lab: Lab, workload: Workload, primary: Machine, standby: Machine) -> None:
    """The standby must wait for the primary, unless it has everything, which the ledger then judges."""
    if lab.takes_over(workload, standby):
        workload.progress()
    lab.cluster.boot(primary)
