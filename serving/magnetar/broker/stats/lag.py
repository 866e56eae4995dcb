"""Computes consumer lag (unacknowledged messages) from the shard state that a broker has in memory.

A broker may have many thousands of subscriptions, so a measurement is an iterator of short steps, between which the
broker does other work.

Pure: this module does no I/O.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from heapq import nlargest, nsmallest
from itertools import islice
from typing import TYPE_CHECKING

from magnetar.catalog.internal_topics import is_internal
from magnetar.shard.scheduling.scheduler_task import SchedulerTask
from magnetar.wire.names import is_hidden

if TYPE_CHECKING:
    from magnetar.shard.shard import ServedShard

SHOWN_MAX = 50
"""Number of subscriptions shown for each lag metric: the ones that are furthest behind by that metric."""

REPORTED_MAX = 1_000
"""Maximum number of subscriptions without a consumer that a broker reports."""

RANKED_PER_STEP = 1_000

SubscriptionKey = tuple[str, str]
"""The topic and the name of a subscription."""


@dataclass(frozen=True, slots=True)
class SubscriptionLag:
    """The lag of one subscription in one or more shards.

    Attributes:
        oldest_us: The approximate publish time of the oldest unacknowledged message.
        consumers: The number of attached consumers, summed over the shards.
    """

    messages: int
    size_bytes: int
    oldest_us: int
    consumers: int = 0

    def __add__(self, other: SubscriptionLag) -> SubscriptionLag:
        return SubscriptionLag(
            self.messages + other.messages,
            self.size_bytes + other.size_bytes,
            min(self.oldest_us, other.oldest_us),
            self.consumers + other.consumers,
        )


Lags = Mapping[SubscriptionKey, SubscriptionLag]


@dataclass(slots=True)
class LagMeasurement:
    """One measurement of consumer lag. It is complete once `steps` is exhausted.

    Attributes:
        behind_most: The top SHOWN_MAX subscriptions by each of messages, bytes and age.
        unattended: The REPORTED_MAX subscriptions without a consumer that have the largest backlog.
        totals: The lags of all subscriptions that were measured.
    """

    now_us: int
    behind_most: dict[SubscriptionKey, SubscriptionLag] = field(default_factory=dict)
    unattended: dict[SubscriptionKey, SubscriptionLag] = field(default_factory=dict)
    totals: dict[SubscriptionKey, SubscriptionLag] = field(default_factory=dict)

    def steps(
        self, served: Iterable[ServedShard], idle: Mapping[int, Lags], dormant: LagMeasurement | None = None
    ) -> Iterator[None]:
        """Measures the lag, and yields after each short step.

        `idle` has the lags of the shards that were closed because they were idle, and must not change between steps. A
        shard that is in both `served` and `idle` is counted only once. `dormant` is a complete measurement of further
        shards. A subscription that lags only in those cannot rank higher here, so only its ranked ones are considered.
        """
        lags = self.totals
        measured = set()
        for shard in served:
            measured.add(shard.shard_id)
            for key, lag in lags_of(shard, self.now_us):
                _add(lags, key, lag)
                yield
            yield
        closed = (known for shard_id, known in idle.items() if shard_id not in measured)
        while part := list(islice(closed, RANKED_PER_STEP)):
            for known in part:
                for key, lag in known.items():
                    _add(lags, key, lag)
            yield
        if dormant is not None:
            for key in dict.fromkeys([*lags, *dormant.behind_most, *dormant.unattended]):
                if key in dormant.totals:
                    _add(lags, key, dormant.totals[key])
                    yield
        ranked = iter(lags.items())
        while some := dict(islice(ranked, RANKED_PER_STEP)):
            self.behind_most = _behind_most(self.behind_most | some)
            self.unattended |= {key: lag for key, lag in some.items() if not lag.consumers}
            if len(self.unattended) > 2 * REPORTED_MAX:
                self.unattended = _largest(self.unattended)
            yield
        self.unattended = _largest(self.unattended)


def lags_of(shard: ServedShard, now_us: int) -> Iterator[tuple[SubscriptionKey, SubscriptionLag]]:
    """Yields the subscriptions that lag in this shard. Cursors may be added and removed during the iteration.

    The subscription of a schedule topic does not count as lagging, because its messages are waiting until they are due.
    Neither does the subscription of an internal topic, which only retains the messages of a state table.
    """
    if SchedulerTask in shard.work or is_internal(shard.topic):
        return
    shard_log = shard.log
    for name, cursor in list(shard_log.cursors.items()):
        messages = cursor.backlog(shard_log.end_offset)
        if messages and not is_hidden(name):
            first = max(cursor.floor, shard_log.start_offset)
            subscription = shard.subscriptions.get(name)
            lag = SubscriptionLag(
                messages,
                shard_log.backlog_bytes(first),
                shard_log.published_about_us(first) or now_us,
                0 if subscription is None else len(subscription.consumers),
            )
            yield (shard.topic, name), lag


def _add(lags: dict[SubscriptionKey, SubscriptionLag], key: SubscriptionKey, lag: SubscriptionLag) -> None:
    known = lags.get(key)
    lags[key] = lag if known is None else known + lag


def _behind_most(lags: Lags) -> dict[SubscriptionKey, SubscriptionLag]:
    """Returns the subscriptions that are furthest behind by messages, by bytes and by age.

    Each metric is ranked separately, because one week-old message can matter as much as a million new ones.
    """
    return dict(
        nlargest(SHOWN_MAX, lags.items(), key=lambda item: item[1].messages)
        + nlargest(SHOWN_MAX, lags.items(), key=lambda item: item[1].size_bytes)
        + nsmallest(SHOWN_MAX, lags.items(), key=lambda item: item[1].oldest_us)
    )


def _largest(lags: Lags) -> dict[SubscriptionKey, SubscriptionLag]:
    return dict(sorted(lags.items(), key=lambda item: item[1].size_bytes, reverse=True)[:REPORTED_MAX])
