"""Certificates for servers of a test, as `magnetar certs issue` writes them."""

from pathlib import Path

from magnetar.node.certificates import KeyPair, issue


def write_certificate(
    folder: Path, authority: KeyPair, *hosts: str, days: int = 365, role: str = "broker", cluster: str = "test"
) -> Path:
    """Fills the folder, or replaces what it has."""
    made = issue(authority, f"spiffe://{cluster}/{role}", hosts, days)
    folder.mkdir(exist_ok=True)
    (folder / "tls.key").touch(0o600)
    (folder / "tls.key").write_bytes(made.key)
    (folder / "tls.crt").write_bytes(made.certificate)
    (folder / "ca.crt").write_bytes(authority.certificate)
    return folder
