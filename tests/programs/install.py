"""`phalanx install`, `doctor` and `uninstall` on two machines with systemd."""

import json

from harness import Machine, run, wait
from harness.hosts import ROOT, Host, Hosts
from harness.images import assemble

NEEDS = [ROOT]
# The pod records its starts and its graceful ends on the machine.
PODS = """
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: diary}
spec:
  selector: {matchLabels: {app: diary}}
  template:
    metadata: {labels: {app: diary}}
    spec:
      volumes: [{name: srv, hostPath: {path: /srv}}, {name: log, hostPath: {path: /var/log}}]
      containers:
      - name: diary
        image: busybox:1
        command: [sh, -c, 'cd /srv; trap "sleep 1; echo end >>diary; exit" TERM; echo start >>diary; sleep 9999 & wait']
        resources: {limits: {memory: 32Mi}}
        volumeMounts: [{name: srv, mountPath: /srv}, {name: log, mountPath: /log}]
"""
# The machines share a disk that may be nearly full.
EVICTION = "--eviction-hard 'nodefs.available<100Mi'"
# The options of the root mount change with a reboot, and name the checkout, which may be called phalanx.
TRACES = """
find /etc /run /usr/local /var/lib /var/log /sys/fs/cgroup -iname '*phalanx*' -o -name kubelet -o -path /var/log/pods
ls /sys/class/net; ip route; ip rule; grep -v '^overlay / ' /proc/mounts | grep phalanx
pgrep -lx 'phalanx|sleep'; true
"""


def check(machine: Machine) -> str:
    layout = machine.work / "layout"
    assemble(layout, [], {})
    run("tar", "-C", layout, "-cf", machine.work / "image.tar", ".")
    with Hosts(machine) as hosts:
        server, agent = hosts.boot("server", "agent")
        for host in hosts.all:
            host.upload(machine.phalanx, "/opt/download")
        traces = [host.run(TRACES) for host in hosts.all]

        server.run(f"/opt/download install server {EVICTION}")
        token = server.run("phalanx token create")
        assert "nothing was installed" in refused(agent, f"/opt/download install server --join {token}")
        assert agent.run(TRACES) == traces[1]
        agent.run(f"/opt/download install agent --join-file - {EVICTION}", stdin=token)
        assert not agent.run(f"grep -rl {token.strip()} /etc /var/lib/phalanx", check=False)
        for host in hosts.all:
            host.upload(machine.work / "image.tar", "/opt/image.tar")
            host.run("phalanx image load --name busybox:1 /opt/image.tar")
            findings = json.loads(host.run("phalanx doctor -o json"))["findings"]
            assert {one["check"] for one in findings if one["remedy"]} <= {"clock", "disk"}, findings
        server.run("phalanx apply -f -", stdin=PODS)
        for host in hosts.all:
            diary(host, "start")

        assert "nothing has changed" in agent.run("phalanx install agent")
        agent.run("phalanx install agent --max-pods 50")
        capacity = "phalanx get node agent -o jsonpath={.status.capacity.pods}"
        wait("the new setting", lambda: server.run(capacity) == "50")
        assert "restored" in refused(agent, "phalanx install agent --eviction-hard nonsense")
        agent.run("systemctl daemon-reload && systemctl restart 'phalanx*' && phalanx install agent")
        diary(agent, "start")

        # A setting that is wrong fails the restart. A missing leader does not.
        agent.run("cp /etc/phalanx/config.yaml /srv; echo 'max-pod: 9' >>/etc/phalanx/config.yaml")
        refused(agent, "systemctl restart phalanx")
        agent.run("journalctl --sync; journalctl --priority=err --identifier=phalanx | grep max-pod")
        server.run("systemctl stop phalanx")
        agent.run("cp /srv/config.yaml /etc/phalanx; systemctl restart phalanx")
        assert "Waiting for a majority" in agent.run("systemctl show --property=StatusText phalanx")
        server.run("systemctl start phalanx; phalanx get nodes")

        agent.run("systemctl stop phalanx; systemctl poweroff", check=False)
        agent.process.wait(timeout=120)
        for host in hosts.all:
            host.cut_power()
            host.power_on()
        diary(agent, "start", "end", "start")
        diary(server, "start", "start")

        assert "--yes" in refused(agent, "phalanx uninstall")
        agent.run("phalanx uninstall --yes --delete-data")
        diary(agent, "start", "end", "start", "end")
        server.run("phalanx uninstall --yes && /opt/download install server && phalanx get daemonset diary")
        report = server.run("phalanx uninstall --yes --delete-data")
        assert "kept in" not in report, report
        for host, before in zip(hosts.all, traces):
            assert (after := host.run(TRACES)) == before, f"{host.name} has changed from\n{before}to\n{after}"
        return server.run("systemctl --version").splitlines()[0]


def refused(host: Host, command: str) -> str:
    """Returns the output of a command that must fail."""
    return host.run(f"! {command.strip()} 2>&1")


def diary(host: Host, *entries: str) -> None:
    wait(f"{entries} on {host.name}", lambda: tuple(host.run("cat /srv/diary").split()) == entries)
