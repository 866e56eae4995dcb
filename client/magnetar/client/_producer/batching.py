"""Groups a producer's messages into batches.

`PendingBatches` holds what a producer has not yet sent to one shard: the *sealed* batches, which accept no more
messages, followed by one *open* batch. The connection to the broker pulls a batch whenever it can send more, so batches
are small when the producer is idle and large under load, without a timer. Sequence numbers are assigned when a batch is
pulled, so they are consecutive within each batch.

Until it is stored, a batch may have to be divided. This happens if its shard is split, or if an earlier producer with
the same name has already stored some of its messages. The attribute `Batch.moved` then tells each receipt which batch
has its message now.

Pure: this module does no I/O.
"""

from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import add
from typing import TypeAlias, cast

from magnetar.client._core.completion import Completion
from magnetar.client.errors import InvalidArgument, MagnetarError
from magnetar.wire import selection
from magnetar.wire.batch import TOMBSTONES, Columns, decode_batch, encode_batch, parse_header, restamp
from magnetar.wire.batch import slots as slots_of_batch
from magnetar.wire.columns import decode_properties, property_bytes
from magnetar.wire.idempotency import extension_of

BATCH_MESSAGES_MAX = 100_000
BATCH_BYTES_MAX = 1 << 20
LINGER_S_MAX = 60.0

MESSAGE_OVERHEAD = 12
"""Bytes that a message is charged in addition to its values, for their lengths and its slot."""
EVENT_TIME_SIZE = 8
PROPERTIES_OVERHEAD = 8
PROPERTY_OVERHEAD = 6
HEADER_ALLOWANCE = 256
"""Bytes reserved in each batch for its header and directory."""

NO_SEQUENCE = -1


class _Tombstone(bytes):
    __slots__ = ()


TOMBSTONE: bytes = _Tombstone()
"""The payload of a message that deletes its key. It is empty, and is recognized by its identity."""


@dataclass(frozen=True, slots=True)
class Batching:
    """Batching settings: when a batch is full, and how long an open batch waits for more messages.

    Attributes:
        linger: How long a batch waits, in seconds. With 0, it is sent as soon as the connection is free. While several
            batches of a shard are unconfirmed, a batch that is not full keeps accepting messages.
        max_messages: The maximum number of messages in a batch, at most 100,000.
        max_bytes: The maximum total size of a batch's payloads, keys and properties, at most 1 MiB. A larger message is
            sent in a batch of its own.
    """

    linger: float = 0.0
    max_messages: int = 10_000
    max_bytes: int = BATCH_BYTES_MAX

    def __post_init__(self) -> None:
        if not 0.0 <= self.linger <= LINGER_S_MAX:
            raise InvalidArgument(f"linger must be 0 to {LINGER_S_MAX:.0f} seconds (linger=`{self.linger}`)")
        if not 1 <= self.max_messages <= BATCH_MESSAGES_MAX:
            raise InvalidArgument(
                f"max_messages must be 1 to {BATCH_MESSAGES_MAX} (max_messages=`{self.max_messages}`)"
            )
        if not 1 <= self.max_bytes <= BATCH_BYTES_MAX:
            raise InvalidArgument(f"max_bytes must be 1 to {BATCH_BYTES_MAX} (max_bytes=`{self.max_bytes}`)")


Properties: TypeAlias = Mapping[str, str] | bytes
"""Pairs, or their stored form, which validation produces. That form is empty if there are no pairs."""

ENCODED_PROPERTIES_OVERHEAD = PROPERTIES_OVERHEAD - 2
"""Bytes that properties are charged in addition to their stored form, which begins with a count of two bytes."""


def pairs_of(properties: Properties | None) -> Mapping[str, str]:
    """Returns the pairs of properties in either form."""
    if not properties:
        return {}
    return decode_properties(properties) if isinstance(properties, bytes) else properties


def properties_size(properties: Properties) -> int:
    """Returns the bytes that the properties are charged. Raises UnicodeEncodeError for invalid text."""
    if isinstance(properties, bytes):
        return len(properties) + ENCODED_PROPERTIES_OVERHEAD
    size = PROPERTIES_OVERHEAD
    for name, value in properties.items():
        size += PROPERTY_OVERHEAD + len(property_bytes(name)) + len(property_bytes(value))
    return size


OutgoingMessage: TypeAlias = tuple[bytes, bytes | None, int, Properties | None, int | None, int | None]
"""Payload, key, slot of the key (-1 without one), properties, event time, sequence."""


class Batch(Completion):
    """A batch of one producer's messages for one shard, from its first message until it is stored.

    Attributes:
        size: The bytes that count against the batch's limit and the producer's `max_pending_bytes`.
        limit: The maximum `size`, or -1 once the batch is sealed.
        slot: The slot of the batch's keyless messages.
        due: Whether the open batch can be sent without waiting for more messages.
        first: The first sequence number, or -1 until it is assigned.
        last: The last sequence number, or -1 until it is assigned.
        numbered: Whether the application supplied the sequence numbers, in which case they must be kept.
        data: The encoded batch. The columns are empty once it is set.
        previous: The last sequence number of the preceding batch for this shard, as encoded in `data`.
        parent_last: Set if the batch was sent to a shard that was then split or merged before it responded. This is the
            batch's last sequence number as it was sent to that parent shard, and otherwise -1. When the producer opens
            the child shard, the broker reports whether the parent stored the batch.
        sent_to: The shard to which the batch was sent under `parent_last`.
        shard: The shard in which the batch is or will be stored.
        offset: The offset of the first message once it is stored, or None if unknown.
        offsets: The offset of each message, if the offsets are not consecutive.
        moved: After the batch was divided, each message's new batch and its index in that batch.
        tombstones: The indices of the messages that delete their keys, or None if there are none.
        fingerprints: The fingerprints of the messages' idempotency keys, each with its message's index, in the order of
            the messages. None if there are none.
        is_awaited: Whether a caller does nothing else until the batch is stored, as in `send`.
        tag: The tag of the transaction to which all messages of the batch belong, or empty bytes.
    """

    __slots__ = (
        "count",
        "data",
        "due",
        "event_times",
        "fingerprints",
        "first",
        "is_awaited",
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
        "tag",
        "tombstones",
    )

    def __init__(self, shard: int, limit: int, *, slot: int = 0, due: bool = True) -> None:
        super().__init__()
        self.payloads: list[bytes] = []
        self.keys: list[bytes | None] = []
        self.slots: array[int] = array("H")
        self.properties: list[Properties | None] = []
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
        self.tombstones: list[int] | None = None
        self.fingerprints: dict[bytes, int] | None = None
        self.is_awaited = False
        self.tag = b""

    # --- adding messages ---

    def append(
        self,
        cost: int,
        payload: bytes,
        key: bytes | None,
        slot: int,
        properties: Properties | None,
        event_time_us: int | None,
    ) -> int:
        """Adds a message and returns its index. A column that earlier messages did not use is padded first."""
        index = len(self.payloads)
        self.payloads.append(payload)
        self.size += cost
        if key is not None:
            if len(self.keys) < index:
                self.pad_keys(index)
            self.keys.append(key)
            self.slots.append(slot)
        if payload is TOMBSTONE:
            self.tombstones = self.tombstones or []
            self.tombstones.append(index)
        if properties:
            if len(self.properties) < index:
                self.properties.extend([None] * (index - len(self.properties)))
            self.properties.append(properties)
        if event_time_us is not None:
            self.event_times.extend([None] * (index - len(self.event_times)))
            self.event_times.append(event_time_us)
        return index

    def add_fingerprint(self, fingerprint: bytes, index: int, slot: int) -> None:
        """Gives the message that was just appended its fingerprint, and its own slot even if it has no key."""
        if self.fingerprints is None:
            self.fingerprints = {}
        self.fingerprints[fingerprint] = index
        if len(self.keys) <= index:
            self.pad_keys(index)
            self.keys.append(None)
            self.slots.append(slot)

    def pad_keys(self, index: int) -> None:
        """Pads the keys with None, and the slots with the batch's slot, up to this index."""
        missing = index - len(self.keys)
        if missing:
            self.keys.extend([None] * missing)
            self.slots.extend([self.slot] * missing)

    def seal(self) -> None:
        """Closes the batch to further messages."""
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
        """Encodes the columns into `data` and drops them. The caller must have set `first`."""
        self.last = self.first + self.count - 1
        columns, slots = self._columns()
        if self.tombstones:
            extensions = [(TOMBSTONES, selection.from_indices(self.count, self.tombstones)), *extensions]
        if self.fingerprints:
            extensions = [extension_of(self.fingerprints, self.count), *extensions]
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
        """Changes the `previous` sequence number of the encoded batch, so that it follows a different batch."""
        if self.previous != previous:
            self.data = restamp(self.data, previous=previous)
            self.previous = previous

    def renumber(self, first: int) -> None:
        """Assigns new sequence numbers to an encoded batch.

        Call `put_behind` afterwards to set its `previous` field.
        """
        self.first, self.last = first, first + self.count - 1
        self.previous = first - 1
        self.data = restamp(self.data, previous=self.previous, last=self.last)

    def _columns(self) -> tuple[Columns, array[int] | None]:
        """Returns all columns, padded to the message count, and the slots, which are None for a keyless batch."""
        count = self.count
        if self.keys:
            self.pad_keys(count)
        for column in (self.properties, self.event_times):
            if column:
                column.extend([None] * (count - len(column)))
        properties = cast("list[Mapping[str, str] | None]", self.properties)  # See `Columns.properties`.
        columns = Columns(self.payloads, self.keys or None, properties or None, self.event_times or None)
        return columns, self.slots if self.keys else None

    # --- completion ---

    def hurry(self) -> None:
        self.is_awaited = True

    def stored(self, offset: int | None) -> None:
        """Marks the batch as durable. `offset` is the offset of its first message, or None if unknown."""
        self.offset = offset
        self.data = b""
        self.end()

    def failed(self, error: MagnetarError) -> None:
        """Marks the batch as failed. It may still have been stored if the error says so."""
        self.seal()
        self.data = b""
        self.payloads = []
        self.end(error)

    def shards(self) -> set[int]:
        """Returns every shard to which the batch or one of its parts may have been sent."""
        return {self.shard}.union(*(part.shards() for part in {part for part, _ in self.moved or ()}))

    def offset_of(self, index: int) -> int | None:
        """Returns the offset of a message in a stored batch, or None if unknown."""
        if self.offsets is not None:
            return self.offsets[index]
        return None if self.offset is None else self.offset + index

    # --- dividing ---

    def message_slots(self) -> Sequence[int]:
        """Returns the slot of each message in a sealed batch."""
        if self.data:
            return slots_of_batch(self.data, parse_header(self.data, check=False))
        self.pad_keys(self.count)
        return self.slots

    def message_keys(self) -> Sequence[bytes | None] | None:
        """Returns the key of each message in a sealed batch, or None if none has one."""
        return (decode_batch(self.data) if self.data else self._columns()[0]).keys

    def divide(self, groups: Sequence[tuple[int, Sequence[int]]], slots: Sequence[int] = ()) -> list[Batch]:
        """Replaces this batch with new sealed batches, one for each group of a shard and ascending message indices.

        Every message is in exactly one group. If the application supplied the sequence numbers, the indices of a group
        are consecutive. Otherwise the new batches get new sequence numbers when they are encoded. Receipts follow their
        messages to the new batches. If `slots` are given, they replace those of the messages.
        """
        slots = slots or self.message_slots()
        columns = decode_batch(self.data) if self.data else self._columns()[0]
        for index in self.tombstones or ():
            columns.payloads[index] = TOMBSTONE
        fingerprints = {index: one for one, index in (self.fingerprints or {}).items()}
        moved: list[tuple[Batch, int]] = [(self, 0)] * self.count
        parts: list[Batch] = []
        for shard, indices in groups:
            part = Batch(shard, 0, slot=self.slot)
            part.parent_last = max(self.parent_last, self.last if self.data else NO_SEQUENCE)
            part.sent_to = self.shard if self.data else self.sent_to
            part.numbered, part.tag = self.numbered, self.tag
            if self.numbered:
                part.first = self.first + indices[0]
            for place, index in enumerate(indices):
                part.append(*_message(columns, index, slots[index]))
                if index in fingerprints:
                    part.add_fingerprint(fingerprints[index], place, slots[index])
                moved[index] = (part, place)
            own_slots = array("H", [slots[index] for index in indices])
            if part.keys or any(slot != part.slot for slot in own_slots):
                # A keyless message's slot may differ from the batch's, because `put_many` gives each its own slot.
                part.pad_keys(len(indices))
                part.slots = own_slots
            part.seal()
            parts.append(part)
        self.move(moved)
        return parts

    def move(self, places: list[tuple[Batch, int]]) -> None:
        """Sends the receipts of this batch's messages on to other batches, each to a batch and an index."""
        self.data, self.payloads = b"", []
        self.moved = places
        self._notify()


def _message(
    columns: Columns, index: int, slot: int
) -> tuple[int, bytes, bytes | None, int, Properties | None, int | None]:
    """Returns one message of the columns as arguments for `Batch.append`."""
    payload = columns.payloads[index]
    key = columns.keys[index] if columns.keys else None
    properties = columns.properties[index] if columns.properties else None
    event_time_us = columns.event_times[index] if columns.event_times else None
    cost = cost_of(len(payload), key, properties_size(properties) if properties else 0, event_time_us)
    return cost, payload, key, slot, properties, event_time_us


def cost_of(payload_size: int, key: bytes | None, properties_bytes: int, event_time_us: int | None) -> int:
    """Returns a message's *cost*: the bytes that it counts against `max_pending_bytes`."""
    cost = payload_size + MESSAGE_OVERHEAD + properties_bytes
    if key is not None:
        cost += len(key)
    return cost if event_time_us is None else cost + EVENT_TIME_SIZE


def total_cost(payloads: Iterable[bytes], keys: Iterable[bytes | None] | None) -> int:
    """Returns the total `cost_of` many messages that have no properties or event times."""
    sizes = list(map(len, payloads))
    cost = sum(sizes) + MESSAGE_OVERHEAD * len(sizes)
    return cost if keys is None else cost + sum(map(len, filter(None, keys)))


class PendingBatches:
    """One producer's unsent batches for one shard, oldest first.

    Args:
        begun: Called with each new batch, so that the batch is sent now or when it is due. It is called again if the
            batch fills up before it is due.

    Attributes:
        open: The batch that accepts the next message, or a sealed batch (limit -1) if there is none.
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
        """Opens a new batch after the others. `sequence` is the application's number for its first message."""
        self.seal()
        self.open = Batch(self.shard, self._limit, slot=slot, due=self._batching.linger == 0.0)
        if sequence != NO_SEQUENCE:
            self.open.numbered, self.open.first = True, sequence
        self._begun(self.open)
        return self.open

    def batch_for(self, cost: int, slot: int = 0, sequence: int = NO_SEQUENCE) -> Batch:
        """Returns the open batch if a message of this cost fits, or else a new one.

        An oversized message gets a batch of its own.
        """
        batch = self.open
        if batch.size + cost > batch.limit or len(batch.payloads) >= self._batching.max_messages:
            batch = self.begin(slot, sequence)
        if not batch.due:
            self._check_full(batch, len(batch.payloads) + 1, batch.size + cost)
        return batch

    def _check_full(self, batch: Batch, count: int, size: int) -> None:
        """Marks a lingering batch as due if this message count or size fills it."""
        if count >= self._batching.max_messages or size >= batch.limit:
            batch.due = True
            self._begun(batch)

    def idempotent_batch_for(self, cost: int, fingerprint: bytes, slot: int) -> Batch:
        """Returns the batch for a message with an idempotency key. A broker finds repeats only of earlier batches."""
        if fingerprint in (self.open.fingerprints or ()):
            self.seal()
        return self.batch_for(cost, slot)

    def numbered_batch_for(self, cost: int, sequence: int, slot: int) -> Batch:
        """Returns the batch for a message whose sequence number the application supplied."""
        self._seal_before(sequence)
        return self.batch_for(cost, slot, sequence)

    def _seal_before(self, sequence: int) -> None:
        """Seals the open batch unless `sequence` continues it. A batch's sequence numbers must be consecutive."""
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
        """Adds many messages, either with keys and a slot for each, or without keys.

        Args:
            slot: The slot that new batches use for keyless messages.
            cost: The total cost of all the messages.
            sequence: The application's sequence number for the first message. The others follow consecutively.

        Returns:
            Where the messages were placed, in order, as tuples of batch, first index and count.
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
        """Adds all the messages to the open batch."""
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
        """Seals the open batch, so that it accepts no more messages and is sent without waiting."""
        if self.open.limit >= 0:
            self.open.seal()
            self._sealed.append(self.open)

    def next_size(self, *, full: bool = False) -> int:
        """Returns the approximate size of the next batch to send, or 0. With `full`, an open batch must be full."""
        if self._sealed:
            return self._sealed[0].size + HEADER_ALLOWANCE
        batch = self.open
        if full and len(batch.payloads) < self._batching.max_messages and batch.size < batch.limit:
            return 0
        return batch.size + HEADER_ALLOWANCE if batch.limit >= 0 and batch.due and batch.payloads else 0

    @property
    def is_awaited(self) -> bool:
        """Whether a caller waits for the next batch to send."""
        return (self._sealed[0] if self._sealed else self.open).is_awaited

    def take(self) -> Batch:
        """Removes, seals and returns the next batch to send. Requires that `next_size` is not 0."""
        if not self._sealed:
            self.seal()
        return self._sealed.popleft()

    def take_all(self) -> list[Batch]:
        """Seals, removes and returns all batches, oldest first."""
        self.seal()
        batches = [batch for batch in self._sealed if batch.count]
        self._sealed.clear()
        return batches

    def remove_stored(self, is_stored: Callable[[Batch], bool]) -> list[Batch]:
        """Removes and returns the batches that a parent shard has stored.

        The other batches are treated as unsent from now on, even if they were sent to the parent.
        """
        moved = [batch for batch in self._sealed if batch.parent_last != NO_SEQUENCE]
        stored = {batch for batch in moved if is_stored(batch)}
        if stored:
            self._sealed = deque(batch for batch in self._sealed if batch not in stored)
        for batch in moved:
            batch.parent_last = NO_SEQUENCE
        return [batch for batch in moved if batch in stored]

    def put_first(self, batches: Sequence[Batch]) -> None:
        """Inserts sealed batches at the front, in the given order."""
        self._sealed.extendleft(reversed(batches))

    def put(self, batch: Batch) -> None:
        """Appends a sealed batch after all others."""
        self.seal()
        self._sealed.append(batch)

    def pending(self) -> list[Batch]:
        """Returns all batches, oldest first."""
        return [*self._sealed, self.open] if self.open.limit >= 0 else list(self._sealed)


def sealed_batch() -> Batch:
    """Returns a batch that accepts nothing.

    It stands in for a missing open batch, so callers need only compare sizes and never check for None.
    """
    return Batch(0, -1)
