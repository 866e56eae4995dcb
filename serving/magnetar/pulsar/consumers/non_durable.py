"""Deletes the non-durable subscriptions that have no consumers.

Several consumers cannot share a reader, so they get an ordinary subscription whose name ends in NON_DURABLE. So do the
consumers of a non-persistent topic. It is deleted when its last consumer closes. If that consumer only loses its
connection or its broker, the subscription waits for it, so that a reconnection loses no message.
"""

import asyncio
from contextlib import suppress
from weakref import WeakValueDictionary

from magnetar.broker_api.api import BrokerApi
from magnetar.managed_log.errors import LogReleased
from magnetar.metadata.model.records import Anchor, SubscriptionType
from magnetar.metadata.store import MetadataError
from magnetar.node.rpc import RpcError
from magnetar.shard.shard import ServedShard
from magnetar.wire.names import NON_DURABLE

SWEEP_S = 15.0
UNUSED_SWEEPS_MAX = 8
"""Clients wait for up to a minute before they reconnect."""


class NonDurableSubscriptions:
    def __init__(self, broker: BrokerApi) -> None:
        self._broker = broker
        self._locks = WeakValueDictionary[tuple[int, str], asyncio.Lock]()
        self._unused_sweeps: dict[tuple[int, str], int] = {}

    def lock(self, shard_id: int, name: str) -> asyncio.Lock:
        """Returns the lock that a consumer holds while it attaches, so that no deletion in progress closes it."""
        return self._locks.setdefault((shard_id, name), asyncio.Lock())

    async def delete_if_unused(self, shard: ServedShard, name: str) -> None:
        """Deletes the subscription in this shard. After a failure, a later sweep does."""
        with suppress(RpcError, LogReleased, MetadataError):
            async with self.lock(shard.shard_id, name):
                subscription = shard.subscriptions.get(name)
                if subscription is None and (record := await self._broker.topics.subscriptions.get(shard.topic, name)):
                    kind = SubscriptionType.QUEUE if record.type is SubscriptionType.UNDECIDED else record.type
                    subscription = await shard.subscription(name, kind, Anchor.LATEST, create=False)
                if subscription is not None and not subscription.ports:
                    await shard.unsubscribe_alone(subscription)

    async def sweep(self) -> None:
        unused = [
            (shard, name)
            for shard in self._broker.lookup.awake()
            for name in shard.log.cursors
            if name.endswith(NON_DURABLE) and not (name in shard.subscriptions and shard.subscriptions[name].ports)
        ]
        before = self._unused_sweeps
        self._unused_sweeps = {(one.shard_id, name): before.get((one.shard_id, name), 0) + 1 for one, name in unused}
        for shard, name in unused:
            shard.used_at = asyncio.get_running_loop().time()  # An idle shard would keep the subscription forever.
            if self._unused_sweeps[shard.shard_id, name] > UNUSED_SWEEPS_MAX:
                await self.delete_if_unused(shard, name)
