"""Decides whether a producer's access mode lets it open a partition. As in Pulsar, each partition decides alone.

1. An exclusive producer keeps the producers of all protocols out until it closes or its connection ends.
2. Each new exclusive producer gives the shard a higher epoch, which is durable before the producer opens. A client
   presents its epoch when it reconnects, so a producer that was replaced meanwhile is fenced, by any later owner too.
3. Waiting producers take their turns in the order of their requests.
"""

import asyncio
from collections.abc import Callable

from magnetar.node.authorization import Resource, Rule
from magnetar.node.rpc import unavailable
from magnetar.pulsar.producers.producer import Producer
from magnetar.pulsar.protocol.errors import ErrorCode, Refusal
from magnetar.wire.pulsar import commands_pb2 as pb

WAIT_CHECK_S = 0.2
"""How soon a waiting producer notices that it is its turn, or that its client has closed it."""


class AccessModes:
    """Follows the rules in the module docstring for all shards of a broker."""

    def __init__(self) -> None:
        self._waiting: dict[int, list[Producer]] = {}

    async def admit(self, producer: Producer, request: pb.OpenProducer, check_wanted: Callable[[], None]) -> int | None:
        """Returns the epoch of an exclusive producer, which must then be opened or closed. Raises Refusal or RpcError.

        Args:
            check_wanted: Raises an error if the client no longer waits for this request.
        """
        shard, mode = producer.shard, request.access
        holder, is_returning = shard.sole_producer, _is_returning(producer, request)
        if isinstance(holder, Producer) and is_returning:
            holder.end(unavailable("the producer has reconnected"))
        elif isinstance(holder, Producer) and holder.client is not producer.client and mode != pb.OpenProducer.FENCE:
            await holder.client.probe()
            check_wanted()
        if mode == pb.OpenProducer.SHARED:
            if shard.sole_producer is not None or shard.shard_id in self._waiting:
                raise Refusal("the topic has an exclusive producer: close it first", ErrorCode.PRODUCER_BUSY)
            return None
        if mode == pb.OpenProducer.FENCE:
            if not all(isinstance(other, Producer) for other in shard.open_producers):
                producer.client.check(Rule.ADMIN, Resource(shard.topic))  # As for a native exclusive producer.
        elif _has_producers(producer) or (shard.shard_id in self._waiting and not is_returning):
            if mode == pb.OpenProducer.EXCLUSIVE:
                raise Refusal("the topic has other producers: close them first", ErrorCode.PRODUCER_FENCED)
            waits = pb.ProducerOpened(request_id=request.request_id, name=request.name, is_ready=False)
            producer.client.send("producer_opened", waits)
            await self._wait(producer, check_wanted)
            producer.client.check(Rule.PRODUCE, Resource(shard.topic))
        return await shard.reserve_for(producer, keeps_epoch=_is_returning(producer, request))

    async def _wait(self, producer: Producer, check_wanted: Callable[[], None]) -> None:
        shard = producer.shard
        queue = self._waiting.setdefault(shard.shard_id, [])
        queue.append(producer)
        try:
            while queue[0] is not producer or _has_producers(producer):
                await asyncio.sleep(WAIT_CHECK_S)
                check_wanted()
                shard.check_served()
        finally:
            queue.remove(producer)
            if not queue:
                del self._waiting[shard.shard_id]


def _has_producers(producer: Producer) -> bool:
    return bool(producer.shard.open_producers) or producer.shard.sole_producer is not None


def _is_returning(producer: Producer, request: pb.OpenProducer) -> bool:
    """Returns whether the producer was the last one with exclusive access. Raises Refusal if it was an earlier one."""
    if request.access == pb.OpenProducer.SHARED or not request.access_epoch:
        return False
    newest = producer.shard.exclusive_epoch
    if request.access_epoch < newest:
        raise Refusal("another producer has taken exclusive access: stop publishing", ErrorCode.PRODUCER_FENCED)
    return request.access_epoch == newest
