"""Follows docs/production.md from step 3: writes its files and runs its commands, against machines with systemd and sshd.

Without WireGuard in the kernel, the setting that needs it is left out. The certificate authority is pebble.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

from harness import ADDRESS, Debian, Machine, http, run, wait
from harness.certificates import OPENSSL, self_signed
from harness.hosts import ROOT, Hosts
from harness.images import assemble

PEBBLE = Debian("pebble")
NEEDS = [ROOT, OPENSSL, PEBBLE]
SITE = "www.example.org"
PAGE = Path(__file__).resolve().parents[2] / "docs/production.md"


def check(machine: Machine) -> str:
    page = PAGE.read_text().partition("\n## 3. ")[2]
    # The machines share one disk, which may be nearly full.
    page = page.replace("\nsettings:\n", "\nsettings:\n  eviction-hard: nodefs.available<1Gi\n")
    has_wireguard = subprocess.run(["ip", "link", "add", "wg", "type", "wireguard"], capture_output=True).returncode == 0
    if not has_wireguard:
        page = page.replace("  encrypt-pod-traffic: true\n", "")
        page = page.replace("\nphalanx check\n", "\nphalanx check --skip encryption-in-transit\n")
    page, _, https = page.partition("\n## 10. ")
    setup, _, disaster = page.partition("\n## 9. ")
    setup += start_authority(machine, https)
    write_release(machine.phalanx)
    write_image()
    with Hosts(machine) as hosts:
        machines = hosts.boot("s1", "s2", "s3", "a1")
        shutil.copy(hosts.ssh_config, "/etc/ssh/ssh_config")
        Path("bin").mkdir()
        Path("bin/phalanx").symlink_to(machine.phalanx)
        variables = os.environ | {"PATH": f"{machine.work}/bin:{os.environ['PATH']}", "CURL_CA_BUNDLE": "root.crt"}
        subprocess.run(["sh", "-exc", script(setup)], env=variables, stdin=subprocess.DEVNULL, check=True)

        for host in machines[:3]:
            host.cut_power()
            wait("a write", lambda: run("kubectl", "--kubeconfig=prod.kubeconfig", "create", "namespace", host.name))
            wait("an answer", lambda: http(f"http://{machines[3].address}/") == "answer")
            wait("the site", lambda: run("curl", "-sS", "-m3", "--cacert", "root.crt", f"https://{SITE}/") == "answer")
            host.power_on()
            wait("all nodes", lambda: host.run("phalanx doctor"))

        for host in machines[:3]:
            host.cut_power()
        for host, new in zip(machines, hosts.boot("new1", "new2", "new3")):
            new.run("mkdir -p /var/disk/lost+found /var/lib/phalanx && mount --bind /var/disk /var/lib/phalanx")
            disaster = disaster.replace(host.address, new.address)
            Path("cluster.yaml").write_text(Path("cluster.yaml").read_text().replace(host.address, new.address))
        subprocess.run(["sh", "-exc", script(disaster)], env=variables, stdin=subprocess.DEVNULL, check=True)
        run("kubectl", "--kubeconfig=prod.kubeconfig", "wait", "--for=condition=Ready", "node", "s1", "s2", "s3", "a1")
        wait("an answer", lambda: http(f"http://{new.address}/") == "answer")
    return "with WireGuard" if has_wireguard else "without WireGuard, which this kernel lacks"


def start_authority(machine: Machine, section: str) -> str:
    """Starts pebble, writes its root to `root.crt`, and returns the section with pebble as its authority."""
    certificate, key = self_signed(machine.work, "pebble")
    listeners = {"listenAddress": f"{ADDRESS}:14000", "managementListenAddress": f"{ADDRESS}:15000"}
    config = listeners | {"certificate": str(certificate), "privateKey": str(key), "httpPort": 80, "tlsPort": 443}
    Path("pebble.json").write_text(json.dumps({"pebble": config}))
    with open("/etc/hosts", "a") as names:
        names.write(f"192.0.2.80 {SITE}\n")
    machine.start(PEBBLE.bin("pebble"), "-config", "pebble.json", env={"PEBBLE_VA_NOSLEEP": "1"})
    root = wait("pebble", lambda: run("curl", "-sS", "--cacert", certificate, f"https://{ADDRESS}:15000/roots/0"))
    Path("root.crt").write_text(root)

    public = "acmeServer: letsencrypt\n"
    private = f"acmeServer: https://{ADDRESS}:14000/dir\n  acmeCa: {json.dumps(certificate.read_text())}\n"
    assert section.count(public) == 1
    return section.replace(public, private)


def script(page: str) -> str:
    lines = "docker() { tar -C image -c .; }\n"
    for language, text in re.findall(r"^```(\w+)\n(.*?)^```", page, re.MULTILINE | re.DOTALL):
        lines += text if language == "sh" else f"cat >{text.split()[1]} <<'END'\n{text}END\n"
    return lines


def write_release(binary: Path) -> None:
    stem = f"phalanx-{run(binary, '--version').split()[1]}-linux-{os.uname().machine}"
    tarball = Path(f"dist/{stem}.tar.gz")
    tarball.parent.mkdir()
    with tarfile.open(tarball, "w:gz", compresslevel=0) as archive:
        archive.add(binary, f"{stem}/bin/phalanx")
        archive.add(PAGE, f"{stem}/share/doc/phalanx/{PAGE.name}")
    shutil.copy(PAGE.parents[1] / "tools/xtask/dist/install.sh", "dist")
    Path("dist/SHA256SUMS").write_text(f"{hashlib.sha256(tarball.read_bytes()).hexdigest()}  {tarball.name}\n")


def write_image() -> None:
    files = {"/www/index.html": "answer", "/serve": "#!/bin/sh\nexec httpd -f -p 8080 -h /www\n"}
    assemble(Path("image"), [], files, command="/serve")
    index = json.loads(Path("image/index.json").read_text())
    index["manifests"][0]["annotations"] = {"io.containerd.image.name": "registry.example/web:1"}
    Path("image/index.json").write_text(json.dumps(index))
