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
