"""The stored form of messages in a schedule topic, where each message carries its due time as a property.

Pure: this module does no I/O.
"""

from collections.abc import Mapping

from pyroaring import BitMap64

from magnetar.rpc.message_sizes import LARGEST_BATCH_BYTES
from magnetar.shard.scheduling.scheduler import ScheduledMessage
from magnetar.wire import selection
from magnetar.wire.batch import BatchBody, parse_header, slots
from magnetar.wire.entry import EntryBatch
from magnetar.wire.names import DUE_PROPERTY
from magnetar.wire.original_id import original_id_in, with_original_id
from magnetar.wire.replicated import is_replicated, original_ids

BODY_BYTES_MAX = 16 << 20
"""Maximum body size of a batch of several messages. Clients send such batches of 1 MiB."""

DUE_MAX_US = 250_000_000_000_000_000
"""The latest due time, in the year 9892. Later times would not fit into all of the date types that hold due times."""

NO_SLOT = -1


class ScheduledBatch:
    """The messages with the given offsets in a stored batch.

    Raises MalformedBatch if the batch is malformed or its body is larger than BODY_BYTES_MAX.
    """

    def __init__(self, batch: EntryBatch, offsets: BitMap64) -> None:
        self._data = batch.batch
        header = parse_header(batch.batch, check=False)
        body = BatchBody(
            batch.batch,
            header,
            selection=batch.selection,
            max_body_bytes=BODY_BYTES_MAX if header.count > 1 else LARGEST_BATCH_BYTES,
        )
        if len(offsets) != batch.count:
            chosen = [body.indices[offset - batch.first_offset] for offset in offsets]
            body = body.select(selection.from_indices(body.header.count, chosen))
        self._body = body
        self._originals = original_ids(batch.batch, body.header)
        self._offsets = list(offsets)
        properties = body.properties or [None] * len(self._offsets)
        self.due_times = {
            offset: _due_time(pairs or {}) for offset, pairs in zip(self._offsets, properties, strict=True)
        }

    def messages(self, now_us: int) -> list[ScheduledMessage]:
        """The messages that are due."""
        body, batch_slots = self._body, slots(self._data, self._body.header)
        is_copy = is_replicated(self._data)
        return [
            _message(
                offset,
                due_us,
                batch_slots[body.indices[at]],
                body.payloads[at],
                _at(body.keys, at),
                _at(body.properties, at),
                _at(body.event_times, at),
                f"{self._originals[0]}:{self._originals[1][body.indices[at]]}" if self._originals else "",
                is_copy,
            )
            for at, (offset, due_us) in enumerate(self.due_times.items())
            if due_us <= now_us
        ]


def placeholders_in(batch: EntryBatch) -> BitMap64:
    """Returns the offsets of the messages that were removed from the batch."""
    mask = selection.to_mask(batch.present, batch.count) if batch.present else b""
    return BitMap64(offset for offset, is_present in enumerate(mask, batch.first_offset) if not is_present)


def due_time_in(batch: bytes, index: int) -> int:
    """Returns the due time of one message in a scheduled batch, or 0 if it has none. Raises MalformedBatch."""
    header = parse_header(batch, check=False)
    body = BatchBody(batch, header, selection=selection.from_indices(header.count, [index]))
    return _due_time((body.properties or [None])[0] or {})


def still_scheduled(message: ScheduledMessage) -> ScheduledMessage:
    """Returns the message as it is stored in a schedule topic, with its due time as a property."""
    return message._replace(properties={**(message.properties or {}), DUE_PROPERTY: str(message.due_us)})


def copy_for(message: ScheduledMessage, topic: str, schedule: str, shard_id: int) -> ScheduledMessage:
    """Returns the message as it is published to `topic`, with the id that its sender received as a property.

    Args:
        schedule: The schedule topic. A message that was moved within that topic already has the property.
        shard_id: The shard of the schedule topic that holds the message.
    """
    id = original_id_in(message.properties, schedule) or message.original_id or f"{shard_id}:{message.offset}"
    other_bytes = len(message.payload) + len(message.key or b"")
    return message._replace(properties=with_original_id(message.properties or {}, id, topic, other_bytes))


def _message(
    offset: int,
    due_us: int,
    slot: int,
    payload: bytes,
    key: bytes | None,
    properties: Mapping[str, str] | None,
    event_time_us: int | None,
    original_id: str,
    is_copy: bool,
) -> ScheduledMessage:
    own = {name: value for name, value in (properties or {}).items() if name != DUE_PROPERTY}
    size_bytes = len(payload) + len(key or b"") + sum(len(name) + len(value) for name, value in own.items())
    return ScheduledMessage(
        offset,
        due_us,
        NO_SLOT if key is None else slot,
        size_bytes,
        payload,
        key,
        own or None,
        event_time_us,
        original_id,
        is_copy,
    )


def _at[ValueT](column: list[ValueT | None] | None, at: int) -> ValueT | None:
    return None if column is None else column[at]


def _due_time(properties: Mapping[str, str]) -> int:
    """Returns the due time, or 0 (due immediately) if the message was sent without one."""
    text = properties.get(DUE_PROPERTY, "")
    if not (text.isascii() and text.isdigit()):
        return 0
    return min(int(text), DUE_MAX_US) if len(text) < 20 else DUE_MAX_US
