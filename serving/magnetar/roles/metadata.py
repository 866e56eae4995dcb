"""The metadata role: a metadata store with etcd's API in a process of its own."""

from collections.abc import Callable

from magnetar.metadata.server.server import DATABASE_NAME, MetadataServer
from magnetar.node.authorization import certificates_only
from magnetar.node.lifecycle import Stack
from magnetar.node.open_ports import open_ports
from magnetar.node.server import InternalPort
from magnetar.node.settings import MetadataSettings
from magnetar.node.telemetry import new_registry
from magnetar.roles.open_ports import metadata_refusal
from magnetar.roles.own_certificate import own_certificate
from magnetar.roles.private_files import keep_private
from magnetar.roles.process import Ready, RoleError, run_role, start_http


def run_metadata(settings: MetadataSettings, on_ready: Callable[[Ready], None]) -> None:
    """Runs a metadata server until SIGINT or SIGTERM.

    Stops everything and raises RoleError if the server cannot start, or if its database has failed and must be
    reopened.
    """
    started: list[MetadataServer] = []

    async def start(parts: Stack) -> Ready:
        return await _start(settings, parts, started)

    async def until_broken() -> str:
        return await started[0].until_broken()

    run_role(settings, start, on_ready, until_broken=until_broken)


async def _start(settings: MetadataSettings, parts: Stack, started: list[MetadataServer]) -> Ready:
    registry = new_registry()

    def problems() -> list[str]:
        return started[0].problems() if started else ["the metadata server is starting"]

    if refusal := await metadata_refusal(settings, settings.data_dir / DATABASE_NAME):
        raise RoleError(refusal)
    certificate = await own_certificate("metadata", settings, registry, parts)
    if certificate is not None:
        keep_private(settings.data_dir, f"{DATABASE_NAME}*")
    context = None if certificate is None else certificate.context
    http = start_http(settings, registry, problems, parts, context, lambda: not settings.listen)
    internal, authorizer = None, None
    if certificate is not None and settings.internal_listen:
        internal = InternalPort(settings.internal_listen, settings.internal_host, certificate)
        authorizer = certificates_only(certificate.cluster_of("metadata"))
    server = await MetadataServer.open(
        settings.data_dir,
        settings.listen,
        registry,
        advertised_address=settings.advertised_address,
        authorizer=authorizer,
        internal=internal,
        per_host_max=settings.connections_per_host,
        is_open=bool(open_ports(settings, is_enforced=False)),
    )
    parts.push("metadata server", server.stop)
    started.append(server)
    return Ready("metadata", "", server.address, http, "")
