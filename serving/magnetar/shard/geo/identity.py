"""Gives a message the same identity in every cluster: the id "shard:offset" that its producer received.

1. A cluster that has a peer takes new shard ids from a range of its own, so two clusters do not issue the same id.
2. The header of a copy has the offset of the original, and the cluster that stores the copy adds the shard's id (see
   `wire/replicated.py`). Clients derive `Message.original_id` from both.
3. Shards that are older than their cluster's first peer have *plain* ids, which every cluster counts from 1. If a topic
   has such shards in both clusters, an id of the peer can also be a local id. The copy is then marked as ambiguous,
   and clients use its local id.
4. A periodic message is identified by its name and its time. Its copy counts as a message of the local producer of
   that name, so the topic discards the message when an application publishes it again after a change of roles.

Pure: this module does no I/O.
"""

import hashlib
from collections.abc import Container, Iterator, Sequence

from magnetar.catalog.producer_names import named_producer_id
from magnetar.catalog.shard_history import PLAIN_IDS_END as PLAIN_IDS_END
from magnetar.catalog.shard_history import RANGE_IDS
from magnetar.catalog.shard_history import shard_ids as shard_ids
from magnetar.metadata.model.records import TopicRecord
from magnetar.shard.geo.incoming import Piece
from magnetar.shard.geo.pieces import Outgoing
from magnetar.wire import replicated
from magnetar.wire.batch import BatchBody, MalformedBatch
from magnetar.wire.names import PERIODIC_PREFIX

RANGES = 900_000
"""The ranges hold all ids with 14 digits. Such numbers are exact in JavaScript too."""

_SECONDS_OF_TODAY = range(10**9, 10**10)


def first_shard_id(instance: str) -> int:
    """Returns the start of the range of the cluster with this instance id."""
    return PLAIN_IDS_END + int.from_bytes(hashlib.sha256(instance.encode()).digest()[:8]) % RANGES * RANGE_IDS


def has_plain_ids(topic: TopicRecord) -> bool:
    return min(shard_ids(topic)) < PLAIN_IDS_END


def identified(
    pieces: Sequence[Piece], topic: TopicRecord, origin: bytes, shard_id: int, periodic: Container[int]
) -> Iterator[Piece]:
    """Yields the pieces with the id of the peer's shard. Pieces that the peer only forwards stay as they are.

    Args:
        periodic: The positions of the periodic messages.
    """
    is_ambiguous = has_plain_ids(topic) if shard_id < PLAIN_IDS_END else shard_id in shard_ids(topic)
    for piece in pieces:
        source = piece.source
        if source.origin == origin and not source.shard_id:
            flags = replicated.AMBIGUOUS * is_ambiguous | replicated.PERIODIC * (source.first_position in periodic)
            source = source._replace(shard_id=shard_id, flags=flags)
            piece = Piece(replicated.with_source(piece.data, source), piece.messages, source)
        yield piece


def periodic_positions(topic: str, batches: Sequence[Outgoing]) -> list[int]:
    """Returns the positions of the periodic messages that were published in this cluster."""
    return [
        source.first_position
        for stored, header, source in batches
        if header.count == 1
        and header.epoch
        and header.last in _SECONDS_OF_TODAY
        and periodic_sequence(topic, stored.batch) == (header.producer_id, header.last)
    ]


def periodic_sequence(topic: str, batch: bytes | memoryview) -> tuple[bytes, int] | None:
    """Returns the producer id and the sequence number that the batch has if it is a periodic message."""
    try:
        body = BatchBody(batch)
        name, time_us = (body.keys or [None])[0], (body.event_times or [None])[0]
    except MalformedBatch:
        return None
    if name is None or time_us is None:
        return None
    return named_producer_id(topic, PERIODIC_PREFIX + name.decode(errors="replace")), time_us // 1_000_000
