"""The fetcher of a reader that asks the broker for the messages of one key."""

from magnetar.client._fetcher.shard_fetcher import FetcherOwner, ReaderFetcher
from magnetar.client._transport.connection import ConsumeStream
from magnetar.client._transport.lookup import ShardLocation
from magnetar.client._transport.reconnect import LinkContext
from magnetar.client.errors import OperationRefused
from magnetar.v1 import broker_pb2


class KeyFetcher(ReaderFetcher):
    """Fetches one key's messages of a shard.

    A broker of 0.6.0 ignores the key, and would deliver all messages. Every owner must therefore confirm the key before
    it gets credit, also after a takeover.
    """

    def __init__(
        self,
        cluster: LinkContext[ConsumeStream],
        topic: str,
        location: ShardLocation,
        owner: FetcherOwner,
        *,
        messages: int,
        bytes_: int,
        key: bytes,
    ) -> None:
        super().__init__(cluster, topic, location, owner, messages=messages, bytes_=bytes_)
        self._key = key

    def opened(self, opened: broker_pb2.SubscriptionOpened) -> None:
        if opened.selects_key:
            super().opened(opened)
            return
        self.abandon()
        self._consumer.fetcher_failed(
            OperationRefused(
                "the shard's broker is too old to read one key: upgrade all brokers, or read without a key "
                f"(topic=`{self.topic}` shard=`{self.shard_id}`)"
            )
        )

    def noticed(self, notice: broker_pb2.ConsumerNotice) -> None:
        self._progress.passed(notice.passed_to)
        super().noticed(notice)

    def _request_open(self, request: broker_pb2.ConsumeRequest, number: int) -> int:
        ranges = super()._request_open(request, number)
        request.open_readers[-1].key = self._key
        return ranges
