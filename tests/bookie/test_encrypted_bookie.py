"""A bookie by TLS: for servers of its cluster, each as far as its role allows."""

from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from magnetar.ledger.transport.bookie_rpc import AddStatus, EntryOutcome
from magnetar.metadata.model.codec import decode_bookie
from magnetar.node.certificates import new_authority
from magnetar.node.tls import ServerCertificate
from magnetar.roles.connections import Connections
from testing.certificate_files import write_certificate


@pytest.mark.parametrize(("role", "may_add"), [("broker", True), ("bookie", False)])
async def test_brokers_add_and_bookies_only_read(
    bookies: Any, writer: Any, keyspace: Any, tmp_path: Path, role: str, may_add: bool
) -> None:
    authority = new_authority("magnetar", days=1)

    def certificate(role: str) -> ServerCertificate:
        folder = write_certificate(tmp_path / role, authority, "127.0.0.1", role=role, cluster="magnetar")
        return ServerCertificate(folder, CollectorRegistry())

    bookie = await bookies.start(serve=True, certificate=certificate("bookie"))
    registered = await bookies.metadata.get(keyspace.bookie("bookie0"))
    registration = decode_bookie(registered.value)
    assert registration.internal_address == registration.address == bookie.address
    connections = Connections("magnetar", certificate(role).channel_tls)
    connection = connections.connect(registration)
    ledger = writer()
    added = await connection.add(ledger.add(0))
    while "Internal error from Core" in added.message:  # gRPC loses the reason if it writes when the call has ended.
        added = await connection.add(ledger.add(0))
    assert (added.status is AddStatus.OK) == may_add, added
    assert may_add or "does not allow this call" in added.message
    read = await connection.read(ledger.read(0, 0))
    assert read.responses[0].outcome is (EntryOutcome.HAVE if may_add else EntryOutcome.PROVABLY_NOT), read
    connections.disconnect(connection)
    await connections.close()
