"""Calls between two clusters: who is admitted, and how a cluster learns of a newer term."""

from dataclasses import replace

import pytest

from magnetar.metadata.model.geo_records import GeoPhase, is_primary_in
from magnetar.node.rpc import RpcError
from magnetar.roles.peer_transport import open_grpc_transport
from magnetar.v1 import common_pb2, geo_pb2
from testing.geo_world import NAMESPACE, Regions


async def test_a_broker_reaches_the_peer_through_its_context_file(regions: Regions) -> None:
    await regions.store_records()
    connection, sender = await regions.east.broker.geo.connections.to(regions.east.record())
    greeting = await connection.call("GreetPeer", geo_pb2.GreetPeerRequest(), geo_pb2.GreetPeerResponse)
    assert (greeting.instance, greeting.obstacle) == (regions.west.instance, "")
    assert await regions.west.broker.geo.callers.admit(NAMESPACE, sender) == regions.west.record()


@pytest.mark.parametrize(
    ("text", "problem"),
    [(None, "cannot read the context"), ("", "does not name the peer"), ("mgn_secret", "must be a TOML file")],
)
async def test_an_unusable_context_file_is_explained(regions: Regions, text: str | None, problem: str) -> None:
    path = regions.west.context.with_name("other.toml")
    if text is not None:
        path.write_text(text)
    with pytest.raises(RpcError, match=problem) as refused:
        await regions.east.broker.geo.connections.open(str(path))
    assert "mgn_secret" not in refused.value.message


@pytest.mark.parametrize("wrong", ["instance", "target_instance"])
async def test_a_call_between_other_clusters_is_refused_and_its_term_ignored(regions: Regions, wrong: str) -> None:
    await regions.store_records()
    before = regions.west.record()
    _, sender = await regions.east.broker.geo.connections.to(replace(regions.east.record(), term=9))
    setattr(sender, wrong, "0" * 32)
    with pytest.raises(RpcError) as refused:
        await regions.west.broker.geo.callers.admit(NAMESPACE, sender)
    assert refused.value.reason == common_pb2.ERROR_REASON_GEO_CONFLICT
    assert regions.west.record() == before


async def test_a_call_about_a_disabled_namespace_is_refused(regions: Regions) -> None:
    await regions.store_records()
    await regions.west.store_record(replace(regions.west.record(), phase=GeoPhase.DISABLED))
    _, sender = await regions.east.broker.geo.connections.to(regions.east.record())
    with pytest.raises(RpcError, match="does not replicate this namespace"):
        await regions.west.broker.geo.callers.admit(NAMESPACE, sender)


async def test_the_higher_term_wins(regions: Regions) -> None:
    await regions.store_records()
    east, west = regions.east, regions.west
    term = east.record().term
    _, newer = await west.broker.geo.connections.to(replace(west.record(), term=term + 1))
    _, older = await west.broker.geo.connections.to(west.record())
    for sender in (newer, older):
        admitted = await east.broker.geo.callers.admit(NAMESPACE, sender)
        assert (admitted.term, admitted.is_primary) == (term + 1, False)


def test_each_term_has_exactly_one_primary_and_the_next_term_has_the_other() -> None:
    for term in range(1, 5):
        assert is_primary_in(term, "a", "b") != is_primary_in(term, "b", "a")
        assert is_primary_in(term, "a", "b") != is_primary_in(term + 1, "a", "b")


async def test_a_peer_that_is_not_running_is_described_for_an_operator(regions: Regions) -> None:
    address = regions.west.broker.address
    await regions.west.kill(regions.west.broker)
    transport = await open_grpc_transport(str(regions.west.context))
    with pytest.raises(RpcError) as refused:
        await transport.call(address, "/magnetar.v1.GeoService/GreetPeer", b"", 20)
    await transport.close()
    assert refused.value.message.startswith(f"no broker responds at {address} (connection refused): check the peer")
