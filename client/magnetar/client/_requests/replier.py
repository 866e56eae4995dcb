"""Publishes the replies of one client's handlers, from any thread or event loop."""

import asyncio
import logging
from asyncio import _get_running_loop as running_loop
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from functools import partial
from typing import Any

from magnetar.client._core.dead_letters import REASON_CHARACTERS_MAX
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._requests.address import FAILURE, REQUEST_ID, Address, address_in
from magnetar.client._requests.on_demand import OnDemand
from magnetar.client._requests.values import encoded_reply
from magnetar.client.errors import ClientClosed, InvalidArgument, MagnetarError, RetriableError, TopicNotFound
from magnetar.client.message import Message
from magnetar.client.producer import Producer
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet
from magnetar.wire.names import InvalidName, replies_of

CHECK_S = 1.0
"""The interval at which a waiting thread checks that the client's event loop can still respond."""

log = logging.getLogger("magnetar.client")


class TopicReplier:
    """Implements `message.Replier`. Create it in the client's event loop.

    Args:
        lifetime: The client's lifetime.
        new_producer: Creates a producer that does not create its topic, and that works while the client is closing.
    """

    def __init__(self, lifetime: Lifetime, new_producer: Callable[[str], Producer[Any]]) -> None:
        self._lifetime = lifetime
        self._loop = asyncio.get_running_loop()
        self._new_producer = new_producer
        self._producers: OnDemand[Producer[Any]] = OnDemand(lambda producer: producer._lifetime.over is None)
        self._sends = TaskSet()

    def reply(self, request: Message, value: object) -> None:
        if running_loop() is self._loop:
            raise InvalidArgument("reply() would block the client's event loop: use `await message.areply(...)`")
        payload, address = encoded_reply(value), address_in(request.properties)
        if address is None:
            return
        sent = self._start(request.topic, address, payload)
        while not wait([sent], CHECK_S).done and not sent.cancelled():
            self._lifetime.check_open()
        if sent.cancelled():
            raise _closed()
        sent.result()

    async def areply(self, request: Message, value: object) -> None:
        payload, address = encoded_reply(value), address_in(request.properties)
        if address is None:
            return
        if running_loop() is self._loop:
            self._lifetime.check_open()
            await self._publish(request.topic, address, payload, {})
        else:
            await asyncio.wrap_future(self._start(request.topic, address, payload))

    async def report_failure(self, topic: str, subscription: str, properties: Mapping[str, str], reason: str) -> None:
        if (address := address_in(properties)) is None:
            return
        payload = reason[:REASON_CHARACTERS_MAX].encode(errors="replace")
        try:
            await self._publish(topic, address, payload, {FAILURE: subscription})
        except RetriableError:
            raise
        except MagnetarError as error:  # A retry would not help, and would keep the message in its queue forever.
            log.warning("a caller was not told that its job has failed (topic=`%s` error=`%s`)", topic, error)

    def _start(self, topic: str, address: Address, payload: bytes) -> Future[None]:
        self._lifetime.check_open()
        work = self._publish(topic, address, payload, {})
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:  # Another thread has just closed the loop.
            work.close()
            raise _closed() from None

    async def _publish(self, topic: str, address: Address, payload: bytes, properties: dict[str, str]) -> None:
        # If a cancelled handler cancelled the send, the producer would raise its failure in another handler.
        failure = await shield(self._sends.spawn(self._send(topic, address, payload, properties)))
        if failure is not None:
            raise failure

    async def _send(
        self, topic: str, address: Address, payload: bytes, properties: dict[str, str]
    ) -> MagnetarError | None:
        properties = {**properties, REQUEST_ID: address.request_id}
        for _ in range(2):  # The first producer may belong to a topic that was deleted and then created again.
            try:
                replies = replies_of(topic, address.owner)
                async with self._producers.using(replies, partial(self._new_producer, replies)) as producer:
                    await producer.send(payload, key=address.inbox, properties=properties)
                return None
            except TopicNotFound, InvalidName:
                continue
            except MagnetarError as error:
                return error
        # No caller can be waiting, because it creates the topic before it sends a request.
        log.info("a reply is dropped, because its reply topic does not exist (topic=`%s`)", topic)
        return None

    async def close(self) -> None:
        await self._producers.close()
        await asyncio.gather(*self._sends, return_exceptions=True)


def _closed() -> ClientClosed:
    return ClientClosed("the client was closed, so the reply may or may not be stored")
