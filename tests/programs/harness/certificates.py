"""Certificates for the servers of a check."""

from pathlib import Path

from .commands import run
from .machine import ADDRESS
from .packages import Conda

OPENSSL = Conda("openssl")


def self_signed(directory: Path, name: str) -> tuple[Path, Path]:
    """Returns a certificate for `name` and the machine's address, and its key. Needs OPENSSL."""
    certificate, key = directory / f"{name}.crt", directory / f"{name}.key"
    subject = ["-subj", f"/CN={name}", "-addext", f"subjectAltName=DNS:{name},IP:{ADDRESS}"]
    files = ["-out", certificate, "-keyout", key]
    run(OPENSSL.bin("openssl"), "req", "-x509", "-newkey", "rsa:2048", "-nodes", *subject, *map(str, files))
    return certificate, key


def issued(directory: Path, names: list[str]) -> tuple[Path, Path, Path]:
    """Returns a new certificate authority, its certificate for all `names`, and that one's key. Needs OPENSSL."""
    authority, authority_key = directory / "authority.crt", directory / "authority.key"
    certificate, key = directory / "issued.crt", directory / "issued.key"
    create = [OPENSSL.bin("openssl"), *"req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()]
    run(*create, "-subj", "/CN=authority", "-out", authority, "-keyout", authority_key)

    alternatives = ",".join(f"DNS:{name}" for name in names)
    extensions = ["-addext", f"subjectAltName={alternatives}", "-addext", "basicConstraints=CA:FALSE"]
    signer = ["-CA", authority, "-CAkey", authority_key]
    run(*create, "-subj", "/CN=server", *extensions, *signer, "-out", certificate, "-keyout", key)
    return authority, certificate, key
