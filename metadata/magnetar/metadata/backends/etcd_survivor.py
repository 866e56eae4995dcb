"""Reads the data of an etcd member that has lost its quorum.

Such a member accepts no changes and no ordinary reads, but it still serves *serializable* reads from its own database.
It may lack changes that the other members confirmed, so only a backup uses it, as a last resort.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import replace

import grpc

from magnetar.etcd import etcd_pb2 as pb
from magnetar.metadata.backends.etcd_channel import RANGE, Connection, NoResponse
from magnetar.metadata.backends.etcd_codec import (
    BadResponse,
    StoreIdentity,
    get_request,
    get_result,
    range_request,
    range_result,
)
from magnetar.metadata.backends.etcd_login import Login
from magnetar.metadata.model.keyspace import CLUSTERS_PREFIX
from magnetar.metadata.store import KeyValue, MetadataUnavailable, RangeResult
from magnetar.rpc.channel import ChannelTls

PAGE_KEYS = 1_000
CHECK_S = 2.0
READ_S = 30.0


class Survivor:
    """One member of etcd, read as of the revision that it had when it was found."""

    def __init__(self, endpoint: str, tls: ChannelTls | None) -> None:
        login = Login(None, time.monotonic)  # A login with a password needs a quorum.
        login.headers = ()  # The usual headers ask a member without a leader to reject the call.
        self.endpoint = endpoint
        self.revision = 0
        self._connection = Connection(0, endpoint, StoreIdentity(), tls, login)

    @classmethod
    async def newest(cls, endpoints: tuple[str, ...], tls: ChannelTls | None) -> Survivor | None:
        """Returns the responding member with the highest revision, if there is one. The caller must close it."""
        members = [cls(endpoint, tls) for endpoint in endpoints]
        await asyncio.gather(*(member._check() for member in members))
        chosen = max((member for member in members if member.revision), key=lambda one: one.revision, default=None)
        await asyncio.gather(*(member.close() for member in members if member is not chosen))
        return chosen

    async def get(self, key: str) -> KeyValue | None:
        return get_result(await self._read(get_request(key)), key)

    async def range(self, prefix: str, *, after: str = "", limit: int = PAGE_KEYS) -> RangeResult:
        page = range_result(await self._read(range_request(prefix, after, limit)), prefix, after, limit)
        return replace(page, revision=self.revision)

    async def snapshot(self, prefix: str) -> AsyncIterator[RangeResult]:
        yield (page := await self.range(prefix))
        while page.more:
            yield (page := await self.range(prefix, after=page.items[-1].key))

    async def close(self) -> None:
        await self._connection.disconnect(0.0)

    async def _check(self) -> None:
        try:
            self.revision = (await self._read(get_request(CLUSTERS_PREFIX), CHECK_S)).header.revision
        except MetadataUnavailable:
            self.revision = 0

    async def _read(self, request: pb.RangeRequest, timeout_s: float = READ_S) -> pb.RangeResponse:
        request.serializable, request.revision = True, self.revision
        while True:
            try:
                return await self._connection.ask(RANGE, request, timeout_s)
            except (NoResponse, BadResponse) as error:
                is_too_large = isinstance(error, NoResponse) and error.code is grpc.StatusCode.RESOURCE_EXHAUSTED
                if not is_too_large or request.limit <= 1:
                    raise MetadataUnavailable(
                        f"the etcd member cannot be read: endpoint=`{self.endpoint}` reason=`{error}`"
                    ) from error
                request.limit //= 2
