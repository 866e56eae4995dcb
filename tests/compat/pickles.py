"""Writes and reads pickles with the Magnetar version that Python imports. It also runs with every release.

`pickles.py write` prints a JSON object with a pickle and a description of each sample. `pickles.py read` loads such an
object from standard input and prints the descriptions of what it loaded.
"""

import json
import pickle
import sys
from base64 import b64decode, b64encode
from types import SimpleNamespace

from magnetar.client import Message, MessageBatch, MessageId
from magnetar.wire.batch import Columns, encode_batch, parse_header
from magnetar.wire.selection import from_indices

MESSAGE_FIELDS = ("payload", "key", "properties", "event_time", "publish_time", "id", "topic", "redelivery_count")


def samples() -> dict[str, object]:
    """Returns messages in each of their forms, and an id."""
    columns = Columns([b"a", b"b", b"c"], [b"k", None, b"\xff"], [{"p": "q"}, None, None], [5, None, 7])
    data = encode_batch(columns, producer_id=bytes(16), epoch=0, previous=-1, last=2)
    batch = MessageBatch(
        SimpleNamespace(topic="public/default/t", shard_id=3), data, parse_header(data),
        first_offset=10, publish_time_us=1_000_000, chosen=from_indices(3, [0, 2]), redeliveries={2: 4},
    )  # fmt: skip
    first, last = batch
    return {"batch": batch, "message": first, "copy": last.copy(), "id": MessageId(3, 10)}


def described(value: object) -> object:
    if isinstance(value, Message):
        return {name: repr(getattr(value, name)) for name in MESSAGE_FIELDS}
    if isinstance(value, MessageBatch):
        return [described(message) for message in value]
    return repr(value)


def written() -> dict[str, dict[str, object]]:
    return {
        name: {"pickle": b64encode(pickle.dumps(value)).decode(), "description": described(value)}
        for name, value in samples().items()
    }


def loaded(pickles: dict[str, dict[str, str]]) -> dict[str, object]:
    return {name: described(pickle.loads(b64decode(one["pickle"]))) for name, one in pickles.items()}


if __name__ == "__main__":
    print(json.dumps(written() if sys.argv[1] == "write" else loaded(json.load(sys.stdin)), sort_keys=True))
