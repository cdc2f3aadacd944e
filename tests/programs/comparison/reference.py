"""Starts the reference: kube-apiserver and etcd on loopback, without nodes, and with controllers only on request.

benches/kubernetes builds its control plane from the same parts.
"""

import base64
import json
from pathlib import Path

from harness import Conda, Machine, run

from .client import Client

PACKAGES = Conda("kubernetes-server=1.34", "etcd", "openssl")

# Every check has its own network namespace, so fixed ports are free.
PORT, ETCD_PORT = 16443, 12379
ETCD_CLIENTS, ETCD_PEERS = f"http://127.0.0.1:{ETCD_PORT}", "http://127.0.0.1:12380"

# Features that 1.34 has switched off, and whose fields Phalanx serves.
FEATURE_GATES = """
    ContainerRestartRules DeploymentReplicaSetTerminatingReplicas DRAConsumableCapacity DRADeviceBindingConditions
    DRADeviceTaints DRAExtendedResource DRAPartitionableDevices EnvFiles HostnameOverride HPAConfigurableTolerance
    ImageVolume MutableCSINodeAllocatableCount RelaxedServiceNameValidation ResourceHealthStatus StrictIPCIDRValidation
    UserNamespacesPodSecurityStandards
""".split()


def start(machine: Machine, service_cidr: str) -> Client:
    directory = machine.work / "reference"
    kubeconfig = prepare(directory)
    machine.start(PACKAGES.bin("etcd"), *etcd_flags(directory), "--unsafe-no-fsync")
    machine.start(
        PACKAGES.bin("kube-apiserver"),
        *api_server_flags(directory, service_cidr),
        # Phalanx has a cluster setting instead of default tolerations.
        "--disable-admission-plugins=DefaultTolerationSeconds",
        "--feature-gates=" + ",".join(f"{gate}=true" for gate in FEATURE_GATES),
    )
    client = Client.from_kubeconfig(kubeconfig)
    client.wait("/readyz", lambda answer: answer.accepted)
    return client


def start_controllers(machine: Machine, *names: str) -> None:
    directory = machine.work / "reference"
    machine.start(
        PACKAGES.bin("kube-controller-manager"),
        f"--kubeconfig={directory}/kubeconfig",
        f"--root-ca-file={directory}/ca.crt",
        f"--controllers={','.join(names)}",
        "--leader-elect=false",
        "--secure-port=0",
        "--kube-api-qps=1000",
        "--pvclaimbinder-sync-period=2s",
    )


def prepare(directory: Path) -> Path:
    """Creates `directory` with certificates, and returns the path of an administrator's kubeconfig."""

    def data(name: str) -> str:
        return base64.b64encode((directory / name).read_bytes()).decode()

    directory.mkdir()
    _make_certificates(PACKAGES.bin("openssl"), directory)
    cluster = {"server": f"https://127.0.0.1:{PORT}", "certificate-authority-data": data("ca.crt")}
    user = {"client-certificate-data": data("admin.crt"), "client-key-data": data("admin.key")}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "reference",
        "clusters": [{"name": "reference", "cluster": cluster}],
        "users": [{"name": "admin", "user": user}],
        "contexts": [{"name": "reference", "context": {"cluster": "reference", "user": "admin"}}],
    }
    (directory / "kubeconfig").write_text(json.dumps(config))
    return directory / "kubeconfig"


def etcd_flags(directory: Path) -> list[str]:
    return [
        f"--data-dir={directory}/etcd",
        f"--listen-client-urls={ETCD_CLIENTS}",
        f"--advertise-client-urls={ETCD_CLIENTS}",
        f"--listen-peer-urls={ETCD_PEERS}",
    ]


def api_server_flags(directory: Path, service_cidr: str) -> list[str]:
    return [
        f"--etcd-servers={ETCD_CLIENTS}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        f"--secure-port={PORT}",
        "--endpoint-reconciler-type=none",
        f"--service-cluster-ip-range={service_cidr}",
        f"--tls-cert-file={directory}/server.crt",
        f"--tls-private-key-file={directory}/server.key",
        f"--client-ca-file={directory}/ca.crt",
        "--authorization-mode=Node,RBAC",
        "--allow-privileged",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={directory}/ca.crt",
        f"--service-account-signing-key-file={directory}/ca.key",
    ]


def _make_certificates(openssl: Path, directory: Path) -> None:
    def certificate(name: str, subject: str, *options: str) -> None:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        run(openssl, "req", "-x509", *key, "-out", f"{name}.crt", "-subj", subject, *options, cwd=directory)

    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    certificate("ca", "/CN=kubernetes", "-addext", "keyUsage=keyCertSign")
    certificate("server", "/CN=kube-apiserver", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
    certificate("admin", "/O=system:masters/CN=kubernetes-admin", *signed)
