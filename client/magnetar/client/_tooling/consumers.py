"""The state behind consumers, readers, table views and workers, for tools that extend them."""

from collections.abc import AsyncIterator
from typing import Any

from magnetar.client._consumer.stop_signals import STOP_SIGNALS, calling_on
from magnetar.client._consumer.topic_consumer import TopicConsumer
from magnetar.client._consumer.worker_task import Handler, check_worker, enclosed, is_async
from magnetar.client._core.lifetime import BURST_S
from magnetar.client._fetcher.ack_timeout_fetcher import AckTimeoutFetcher
from magnetar.client._fetcher.ancestors import ancestors_of
from magnetar.client._fetcher.dead_letter_producer import EXPIRED
from magnetar.client._fetcher.lease_fetcher import LeaseCall, LeaseFetcher, TooManyLeases
from magnetar.client._fetcher.stream_fetcher import StreamFetcher
from magnetar.client._fetcher.subscription_fetcher import SubscriptionFetcher
from magnetar.client.consumer import Reader, Receiver, core_of, topic_consumer_of
from magnetar.client.message import Message, MessageBatch
from magnetar.client.table import LOAD_POLL_S, TableView, table_fetcher_of

__all__ = [
    "BURST_S",
    "EXPIRED",
    "LOAD_POLL_S",
    "STOP_SIGNALS",
    "AckTimeoutFetcher",
    "Handler",
    "LeaseCall",
    "LeaseFetcher",
    "StreamFetcher",
    "TooManyLeases",
    "TopicConsumer",
    "ancestors_of",
    "batches_until_outage",
    "calling_on",
    "check_worker",
    "core_of",
    "enclosed",
    "first_published_us",
    "has_caught_up",
    "is_async",
    "is_geo_copy",
    "is_republished",
    "subscription_of",
    "table_fetcher_of",
    "table_reader",
    "topic_consumer_of",
]


def batches_until_outage(receiver: Receiver[Any]) -> AsyncIterator[MessageBatch[Any]]:
    """Like `batches`, but raises ClusterUnavailable after the client's timeout, as a command should."""
    return receiver._batches_until_outage()


def subscription_of(message: Message[Any]) -> str | None:
    """Returns the subscription that delivered a message, or None for the message of a reader."""
    source = message.batch.source
    return source._core.subscription if isinstance(source, SubscriptionFetcher) else None


def first_published_us(batch: MessageBatch[Any]) -> int:
    """Returns when a broker first accepted a batch, in this cluster or in the one from which it was copied."""
    return batch._first_published_us


def is_geo_copy(batch: MessageBatch[Any]) -> bool:
    """Returns whether geo-replication has copied a batch from another cluster."""
    return batch._originals is not None


def is_republished(batch: MessageBatch[Any]) -> bool:
    """Returns whether a batch has dead letters that were republished for one subscription. Readers receive them too."""
    return batch._is_republished


def table_reader(view: TableView[Any]) -> Reader[Any]:
    """Returns an unopened reader of the kind that fills a table view, which misses no deletion."""
    return view._new_reader()


async def has_caught_up(view: TableView[Any], reader: Reader[Any]) -> bool:
    """Returns whether a reader from `table_reader` has returned all messages that the view needs in order to load."""
    return await view._has_caught_up(reader)
