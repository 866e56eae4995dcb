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
    count = len(offsets)
    offset_column = pa.Array.from_buffers(pa.int64(), count, [None, pa.py_buffer(array("q", offsets))])
    places = pa.repeat(pa.scalar(publish_time_us, TIME), count), pa.repeat(pa.scalar(shard), count), offset_column
    return pa.RecordBatch.from_arrays([*body.to_arrow().columns, *places], schema=SCHEMA)
