"""When a consumer is without a shard: others may then get what it has not acknowledged.

Clients repair this without a word to their users, so what they know is taken from inside. Causes:

| cause | then |
|---|---|
| moved | the shard has another owner, which waits for its consumers |
| taken | the client heard of another owner, and not from the one before: that may have been replaced for a while |
| broken | the connection is lost: a queue waits for its consumer, a stream does not |
| late | another consumer of a stream should have the shard, and this one was not done with it in time |
| ancestors | the client lost an older shard for too long, and so waits for it in those that continue it |
"""

import time
from collections.abc import Callable
from typing import Any

from magnetar.client import MessageBatch, QueueConsumer, StreamConsumer
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client._transport.broker_error import BrokerError

MOVED, TAKEN, BROKEN, LATE, ANCESTORS = "moved", "taken", "broken", "late", "ancestors"


ARRIVALS_MAX = 100_000
"""Batches whose arrival is remembered."""


def watch(
    consumer: StreamConsumer | QueueConsumer,
    lost: Callable[[int, str, str, str], None],
    found: Callable[[int, str], None],
) -> Callable[[MessageBatch], float]:
    """Call it before the consumer is opened. Returns a function that says when a batch has arrived in its client.

    lost   called with a shard, its broker, the cause, and the client's own words for it
    found  called with a shard that is open, again or for the first time, and its broker
    """
    topic_consumer: Any = consumer._core.topic_consumer
    new_feed, take = topic_consumer._kind, topic_consumer.arrived
    arrivals: dict[tuple[int, int], float] = {}

    def watched(*args: Any, **options: Any) -> SubscriptionFetcher:
        feed = new_feed(*args, **options)
        ended, opened = feed.ended, feed.opened

        def note_end(refused: BrokerError, sequence: int = -1) -> None:
            if feed.is_open:
                lost(feed.shard_id, feed._stream.address, _cause(feed, refused), refused.message)
            ended(refused, sequence)

        def note_opening(response: Any) -> None:
            found(feed.shard_id, feed._stream.address)
            opened(response)

        feed.ended, feed.opened = note_end, note_opening
        return feed

    def arrived(batch: Any) -> None:
        arrivals[batch.shard, batch.first_offset] = time.monotonic()
        if len(arrivals) > ARRIVALS_MAX:
            del arrivals[next(iter(arrivals))]
        take(batch)

    topic_consumer._kind, topic_consumer.arrived = watched, arrived
    return lambda batch: arrivals.get((batch.shard, batch.first_offset), time.monotonic())


def _cause(feed: Any, refused: BrokerError) -> str:
    if feed._stream._over is not None:
        return BROKEN
    if refused.message == "blocked by parent shards":
        return ANCESTORS
    if refused.message.startswith("the shard has another owner"):
        return TAKEN
    is_releasing = isinstance(feed, StreamFetcher) and feed._release_ends is not None
    return LATE if is_releasing and not feed._progress.is_acknowledged else MOVED
