"""Follows docs/operate/database.md on machines that lose power silently, with all timing at its defaults.

No acknowledged row is lost, clients recover by themselves, and every member rejoins.
"""

import json
import re
import shutil
import tempfile
from itertools import pairwise
from pathlib import Path

from harness import Cluster, Machine, Package, run, wait
from harness.hosts import ROOT, Hosts
from harness.manual import Manual
from harness.packages import INSTALL_SECONDS_MAX
from storms.machines import Node

PAGE = (Path(__file__).resolve().parents[2] / "docs/operate/database.md").read_text()
[DOCKERFILE] = re.findall(r"^```dockerfile\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
[IMAGE_NAME] = re.findall(r"docker build --tag (\S+)", PAGE)
MEMBERS = ["pg-0", "pg-1", "pg-2"]
REJOIN_SECONDS_MAX = 300

# Prints each row that the primary has committed. A row is the time at which it was sent.
WRITER = """
import sys, time, psycopg2
cursor = None
while True:
    try:
        if not cursor:
            connection = psycopg2.connect(sys.argv[1])
            connection.autocommit = True
            cursor = connection.cursor()
        number = time.monotonic_ns()
        cursor.execute("insert into numbers values (%s)", [number])
        print(number, flush=True)
    except psycopg2.Error:
        cursor = None
    time.sleep(0.05)
"""
URL = "$(DATABASE_URL)"
# The last value of a parameter counts.
URL_WITHOUT_TIMEOUTS = URL + "&tcp_user_timeout=0&keepalives=0"


class Image(Package):
    """The OCI layout of a Dockerfile. debootstrap replaces its base image, so that no image registry is needed."""

    def __init__(self, dockerfile: str, tag: str) -> None:
        super().__init__("patroni-image")
        self.dockerfile = dockerfile
        self.tag = tag

    def download(self) -> None:
        [suite] = re.findall(r"^FROM debian:(\w+)$", self.dockerfile, re.MULTILINE)

        with tempfile.TemporaryDirectory(dir=self.cache) as work:

            def buildah(*arguments: str) -> str:
                storage = ["--storage-driver=vfs", f"--root={work}/storage", f"--runroot={work}/run"]
                return run("buildah", *storage, *arguments, timeout=INSTALL_SECONDS_MAX).strip()

            base = buildah("from", "scratch")
            run("debootstrap", "--variant=minbase", suite, buildah("mount", base), timeout=INSTALL_SECONDS_MAX)
            buildah("run", "--isolation=chroot", base, "apt-get", "distclean")
            buildah("commit", "--rm", base, "localhost/base")

            context = Path(work, "context")
            context.mkdir()
            (context / "Dockerfile").write_text(self.dockerfile)
            target = f"--tag=oci:{self.path}:{self.tag}"
            buildah("build", "--isolation=chroot", "--pull-never", "--from=localhost/base", target, str(context))


IMAGE = Image(DOCKERFILE, IMAGE_NAME)
NEEDS = [ROOT, IMAGE]


class Database:
    """Three servers with a member each, and an agent for the clients that have to survive."""

    def __init__(self, hosts: Hosts) -> None:
        self.nodes = {node.name: node for node in hosts.boot("s1", "s2", "s3", "a1", kind=Node)}
        self.cluster = Cluster(hosts.machine, hosts.machine.work)
        self.writers: list[str] = []

        first, *others = self.nodes.values()
        first.run("phalanx install server")
        for node in others:
            token = first.run(f"phalanx token create --role {node.role}")
            node.run(f"phalanx install {node.role} --join-file -", stdin=token)

        shutil.copy(first.home / "kubeconfig", self.cluster.kubeconfig)
        self.use_server(first)

        self.manual = Manual(hosts.machine.phalanx)
        self.manual.text = PAGE
        self.manual.variables["KUBECONFIG"] = str(self.cluster.kubeconfig)

    def install(self) -> None:
        Path("images").mkdir()
        Path("images", re.sub("[/:]", "_", IMAGE_NAME)).symlink_to(IMAGE.path)
        self.cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=baseline")
        self.cluster.kubectl("cordon", "a1")
        self.manual.follow("2. Start the database", "3. Connect with timeouts")

        primary, _ = self.wait_for_replication()
        self.sql(primary, "set role app; create table numbers (number bigint primary key)")

    def use_server(self, server: Node) -> None:
        config = json.loads(self.cluster.kubeconfig.read_text())
        config["clusters"][0]["cluster"]["server"] = f"https://{server.address}:6443"
        self.cluster.kubeconfig.write_text(json.dumps(config))

    def node_of(self, pod: str) -> Node:
        return self.nodes[self.cluster.get("pod", pod)["spec"]["nodeName"]]

    def pull_plug(self, member: str) -> Node:
        node = self.node_of(member)
        self.use_server(next(other for other in self.nodes.values() if other.role == "server" and other is not node))
        node.pull_plug()
        return node

    def sql(self, member: str, query: str) -> list[str]:
        return self.cluster.exec(member, "psql", "app", "-Atc", query).split()

    def start_client(self, name: str, *command: str, node: str = "a1") -> None:
        secret = {"secretRef": {"name": "pg-app"}}
        container = {"name": name, "image": IMAGE_NAME, "command": command, "envFrom": [secret]}
        spec = {"nodeName": node, "restartPolicy": "Never", "containers": [container]}
        self.cluster.apply(json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}))

    def start_writer(self, name: str, url: str) -> None:
        self.start_client(name, "python3", "-c", WRITER, url)
        self.writers.append(name)
        self.wait_for_writes(name)

    def acknowledged(self, writer: str) -> list[str]:
        return wait(f"the log of {writer}", lambda: self.cluster.kubectl("logs", writer).split())

    def wait_for_writes(self, writer: str) -> None:
        before = len(self.acknowledged(writer))
        wait(f"further rows from {writer}", lambda: len(self.acknowledged(writer)) > before + 100)

    def wait_for_promotion(self, member: str) -> None:
        wait(f"the promotion of {member}", lambda: self.sql(member, "select pg_is_in_recovery()") == ["f"])

    def wait_for_replication(self) -> tuple[str, str]:
        """Waits until both standbys stream, and returns the primary and its synchronous standby."""

        def roles() -> tuple[str, str]:
            recorded = self.cluster.get("endpoints/pg-sync")["metadata"]["annotations"]
            primary = recorded["leader"]
            standby = recorded["sync_standby"]

            query = "select application_name, sync_state from pg_stat_replication where state = 'streaming'"
            streams = self.sql(primary, query)
            assert len(streams) == 2 and f"{standby}|sync" in streams, streams
            return primary, standby

        found = wait("synchronous replication", roles, REJOIN_SECONDS_MAX)
        self.cluster.ready("app=pg", len(MEMBERS))
        return found

    def assert_rejoins_without_loss(self, member: str) -> None:
        primary, _ = self.wait_for_replication()
        rows = {row for writer in self.writers for row in self.acknowledged(writer)}

        lost = rows - set(self.sql(primary, "select number from numbers"))
        assert not lost, f"the primary lacks the acknowledged rows {sorted(lost)}"

        wait(f"all rows on {member}", lambda: rows <= set(self.sql(member, "select number from numbers")))
        assert self.sql(member, "select pg_is_in_recovery()") == ["t"], f"{member} did not become a standby"


def check(machine: Machine) -> str:
    with Hosts(machine) as hosts:
        database = Database(hosts)
        try:
            database.install()
            database.start_writer("writer", URL)

            for scenario in (clients_follow_the_primary, taint_releases_hanging_client, standby_is_lost_for_good):
                before = len(database.acknowledged("writer"))
                scenario(database)

                times_ns = map(int, database.acknowledged("writer")[before - 1 :])
                gap_ns = max(later - earlier for earlier, later in pairwise(times_ns))
                print(f"{scenario.__name__}: writes paused for {gap_ns / 1e9:.0f} s", flush=True)
        except AssertionError:
            database.cluster.diagnose()
            raise

        postgres = database.sql(MEMBERS[0], "show server_version")[0]
        patroni = database.cluster.exec(MEMBERS[0], "patroni", "--version").split()[-1]
        return f"PostgreSQL {postgres}, Patroni {patroni}"


def clients_follow_the_primary(database: Database) -> None:
    """Nobody proves the machine's death. The reader has nothing left to send, so only keepalives can release it."""
    primary, standby = database.wait_for_replication()
    database.start_client("reader", "psql", URL, "-c", "select pg_sleep(3600)")
    wait("the query", lambda: database.sql(primary, "select pid from pg_stat_activity where wait_event = 'PgSleep'"))

    node = database.pull_plug(primary)
    database.wait_for_promotion(standby)
    database.wait_for_writes("writer")
    wait("the reader's timeout", lambda: "timed out" in database.cluster.kubectl("logs", "reader"))

    node.power_on()
    database.assert_rejoins_without_loss(primary)


def taint_releases_hanging_client(database: Database) -> None:
    database.start_writer("careless", URL_WITHOUT_TIMEOUTS)
    primary, standby = database.wait_for_replication()

    node = database.pull_plug(primary)
    before = database.acknowledged("careless")
    database.wait_for_promotion(standby)
    database.wait_for_writes("writer")
    assert database.acknowledged("careless") == before, "a writer without timeouts noticed a silent power loss"

    database.manual.variables["NODE"] = node.name
    database.manual.follow("Release clients that hang")
    database.wait_for_writes("careless")

    node.power_on()
    database.manual.follow("Bring the machine back")
    database.assert_rejoins_without_loss(primary)


def standby_is_lost_for_good(database: Database) -> None:
    """Two clients abandon their locks: one dies with the standby, outside a transaction, and one hangs inside one."""
    primary, standby = database.wait_for_replication()

    def locks() -> list[str]:
        return database.sql(primary, "select objid from pg_locks where locktype = 'advisory'")

    def hold(name: str, query: str, node: str) -> None:
        database.start_client(name, "psql", URL, "-c", query, "-c", r"\! sleep infinity", node=node)

    hold("dead", "select pg_advisory_lock(1)", database.node_of(standby).name)
    hold("hung", "begin; select pg_advisory_xact_lock(2)", "a1")
    wait("both locks", lambda: len(locks()) == 2)

    node = database.pull_plug(standby)
    database.wait_for_writes("writer")
    wait("the release of the dead client's lock", lambda: "1" not in locks())
    wait("the release of the hung client's lock", lambda: "2" not in locks())

    database.cluster.kubectl("uncordon", "a1")
    database.node_of(primary).run(f"phalanx node remove {node.name}")
    database.manual.variables["MEMBER"] = standby
    database.manual.follow("Replace a member")
    database.assert_rejoins_without_loss(standby)
