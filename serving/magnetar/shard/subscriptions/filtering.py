"""Finds the messages of a batch that the filters of a shard's subscriptions reject.

The broker acknowledges a rejected message instead of delivering it. That cannot be undone, so these messages pass every
filter:

- Tombstones, because a consumer that keeps a table has to learn that a key was deleted.
- The messages of a batch that cannot be decoded, so that the consumer reports the damage.
- Dead letters that were republished for one subscription only, which has accepted them before.

A `FormerFilter` acknowledges nothing. It keeps messages from a consumer that names it, including republished ones.

Pure: this module does no I/O.
"""

import re
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import compress

from magnetar.shard.dispatch.loaded import LoadedBatch
from magnetar.wire.batch import BatchBody, MalformedBatch, only_subscription, parse_header
from magnetar.wire.columns import decode_properties
from magnetar.wire.filters import Filter, covers

REMEMBERED_BYTES_MAX = 256 << 10
"""The limit on the results that a shard keeps for subscriptions that have not read these batches yet."""

_RESULT_BYTES = 200
_REJECTED = re.compile(b"\x00+")
_REJECTED_DIGITS = bytes.maketrans(b"\x00\x01", b"10")


class Matcher:
    """Tests encoded properties against one filter.

    Properties are decoded only if they contain the bytes of a name and value that the first condition accepts.
    """

    def __init__(self, conditions: Filter) -> None:
        self._conditions = [(name, frozenset(values)) for name, values in conditions]
        name, values = conditions[0]
        encoded = [struct.pack("<I", len(data)) + data for data in map(str.encode, values)]
        self._may_match = re.compile(
            b"%b(?:%b)" % (re.escape(name.encode()), b"|".join(map(re.escape, encoded)))
        ).search

    def accepted(self, distinct: Iterable[bytes], decode: Callable[[bytes], dict[str, str]]) -> set[bytes]:
        """Returns the matching elements of `distinct`. Raises MalformedBatch."""
        found = set(filter(self._may_match, distinct))
        for name, values in self._conditions:
            found = {data for data in found if decode(data).get(name) in values}
        return found


@dataclass(frozen=True)
class FormerFilter:
    """The `Restriction` of a consumer that names a filter which its subscription no longer has."""

    conditions: Filter

    @classmethod
    def of(cls, named: Filter, present: Filter) -> FormerFilter | None:
        """Returns None if the consumer accepts every message that the present filter does."""
        return None if covers(named, present) else cls(named)

    @cached_property
    def _matchers(self) -> dict[Filter, Matcher]:
        return {self.conditions: Matcher(self.conditions)}

    def __call__(self, batch: LoadedBatch) -> int:
        mask = _masks(batch, self._matchers).get(self.conditions)
        return int(mask[::-1].translate(_REJECTED_DIGITS), 2) if mask else 0


class ShardFilters:
    """The filters of one shard's subscriptions. A batch is decoded once for all of them."""

    def __init__(self) -> None:
        self.by_subscription: dict[str, Filter] = {}
        self._matchers: dict[Filter, Matcher] = {}
        self._remembered: dict[tuple[int, int], dict[Filter, bytes]] = {}
        self._remembered_bytes = 0

    def set(self, subscription: str, conditions: Filter) -> None:
        """Sets a subscription's filter. The empty filter removes it."""
        if conditions == self.by_subscription.get(subscription, ()):
            return
        self.by_subscription[subscription] = conditions
        if not conditions:
            del self.by_subscription[subscription]
        self._matchers = {one: self._matchers.get(one) or Matcher(one) for one in self.by_subscription.values()}
        self.forget_results()

    def forget_results(self) -> None:
        self._remembered.clear()
        self._remembered_bytes = 0

    def rejected(self, subscription: str, batch: LoadedBatch) -> list[tuple[int, int]]:
        """Returns the ascending ranges of offsets that the subscription's filter rejects."""
        conditions = self.by_subscription.get(subscription)
        if conditions is None:
            return []
        first = batch.first_offset
        masks = self._remembered.get((first, batch.count))
        if masks is None:
            masks = _masks(batch, self._matchers, passes_republished=True)
            if len(self.by_subscription) > 1:
                self._remember(batch, masks)
        return [(first + run.start(), first + run.end()) for run in _REJECTED.finditer(masks.get(conditions, b""))]

    def _remember(self, batch: LoadedBatch, masks: dict[Filter, bytes]) -> None:
        size = (_RESULT_BYTES + batch.count) * len(self._matchers)
        if self._remembered_bytes + size > REMEMBERED_BYTES_MAX:
            self.forget_results()
        self._remembered[batch.first_offset, batch.count] = masks
        self._remembered_bytes += size


def _masks(
    batch: LoadedBatch, matchers: dict[Filter, Matcher], *, passes_republished: bool = False
) -> dict[Filter, bytes]:
    """Returns for each filter one byte per message, which is 0 if it is rejected. Returns {} if all pass."""
    try:
        body = BatchBody(batch.data, parse_header(batch.data, check=False), True)  # It may be a chunk.
        if len(body) != batch.count or (passes_republished and only_subscription(batch.data, batch.count)):
            return {}
        encoded = body.encoded_properties or [b""] * batch.count
        distinct, decode = set(encoded), cache(decode_properties)
        accepted = {one: matcher.accepted(distinct, decode) for one, matcher in matchers.items()}
    except MalformedBatch:
        return {}
    masks = {one: bytearray(map(found.__contains__, encoded)) for one, found in accepted.items()}
    for index in compress(range(batch.count), body.deleted or ()):
        for mask in masks.values():
            mask[index] = 1
    return {one: bytes(mask) for one, mask in masks.items()}
