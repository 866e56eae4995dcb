"""Sends a client's requests, and waits for their replies."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from shlex import quote
from typing import Any

from magnetar.client._core.lifetime import checked_timeout
from magnetar.client._core.names import full_topic
from magnetar.client._producer.validation import Key, copied_properties
from magnetar.client._requests.address import FAILURE
from magnetar.client._requests.inbox import Inbox
from magnetar.client._requests.on_demand import OnDemand
from magnetar.client._requests.values import reply_decoder
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.rpc import ACCESS_SERVICE, BROKER_SERVICE
from magnetar.client.consumer import Reader
from magnetar.client.errors import (
    InvalidArgument,
    MagnetarError,
    NotAuthenticated,
    NotAuthorized,
    OperationRefused,
    RequestFailed,
)
from magnetar.client.message import Message
from magnetar.client.producer import Producer
from magnetar.client.schema import SchemaLike
from magnetar.runtime.shielding import shield
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import broker_pb2
from magnetar.wire.names import REPLY_TO_PROPERTY, InvalidName, principal_digest, replies_of

FEATURE_LEVEL = 13
"""Below this level, a broker may treat a reply topic as an ordinary one, which other principals can read."""


class Caller:
    """The requests of one client. `new_producer` and `new_reader` are the client's methods."""

    def __init__(
        self, brokers: Brokers, new_producer: Callable[..., Producer[Any]], new_reader: Callable[..., Reader]
    ) -> None:
        self._brokers = brokers
        self._new_producer = new_producer
        self._new_reader = new_reader
        self._inboxes: OnDemand[Inbox] = OnDemand(lambda inbox: inbox.failure is None)
        self._producers: OnDemand[Producer[Any]] = OnDemand(lambda producer: producer._lifetime.over is None)
        self._sends = TaskSet()

    async def request(
        self,
        topic: str,
        payload: Any,
        *,
        timeout_s: float,
        key: Key | None,
        properties: Mapping[str, str] | None,
        schema: Any,
        reply_schema: SchemaLike | None,
    ) -> Any:
        """Implements `Client.request`."""
        topic, decode = full_topic(topic), reply_decoder(reply_schema)
        pairs = {} if properties is None else copied_properties(properties)
        fate, details = "the job was not sent: check that the cluster is available", f"topic=`{topic}`"
        try:
            async with (
                asyncio.timeout(checked_timeout(timeout_s)),
                self._inboxes.using(topic, partial(self._open_inbox, topic)) as inbox,
                self._producers.using((topic, schema), partial(self._new_producer, topic, schema=schema)) as producer,
            ):
                with inbox.expecting() as (address, outcome):
                    pairs[REPLY_TO_PROPERTY] = str(address)
                    fate = "the job may be stored and may still run: check that the cluster is available"
                    # If a timeout cancelled the send, the producer would raise its failure in an unrelated request.
                    id = await shield(self._sends.spawn(self._send(producer, payload, key, pairs)))
                    if isinstance(id, MagnetarError):
                        raise id
                    fate = "the job may still run: check that a worker runs and replies, or skip the job"
                    details += f" id=`{id}`"
                    reply = await outcome
        except TimeoutError:
            raise TimeoutError(f"no reply arrived within {timeout_s:g} s, and {fate} ({details})") from None
        return decode(_payload_of(reply, details))

    @staticmethod
    async def _send(producer: Producer[Any], payload: Any, key: Key | None, properties: dict[str, str]) -> object:
        """Returns the message's id, or the error, which the caller may no longer wait for."""
        try:
            return await producer.send(payload, key=key, properties=properties)
        except MagnetarError as error:
            return error

    @asynccontextmanager
    async def _open_inbox(self, topic: str) -> AsyncIterator[Inbox]:
        principal = await self._principal()
        owner = principal_digest(principal)
        try:
            replies = replies_of(topic, owner)
            # `Layouts.get` would log the name as a possible misspelling of another principal's reply topic.
            create = broker_pb2.ResolveRequest(topic=replies, create=True, accepts_stale=True)
            await self._brokers.call(BROKER_SERVICE + "Resolve", create.SerializeToString())
            inbox = Inbox(owner, lambda key, start: self._new_reader(replies, key=key, start=start, create=False))
            async with inbox.reading():
                yield inbox
        except InvalidName as error:
            raise InvalidArgument(str(error)) from None
        except NotAuthorized as error:
            if isinstance(error, NotAuthenticated) or principal == "anonymous":
                raise
            raise NotAuthorized(
                f"{principal} may not send requests to this topic, so the job was not sent: an administrator can "
                f"allow that with `magnetar access grant {quote(principal)} produce {topic}`"
            ) from None

    async def _principal(self) -> str:
        """Returns the client's principal. Raises OperationRefused if the brokers may not protect its replies."""
        from magnetar.v1 import access_pb2  # Most programs do not need it.

        response = await self._brokers.call(ACCESS_SERVICE + "WhoAmI", b"", several=True)
        identity = access_pb2.WhoAmIResponse.FromString(response)
        if identity.feature_level < FEATURE_LEVEL:
            raise OperationRefused(
                f"requests need feature level {FEATURE_LEVEL}, because older brokers do not keep replies private: "
                "upgrade the servers, and run `magnetar cluster level --raise`"
            )
        return identity.principal

    async def close(self) -> None:
        """Fails the waiting requests. The client has already closed the producers, which has ended their sends."""
        await self._inboxes.close()
        await self._producers.close()
        await asyncio.gather(*self._sends, return_exceptions=True)


def _payload_of(reply: Message | MagnetarError, details: str) -> bytes:
    if isinstance(reply, MagnetarError):
        raise type(reply)(f"the job may still run, but its reply cannot be received: {reply}")
    if (subscription := reply.properties.get(FAILURE)) is not None:
        reason = reply.payload.decode(errors="replace")
        raise RequestFailed(
            f"the job has failed and is a dead letter: {reason} ({details} subscription=`{subscription}`)", reason
        )
    return reply.payload
