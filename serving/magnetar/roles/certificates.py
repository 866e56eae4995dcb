"""The files of a cluster's CA, and of the certificates that it issues."""

import os
import re
from collections.abc import Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from magnetar.node.authorization import principal_of_certificate
from magnetar.node.certificates import KeyPair, facts_of, issue, new_authority
from magnetar.node.tls import CA_FILE, CERTIFICATE_FILE, KEY_FILE

CA_KEY_FILE = "ca.key"
SECRET = (".key", ".token")
CLIENT_ROLE = re.compile(r"client/\w[\w.-]{0,63}", re.ASCII)
"""The name becomes the common name, which has at most 64 characters."""
HOST_NAME = re.compile(r"(\*\.)?[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")


class CertificatesError(Exception):
    """A certificate operation failed. The message is one line that gives the cause and the remedy."""


def create_authority(folder: Path, cluster: str, days: int) -> dict[str, str]:
    """Creates a CA as the files ca.crt and ca.key, and returns their paths.

    An existing CA is never replaced. Raises CertificatesError.
    """
    if (folder / CA_KEY_FILE).exists() or (folder / CA_FILE).exists():
        raise CertificatesError(f"the directory already has a CA: choose another directory (directory=`{folder}`)")
    made = new_authority(cluster, days)
    write_files(folder, {CA_KEY_FILE: made.key, CA_FILE: made.certificate})
    return {"certificate": str(folder / CA_FILE), "key": str(folder / CA_KEY_FILE)}


def issue_certificate(folder: Path, role: str, hosts: Sequence[str], days: int, cluster: str) -> dict[str, str]:
    """Issues a certificate into the directory of its role, replacing its files. Raises CertificatesError."""
    identity = f"spiffe://{cluster}/{role}"
    is_client = CLIENT_ROLE.fullmatch(role) is not None
    if (
        not re.fullmatch(r"[\w./-]+", role)
        or ".." in role
        or not (is_client or principal_of_certificate(identity, cluster))
    ):
        raise CertificatesError(
            f"the certificate's role must be broker, bookie, metadata, operator/NAME or client/NAME (got=`{role}`)"
        )
    if not hosts and not (is_client or role.startswith("operator/")):
        raise CertificatesError("a server's certificate must name the hosts that others connect to: add --host HOST")
    for host in hosts:
        if not _is_host(host):
            raise CertificatesError(f"--host takes a host name or IP address, without a port: got=`{host}`")
    try:
        authority = KeyPair((folder / CA_FILE).read_bytes(), (folder / CA_KEY_FILE).read_bytes())
        made = issue(authority, identity, hosts, days)
    except OSError as error:
        raise CertificatesError(
            f"cannot read the CA: {(error.strerror or '').lower()}; create one with `magnetar certs init {folder}` "
            f"(file=`{error.filename}`)"
        ) from None
    except (ValueError, TypeError) as error:
        raise CertificatesError(f"the CA cannot be used: {error} (directory=`{folder}`)") from None
    # A client must trust the cluster's CA, which is not the one that issues its certificate.
    trusted = {} if is_client else {CA_FILE: authority.certificate}
    write_files(folder / role, {**trusted, KEY_FILE: made.key, CERTIFICATE_FILE: made.certificate})
    return {"directory": str(folder / role), "ends": _time(facts_of(made.certificate).ends)}


def _is_host(text: str) -> bool:
    try:
        ip_address(text.strip("[]"))
    except ValueError:
        return HOST_NAME.fullmatch(text) is not None
    return True


def certificates_in(folder: Path) -> list[dict[str, Any]]:
    """Describes each certificate under the folder. Raises CertificatesError if there is none."""
    found = []
    for file in sorted(folder.rglob("*.crt")):
        try:
            facts = facts_of(file.read_bytes())
        except OSError, ValueError:
            raise CertificatesError(f"cannot read this certificate: file=`{file}`") from None
        found.append(
            {
                "file": str(file.relative_to(folder)),
                "subject": facts.subject,
                "issuer": facts.issuer,
                "hosts": list(facts.hosts),
                "identities": list(facts.identities),
                "begins": _time(facts.begins),
                "ends": _time(facts.ends),
            }
        )
    if not found:
        raise CertificatesError(f"the directory has no certificates: directory=`{folder}`")
    return found


def _time(moment: Any) -> str:
    return f"{moment:%Y-%m-%dT%H:%M:%SZ}"


def write_files(folder: Path, files: dict[str, bytes]) -> None:
    """Replaces each file atomically, in the given order. Keys and tokens are created readable only by this user.

    Raises CertificatesError. If the disk is full, no file is changed.
    """
    written = {folder / f".{name}.new": folder / name for name in files}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for new, (name, content) in zip(written, files.items(), strict=True):
            new.unlink(missing_ok=True)
            descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if name.endswith(SECRET) else 0o644)
            with os.fdopen(descriptor, "wb") as opened:
                opened.write(content)
                opened.flush()
                os.fsync(descriptor)  # Otherwise a file may be empty after a power failure.
        for new, file in written.items():
            new.replace(file)
    except OSError as error:
        raise CertificatesError(
            f"cannot write to the directory: {(error.strerror or str(error)).lower()} (directory=`{folder}`)"
        ) from None
