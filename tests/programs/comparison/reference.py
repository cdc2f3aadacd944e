"""Starts the reference: kube-apiserver and etcd on loopback, without controllers or nodes."""

import ssl
from pathlib import Path

from harness import Conda, Machine, run

from .client import Client

# Every check has its own network namespace, so fixed ports are free.
PORT = 16443
ETCD_CLIENTS, ETCD_PEERS = "http://127.0.0.1:12379", "http://127.0.0.1:12380"

# Features that 1.34 has switched off, and whose fields Phalanx serves.
FEATURE_GATES = """
    ContainerRestartRules DeploymentReplicaSetTerminatingReplicas DRAConsumableCapacity DRADeviceBindingConditions
    DRADeviceTaints DRAExtendedResource DRAPartitionableDevices EnvFiles HostnameOverride HPAConfigurableTolerance
    ImageVolume MutableCSINodeAllocatableCount RelaxedServiceNameValidation ResourceHealthStatus StrictIPCIDRValidation
    UserNamespacesPodSecurityStandards
""".split()


def start(machine: Machine, packages: Conda, service_cidr: str) -> Client:
    directory = machine.work / "reference"
    directory.mkdir()
    _make_certificates(packages.bin("openssl"), directory)
    machine.start(
        packages.bin("etcd"),
        f"--data-dir={directory}/etcd",
        "--unsafe-no-fsync",
        f"--listen-client-urls={ETCD_CLIENTS}",
        f"--advertise-client-urls={ETCD_CLIENTS}",
        f"--listen-peer-urls={ETCD_PEERS}",
    )
    machine.start(
        packages.bin("kube-apiserver"),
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
        # Phalanx has a cluster setting instead of default tolerations.
        "--disable-admission-plugins=DefaultTolerationSeconds",
        "--service-account-issuer=https://kubernetes.default.svc",
        f"--service-account-key-file={directory}/ca.crt",
        f"--service-account-signing-key-file={directory}/ca.key",
        "--feature-gates=" + ",".join(f"{gate}=true" for gate in FEATURE_GATES),
    )
    tls = ssl.create_default_context(cafile=directory / "ca.crt")
    tls.load_cert_chain(directory / "admin.crt", directory / "admin.key")
    client = Client(f"https://127.0.0.1:{PORT}", tls)
    client.wait("/readyz", lambda answer: answer.accepted)
    return client


def _make_certificates(openssl: Path, directory: Path) -> None:
    def certificate(name: str, subject: str, *options: str) -> None:
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        run(openssl, "req", "-x509", *key, "-out", f"{name}.crt", "-subj", subject, *options, cwd=directory)

    signed = ["-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE"]
    certificate("ca", "/CN=kubernetes", "-addext", "keyUsage=keyCertSign")
    certificate("server", "/CN=kube-apiserver", *signed, "-addext", "subjectAltName=IP:127.0.0.1")
    certificate("admin", "/O=system:masters/CN=kubernetes-admin", *signed)
