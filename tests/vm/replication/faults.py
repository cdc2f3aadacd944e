"""Scenarios that lose a machine, a link or a disk. Each leaves all machines running."""

import random
import time

from .host import now, require, say, until, within
from .lab import Lab
from .machines import cut, heal
from .workloads import Listener, Writers


def calm(lab: Lab) -> None:
    """Nothing fails, and a new volume is written."""
    lab.writers(is_fresh=True)


def power(lab: Lab) -> None:
    """The primary loses power, and returns."""
    writers = lab.writers()
    a, b = writers.settle()
    time.sleep(random.random())

    lab.fail_over(writers, a, b)
    lab.cluster.boot(a)


def connections(lab: Lab) -> None:
    """The primary loses power while a pod waits on idle connections to it, which must end."""
    lab.clear()
    listener = lab.add(Listener(lab.cluster, lab.ledger, "listener", lab.storage_class))
    listener.start()
    a, b = listener.settle()
    listener.connect_from(b)
    until(f"connections to {a}", lambda: all(listener.greetings(a)), pause=1)
    time.sleep(5)
    require(listener.greetings(a) == [1, 1], "the client's connections end without a fault")

    lab.fault(f"the primary {a} loses power")
    a.power_off()
    until(f"the record to name {b}", lambda: listener.volume.read().primary == b.name)
    decided = now()

    # The client has no timeout, so only a reset lets it reach the successor.
    until(f"connections to {b}", lambda: all(listener.greetings(b)), 60, pause=1)
    say(f"the client reached {b} through both Services {now() - decided:.1f} s after the takeover")
    lab.cluster.boot(a)


def partition(lab: Lab) -> None:
    """The primary is cut off, loses the volume, and rejoins without a reboot."""
    writers = lab.writers()
    a, b = writers.settle()
    time.sleep(random.random())

    since = lab.fault(f"the primary {a} is cut off")
    lab.cluster.isolate(a)
    lab.takeover(writers, b, since)
    say(f"{a} is {writers.volume.on(a)}")

    heal()
    require(writers.settle() == (b, a), f"{a} took the volume back")
    require(a.attempt("pidof writer")[0] == 1, f"the old pod still runs on {a}")


def standby(lab: Lab) -> None:
    """The standby, whose disk serves 100 requests a second, loses power, and returns."""
    writers = lab.writers()
    _, b = writers.settle()
    b.slow_disk(requests=100)
    time.sleep(1 + random.random())

    with writers.undisturbed():
        lab.fault(f"the standby {b} loses power")
        b.power_off()
        writers.go_on_alone()
    with writers.undisturbed():
        lab.cluster.boot(b)
        writers.settle()


def hung_disk(lab: Lab) -> None:
    """The standby's disk hangs, while its network answers."""
    writers = lab.writers()
    _, b = writers.settle()

    with writers.undisturbed():
        lab.fault(f"the disk of the standby {b} hangs")
        b.slow_disk(octets=1)
        writers.go_on_alone()
        b.slow_disk()
        writers.settle()


def alarms(lab: Lab) -> None:
    """Cuts and pauses of up to 4 s, a lost control plane, and killed or restarted agents cost no restart."""
    writers = lab.writers()
    a, b = writers.settle()

    blips = {
        "the link between the copies is cut": (lambda: cut([a], [b]), heal),
        "the primary is cut off": (lambda: lab.cluster.isolate(a), heal),
        "the primary is paused": (a.pause, a.resume),
        "the standby is paused": (b.pause, b.resume),
    }
    for text, (begin, end) in blips.items():
        seconds = random.uniform(2.5, 4)
        with writers.undisturbed():
            lab.fault(f"{text} for {seconds:.1f} s")
            begin()
            time.sleep(seconds)
            end()
            writers.settle()

    # Each of these lasts longer than a takeover would wait.
    with writers.undisturbed():
        lab.fault("no agent reaches a server")
        lab.cluster.hide_store()
        writers.progress(60)
        heal()
        writers.settle()

    for machine, how in (a, "KILL"), (a, "TERM"), (b, "KILL"):
        with writers.undisturbed():
            lab.fault(f"the agent of {machine} gets SIG{how}")
            machine.stop_agent(how)
            writers.progress(60)
            lab.cluster.restart_agent(machine)
            writers.settle()


def blackout(lab: Lab) -> None:
    """Both lose power at once. First both return, and then only the primary."""
    writers = lab.writers()
    for do_both_return in True, False:
        a, b = writers.settle()
        lab.fault("both lose power")
        a.power_off()
        b.power_off()

        lab.cluster.boot(*[a, b] if do_both_return else [a])
        writers.progress()
    lab.cluster.boot(b)


def choice(lab: Lab) -> None:
    """Only the standby returns from a blackout. It waits until a person chooses it."""
    writers = lab.writers()
    a, b = writers.settle()
    # A standby that crashes may lose the last writes, which is the price of this choice.
    writers.pause(a)
    b.run("sync")

    lab.fault("both lose power, and only the standby returns")
    a.power_off()
    b.power_off()
    lab.cluster.boot(b)
    require(not lab.takes_over(writers, b), f"{b} took over, although it had restarted")

    since = lab.fault(f"a person chooses {b}")
    lab.cluster.phalanx(f"annotate pv {writers.volume.name} phalanx.dev/continue-on={b}")
    lab.takeover(writers, b, since)
    lab.cluster.boot(a)


def failed_copy(lab: Lab) -> None:
    """Writes to the primary's copy fail, while its node stays healthy."""
    writers = lab.writers()
    a, b = writers.settle()
    file = writers.volume.file_on(a)

    since = lab.fault(f"the copy of the primary {a} fails")
    a.run(f"chattr +i {file}")
    lab.takeover(writers, b, since)
    a.run(f"chattr -i {file}")

    if not within(60, writers.volume.is_paired, pause=1):
        say(f"{a} does not use its copy again by itself, and reboots")
        a.power_off()
        lab.cluster.boot(a)


def failed_disk(lab: Lab) -> None:
    """The primary's whole disk fails, with its node's directory. It works again after a reboot."""
    writers = lab.writers()
    a, b = writers.settle()

    since = lab.fault(f"the disk of the primary {a} fails")
    a.break_disk()
    lab.takeover(writers, b, since)

    a.power_off()
    lab.cluster.boot(a)


def two_claims(lab: Lab) -> None:
    """A Deployment with two claims loses its machine."""
    lab.clear()
    writers = lab.add(Writers(lab.cluster, lab.ledger, lab.storage_class, claims=2))
    writers.create("Deployment")
    a, b = writers.settle()

    lab.fail_over(writers, a, b)
    lab.cluster.boot(a)


def leader_change(lab: Lab) -> None:
    """The leader dies during a takeover: once before it is due, and once just after it has requested it."""
    lab.cluster.grow(servers=3)
    writers = lab.writers()
    for is_late in False, True:
        a, b = writers.settle()
        since = lab.fault(f"the primary {a} loses power")
        a.power_off()

        if is_late:
            until("the request", lambda a=a: writers.volume.read().has_request_or_left(a.name), pause=0.05)
        else:
            time.sleep(lab.options.suspect_after + random.uniform(0, 4))
        leader = lab.cluster.leader()
        lab.fault(f"the leader {leader} dies")
        leader.power_off()

        lab.takeover(writers, b, since)
        lab.cluster.start_servers()
        lab.cluster.boot(a)
