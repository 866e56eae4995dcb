"""Gives tests access to the stored form of the records that Kafka clients have published."""

from typing import TYPE_CHECKING, Any

from magnetar.catalog.partitions import partition_shards
from magnetar.managed_log.segments.span import Span
from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.wire.batch import kafka_records_of
from testing.broker_world import TOPIC
from testing.record_batches import KafkaRecord, read_records

if TYPE_CHECKING:
    from magnetar.broker.broker import Broker
    from magnetar.shard.shard import ServedShard


async def partition_at(broker: Broker, number: int = 0, topic: str = TOPIC) -> ServedShard:
    """The shard of a partition that this broker serves."""
    return await broker.shard(topic, partition_shards(await broker.topics.get(topic))[number])


def lose_entries(shard: ServedShard, *first_offsets: int) -> None:
    """From now on the log says that the messages of these entries are lost."""
    read = shard.log.read

    async def read_rest(offset: int, **options: Any) -> Span:
        return Span.of(
            StoredEntry(one.first_offset, one.end_offset, one.publish_time_us, ())
            if one.first_offset in first_offsets
            else one
            for one in await read(offset, **options)
        )

    shard.log.read = read_rest  # type: ignore[method-assign]


async def records_in(shard: ServedShard) -> list[KafkaRecord]:
    """By their offsets, which are 0 to the last one."""
    found: list[KafkaRecord] = []
    while len(found) < shard.log.end_offset:
        for entry in await shard.log.read(len(found)):
            for batch in entry.batches:
                records = kafka_records_of(batch.batch)
                assert records is not None
                assert batch.first_offset == len(found)
                found += [record for _, record in read_records(bytes(records))]
    return found
