"""A cluster of one size with its inputs, and a shell that reaches it."""

import base64
import json
import time

import inputs
from drills.cluster import Cluster
from drills.plan import Shape
from harness import Conda, Machine, run, wait
from usage import cpu_seconds

COMPOSE = Conda("docker-compose")
SECONDS_MAX = 1200
# The cluster is quiet if it uses at most this much more of a core than when it was idle.
QUIET_LOAD = 0.15
QUIET_SECONDS = 0.2
IDLE_SECONDS = 3
SETTLE_SECONDS_MAX = 60

PRELUDE = """
set -e
PATH=$PWD/bin:$PATH
route() { curl -sSf --cacert ca.pem --cert client.pem --key key.pem "$SERVER$@"; }
operate() { route "/phalanx/v1/operations/$1" --json @request.json; }
volume() { phalanx get pv -o 'jsonpath={.items[?(@.spec.claimRef.name=="data-tool-0")].spec.local.path}'; }
"""


class World:
    """`n1` is the only server. `tool-0` runs on the agent `n2`, so its streams cross the transport."""

    def __init__(self, machine: Machine, seed: int, scale: int) -> None:
        self.cluster = Cluster(machine, Shape(1, ["n1", "n2"]))
        self.directory = machine.work / f"inputs-{scale}"
        (self.directory / "bin").mkdir(parents=True)
        (self.directory / "bin/phalanx").symlink_to(machine.phalanx)
        (self.directory / "bin/docker-compose").symlink_to(COMPOSE.bin("docker-compose"))
        (self.directory / "prelude").write_text(PRELUDE)
        inputs.write_all(self.directory, seed, scale)

        self.variables = {
            "KUBECONFIG": str(self.cluster.kubeconfig),
            "SERVER": self.write_credentials(),
            "CLUSTER": str(self.cluster.directory),
            "SCALE": str(scale),
            "LOG_LINES": str(inputs.LOG_LINES * scale),
            "RESTIC_REPOSITORY": "repository",
            "RESTIC_PASSWORD_FILE": "passphrase",
        }
        self.start_tool()
        self.start_applications(machine, inputs.NODES * scale)
        self.idle_load = min(load(IDLE_SECONDS) for _ in range(3))

    def shell(self, script: str) -> None:
        run("sh", "-c", f". ./prelude; {script}", env=self.variables, cwd=self.directory, timeout=SECONDS_MAX)

    def settle(self) -> None:
        """Waits for the work that earlier commands have caused."""
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while load(QUIET_SECONDS) > self.idle_load + QUIET_LOAD:
            assert time.monotonic() < deadline, f"the cluster is still busy after {SETTLE_SECONDS_MAX} s"

    def write_credentials(self) -> str:
        """Writes the files for curl, and returns the server's URL."""
        config = json.loads(self.cluster.kubeconfig.read_text())
        fields = config["clusters"][0]["cluster"] | config["users"][0]["user"]
        for name, field in {"ca": "certificate-authority", "client": "client-certificate", "key": "client-key"}.items():
            (self.directory / f"{name}.pem").write_bytes(base64.b64decode(fields[f"{field}-data"]))
        return str(fields["server"])

    def start_tool(self) -> None:
        self.shell(f"""
            (umask 077; head -c 32 /dev/urandom | base64 >passphrase)
            mkdir backups
            printf 'to: %s\\npassphraseFile: %s\\n' "$PWD/backups" "$PWD/passphrase" >"$CLUSTER/backup.yaml"
            restic init
            phalanx image build-layout layout
            phalanx image load --name {inputs.IMAGE} layout
            phalanx cordon n1
            phalanx apply -f tool.yaml
            phalanx rollout status statefulset/tool
            phalanx uncordon n1
            cp data "$(volume)"
        """)

    def start_applications(self, machine: Machine, nodes: int) -> None:
        machine.nodes.append(
            machine.start(machine.phalanx, "--dir", self.cluster.directory, "simulate", f"--nodes={nodes}")
        )
        wait("the simulated nodes", lambda: len(self.cluster.items("v1", "Node")) == nodes + 2)

        self.shell("""
            phalanx create namespace apps
            phalanx create namespace drafts
            phalanx apply -f apps.yaml -f drafts.yaml
            phalanx wait -n apps deployments --all --for=condition=Available --timeout=10m
            phalanx set env -n apps deployment/web SECOND=revision
            phalanx rollout status -n apps deployment/web
        """)


def load(seconds: float) -> float:
    """Returns the share of a core that all other processes use."""
    before: float = cpu_seconds()
    time.sleep(seconds)
    after: float = cpu_seconds()
    return (after - before) / seconds
