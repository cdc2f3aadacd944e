"""Scenarios that bring back data, a node or the cluster."""

from .host import SCRATCH, require, sh, until, within
from .lab import Lab
from .machines import NODE_DIRECTORY
from .workloads import Idle


def deleted(lab: Lab) -> None:
    """A claim is replaced by its backup and back, then deleted, and then restored from what its node has kept."""
    lab.clear()
    idle = Idle(lab.cluster, lab.ledger, "idle", lab.storage_class)
    idle.create("Deployment")
    claim, file = idle.volume.claim, f"/{idle.mounts[0]}/file"

    def run(command: str) -> str:
        def attempt() -> list[str]:
            status, output = lab.cluster.attempt(f"exec deployment/{idle.name} -- sh -c '{command}'")
            return [output.strip()] if status == 0 else []

        return until(f"the pod to run `{command}`", attempt, pause=2)[0]

    run(f"echo first >{file}")
    with lab.backups(claim):
        lab.cluster.phalanx(f"volume backup {claim}", 600)
        run(f"echo second >{file}")
        for how, expected in ("--replace", "first"), ("--undo", "second"):
            lab.cluster.phalanx(f"volume restore {claim} {how}", 600)
            require((found := run(f"cat {file}")) == expected, f"after {how}, the file has {found!r}")

    lab.cluster.phalanx(f"scale deployment/{idle.name} --replicas 0")
    lab.cluster.phalanx(f"delete pvc {claim}")
    until("the volume to go", lambda: not lab.cluster.get("persistentvolumes")["items"], pause=1)
    for machine in lab.cluster.machines:
        left = machine.run(f"ls {NODE_DIRECTORY}/volumes; grep cs: /proc/drbd || true; losetup -a")
        require(not left, f"{machine} still has {left}")

    lab.cluster.phalanx(f"volume restore {claim} --into {claim}", 600)
    lab.cluster.phalanx(f"scale deployment/{idle.name} --replicas 1")
    require((found := run(f"cat {file}")) == "second", f"LOST WRITES: the deleted claim's file has {found!r}")
    idle.audit()
    idle.delete()


def emptied(lab: Lab) -> None:
    """The standby returns without its copy, and gets a new one."""
    writers = lab.writers()
    _, b = writers.settle()

    with writers.undisturbed():
        lab.fault(f"the standby {b} loses its copy and its power")
        b.run(f"rm {NODE_DIRECTORY}/volumes/{writers.volume.name}.*; sync")
        b.power_off()
        writers.go_on_alone()
        lab.cluster.boot(b)
        writers.settle()


def restored_cluster(lab: Lab) -> None:
    """The cluster is restored from a backup that names the earlier primary, whose copy is stale."""
    writers = lab.writers()
    a, b = writers.settle()
    server, *others = lab.cluster.servers
    require(not others, "run this scenario before those that add servers")
    secret = f"--passphrase-file {SCRATCH}/passphrase"
    sh(f"umask 077; echo 'a passphrase for the lab' >{SCRATCH}/passphrase")
    lab.cluster.phalanx(f"backup {SCRATCH}/cluster.backup {secret}")

    lab.fail_over(writers, a, b)
    writers.progress(20)
    lab.fault("everything loses power, and the server is restored from that backup")
    b.power_off()
    server.power_off()
    server.run(f"rm -r {server.directory}; phalanx restore {SCRATCH}/cluster.backup {secret} --dir {server.directory}")
    server.start()

    lab.cluster.boot(a)
    require(not within(20, lambda: writers.volume.on(a).role == "Primary", pause=1), f"{a} serves its stale copy")
    print(lab.cluster.attempt(f"why pvc/{writers.volume.claim}")[1], flush=True)
    lab.cluster.boot(b)
    require(writers.settle() == (b, a), f"{a} has kept the volume")
