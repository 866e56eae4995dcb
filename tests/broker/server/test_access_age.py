"""A broker that cannot read the tokens and grants stops trusting them."""

import asyncio

from magnetar.auth.authorizer import OUTDATED
from magnetar.client import connect
from magnetar.v1 import common_pb2
from testing.broker_world import PATIENCE_S, eventually, refusal
from testing.secured_kafka import broker, ca, token  # noqa: F401

API_VERSIONS = bytes.fromhex("0000000a 0012 0000 00000001 0000")


async def responds_to_kafka(server) -> bool:
    reader, writer = await asyncio.open_connection("127.0.0.1", server.protocols[0].port)
    writer.write(API_VERSIONS)
    try:
        return bool(await asyncio.wait_for(reader.read(1), PATIENCE_S))
    except ConnectionResetError:
        return False
    finally:
        writer.close()


async def test_clients_wait_once_the_view_is_too_old_and_resume_when_it_is_read_again(broker, calls, ca, token) -> None:  # noqa: F811
    follower, streams = broker.access._follower, broker.authorizer.streams
    async with (
        connect(broker.tls_address, ca=ca, token=token) as client,
        client.producer("app-1") as producer,
    ):
        follower.listed_at_s -= broker.settings.access_max_age_s - 600
        await broker.access.check_streams()
        await producer.send(b"1")
        assert await responds_to_kafka(broker)
        assert streams

        follower.listed_at_s -= 600
        await eventually(lambda: not streams)
        error = await refusal(calls.resolve("app-1"))
        assert (error.reason, error.message) == (common_pb2.ERROR_REASON_UNAVAILABLE, OUTDATED)
        assert not await responds_to_kafka(broker)

        await follower._list()
        assert (await producer.send(b"2")).offset == 1


async def test_the_age_does_not_matter_while_access_is_not_enforced(broker, calls) -> None:  # noqa: F811
    broker.access._follower.listed_at_s -= 2 * broker.settings.access_max_age_s
    assert (await calls.resolve()).shards
