"""Computes digests of stored messages that do not depend on how the messages are batched or compressed."""

from bisect import bisect_left
from collections.abc import Sequence
from hashlib import blake2b

from magnetar.managed_log.segments.stored_entry import StoredEntry
from magnetar.shard.geo.ack_report import OriginRange
from magnetar.v1 import geo_inspection_pb2 as pb
from magnetar.wire import batch as batches
from magnetar.wire import replicated, selection
from magnetar.wire.entry import EntryBatch

DIGEST_BYTES = 12
PAGE_MESSAGES_MAX = 16_384
PAGE_DECODED_BYTES = 16 << 20
"""A page ends when its payloads have this size, because compressed batches can expand a thousandfold."""

_MEANINGFUL = (batches.SCHEMA_ID, batches.KEY_TYPE, batches.FOR_SUBSCRIPTION)
"""The extensions that affect what a consumer receives."""


def page_of(entries: Sequence[StoredEntry], own: OriginRange, first: int, end: int) -> pb.CopyFacts:
    """Returns the digests of the first messages with first <= offset < end. Raises MalformedBatch.

    Args:
        own: The origin and the slots of the messages that were published in this shard.
    """
    page = pb.CopyFacts(next_offset=min(end, entries[-1].end_offset))
    room, decoded_bytes = PAGE_MESSAGES_MAX, 0
    for stored in (one for entry in entries for one in entry.batches if one.end_offset > first):
        start = max(first, stored.first_offset)
        if not room or decoded_bytes >= PAGE_DECODED_BYTES:
            page.next_offset = min(page.next_offset, start)
        if start >= page.next_offset:
            break
        if stored.end_offset > start + room:
            page.next_offset = min(page.next_offset, start + room)
        room -= min(stored.end_offset, page.next_offset) - start
        page.read_bytes += len(stored.batch)
        decoded_bytes += _add_batch(page, stored, own, start)
    return page


def _add_batch(page: pb.CopyFacts, stored: EntryBatch, own: OriginRange, first: int) -> int:
    """Adds the messages from `first` up to the end of the page, and returns the size of their payloads."""
    data, header = stored.batch, batches.parse_header(stored.batch)
    present = selection.indices(stored.present, stored.count)
    low, high = (bisect_left(present, offset - stored.first_offset) for offset in (first, page.next_offset))
    if low == high:
        return 0
    selected = selection.indices(stored.selection, header.count)
    indices = [selected[at] for at in present[low:high]]
    positions = offsets = [stored.first_offset + at for at in present[low:high]]
    if replicated.is_replicated(data):
        own, at_origin = OriginRange(*replicated.source_of(data, header)[:3]), replicated.positions_of(data, header)
        positions = [at_origin[at] for at in indices]
    body = batches.BatchBody(data, header, selection=selection.from_indices(header.count, indices))
    slots = batches.slots(data, header)
    extensions = sorted(one for one in replicated.own_extensions(data, header) if one[0] in _MEANINGFUL)
    is_redriven = batches.FOR_SUBSCRIPTION in dict(extensions)  # Such a copy is not a value of its key.
    found = page.batches.add(**own._asdict(), offsets=offsets, positions=positions, slots=[slots[at] for at in indices])
    for at, payload in enumerate(body.payloads):
        key = body.keys[at] if body.keys else None
        properties = sorted((body.properties[at] or {}).items()) if body.properties else []
        event_time = body.event_times[at] if body.event_times else None
        is_tombstone = bool(body.deleted and body.deleted[at])
        # Unlike `repr`, `ascii` does not depend on the interpreter's version of Unicode.
        fields = ascii((key, properties, event_time, is_tombstone, extensions)).encode()
        found.digests.append(_digest(fields + payload))
        found.keys.append(b"" if key is None or is_redriven else _digest(key))
        found.tombstones.append(is_tombstone)
    return sum(map(len, body.payloads))


def _digest(data: bytes) -> bytes:
    return blake2b(data, digest_size=DIGEST_BYTES).digest()
