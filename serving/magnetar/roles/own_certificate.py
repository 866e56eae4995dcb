"""The certificate of a role process. It is checked at startup, and its files are watched while the process runs."""

from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from prometheus_client import CollectorRegistry

from magnetar.node.lifecycle import Stack
from magnetar.node.settings import BrokerSettings, Joining, Listening
from magnetar.roles.process import RoleError
from magnetar.runtime.supervisor import Supervisor

if TYPE_CHECKING:
    from magnetar.node.tls import ServerCertificate


async def own_certificate(
    role: str, settings: Listening, registry: CollectorRegistry, parts: Stack
) -> ServerCertificate | None:
    """Loads the certificate, or returns None without `tls_dir`. Raises RoleError if peers would reject it."""
    if not settings.tls_dir:
        return None
    # Imported here so that processes without TLS need neither the library nor its memory.
    from magnetar.node.tls import ServerCertificate, TlsError

    try:
        certificate = ServerCertificate(Path(settings.tls_dir), registry)
        certificate.check = lambda found: _check(found, role, settings)
        certificate.check(certificate)
    except TlsError as refused:
        raise RoleError(str(refused)) from None
    if isinstance(settings, BrokerSettings):
        trust_clients(certificate, settings)
    tasks = Supervisor(structlog.get_logger(__name__))
    tasks.keep_running(certificate.follow, "follow the certificate")
    parts.push_tasks("certificate", tasks)
    return certificate


def trust_clients(certificate: ServerCertificate, settings: BrokerSettings) -> None:
    """Lets clients log in with certificates, if `client_ca_file` is set. Raises RoleError."""
    from magnetar.node.tls import TlsError

    try:
        if settings.client_ca_file:
            certificate.trust_clients(Path(settings.client_ca_file))
    except TlsError as refused:
        raise RoleError(str(refused)) from None


def _check(certificate: ServerCertificate, role: str, settings: Listening) -> None:
    """Checks that the certificate suits the role and its configured ports. Raises TlsError."""
    if isinstance(settings, BrokerSettings) and settings.tls_listen:
        certificate.check_key_type()
        certificate.check_names(settings.tls_host)
    if isinstance(settings, BrokerSettings) and settings.certificate_listen:
        certificate.check_key_type()
        certificate.check_names(settings.certificate_host, "certificate_advertised_address")
    if isinstance(settings, Joining) and not settings.plain_metadata:
        certificate.check_authority()
    if settings.internal_listen:
        certificate.check_key_type()
        certificate.check_names(settings.internal_host, "advertised_address")
        certificate.check_authority()
        certificate.check_cluster(role, settings.cluster if isinstance(settings, Joining) else "")
