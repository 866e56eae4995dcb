"""Encodes the producer table in chunks, which are stored with the snapshots of the shard's cursors.

The producer table (`dedup.py`) holds the sequence numbers with which a shard detects duplicate batches.
"""

from collections.abc import Iterable, Iterator, Sequence

from google.protobuf.message import DecodeError

from magnetar.shard.producers.dedup import NO_SEQUENCE, InheritedSequence, ProducerState, StoredBatch
from magnetar.shard.producers.frontier import OriginStep, Step
from magnetar.shard.producers.idempotency import KeyChunk, KeyTable
from magnetar.v1 import cursor_pb2

CHUNK_BYTES_MAX = 64 * 1024

STEPS_PER_CHUNK = 1_500
"""This many steps of frontiers always fit into a chunk."""

UNNAMED_KEPT_US = 600 * 1_000_000
"""Unnamed producers that have been idle this long may be omitted if a split or merge would create too large a table."""


class DamagedProducerTable(ValueError):
    """A stored chunk cannot be parsed."""


class TooManyProducers(Exception):
    """The producers do not fit into a child shard's table. `fitting` is roughly how many would fit."""

    def __init__(self, producers: int, fitting: int) -> None:
        super().__init__(f"too many producers (producers=`{producers}` fitting=`{fitting}`)")
        self.producers = producers
        self.fitting = fitting


def encode_within(states: Sequence[ProducerState], bytes_max: int, now_us: int) -> list[bytes]:
    """Like `encode_states`, but limits the result to `bytes_max`.

    If necessary, idle unnamed producers are omitted, longest idle first. Batches that such a producer resends later may
    be stored twice. Raises TooManyProducers.
    """
    chunks = encode_states(states)
    size = sum(map(len, chunks))
    if size <= bytes_max:
        return chunks
    excess = size - bytes_max
    forgotten = set()
    idle = [state for state in states if not state.named and now_us - state.last_time_us >= UNNAMED_KEPT_US]
    for state in sorted(idle, key=lambda state: state.last_time_us):
        if excess <= 0:
            break
        excess -= _entry(state).ByteSize()
        forgotten.add(state.producer_id)
    if excess > 0:
        raise TooManyProducers(len(states), len(states) * bytes_max // size)
    return encode_states(state for state in states if state.producer_id not in forgotten)


def encode_states(states: Iterable[ProducerState]) -> list[bytes]:
    """Encodes the states in chunks of at most CHUNK_BYTES_MAX each. Returns no chunks if there are no states."""
    return list(encoded_chunks(states))


def encoded_chunks(states: Iterable[ProducerState]) -> Iterator[bytes]:
    """Like `encode_states`, but lazy. Each chunk takes milliseconds, so callers should yield between chunks."""
    chunk = cursor_pb2.ProducerTableChunk()
    size = 0
    for state in states:
        entry = _entry(state)
        entry_size = entry.ByteSize() + 4  # allows for the protobuf tag and length
        if size + entry_size > CHUNK_BYTES_MAX:
            yield chunk.SerializeToString()
            chunk, size = cursor_pb2.ProducerTableChunk(), 0
        chunk.producers.append(entry)
        size += entry_size
    if size:
        yield chunk.SerializeToString()


def decode_states(chunks: Iterable[bytes]) -> Iterator[ProducerState]:
    """Decodes the producer states from all chunks. Raises DamagedProducerTable."""
    for data in chunks:
        for entry in _parsed(data).producers:
            recent = tuple(StoredBatch(b.first_sequence, b.last_sequence, b.first_offset) for b in entry.batches)
            inherited = tuple(
                InheritedSequence(part.first_slot, part.last_slot, part.last_sequence, part.stored_epoch)
                for part in entry.inherited
            )
            own_epoch = entry.epoch if entry.last_sequence != NO_SEQUENCE else 0
            yield ProducerState(
                entry.producer_id,
                entry.epoch,
                entry.last_sequence,
                entry.last_time_us,
                recent,
                entry.stored_epoch or own_epoch,
                inherited,
                entry.inherited_last,
            )


def encode_frontiers(steps: Sequence[OriginStep]) -> list[bytes]:
    """Encodes the steps of frontiers in chunks of their own. Returns no chunks if there are no steps."""
    messages = list(map(step_to_message, steps))
    return [
        cursor_pb2.ProducerTableChunk(frontiers=messages[at : at + STEPS_PER_CHUNK]).SerializeToString()
        for at in range(0, len(messages), STEPS_PER_CHUNK)
    ]


def decode_frontiers(chunks: Iterable[bytes]) -> Iterator[OriginStep]:
    """Decodes the steps of frontiers from all chunks. Raises DamagedProducerTable."""
    for data in chunks:
        yield from map(step_from_message, _parsed(data).frontiers)


def restore_keys(keys: KeyTable | None, data: bytes, shard_id: int, covered_offset: int) -> KeyTable | None:
    """Adds the idempotency keys of one chunk to a table, which is created if needed. Raises DamagedProducerTable."""
    stored = _parsed(data)
    if not (stored.awaits_idempotency_keys or stored.HasField("idempotency_keys")):
        return keys
    if keys is None:
        keys = KeyTable(shard_id)
    keys.awaits_parents |= stored.awaits_idempotency_keys
    try:
        chunk = KeyChunk.from_message(stored.idempotency_keys)
    except ValueError as error:
        raise DamagedProducerTable(f"a stored chunk of the producer table is invalid: {error}") from error
    if chunk.shard_id == shard_id:
        chunk.truncate(covered_offset)  # Later messages are replayed, unless an operator has accepted their loss.
    keys.add_chunk(chunk)
    return keys


def step_to_message(step: OriginStep) -> cursor_pb2.FrontierStep:
    origin, (first_slot, last_slot, end) = step
    return cursor_pb2.FrontierStep(origin=origin, first_slot=first_slot, last_slot=last_slot, end_position=end)


def step_from_message(message: cursor_pb2.FrontierStep) -> OriginStep:
    return OriginStep(message.origin, Step(message.first_slot, message.last_slot, message.end_position))


def _parsed(data: bytes) -> cursor_pb2.ProducerTableChunk:
    try:
        return cursor_pb2.ProducerTableChunk.FromString(data)
    except DecodeError as error:
        raise DamagedProducerTable(
            f"a stored chunk of the producer table cannot be parsed (bytes=`{len(data)}`)"
        ) from error


def _entry(state: ProducerState) -> cursor_pb2.ProducerTableEntry:
    return cursor_pb2.ProducerTableEntry(
        producer_id=state.producer_id,
        epoch=state.epoch,
        last_sequence=state.last_sequence,
        named=state.named,
        last_time_us=state.last_time_us,
        stored_epoch=state.stored_epoch,
        inherited_last=state.inherited_last,
        batches=[
            cursor_pb2.StoredBatch(
                first_sequence=b.first_sequence, last_sequence=b.last_sequence, first_offset=b.first_offset
            )
            for b in state.recent
        ],
        inherited=[
            cursor_pb2.InheritedSequence(
                first_slot=part.first_slot,
                last_slot=part.last_slot,
                last_sequence=part.last_sequence,
                stored_epoch=part.stored_epoch,
            )
            for part in state.inherited
        ],
    )
