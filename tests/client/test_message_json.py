"""The JSON of many messages agrees with the attributes of each message."""

import base64
import json

from hypothesis import given
from hypothesis import strategies as st

from magnetar.client import MessageBatch
from magnetar.client._fetcher.joined_batch import JoinedBatch, stretches
from magnetar.client._tooling.messages import columns_of, run_at
from magnetar.client.message import Origin
from magnetar.text.message_json import described, json_lines
from magnetar.wire.batch import Columns, encode_batch, parse_header
from magnetar.wire.idempotency import IDEMPOTENCY_KEY
from magnetar.wire.original_id import ORIGINAL_ID

SOURCE = Origin("public/default/t", 3)
TEXTS = st.sampled_from(["", "id", "topic", "}, {", '}, {"id": ', '}, {"topic": ', "é\n\\", "1:2@public/default/t"])
BYTES = TEXTS.map(str.encode) | st.binary(max_size=3)
NAMES = TEXTS | st.sampled_from([ORIGINAL_ID, IDEMPOTENCY_KEY])
ROWS = st.tuples(
    BYTES, st.none() | BYTES, st.dictionaries(NAMES, TEXTS, max_size=2), st.none() | st.integers(0, 1 << 62)
)


def encoded(rows):
    columns = Columns(*map(list, zip(*rows, strict=True)))
    return encode_batch(columns, producer_id=bytes(16), epoch=0, previous=-1, last=len(rows))


def expected(message):
    fields = {"id": str(message.id), "key": None if isinstance(message.key, bytes) else message.key}
    if message.original_id != message.id:
        fields["original_id"] = str(message.original_id)
    if message.idempotency_key is not None:
        fields["idempotency_key"] = message.idempotency_key
    if isinstance(message.key, bytes):
        fields["key_base64"] = base64.b64encode(message.key).decode()
    try:
        fields["payload"] = message.payload.decode()
    except UnicodeDecodeError:
        fields["payload_base64"] = base64.b64encode(message.payload).decode()
    return fields | {
        "properties": message.properties,
        "event_time": message.event_time and message.event_time.isoformat(),
        "publish_time": message.publish_time.isoformat(),
        "redelivery_count": message.redelivery_count,
    }


@given(st.lists(ROWS, min_size=2, max_size=5), st.booleans())
def test_each_line_describes_its_message(rows, name_topics):
    data = encoded(rows)
    whole = MessageBatch(SOURCE, data, parse_header(data), first_offset=7, publish_time_us=5, redeliveries={1: 2})
    numbers = list(range(20, 20 + len(rows)))
    [singles] = stretches(numbers, numbers, [encoded([row]) for row in rows])
    joined = JoinedBatch(SOURCE, singles, chosen=b"", redeliveries=None, generation=0, hold=None)
    messages = [*whole, *joined, *whole.part(1), *(one.copy() for one in whole)]
    topic = {"topic": SOURCE.topic} if name_topics else {}
    lines = json_lines(messages, name_topics=name_topics)
    assert lines == "".join(json.dumps(topic | expected(one)) + "\n" for one in messages)
    assert list(map(described, messages)) == list(map(expected, messages))
    assert json_lines([]) == ""


@given(st.lists(ROWS, min_size=3, max_size=5), st.booleans())
def test_the_columns_of_a_run_agree_with_its_messages(rows, joins_singles):
    data, numbers = encoded(rows), list(range(20, 20 + 2 * len(rows), 2))
    whole = MessageBatch(SOURCE, data, parse_header(data), first_offset=7, publish_time_us=5)
    [singles] = stretches(numbers, numbers, [encoded([row]) for row in rows])
    joined = JoinedBatch(SOURCE, singles, chosen=singles.selected, redeliveries=None, generation=0, hold=None)
    messages = [*whole.messages(1), *joined.messages(1), *joined]
    for start, first in enumerate(messages):
        run = run_at(messages, start, joins_singles=joins_singles)
        assert len(run) > 1 or first is messages[-1] or not joins_singles or start < len(messages) - len(rows)
        assert joins_singles or all(one.batch is first.batch for one in run)
        shard, offsets, payloads, published, events = columns_of(run)
        assert (shard, list(offsets), payloads) == (3, [one.id.offset for one in run], [one.payload for one in run])
        assert published == [one.batch.publish_time_us for one in run]
        assert [time is None for time in events or [None] * len(run)] == [one.event_time is None for one in run]
