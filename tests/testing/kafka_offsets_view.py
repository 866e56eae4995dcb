"""Reads `__consumer_offsets` from a broker that has all of its partitions."""

from io import BytesIO

from aiokafka.protocol.types import Int16, Int32, Int64, String
from kafka.record import MemoryRecords

from magnetar.kafka.protocol.apis import ApiKey

VIEW = "__consumer_offsets"
TEXT = String("utf-8")


def fields(data, *types):
    stream = BytesIO(data)
    found = tuple(one.decode(stream) for one in types)
    assert not stream.read()
    return found


class ViewReader:
    """`times_ms` has the time of the last commit that was read for each topic."""

    def __init__(self, client):
        self.client, self.positions, self.times_ms = client, [0] * 16, {}

    async def read(self, max_bytes=1 << 20, max_wait_ms=0):
        """Returns (group, topic, partition, offset or None) for each new commit, and (group,) for a deleted group."""
        found = []
        for _ in range(100):
            asked = [
                {"partition": number, "fetch_offset": offset, "partition_max_bytes": max_bytes}
                for number, offset in enumerate(self.positions)
            ]
            response = await self.client.ask(
                ApiKey.FETCH, version=11, max_wait_ms=max_wait_ms, min_bytes=1, forgotten_topics_data=[],
                topics=[{"topic": VIEW, "partitions": asked}],
            )  # fmt: skip
            partitions = response["responses"][0]["partitions"]
            for one in partitions:
                found += self._records(one["partition_index"], bytes(one["records"]))
            if [one["high_watermark"] for one in partitions] == self.positions:
                return found
        raise AssertionError(partitions)

    def _records(self, partition, data):
        batches = MemoryRecords(data)
        while (batch := batches.next_batch()) is not None:
            assert batch.validate_crc()
            for record in batch:
                assert record.offset >= self.positions[partition]
                self.positions[partition] = record.offset + 1
                if not batch.is_control_batch:
                    yield self._decode(record.key, record.value)

    def _decode(self, key, value):
        if key[:2] == b"\0\2":
            assert value is None
            return fields(key[2:], TEXT)
        (_, group, topic, partition), offset = fields(key, Int16, TEXT, TEXT, Int32), None
        if value is not None:
            _, offset, _, _, self.times_ms[topic] = fields(value, Int16, Int64, Int32, TEXT, Int64)
        return group, topic, partition, offset
