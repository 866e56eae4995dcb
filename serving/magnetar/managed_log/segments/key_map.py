"""Finds the messages that compaction removes.

Pure: this module does no I/O.
"""

from collections.abc import Iterable
from hashlib import blake2b
from itertools import chain, repeat

from pyroaring import BitMap64

from magnetar.wire import selection
from magnetar.wire.batch import BatchBody, only_subscription, parse_header
from magnetar.wire.entry import OFFSET_MAX, EntryBatch

DIGEST_BYTES = 16
PARTS = 64
"""The map consists of this many dicts, because growing or freeing a single large dict would block the event loop."""


class KeyMap:
    """The offset of the last message of each key in a range of the log.

    A message that was republished for one subscription (a redriven dead letter) is a copy of an older message. It
    supersedes nothing, and is removed. A message without a key is never removed.

    Attributes:
        end_offset: The end of the last batch that was added.
        has_tombstones: Whether any added message was a tombstone.
        spared: The offsets of the tombstones that stay even if they have expired.
    """

    def __init__(self, first_offset: int, salt: bytes) -> None:
        self.end_offset = first_offset
        self.has_tombstones = False
        self.parts: list[dict[bytes, int]] = [{} for _ in range(PARTS)]
        self.salt = salt
        self.spared = BitMap64()

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    def add(self, batch: EntryBatch) -> None:
        """Adds the next batch of the log. Raises MalformedBatch."""
        if not only_subscription(batch.batch, batch.count):
            body, parts = _body_of(batch), self.parts
            self.has_tombstones = self.has_tombstones or bool(body.deleted)
            present = selection.to_mask(batch.present, batch.count)
            for index, key in enumerate(_short_keys(body, self.salt)):
                if key is not None and present[index]:
                    parts[hash(key) % PARTS][key] = batch.first_offset + index
        self.end_offset = batch.end_offset

    def add_newer(self, keys: Iterable[bytes]) -> None:
        """Adds the keys of a descendant's map with the same salt. They supersede all messages of this log."""
        parts = self.parts
        for key in keys:
            parts[hash(key) % PARTS][key] = OFFSET_MAX

    def survivors(self, batch: EntryBatch, purged_to: int) -> bytes | None:
        """Returns a byte for each message, 1 if it stays, or None if the batch loses nothing. Raises MalformedBatch.

        Args:
            purged_to: The offset below which tombstones are removed.
        """
        if batch.end_offset > self.end_offset:
            return None
        if only_subscription(batch.batch, batch.count):
            return bytes(batch.count)
        body, parts = _body_of(batch), self.parts
        deleted = chain((body.deleted or b"")[: max(0, purged_to - batch.first_offset)], repeat(0))
        mask = bytearray(before := selection.to_mask(batch.present, batch.count))
        for index, (key, has_expired) in enumerate(zip(_short_keys(body, self.salt), deleted, strict=False)):
            is_purged = has_expired and batch.first_offset + index not in self.spared
            if key is not None and (is_purged or parts[hash(key) % PARTS].get(key, 0) > batch.first_offset + index):
                mask[index] = 0
        return None if mask == before else bytes(mask)


def keys_in(batch: EntryBatch) -> list[tuple[bytes, int, int]]:
    """Returns the keys that a batch changes, each with its offset and with 1 for a tombstone. Raises MalformedBatch."""
    if only_subscription(batch.batch, batch.count):
        return []
    body, mask = _body_of(batch), selection.to_mask(batch.present, batch.count)
    offsets = range(batch.first_offset, batch.end_offset)
    columns = zip(body.keys or [], offsets, body.deleted or bytes(batch.count), mask, strict=False)
    return [(key, at, deleted) for key, at, deleted, is_present in columns if key is not None and is_present]


def short_key(key: bytes, salt: bytes) -> bytes:
    """Returns the key as a map holds it."""
    return key if len(key) < DIGEST_BYTES else blake2b(key, digest_size=DIGEST_BYTES, salt=salt).digest()


def _short_keys(body: BatchBody, salt: bytes) -> list[bytes | None]:
    """Returns the keys, with digests in place of long keys."""
    return [key if key is None or len(key) < DIGEST_BYTES else short_key(key, salt) for key in body.keys or []]


def _body_of(batch: EntryBatch) -> BatchBody:
    return BatchBody(batch.batch, parse_header(batch.batch, check=False))
