"""PostgreSQL under Patroni: the primary's node loses power during writes, and no acknowledged row is lost."""

from harness import Conda, Machine, wait

POSTGRES = Conda("postgresql", pip=["patroni[kubernetes]", "psycopg2-binary"])
NEEDS = [POSTGRES]

CONFIG = """
scope: db
kubernetes: {namespace: default, labels: {app: db}, use_endpoints: true, ports: [{name: sql, port: 5432}]}
restapi: {listen: "0.0.0.0:8008"}
bootstrap:
  dcs: {ttl: 20, loop_wait: 2, retry_timeout: 8, synchronous_mode: true, postgresql: {use_pg_rewind: true}}
  initdb: [data-checksums, no-sync, {locale: C}, {encoding: UTF8}]
postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/pg
  authentication:
    superuser: {username: postgres, password: secret}
    replication: {username: standby, password: secret}
  parameters: {unix_socket_directories: /tmp, wal_keep_size: 256MB}
  pg_hba: [local all all trust, host all all all scram-sha-256, host replication standby all scram-sha-256]
"""

# Prints each number that the primary has committed. It has no timeout, so Phalanx must reset a dead connection.
WRITER = """
import itertools, time, psycopg2
cursor = None
for number in itertools.count():
    try:
        if not cursor:
            connection = psycopg2.connect(host="db", user="postgres", password="secret", connect_timeout=3)
            connection.autocommit = True
            cursor = connection.cursor()
        cursor.execute("insert into numbers values (%s)", [number])
        print(number, flush=True)
    except psycopg2.Error:
        cursor = None
    time.sleep(0.02)
"""

MANIFESTS = """
apiVersion: v1
kind: ServiceAccount
metadata: {name: db}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: db}
rules:
- {apiGroups: [""], resources: [endpoints, pods], verbs: [get, list, watch, patch, update]}
- {apiGroups: [""], resources: [endpoints, services], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: db}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: db}
subjects: [{kind: ServiceAccount, name: db}]
---
# No selector: Patroni writes the Endpoints, which are also its leader lock.
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {ports: [{name: sql, port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 2
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db, cluster-name: db}}
    spec:
      serviceAccountName: db
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
      containers:
      - name: patroni
        image: postgres:1
        command: [patroni, /etc/patroni.yaml]
        env:
        - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
        - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
        readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 2, timeoutSeconds: 5}
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""


def check(machine: Machine) -> str:
    cluster = machine.cluster(nodes=3)
    cluster.image("postgres:1", POSTGRES, files={"/etc/patroni.yaml": CONFIG, "/writer.py": WRITER})

    def sql(pod: str, query: str) -> list[str]:
        return cluster.exec(pod, "psql", "--host=/tmp", "--username=postgres", "-Atc", query).split()

    def acknowledged() -> set[str]:
        return set(cluster.kubectl("logs", "writer").split())

    def wait_for_standby(pod: str) -> None:
        wait("Patroni's standby", lambda: cluster.get("endpoints/db-sync")["metadata"]["annotations"]["sync_standby"])
        wait("synchronous replication", lambda: sql(pod, "select sync_state from pg_stat_replication") == ["sync"])

    # The only server has to survive, so it runs the writer and no database.
    cluster.kubectl("cordon", "n1")
    cluster.apply(MANIFESTS)
    cluster.ready("app=db", 2)
    [primary], [standby] = cluster.ready("role=primary"), cluster.ready("role=replica")
    old, new, node = primary["metadata"]["name"], standby["metadata"]["name"], primary["spec"]["nodeName"]
    wait_for_standby(old)
    sql(old, "create table numbers (number int primary key)")
    on_server = '--overrides={"spec": {"nodeName": "n1"}}'
    cluster.kubectl("run", "writer", "--image=postgres:1", on_server, "--", "python", "/writer.py")
    wait("the first writes", lambda: len(acknowledged()) > 100)

    cluster.phalanx("chaos", "kill", node)
    wait("the standby's promotion", lambda: sql(new, "select pg_is_in_recovery()") == ["f"])
    before = len(acknowledged())
    wait("writes to the new primary", lambda: len(acknowledged()) > before + 100)

    cluster.phalanx("chaos", "start", node)
    wait_for_standby(new)
    rows = acknowledged()
    lost = rows - set(sql(new, "select number from numbers"))
    assert not lost, f"the new primary lacks the acknowledged rows {sorted(lost)}"
    wait("all rows on the old primary", lambda: rows <= set(sql(old, "select number from numbers")))
    assert sql(old, "select pg_is_in_recovery()") == ["t"], "the old primary did not become a standby"
    return f"PostgreSQL {POSTGRES.version('postgresql')}, Patroni {POSTGRES.version('patroni')}"
