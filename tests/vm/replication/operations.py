"""Scenarios in which an administrator or a pod does something."""

import json
import random
import time
from concurrent.futures import ThreadPoolExecutor

from .cluster import Object
from .host import now, require, say, until
from .lab import Lab
from .machines import Machine, cut, heal
from .workloads import Writers


def grow(lab: Lab) -> None:
    """The volume grows under its writers. Then the primary loses power."""
    writers = lab.writers()
    a, b = writers.settle()
    volume = writers.volume

    def mebibytes(machine: Machine) -> int:
        blocks, size = machine.run(f"stat -f -c '%b %S' {volume.mount}").split()
        return int(blocks) * int(size) >> 20

    before, wanted = mebibytes(a), f"{int(volume.capacity().removesuffix('Mi')) + 32}Mi"
    with writers.undisturbed():
        patch = {"spec": {"resources": {"requests": {"storage": wanted}}}}
        lab.cluster.phalanx(f"patch pvc {volume.claim} -p '{json.dumps(patch)}'")
        until("the expansion", lambda: volume.capacity() == wanted and mebibytes(a) > before + 16, pause=1)
        writers.settle()
    say(f"the file system has grown from {before} to {mebibytes(a)} MiB")

    lab.fail_over(writers, a, b)
    require(mebibytes(b) > before + 16, f"{b} has the old size")
    lab.cluster.boot(a)


def grow_cut(lab: Lab) -> None:
    """The primary is cut off while the device grows. Nothing may take over without its writes."""
    writers = lab.writers()
    a, b = writers.settle()
    volume = writers.volume
    wanted = f"{int(volume.capacity().removesuffix('Mi')) + 32}Mi"

    # The primary waits for its writes in flight before it grows, and a slow standby stretches that moment.
    b.slow_disk(requests=10)
    logged = b.console.stat().st_size
    patch = {"spec": {"resources": {"requests": {"storage": wanted}}}}
    lab.cluster.phalanx(f"patch pvc {volume.claim} -p '{json.dumps(patch)}'")
    until("the resize", lambda: b"md moved" in b.console.read_bytes()[logged:], pause=0.02)
    time.sleep(random.uniform(0, 1.5))
    lab.fault(f"the primary {a} is cut off")
    lab.cluster.isolate(a)
    time.sleep(10 + lab.options.suspect_after)
    say(f"{a} is {volume.on(a)}")

    b.slow_disk()
    heal()
    until("the expansion", lambda: volume.capacity() == wanted, pause=1)


def drain(lab: Lab) -> None:
    """`drain` refuses while the standby is stale, and otherwise hands the volume over."""
    writers = lab.writers()
    a, b = writers.settle()

    with writers.undisturbed():
        lab.fault("the link between the copies is cut")
        cut([a], [b])
        writers.go_on_alone()
        status, output = lab.cluster.attempt(f"drain {a} --ignore-daemonsets --timeout 15s")
        require(status != 0, f"`drain` succeeded without a current standby:\n{output}")
        print(output, flush=True)
        lab.cluster.phalanx(f"uncordon {a}")
        heal()
        writers.settle()

    since = lab.fault(f"the primary {a} is drained")
    lab.cluster.phalanx(f"drain {a} --ignore-daemonsets --timeout 3m")
    lab.takeover(writers, b, since)
    lab.cluster.phalanx(f"uncordon {a}")


def shutdown(lab: Lab) -> None:
    """`shutdown` on the primary hands the volume over."""
    writers = lab.writers()
    a, b = writers.settle()

    since = lab.fault(f"the primary {a} shuts down")
    a.run("phalanx shutdown; sync", 240)
    require(writers.volume.read().has_request_or_left(a.name), "`shutdown` ended without a handover")
    a.power_off()
    lab.takeover(writers, b, since)
    lab.cluster.boot(a)


def rebuild_removed(lab: Lab) -> None:
    """The standby's node is removed. Its copy is rebuilt on a spare, which then takes over."""
    writers = lab.writers()
    a, b = writers.settle()
    spare = lab.cluster.add_machine()

    with writers.undisturbed():
        since = lab.fault(f"the standby {b} dies, and is removed")
        lab.cluster.remove(b)
        wait_for_rebuild(writers, spare, since)

    lab.fail_over(writers, a, spare)
    lab.cluster.boot(a)


def rebuild_absent(lab: Lab) -> None:
    """The primary stays away, so its copy is rebuilt on a spare. When it returns, it erases the old one."""
    writers = lab.writers()
    a, b = writers.settle()
    file = writers.volume.file_on(a)
    spare = lab.cluster.add_machine()

    lab.cluster.configure(rebuildAfter="20s")
    since = now()
    lab.fail_over(writers, a, b)
    with writers.undisturbed():
        wait_for_rebuild(writers, spare, since)
        lab.cluster.configure()
        lab.cluster.boot(a)
        until(f"{a} to erase its copy", lambda: a.attempt(f"[ -e {file} ]")[0] == 1, pause=1)
    lab.cluster.remove(a)


def wait_for_rebuild(writers: Writers, spare: Machine, since: float) -> None:
    until(f"a copy on {spare}", lambda: writers.volume.read().standby == spare.name, pause=1)
    writers.settle()
    say(f"{spare} has a current copy after {now() - since:.0f} s")


def backup(lab: Lab) -> None:
    """The standby loses power during a backup, and another is made without it. That one is restored."""
    writers = lab.writers()
    _, b = writers.settle()
    claim, size = writers.volume.claim, writers.volume.capacity()

    with lab.backups(claim):
        with writers.undisturbed(), ThreadPoolExecutor() as pool:
            first = pool.submit(lab.cluster.attempt, f"volume backup {claim}", 600)
            time.sleep(5)
            lab.fault(f"the standby {b} loses power during a backup")
            b.power_off()
            writers.go_on_alone()
            say(f"that backup ended with {first.result()}")

            floor = writers.acknowledged()
            lab.cluster.phalanx(f"volume backup {claim}", 600)

        lab.cluster.boot(b)
        writers.audit()
        start_from(lab, floor, size, dataSourceRef={"apiGroup": "phalanx.dev", "kind": "VolumeBackup", "name": claim})


def clone(lab: Lab) -> None:
    """A local claim is cloned into the class, and so is its backup."""
    lab.clear()
    local = Writers(lab.cluster, lab.ledger, "local-path")
    local.create()
    local.settle()
    lab.cluster.phalanx(f"scale statefulset/{local.name} --replicas 0")
    until("the local pod to end", lambda: not local.pods())
    claim, size = local.volume.claim, local.volume.capacity()
    floor = local.acknowledged()

    start_from(lab, floor, size, dataSource={"kind": "PersistentVolumeClaim", "name": claim})
    with lab.backups(claim):
        lab.cluster.phalanx(f"volume backup {claim}", 600)
        start_from(lab, floor, size, dataSourceRef={"apiGroup": "phalanx.dev", "kind": "VolumeBackup", "name": claim})
    local.delete()


def start_from(lab: Lab, floor: list[int], size: str, **source: Object) -> None:
    """Runs writers on a new claim, which must have each stream up to its number in `floor`."""
    copy = lab.add(Writers(lab.cluster, lab.ledger, lab.storage_class))
    copy.create("Deployment", size=size, **source)
    copy.settle()

    found = [next(run.found for run in lab.ledger.runs(stream) if run.found is not None) for stream in copy.streams]
    require(all(have >= need for have, need in zip(found, floor, strict=True)), f"LOST WRITES: {found}, not {floor}")
    copy.audit()
    lab.delete(copy)


def guards(lab: Lab) -> None:
    """An unprivileged pod on either machine reaches neither the port of a copy, nor the device."""
    writers = lab.writers()
    machines = writers.settle()
    volume = writers.volume

    # DRBD listens only while it is not connected, so a web server takes its place. Otherwise, any attempt would fail.
    targets = []
    for machine in machines:
        address = lab.cluster.pod_range(machine.name).network_address
        require(f" {address}:" in machine.run("netstat -tn"), f"{machine} does not replicate from {address}")
        targets.append(f"{address} {volume.port}")
        machine.run(f"httpd -f -p {address}:{volume.port} -h /tmp >/dev/null 2>&1 & echo $! >/run/httpd.pid")
        until("the web server", lambda machine=machine: f":{volume.port} " in machine.run("netstat -tln"))

    attempts = {f"port {target}": f"nc -w 5 {target} -e true" for target in targets}
    attempts["the device of a host path"] = f"head -c1 /host/drbd{volume.minor}"
    attempts["a device of its own"] = f"mknod /dev/own b 147 {volume.minor} && head -c1 /dev/own"
    script = "".join(f"{{ {how}; }} >/dev/null && echo 'REACHED {what}'; " for what, how in attempts.items())

    for machine in machines:
        container = {"name": "main", "image": "writer", "imagePullPolicy": "Never"}
        container |= {"command": ["sh", "-c", f"{script}echo tried"]}
        container |= {"securityContext": {"capabilities": {"add": ["MKNOD"]}}}
        container |= {"volumeMounts": [{"name": "dev", "mountPath": "/host"}]}
        spec = {"nodeName": machine.name, "restartPolicy": "Never", "containers": [container]}
        spec["volumes"] = [{"name": "dev", "hostPath": {"path": "/dev"}}]
        lab.cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "curious"}, "spec": spec})

        until("the pod", lambda: lab.cluster.get("namespaces/default/pods/curious")["status"]["phase"] == "Succeeded")
        output = lab.cluster.phalanx("logs curious")
        say(f"on {machine}:\n{output}")
        require("tried" in output and "REACHED" not in output, f"a pod on {machine} got through")
        lab.cluster.phalanx("delete pod curious")

    for machine in machines:
        machine.run("kill $(cat /run/httpd.pid)")
