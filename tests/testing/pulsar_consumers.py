"""A consumer on a `RawClient`, which should have no other consumer."""

from typing import Any

from magnetar.wire.pulsar import commands_pb2 as pb
from testing.pulsar import RawClient, Received

TOPIC = "public/default/t"
EXCLUSIVE, SHARED, FAILOVER, KEY_SHARED = pb.Subscribe.Type.values()
EARLIEST = pb.MessageId(ledger=-1, entry=-1)


class RawConsumer:
    def __init__(self, client: RawClient, **fields: Any) -> None:
        self.client = client
        self._fields = {"topic": "t", "subscription": "s", "from_earliest": True, **fields}

    async def open(self, permits: int = 1000) -> RawConsumer:
        await self.client.ask("subscribe", **self._fields)
        self.client.tell("permits", count=permits)
        return self

    async def reopen(self, permits: int = 1000) -> None:
        """Waits until the broker closes the consumer, and then subscribes again as a real client does."""
        await self.client.receive("close_consumer")
        self.client.unread.clear()
        await self.open(permits)

    async def take(self, count: int) -> list[Received]:
        return [await self.client.receive("delivery") for _ in range(count)]

    async def values(self, count: int) -> list[bytes]:
        """Returns the messages in the next `count` frames."""
        return [value for one in await self.take(count) for value in one.values]

    async def ack(self, *ids: pb.MessageId, **fields: Any) -> None:
        await self.client.ask("ack", ids=ids, **fields)

    async def stats(self) -> pb.ConsumerStats:
        return await self.client.ask("get_consumer_stats")

    async def last_id(self) -> pb.MessageId:
        return (await self.client.ask("get_last_id", consumer_id=0)).id

    async def close(self) -> None:
        await self.client.ask("close_consumer", consumer_id=0)
