"""Watches which topics match a consumer's patterns, failing over from one broker to the next."""

import asyncio
import random
from collections.abc import Callable, Sequence

from magnetar.client._transport.bootstrap import ATTEMPT_S_MAX, Brokers
from magnetar.client._transport.broker_error import UNSUPPORTED, BrokerError, unavailable
from magnetar.client._transport.rpc import BROKER_SERVICE
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.v1 import broker_pb2

Learned = Callable[[broker_pb2.WatchTopicsResponse, bool], None]
"""Callback that receives a response and whether it lists all topics (True) or only the changes (False)."""


class TopicWatch:
    """Keeps a `WatchTopics` stream open. `failure` holds the last known reason why there is no response."""

    def __init__(self, brokers: Brokers, topics: Sequence[str], subscription: str, learned: Learned) -> None:
        self.failure = unavailable("no broker has responded with the matching topics")
        self._brokers = brokers
        self._request = broker_pb2.WatchTopicsRequest(patterns=topics, subscription=subscription).SerializeToString()
        self._learned = learned
        self._responses = 0

    async def run(self) -> None:
        """Runs indefinitely. Raises BrokerError if no broker will ever be able to respond."""
        delays = ExponentialBackoff(random.random)
        while True:
            # During an upgrade, some brokers may not support the call.
            are_too_old = True
            for address in self._brokers.known():
                responses = self._responses
                try:
                    await self._follow(address)
                except BrokerError as refused:
                    self.failure = refused
                if self._responses > responses:
                    delays.reset()
                are_too_old = are_too_old and self.failure.reason == UNSUPPORTED
                if self.failure.final and self.failure.reason != UNSUPPORTED:
                    raise self.failure
            if are_too_old and not self._responses:
                raise self.failure
            await asyncio.sleep(delays.next_s())

    async def _follow(self, address: str) -> None:
        """Reads updates from one broker, and raises BrokerError when that broker stops sending them."""
        stream = self._brokers.watch(address, BROKER_SERVICE + "WatchTopics", self._request)
        try:
            async with asyncio.timeout(ATTEMPT_S_MAX):
                frame = await stream.read()
            is_first = True
            while frame is not None:
                self._learned(broker_pb2.WatchTopicsResponse.FromString(frame), is_first)
                is_first = False
                self._responses += 1
                frame = await stream.read()
        except TimeoutError:
            raise unavailable(f"the broker does not respond (broker=`{address}`)") from None
        finally:
            await stream.close()
        raise unavailable(f"the broker has ended the watch (broker=`{address}`)")
