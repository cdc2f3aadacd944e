#!/usr/bin/env python3
"""Tries encrypted pod traffic on a kernel that has WireGuard.

    tests/vm/run -t 1800 tests/vm/encryption.py target/release/phalanx

    s 10.20.0.1 (server) ─┬─ router ─┬─ a 10.21.0.2 (agent behind NAT)
    n 10.20.0.2 (agent)  ─┘          └─ b 10.22.0.2 (agent behind another NAT)

The machines are network namespaces, and the cluster is dual-stack. Needs tcpdump, nft, wg and a static busybox.
Keep the host idle: four nodes of a development build saturate the emulated cores, and requests then time out.
"""

import json
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

PHALANX = str(Path(sys.argv[1]).resolve())
WORK = Path(tempfile.mkdtemp())
ADDRESSES = {"s": "10.20.0.1", "n": "10.20.0.2", "a": "10.21.0.2", "b": "10.22.0.2"}
MARKER = "plain-text-marker"
LARGE_BYTES = 100_000
TIMEOUT_S = 240
processes: dict[str, subprocess.Popen[bytes]] = {}


def inside(machine: str, *command: str) -> list[str]:
    return ["nsenter", f"--net=/run/netns/{machine}", *command]


def sh(machine: str, script: str, check: bool = True) -> str:
    done = subprocess.run(inside(machine, "sh", "-ec", script), capture_output=True, text=True)
    assert not check or done.returncode == 0, f"{machine}: {script}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def phalanx(arguments: str, machine: str = "s", check: bool = True) -> str:
    return sh(machine, f"{PHALANX} --dir {WORK / machine} {arguments}", check)


def get(what: str) -> Any:
    return json.loads(phalanx(f"get {what} -o json"))


def apply(*objects: dict[str, Any]) -> None:
    (WORK / "manifest").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    phalanx(f"apply -f {WORK / 'manifest'}")


def wait(what: str, is_done: Callable[[], object]) -> None:
    began = time.monotonic()
    while not is_done():
        assert time.monotonic() - began < TIMEOUT_S, f"timed out: {what}"
        time.sleep(1)
    print(f"ok after {time.monotonic() - began:3.0f} s: {what}", flush=True)


def build_network() -> None:
    for machine in ["router", *ADDRESSES]:
        subprocess.run(["ip", "netns", "add", machine], check=True)
        sh(machine, "ip link set lo up")
    sh("router", "ip link add lan type bridge; ip link set lan up; echo 1 > /proc/sys/net/ipv4/ip_forward")
    for last in (252, 253, 254):
        sh("router", f"ip address add 10.20.0.{last}/24 dev lan")
    for machine, address in ADDRESSES.items():
        gateway = address.rsplit(".", 1)[0] + ".254"
        port = f"to-{machine}"
        sh("router", f"ip link add {port} type veth peer name eth0 netns {machine}; ip link set {port} up")
        sh("router", f"ip link set {port} master lan" if machine in "sn" else f"ip address add {gateway}/24 dev {port}")
        sh(machine, f"ip address add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}")
    sh(
        "router",
        """nft 'table ip nat {
            chain out { type nat hook postrouting priority 100
                ip saddr 10.21.0.0/24 snat to 10.20.0.252 random; ip saddr 10.22.0.0/24 snat to 10.20.0.253 random; }
            chain through { type filter hook forward priority 0
                ip daddr { 10.21.0.0/24, 10.22.0.0/24 } ct state new drop; }
        }'""",
    )


def start(machine: str, *flags: str) -> None:
    role = ["server", "--api", ADDRESSES["s"], "--round-trip", "50"] if machine == "s" else ["agent"]
    command = [PHALANX, *role, "--name", machine, "--dir", str(WORK / machine), "--listen", ADDRESSES[machine], *flags]
    command += ["--eviction-hard", "memory.available<1Mi"]
    with (WORK / f"{machine}.log").open("a") as log:
        process = processes[machine] = subprocess.Popen(inside(machine, *command), stdout=subprocess.PIPE, stderr=log)
    assert process.stdout and b'"ready":true' in process.stdout.readline(), f"{machine} did not start"


def run_pods(*machines: str) -> None:
    """Runs a web server on each machine, named after it."""
    script = f"mkdir /www; cd /www; echo {MARKER} > index.html; head -c {LARGE_BYTES} /dev/zero > large"
    for machine in machines:
        phalanx(f"image load {WORK / 'busybox'}", machine)
        command = ["sh", "-c", f"{script}; echo serving; httpd -f -p 8080"]
        container = {"name": "web", "image": "busybox", "imagePullPolicy": "Never", "command": command}
        spec = {"nodeName": machine, "tolerations": [{"operator": "Exists"}], "containers": [container]}
        metadata = {"name": machine, "labels": {"at": machine}}
        apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    wait(f"pods and their logs on {machines}", lambda: all(phalanx(f"logs {pod}", check=False) for pod in machines))


def in_pod(pod: str, script: str) -> str:
    return phalanx(f"exec {pod} -- sh -c {shlex.quote(script)}", check=False)


def pod_ips(pod: str) -> list[str]:
    return [entry["ip"] for entry in get(f"pod {pod}")["status"]["podIPs"]]


def fetch(host: str, port: int = 8080, path: str = "") -> str:
    return f"timeout 10 busybox wget -qO- http://{f'[{host}]' if ':' in host else host}:{port}/{path}"


def downloads(source: str, target: str) -> bool:
    return all(in_pod(source, f"{fetch(ip, path='large')} | wc -c") == str(LARGE_BYTES) for ip in pod_ips(target))


def configure(**data: str) -> None:
    metadata = {"name": "phalanx-pod-network", "namespace": "kube-system"}
    apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})


def conditions() -> list[dict[str, str]]:
    found = [condition for node in get("nodes")["items"] for condition in node["status"]["conditions"]]
    return [condition for condition in found if condition["type"] == "PodTrafficEncrypted"]


def keys(machine: str, which: str = "public-key") -> list[str]:
    return [line.split()[1] for line in sh(machine, f"wg show all {which}").splitlines()]


@contextmanager
def capture(expected: bool) -> Iterator[None]:
    """Checks whether the marker crosses the server's cable."""
    file = WORK / "capture"
    command = inside("router", "tcpdump", "-Z", "root", "--immediate-mode", "-U", "-i", "to-s", "-w", str(file))
    tcpdump = subprocess.Popen(command, stderr=subprocess.PIPE)
    assert tcpdump.stderr and b"listening" in tcpdump.stderr.readline()
    yield
    time.sleep(1)
    tcpdump.terminate()
    tcpdump.wait()
    count = file.read_bytes().count(MARKER.encode())
    print(f"the capture of {file.stat().st_size} bytes contains the marker {count} times", flush=True)
    assert (count > 0) == expected


@contextmanager
def pings(what: str, source: str, target: str, lost_max: int) -> Iterator[None]:
    """Pings a pod from a machine, 20 times a second."""
    command = inside(source, "busybox", "ping", "-qi", "0.05", pod_ips(target)[0])
    ping = subprocess.Popen(command, stdout=subprocess.PIPE)
    yield
    ping.send_signal(signal.SIGINT)
    sent, received = map(int, re.findall(r"(\d+) packets", ping.communicate()[0].decode()))
    print(f"{what}: {sent - received} of {sent} pings from {source} to {target} lost", flush=True)
    assert sent - received <= lost_max


def send_markers() -> None:
    """Pod to pod, node to pod, a Service by its name, and a node port that forwards to another node."""
    for ip in pod_ips("n"):
        wait(f"pod to pod {ip}", lambda: in_pod("s", fetch(ip)) == MARKER)
        wait(f"node to pod {ip}", lambda: sh("s", fetch(ip), check=False) == MARKER)
    wait("Service", lambda: in_pod("s", fetch("n.default.svc.cluster.local")) == MARKER)
    wait("node port", lambda: sh("s", fetch(ADDRESSES["s"], 30080), check=False) == MARKER)


def turn_on() -> None:
    start("s", "--pod-cidr", "10.244.0.0/14,fd00:1::/64", "--service-cidr", "10.96.0.0/12,fd00:2::/108")
    start("n", "--join", phalanx("token create"))
    phalanx(f"image build-layout {WORK / 'busybox'}")
    run_pods("s", "n")
    spec = {"type": "NodePort", "selector": {"at": "n"}, "ports": [{"port": 8080, "nodePort": 30080}]}
    apply({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "n"}, "spec": spec})
    with capture(expected=True):
        send_markers()

    sh("n", "nft 'table ip wall { chain c { type filter hook input priority 0; udp dport 7445 drop; }; }'")
    configure(encrypt="true")
    wait("a blocked port is reported", lambda: "allow UDP port 7445" in phalanx("status", check=False))
    assert downloads("s", "n"), "the cluster keeps running meanwhile"
    with pings("turning on", "s", "n", lost_max=20):
        sh("n", "nft delete table ip wall")
        wait("encryption", lambda: [condition["status"] for condition in conditions()] == ["True"] * 2)
    with capture(expected=False):
        send_markers()
        wait("running pods adapt to the MTU", lambda: downloads("s", "n") and downloads("n", "s"))
        sh("n", "ip link delete $(wg show interfaces); nft flush ruleset")
        send_markers()

    target = pod_ips("n")[0]
    sh("router", f"ip route add {target} via {ADDRESSES['n']}")
    assert sh("router", fetch(target), check=False) == "", "plain text from outside is dropped"


def join_behind_nat() -> None:
    for machine in "ab":
        start(machine, "--join", phalanx("token create"))
    run_pods("a", "b")
    assert in_pod("a", "cat /sys/class/net/eth0/mtu") == "1420"
    with capture(expected=False):
        for source, target in ("sa", "na", "an", "ab", "ba"):
            wait(f"from {source} to {target}", lambda: downloads(source, target))
        assert in_pod("a", fetch(pod_ips("b")[0])) == MARKER
    print("\n".join(condition["message"] for condition in conditions()))

    spec = {"podSelector": {"matchLabels": {"at": "b"}}, "ingress": [{"from": [{"podSelector": {}}]}]}
    apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "pods"}, "spec": spec})
    wait("a policy rejects a node", lambda: sh("n", fetch(pod_ips("b")[0]), check=False) == "")
    assert downloads("a", "b"), "and admits a pod"
    phalanx("delete networkpolicy pods")


def rotate_and_restart() -> None:
    old = {key for machine in ADDRESSES for key in keys(machine)}
    with pings("rotation", "s", "n", lost_max=20), pings("rotation", "b", "a", lost_max=40):
        configure(encrypt="true", rotate="1")
        wait("new keys", lambda: not any(old & {*keys(machine), *keys(machine, "peers")} for machine in ADDRESSES))
    logs = "".join(log.read_text() for log in WORK.glob("*.log"))
    assert not any(key in logs for machine in ADDRESSES for key in keys(machine, "private-key"))

    before = keys("a")
    with pings("restarts", "b", "a", lost_max=2):
        for machine in "sa":
            processes[machine].kill()
            processes[machine].wait()
        start("a")
        time.sleep(10)
        start("s")
    assert keys("a") == before


def remove_and_turn_off() -> None:
    (removed,) = keys("b")
    phalanx("node remove b --force")
    wait("a removed node is dropped", lambda: not any(removed in keys(machine, "peers") for machine in "sna"))
    processes["a"].terminate()
    processes["a"].wait()
    phalanx("down --now", "a")
    assert not re.search("px-|phalanx", sh("a", "ip link; nft list tables")), "down leaves nothing"
    configure(encrypt="false")
    wait("no interface is left", lambda: not keys("s") and not keys("n"))
    with capture(expected=True):
        send_markers()


def main() -> None:
    build_network()
    try:
        turn_on()
        join_behind_nat()
        rotate_and_restart()
        remove_and_turn_off()
        print("passed")
    except AssertionError:
        for machine in processes:
            print(f"--- {machine}")
            print(sh(machine, f"tail -n 25 {WORK / machine}.log; wg; ip route", check=False))
        raise


main()
