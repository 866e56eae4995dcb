"""A connection to a bookie notices that another bookie answers."""

from magnetar.bookie.service import BookieService
from magnetar.ledger.transport.bookie_rpc import AddStatus
from magnetar.ledger.transport.grpc_bookie import GrpcBookie
from magnetar.node.server import serve
from testing.delaying_proxy import DelayingProxy


async def test_a_bookie_of_another_cluster_with_the_same_names_gets_no_entries(bookies, writer):
    bookie = await bookies.start(serve=True)
    for cluster_id, status in ("other", AddStatus.NO_ANSWER), (bookie.identity.cookie.instance_id, AddStatus.OK):
        client = GrpcBookie("bookie0", bookie.address, cluster_id=cluster_id)
        assert (await client.add(writer(7).add(0))).status is status
        await client.close()


async def test_the_address_is_resolved_again_after_another_bookie_has_answered(bookies, writer):
    bookie = await bookies.start(serve=True)
    other = await serve([BookieService("bookie1", "magnetar", bookie.handlers, None).service()], "127.0.0.1:0")
    async with DelayingProxy(other.port, 0) as name:
        client = GrpcBookie("bookie0", f"127.0.0.1:{name.port}")
        assert "a different bookie" in (await client.add(writer(7).add(0))).message
        name.target_port = int(bookie.address.rpartition(":")[2])
        assert (await client.add(writer(7).add(0))).status is AddStatus.OK
        await client.close()
    await other.stop(0)
