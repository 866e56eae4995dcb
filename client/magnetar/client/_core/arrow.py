"""Converts received messages to pyarrow columns. This is the only client module that needs pyarrow."""

from array import array
from collections.abc import Sequence

import pyarrow as pa

from magnetar.wire import arrow as wire
from magnetar.wire.batch import BatchBody

TIME = pa.timestamp("us", tz="UTC")
SCHEMA = pa.schema(
    [
        *wire.SCHEMA,
        pa.field("publish_time", TIME, nullable=False),
        pa.field("shard", pa.int64(), nullable=False),
        pa.field("offset", pa.int64(), nullable=False),
    ]
)


def record_batch(body: BatchBody, shard: int, offsets: Sequence[int], publish_time_us: int) -> pa.RecordBatch:
    """Returns the messages of a batch with the columns of `SCHEMA`."""
    return with_places(body.to_arrow(), shard, offsets, array("q", [publish_time_us]) * len(offsets))


def with_places(messages: pa.RecordBatch, shard: int, offsets: Sequence[int], times_us: array[int]) -> pa.RecordBatch:
    """Adds the publish times, the shard and the offsets to the result of `BatchBody.to_arrow`."""
    count = len(offsets)
    numbers = (TIME, times_us), (pa.int64(), array("q", [shard]) * count), (pa.int64(), array("q", offsets))
    places = [pa.Array.from_buffers(kind, count, [None, pa.py_buffer(column)]) for kind, column in numbers]
    return pa.RecordBatch.from_arrays([*messages.columns, *places], schema=SCHEMA)
