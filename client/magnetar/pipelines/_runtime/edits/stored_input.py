"""Reads the stored rows of input topics again, without moving the pipeline's subscriptions."""

import sys
from bisect import bisect_left
from collections.abc import AsyncGenerator, Mapping
from contextlib import AsyncExitStack

from magnetar.client import EARLIEST, LATEST, Client, Schema, TopicNotFound
from magnetar.client._tooling.consumers import is_republished
from magnetar.pipelines._runtime.debezium_rows import is_notice
from magnetar.pipelines._runtime.outage_monitor import OutageMonitor
from magnetar.pipelines._runtime.rows import ReceivedRows, by_batch
from magnetar.pipelines._runtime.sources import GROUP_ROWS_MAX
from magnetar.pipelines._state.processed_rows import processed_offsets
from magnetar.pipelines._state.store import PipelineState

Groups = AsyncGenerator[ReceivedRows]


class StoredInput:
    """Yields groups of rows in the order of their shards. A topic that does not exist has no rows.

    Republished dead letters are left out, because they repeat earlier rows for another subscription.
    """

    def __init__(self, client: Client, state: PipelineState, waiting: OutageMonitor) -> None:
        self._client, self._state, self._waiting = client, state, waiting

    def processed(self, topic: str) -> Groups:
        """Yields the rows that the pipeline has processed."""
        return self._read(topic, processed_offsets(self._state, topic), range(0))

    def within(self, topic: str, offsets: Mapping[int, range]) -> Groups:
        """Yields rows that the pipeline has not acknowledged, without reading those before them."""
        return self._read(topic, offsets, range(0), seeks=True)

    def unread(self, topic: str, *, is_table: bool = False) -> Groups:
        """Yields the rows that the pipeline has not processed yet."""
        later = {shard: range(one.stop, sys.maxsize) for shard, one in processed_offsets(self._state, topic).items()}
        return self._read(topic, later, range(sys.maxsize), is_table=is_table)

    def whole(self, topic: str, *, is_table: bool = False) -> Groups:
        return self._read(topic, {}, range(sys.maxsize), is_table=is_table)

    async def _read(
        self, topic: str, offsets: Mapping[int, range], others: range, *, is_table: bool = False, seeks: bool = False
    ) -> Groups:
        """Yields the rows with these offsets. `others` applies to the shards that `offsets` lacks."""
        async with AsyncExitStack() as stack:
            with self._waiting.on(f"{topic} can be read"):
                try:
                    layout = await self._client.admin.topics.describe(topic)
                except TopicNotFound:
                    return
                wanted = {one.shard: offsets.get(one.shard, others) for one in layout.shards}
                # The description may come from a replaced owner, so its end offsets only limit open ranges.
                known = {one.shard: one.end_offset for one in layout.shards if one.end_known}
                ends = {
                    id: known.get(id, one.stop) if one.stop == sys.maxsize else one.stop for id, one in wanted.items()
                }
                unread = {
                    one.shard
                    for one in layout.shards
                    if ends[one.shard] > max(wanted[one.shard].start, one.start_offset)
                }
                if not unread:
                    return
                # Every shard is listed, because a reader skips the unlisted ancestors of the others.
                firsts = {one.shard: max(wanted[one.shard].start, one.start_offset) for one in layout.shards}
                start = {
                    one.shard: firsts[one.shard] if one.shard in unread else one.end_offset for one in layout.shards
                }
                reader = self._client.reader(
                    topic, start=start if seeks else EARLIEST, stop=LATEST, schema=Schema.any()
                )
                await stack.enter_async_context(reader)
            while unread:
                with self._waiting.on(f"{topic} can be read"):
                    if not (messages := await reader.receive_batch(GROUP_ROWS_MAX)):
                        return
                rows = ReceivedRows(orders_partitions=is_table and bool(layout.partitions))
                for some in by_batch(messages):
                    shard, first = some[0].batch.shard, some[0].index
                    found, limits = some[0].batch.offsets[first : first + len(some)], wanted.get(shard, range(0))
                    kept = some[bisect_left(found, limits.start) : bisect_left(found, limits.stop)]
                    if kept and not is_notice(kept[0]) and not is_republished(kept[0].batch):
                        rows.add(kept, 0)
                    if found[-1] + 1 >= ends.get(shard, 0):
                        unread.discard(shard)
                if rows:
                    yield rows
