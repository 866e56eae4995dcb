"""A reader of one key, for which the brokers select the messages.

In a topic without partitions, the key's messages are in the shards that have its slot. Each of these follows the one
before it, so one message id is a position in all of them.

Producers can send a key to any partition. The reader therefore reads all partitions, and merges them by publish time. A
message id is then a position in its own partition, and the message's publish time is the position in the others.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Self

from magnetar.client import consumer as consumers
from magnetar.client._consumer.core import ConsumerCore
from magnetar.client._consumer.start_offsets import has_key
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._fetcher.key_fetcher import KeyFetcher
from magnetar.client._producer.validation import Key, key_to_bytes
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import Layout
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.consumer import Reader, topic_consumer_of
from magnetar.client.errors import InvalidArgument
from magnetar.client.message_id import MessageId
from magnetar.client.positions import LATEST, After, Start
from magnetar.client.schema import ValueT_co
from magnetar.v1 import metadata_pb2
from magnetar.wire.filters import READ_KEY_BYTES_MAX
from magnetar.wire.slots import slot_of_rare


def key_reader(cluster: LinkContext[ConsumeStream], lifetime: Lifetime, topic: str, key: Key, **options: Any) -> Reader:
    """Builds the reader of a key. The options are those of `consumer.reader`. Raises InvalidArgument."""
    encoded = key_to_bytes(key)
    if len(encoded) > READ_KEY_BYTES_MAX:
        raise InvalidArgument(f"a reader's key can have at most {READ_KEY_BYTES_MAX} bytes (bytes=`{len(encoded)}`)")
    kind, build = partial(KeyFetcher, key=encoded), partial(KeyReader, cluster=cluster, key=encoded)
    return consumers.reader(cluster, lifetime, topic, by_time=True, kind=kind, build=build, **options)


class KeyReader(Reader[ValueT_co]):
    """Implements the rules in the module docstring."""

    def __init__(
        self,
        lifetime: Lifetime,
        core: ConsumerCore,
        timeout_s: float,
        start: Start,
        *,
        cluster: LinkContext[ConsumeStream],
        key: bytes,
    ) -> None:
        super().__init__(lifetime, core, timeout_s, start)
        self._cluster, self._key, self._slot = cluster, key, slot_of_rare(key)
        self._other_starts: Mapping[int, metadata_pb2.StartPosition] = {}
        """The start in each partition other than that of the message at which the reader starts."""
        topic_consumer_of(self).key_slot = self._slot

    async def __aenter__(self) -> Self:
        id = self._start.message if isinstance(self._start, After) else self._start
        if isinstance(id, MessageId):
            get = self._cluster.layouts.get
            layout = await get(self.topic, timeout_s=self._timeout_s, for_reading=True, create=False)
            if layout.has_partitions and (own := layout.shard(id.shard)) is not None and own.open:
                self._other_starts = await self._starts_beside(id, layout)
        return await super().__aenter__()

    async def _starts_beside(self, id: MessageId, layout: Layout) -> dict[int, metadata_pb2.StartPosition]:
        """Returns the positions at which the merge by publish time and shard continues in the other partitions."""
        others = [shard.shard_id for shard in layout.shards if shard.shard_id != id.shard]
        if not any(shard.open for shard in layout.shards if shard.shard_id != id.shard):
            return {}
        options = {"start": {id.shard: id.offset}, "shards": frozenset({id.shard}), "prefetch": 1, "create": False}
        async with key_reader(self._cluster, Lifetime("reader"), self.topic, self._key, stop=LATEST, **options) as one:
            found = await one.receive_batch(1)
        # If compaction has removed the message, the next one of its key supersedes all that were published in between.
        if not (layout.requires_keys or (found and found[0].id == id)):
            raise self._of_other_key(id)
        if not found:
            return {}
        time_us = found[0].batch.publish_time_us
        return {shard: metadata_pb2.StartPosition(time_us=time_us + (shard < id.shard)) for shard in others}

    def _check_layout(self, layout: Layout) -> None:
        super()._check_layout(layout)
        topic_consumer = topic_consumer_of(self)
        starts = topic_consumer.starts
        timed = {shard: start for shard, start in self._other_starts.items() if starts.get(shard) is not None}
        topic_consumer.starts = {**starts, **timed}

    def _check_message(self, shard_id: int, layout: Layout) -> None:
        if (shard := layout.shard(shard_id)) is not None and not has_key(layout, shard, self._slot):
            raise self._of_other_key(self._start.message if isinstance(self._start, After) else self._start)

    def _of_other_key(self, id: object) -> InvalidArgument:
        return InvalidArgument(
            "the start is not a message of the reader's key: pass the id of such a message, or start at EARLIEST, "
            f"LATEST or a time (topic=`{self.topic}` id=`{id}`)"
        )
