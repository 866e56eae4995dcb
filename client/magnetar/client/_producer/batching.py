"""How messages become batches. Pure.

`PendingBatches` has what a producer has not sent to one shard: sealed batches, then one open batch, which accepts
messages. The stream pulls a batch when it can send more, so batches are small when idle and large under load, without a
timer. Sequences are assigned when a batch is pulled, so they are consecutive in each batch.

A batch can be divided until it is stored: between shards when the layout has changed, or if an earlier producer of the
name has stored some of its messages. Its receipts follow through `moved`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import add

from magnetar.client._core.completion import Completion
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.wire.batch import Columns, decode_batch, encode_batch, parse_header, restamp
from magnetar.wire.batch import slots as slots_of_batch
from magnetar.wire.columns import property_bytes

BATCH_MESSAGES_MAX = 100_000
BATCH_BYTES_MAX = 1 << 20
LINGER_S_MAX = 60.0

MESSAGE_OVERHEAD = 12
"""Bytes that a message counts for besides its values: their lengths and its slot."""
EVENT_TIME_SIZE = 8
PROPERTIES_OVERHEAD = 8
PROPERTY_OVERHEAD = 6
HEADER_ALLOWANCE = 256
"""Reserved in each batch for its header and directory."""

NO_SEQUENCE = -1


@dataclass(frozen=True, slots=True)
class Batching:
    """When a batch is full, and how long an open one waits for more messages.

    linger        seconds; 0: it is sent as soon as the connection is free. While several batches of a shard are not
                  confirmed, one that is not full accepts more messages
    max_messages  at most 100 000
    max_bytes     of payloads, keys and properties, at most 1 MiB; a larger message is sent alone
    """

    linger: float = 0.0
    max_messages: int = 10_000
    max_bytes: int = BATCH_BYTES_MAX

    def __post_init__(self) -> None:
        if not 0.0 <= self.linger <= LINGER_S_MAX:
            raise InvalidArgument(f"linger must be 0 to {LINGER_S_MAX:.0f} seconds: linger=`{self.linger}`")
        if not 1 <= self.max_messages <= BATCH_MESSAGES_MAX:
            raise InvalidArgument(f"max_messages must be 1 to {BATCH_MESSAGES_MAX}: max_messages=`{self.max_messages}`")
        if not 1 <= self.max_bytes <= BATCH_BYTES_MAX:
            raise InvalidArgument(f"max_bytes must be 1 to {BATCH_BYTES_MAX}: max_bytes=`{self.max_bytes}`")


def properties_size(properties: Mapping[str, str]) -> int:
    """Bytes the properties count for. Raises UnicodeEncodeError for what is not text."""
    size = PROPERTIES_OVERHEAD
    for name, value in properties.items():
        size += PROPERTY_OVERHEAD + len(property_bytes(name)) + len(property_bytes(value))
    return size


class Batch(Completion):
    """Messages of one producer for one shard, from the first message until they are stored.

    size         bytes that count against its limit and the producer's budget
    limit        maximum of `size`; -1 once sealed
    slot         of its keyless messages
    due          an open batch that does not wait for more messages
    first, last  sequences; -1 until assigned
    numbered     the sequences are the user's and must be kept
    data         its encoded form; its columns are empty from then on
    previous     last sequence before it in its chain, as encoded
    parent_last  last sequence under which it may be stored in a parent shard; -1: it is not stored there. The next
                 opening decides it
    sent_to      shard to which it was sent under `parent_last`
    shard        where it is stored, or will be
    offset       of its first message, once stored; None if not known
    offsets      of each message, if they are not consecutive
    moved        after a division: for each message its batch and index there
    """

    __slots__ = (
        "count",
        "data",
        "due",
        "event_times",
        "first",
        "keys",
        "last",
        "limit",
        "moved",
        "numbered",
        "offset",
        "offsets",
        "parent_last",
        "payloads",
        "previous",
        "properties",
        "sent_to",
        "shard",
        "size",
        "slot",
        "slots",
    )

    def __init__(self, shard: int, limit: int, *, slot: int = 0, due: bool = True) -> None:
        super().__init__()
        self.payloads: list[bytes] = []
        self.keys: list[bytes | None] = []
        self.slots: array[int] = array("H")
        self.properties: list[Mapping[str, str] | None] = []
        self.event_times: list[int | None] = []
        self.count = 0
        self.size = 0
        self.limit = limit
        self.slot = slot
        self.due = due
        self.shard = shard
        self.sent_to = 0
        self.first = self.last = self.previous = self.parent_last = NO_SEQUENCE
        self.numbered = False
        self.data = b""
        self.offset: int | None = None
        self.offsets: Sequence[int | None] | None = None
        self.moved: list[tuple[Batch, int]] | None = None

    # --- growing ---

    def append(
        self,
        cost: int,
        payload: bytes,
        key: bytes | None,
        slot: int,
        properties: Mapping[str, str] | None,
        event_time_us: int | None,
    ) -> int:
        """Add one message, and return its index. A column that the messages before did not need is padded first."""
        index = len(self.payloads)
        self.payloads.append(payload)
        self.size += cost
        if key is not None:
            self.pad_keys(index)
            self.keys.append(key)
            self.slots.append(slot)
        if properties:
            self.properties.extend([None] * (index - len(self.properties)))
            self.properties.append(properties)
        if event_time_us is not None:
            self.event_times.extend([None] * (index - len(self.event_times)))
            self.event_times.append(event_time_us)
        return index

    def pad_keys(self, index: int) -> None:
        """Add empty keys, with the slot of the batch, up to this index."""
        missing = index - len(self.keys)
        if missing:
            self.keys.extend([None] * missing)
            self.slots.extend([self.slot] * missing)

    def seal(self) -> None:
        """It accepts no more messages."""
        if self.limit >= 0:
            self.limit = -1
            self.count = len(self.payloads)
            if self.numbered:
                self.last = self.first + self.count - 1

    # --- encoding ---

    def encode(
        self,
        *,
        producer_id: bytes,
        epoch: int,
        previous: int,
        codec: int,
        extensions: Sequence[tuple[int, bytes]] = (),
    ) -> None:
        """Set `data` from the columns, which are dropped. Its first sequence is set before."""
        self.last = self.first + self.count - 1
        columns, slots = self._columns()
        self.data = encode_batch(
            columns,
            producer_id=producer_id,
            epoch=epoch,
            previous=previous,
            last=self.last,
            slots=slots,
            slot=self.slot,
            codec=codec,
            extensions=extensions,
        )
        self.previous = previous
        self.payloads, self.keys, self.properties, self.event_times = [], [], [], []
        self.slots = array("H")

    def put_behind(self, previous: int) -> None:
        """Chain it to another batch than the one that it was encoded behind."""
        if self.previous != previous:
            self.data = restamp(self.data, previous=previous)
            self.previous = previous

    def renumber(self, first: int) -> None:
        """Give an encoded batch other sequences. `put_behind` then sets its place in the chain."""
        self.first, self.last = first, first + self.count - 1
        self.previous = first - 1
        self.data = restamp(self.data, previous=self.previous, last=self.last)

    def _columns(self) -> tuple[Columns, array[int] | None]:
        """All columns, padded to the count; slots are None for a keyless batch."""
        count = self.count
        if self.keys:
            self.pad_keys(count)
        for column in (self.properties, self.event_times):
            if column:
                column.extend([None] * (count - len(column)))
        columns = Columns(self.payloads, self.keys or None, self.properties or None, self.event_times or None)
        return columns, self.slots if self.keys else None

    # --- the end ---

    def stored(self, offset: int | None) -> None:
        """It is durable, its first message at this offset; None: the offset is not known."""
        self.offset = offset
        self.data = b""
        self.end()

    def failed(self, error: MagnetarError) -> None:
        """It failed. It may still be stored if the error says so."""
        self.seal()
        self.data = b""
        self.payloads = []
        self.end(error)

    def offset_of(self, index: int) -> int | None:
        """The offset of a message of a stored batch, if known."""
        if self.offsets is not None:
            return self.offsets[index]
        return None if self.offset is None else self.offset + index

    # --- dividing ---

    def message_slots(self) -> Sequence[int]:
        """The slot of each message of a sealed batch."""
        if self.data:
            return slots_of_batch(self.data, parse_header(self.data, check=False))
        self.pad_keys(self.count)
        return self.slots

    def divide(self, groups: Sequence[tuple[int, Sequence[int]]]) -> list[Batch]:
        """Replace this batch by new sealed ones: one for each shard and its ascending indices.

        Every message is in exactly one group. If the sequences are the user's, the indices of a group are consecutive;
        otherwise the new batches get new sequences when they are encoded. Receipts follow to the new batches.
        """
        slots = self.message_slots()
        columns = decode_batch(self.data) if self.data else self._columns()[0]
        moved: list[tuple[Batch, int]] = [(self, 0)] * self.count
        parts: list[Batch] = []
        for shard, indices in groups:
            part = Batch(shard, 0, slot=self.slot)
            part.parent_last = max(self.parent_last, self.last if self.data else NO_SEQUENCE)
            part.sent_to = self.shard if self.data else self.sent_to
            part.numbered = self.numbered
            if self.numbered:
                part.first = self.first + indices[0]
            for place, index in enumerate(indices):
                part.append(*_message(columns, index, slots[index]))
                moved[index] = (part, place)
            own_slots = array("H", [slots[index] for index in indices])
            if part.keys or any(slot != part.slot for slot in own_slots):
                # Messages without a key may have another slot than the batch: `put_many` names the slot of each.
                part.pad_keys(len(indices))
                part.slots = own_slots
            part.seal()
            parts.append(part)
        self.data, self.payloads = b"", []
        self.moved = moved
        self._notify()
        return parts


def _message(
    columns: Columns, index: int, slot: int
) -> tuple[int, bytes, bytes | None, int, Mapping[str, str] | None, int | None]:
    """One message of the columns, as arguments of `Batch.append`."""
    payload = columns.payloads[index]
    key = columns.keys[index] if columns.keys else None
    properties = columns.properties[index] if columns.properties else None
    event_time_us = columns.event_times[index] if columns.event_times else None
    cost = cost_of(len(payload), key, properties_size(properties) if properties else 0, event_time_us)
    return cost, payload, key, slot, properties, event_time_us


def cost_of(payload_size: int, key: bytes | None, properties_bytes: int, event_time_us: int | None) -> int:
    """Bytes that a message counts for in the budget."""
    cost = payload_size + MESSAGE_OVERHEAD + properties_bytes
    if key is not None:
        cost += len(key)
    return cost if event_time_us is None else cost + EVENT_TIME_SIZE


def total_cost(payloads: Iterable[bytes], keys: Iterable[bytes | None] | None) -> int:
    """As `cost_of`, for many messages without properties and event times."""
    sizes = list(map(len, payloads))
    cost = sum(sizes) + MESSAGE_OVERHEAD * len(sizes)
    return cost if keys is None else cost + sum(map(len, filter(None, keys)))


class PendingBatches:
    """The batches of one producer for one shard that were not sent, oldest first.

    open    the batch that accepts the next message; sealed (limit -1) if there is none
    begun   called with each new batch: it is sent now, or when it is due. Called again if it is full before that
    """

    __slots__ = ("_batching", "_begun", "_limit", "_sealed", "open", "shard")

    def __init__(self, shard: int, batching: Batching, begun: Callable[[Batch], None]) -> None:
        self.shard = shard
        self.open = sealed_batch()
        self._batching = batching
        self._limit = max(batching.max_bytes - HEADER_ALLOWANCE, 1)
        self._begun = begun
        self._sealed: deque[Batch] = deque()

    def __bool__(self) -> bool:
        return bool(self._sealed) or self.open.limit >= 0

    def begin(self, slot: int = 0, sequence: int = NO_SEQUENCE) -> Batch:
        """Open a new batch behind the others. sequence: the user's, of its first message."""
        self.seal()
        self.open = Batch(self.shard, self._limit, slot=slot, due=self._batching.linger == 0.0)
        if sequence != NO_SEQUENCE:
            self.open.numbered, self.open.first = True, sequence
        self._begun(self.open)
        return self.open

    def batch_for(self, cost: int, slot: int = 0, sequence: int = NO_SEQUENCE) -> Batch:
        """The open batch if a message of this cost fits, else a new one. A message larger than a batch gets its own."""
        batch = self.open
        if batch.size + cost > batch.limit or len(batch.payloads) >= self._batching.max_messages:
            batch = self.begin(slot, sequence)
        if not batch.due:
            self._check_full(batch, len(batch.payloads) + 1, batch.size + cost)
        return batch

    def _check_full(self, batch: Batch, count: int, size: int) -> None:
        """With this number and size of messages, a batch that lingers may have nothing to wait for."""
        if count >= self._batching.max_messages or size >= batch.limit:
            batch.due = True
            self._begun(batch)

    def numbered_batch_for(self, cost: int, sequence: int, slot: int) -> Batch:
        """The batch for a message with the user's sequence."""
        self._seal_before(sequence)
        return self.batch_for(cost, slot, sequence)

    def _seal_before(self, sequence: int) -> None:
        """The user's sequences in a batch are consecutive."""
        batch = self.open
        if batch.limit >= 0 and not (batch.numbered and batch.first + len(batch.payloads) == sequence):
            self.seal()

    def put_many(
        self,
        payloads: Sequence[bytes],
        keys: Sequence[bytes | None] | None,
        slots: Sequence[int],
        slot: int,
        cost: int,
        sequence: int = NO_SEQUENCE,
    ) -> list[tuple[Batch, int, int]]:
        """Add many messages, with keys and the slot of each, or without.

        slot       of new batches, for keyless messages
        cost       of all messages together
        sequence   the user's, of the first message; the others follow without a gap

        Returns where they are, in order: batch, first index, count.
        """
        count, numbered = len(payloads), sequence != NO_SEQUENCE
        if numbered:
            self._seal_before(sequence)
        if self.open.limit < 0 and cost <= self._limit and count <= self._batching.max_messages:
            self.begin(slot, sequence)
        if self.open.size + cost <= self.open.limit and len(self.open.payloads) + count <= self._batching.max_messages:
            self.open.size += cost
            return [self._extend(payloads, keys, slots)]
        costs: Iterable[int] = map(MESSAGE_OVERHEAD.__add__, map(len, payloads))
        if keys is not None:
            costs = map(add, costs, [0 if key is None else len(key) for key in keys])
        ends = list(accumulate(costs, initial=0))
        places: list[tuple[Batch, int, int]] = []
        at = 0
        while at < count:
            batch = self.batch_for(ends[at + 1] - ends[at], slot, sequence + at if numbered else NO_SEQUENCE)
            index = len(batch.payloads)
            fitting = bisect_right(ends, ends[at] + batch.limit - batch.size) - 1
            stop = max(at + 1, min(fitting, at + self._batching.max_messages - index))
            batch.size += ends[stop] - ends[at]
            places.append(self._extend(payloads[at:stop], None if keys is None else keys[at:stop], slots[at:stop]))
            at = stop
        return places

    def _extend(
        self, payloads: Sequence[bytes], keys: Sequence[bytes | None] | None, slots: Sequence[int]
    ) -> tuple[Batch, int, int]:
        """Add all of them to the open batch."""
        batch = self.open
        index = len(batch.payloads)
        batch.payloads.extend(payloads)
        if keys is not None:
            batch.pad_keys(index)
            batch.keys.extend(keys)
            batch.slots.extend(slots)
        if not batch.due:
            self._check_full(batch, len(batch.payloads), batch.size)
        return batch, index, len(payloads)

    def seal(self) -> None:
        """The open batch accepts no more messages, and is sent without waiting."""
        if self.open.limit >= 0:
            self.open.seal()
            self._sealed.append(self.open)

    def next_size(self, *, full: bool = False) -> int:
        """The approximate size of the next batch to send; 0: there is none. `full`: an open one must be full."""
        if self._sealed:
            return self._sealed[0].size + HEADER_ALLOWANCE
        batch = self.open
        if full and len(batch.payloads) < self._batching.max_messages and batch.size < batch.limit:
            return 0
        return batch.size + HEADER_ALLOWANCE if batch.limit >= 0 and batch.due and batch.payloads else 0

    def take(self) -> Batch:
        """Remove and seal the next batch to send. Call it only if `next_size` is not 0."""
        if not self._sealed:
            self.seal()
        return self._sealed.popleft()

    def take_all(self) -> list[Batch]:
        """Remove and return every batch, sealed, oldest first."""
        self.seal()
        batches = [batch for batch in self._sealed if batch.count]
        self._sealed.clear()
        return batches

    def remove_stored(self, is_stored: Callable[[Batch], bool]) -> list[Batch]:
        """Remove and return the batches that a parent shard has stored. All others are new, whatever was sent to it."""
        moved = [batch for batch in self._sealed if batch.parent_last != NO_SEQUENCE]
        stored = {batch for batch in moved if is_stored(batch)}
        if stored:
            self._sealed = deque(batch for batch in self._sealed if batch not in stored)
        for batch in moved:
            batch.parent_last = NO_SEQUENCE
        return [batch for batch in moved if batch in stored]

    def put_first(self, batches: Sequence[Batch]) -> None:
        """Put sealed batches before all others, in this order."""
        self._sealed.extendleft(reversed(batches))

    def put(self, batch: Batch) -> None:
        """Put a sealed batch behind all others."""
        self.seal()
        self._sealed.append(batch)

    def pending(self) -> list[Batch]:
        """Every batch, oldest first."""
        return [*self._sealed, self.open] if self.open.limit >= 0 else list(self._sealed)


def sealed_batch() -> Batch:
    """A batch that accepts nothing. It takes the place of a missing open batch, so that one comparison is enough."""
    return Batch(0, -1)
