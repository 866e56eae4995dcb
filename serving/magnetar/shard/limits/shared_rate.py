"""The token bucket of a subscription's rate limit, from which all its shards take tokens.

The limits of namespaces give each broker a bucket with a share of the rate. That is too coarse here: at one message a
minute, three brokers would deliver three messages at once every three minutes. One broker therefore keeps the bucket.

Shards hold no reservations, because a shard that moves or is paused would leave a gap. Instead, the next tokens go to
the waiting shard that was served least recently, so a shard does not lose its turn by repeating its request.

Pure: this module does no I/O.
"""

import math
from collections.abc import Hashable

from magnetar.metadata.model.controls import DeliveryControls
from magnetar.shard.limits.rates import ROUNDING_S, Bucket

PORTION_S = 0.05
"""A shard gets at most the tokens of this many seconds at a time, and at least one token."""

SLACK_S = 0.1
"""An idle bucket saves up one token, and those of this many seconds. The latter make up for late timers."""

SERVED_MAX = 4096
"""The maximum number of shards whose last turn is remembered."""


def portion_of(rate_per_s: float) -> int:
    return max(1, int(rate_per_s * PORTION_S)) if rate_per_s else 0


class _SmallBucket(Bucket):
    __slots__ = ()

    @property
    def burst(self) -> float:
        return 1.0 + self.rate * SLACK_S


class SharedRate[RequestT: Hashable]:
    """A bucket and the requests that wait for its tokens.

    Attributes:
        used_s: The time of the last request.
    """

    def __init__(self, now_s: float) -> None:
        self.used_s = self._now_s = now_s
        self._bucket = _SmallBucket()
        self._changes = 0
        self._waiting: dict[RequestT, tuple[int, int]] = {}
        """The shard of each request, and the number of tokens that it wants."""
        self._served: dict[int, int] = {}
        self._turns = 0

    def follow(self, controls: DeliveryControls, unused: int, now_s: float) -> None:
        """Applies the rate that a shard knows, unless a newer one is known, and takes back its unused tokens."""
        self._advance(now_s)
        self.used_s = now_s
        if controls.changes > self._changes and controls.rate_per_s:
            self._changes = controls.changes
            self._bucket.set_limit(controls.rate_per_s)
        self._bucket.earn(unused)

    def add(self, request: RequestT, shard_id: int, wanted: int) -> None:
        self._waiting[request] = shard_id, wanted

    def remove(self, request: RequestT) -> None:
        self._waiting.pop(request, None)

    def serve(self, now_s: float) -> tuple[list[tuple[RequestT, int]], float]:
        """Returns the requests that get tokens now, with their numbers, and the time until the next one can."""
        self._advance(now_s)
        bucket, granted = self._bucket, list[tuple[RequestT, int]]()
        for request in sorted(self._waiting, key=lambda one: self._served.get(self._waiting[one][0], 0)):
            shard_id, wanted = self._waiting[request]
            tokens = min(wanted, portion_of(bucket.rate))
            if (wait_s := bucket.wait_s(bucket.charged + tokens)) >= ROUNDING_S:
                return granted, wait_s
            bucket.charge(tokens, math.inf)
            del self._waiting[request]
            self._note_served(shard_id)
            granted.append((request, tokens))
        return granted, math.inf

    def _note_served(self, shard_id: int) -> None:
        self._turns += 1
        self._served.pop(shard_id, None)
        self._served[shard_id] = self._turns
        if len(self._served) > SERVED_MAX:
            del self._served[next(iter(self._served))]

    def _advance(self, now_s: float) -> None:
        passed_s, self._now_s = now_s - self._now_s, now_s
        self._bucket.earn(passed_s * self._bucket.rate)
