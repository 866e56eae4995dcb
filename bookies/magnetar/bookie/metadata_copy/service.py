"""Serves a copy of the metadata. A bookie also does this while it waits for its cluster to be rebuilt."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from magnetar.bookie.metadata_copy import versions
from magnetar.bookie.metadata_copy.store import CopyFailed, CopyStore, Table
from magnetar.ledger.transport.copy_rpc import CopyUnavailable
from magnetar.metadata.model.access_codec import decode_mode
from magnetar.metadata.model.access_records import AccessMode
from magnetar.metadata.model.codec import DamagedRecord, decode_bookie
from magnetar.metadata.model.keyspace import COUNTER_LEDGER, Keyspace, UnknownKey
from magnetar.metadata.model.records import IDS_SKIPPED
from magnetar.node.authorization import Rule
from magnetar.node.rpc import Service, parse, unavailable
from magnetar.v1 import bookie_pb2 as pb

RULES = dict.fromkeys(("DescribeCopy", "ReadCopy", "FreezeCopy"), Rule.INSPECT)
NO_COPY = "the bookie has no copy of the metadata"


async def _never() -> bool:
    return False


class CopyService:
    """Implements `copy_rpc.CopyRpc`.

    Args:
        follows_store: Returns whether the bookie's metadata store works and has the cluster.
    """

    def __init__(self, bookie_id: str, copy: CopyStore, follows_store: Callable[[], Awaitable[bool]] = _never) -> None:
        self._bookie_id = bookie_id
        self._copy = copy
        self._follows_store = follows_store
        self.on_damage: Callable[[CopyFailed], None] = lambda _failure: None

    async def describe(self) -> pb.CopyStatus:
        try:
            status = await self._copy.run(_status)
        except CopyFailed as failure:
            self.on_damage(failure)
            status = pb.CopyStatus(problem=f"the copy of the metadata is damaged: {failure}")
        status.bookie_id = self._bookie_id
        status.follows_store = not status.header.frozen and await self._follows_store()
        return status

    async def read(self, request: pb.ReadCopyRequest) -> pb.ReadCopyResponse:
        try:
            page = await self._copy.run(partial(versions.read_page, request=request))
        except versions.BeforeHistory:
            raise CopyUnavailable("the history of the metadata does not reach back to that time") from None
        except CopyFailed as failure:
            self.on_damage(failure)
            raise CopyUnavailable(f"the copy of the metadata is damaged: {failure}") from None
        if not page.header.revision:
            raise CopyUnavailable(NO_COPY)
        return page

    async def freeze(self, frozen: bool) -> pb.CopyStatus:
        try:
            await self._copy.run(partial(versions.set_frozen, frozen=frozen))
        except CopyFailed as failure:
            raise CopyUnavailable(f"the copy of the metadata cannot be written: {failure}") from None
        return await self.describe()

    async def is_enforced(self) -> bool:
        """Returns whether the copy says that the cluster enforces access control. Damage counts as enforced."""

        def read(table: Table) -> bool:
            header = versions.read_header(table)
            mode = header.revision and versions.value_in_copy(table, header, Keyspace(header.cluster).access_mode())
            return bool(mode) and decode_mode(mode or b"") is AccessMode.ENFORCE

        try:
            return await self._copy.run(read)
        except CopyFailed, DamagedRecord:
            return True

    def service(self) -> Service:
        async def describe(_request: pb.DescribeCopyRequest) -> pb.DescribeCopyResponse:
            return pb.DescribeCopyResponse(status=await self.describe())

        async def freeze(request: pb.FreezeCopyRequest) -> pb.FreezeCopyResponse:
            return pb.FreezeCopyResponse(status=await self.freeze(request.frozen))

        methods = {
            "DescribeCopy": partial(_call, pb.DescribeCopyRequest, describe),
            "ReadCopy": partial(_call, pb.ReadCopyRequest, self.read),
            "FreezeCopy": partial(_call, pb.FreezeCopyRequest, freeze),
        }
        return Service(pb.DESCRIPTOR.services_by_name["MetadataCopyService"], methods, RULES)


async def _call(request_class: Any, handler: Callable[[Any], Awaitable[Any]], data: bytes, _context: Any) -> bytes:
    try:
        response: bytes = (await handler(parse(request_class, data))).SerializeToString()
    except CopyUnavailable as error:
        raise unavailable(str(error)) from None
    return response


def _status(table: Table) -> pb.CopyStatus:
    header = versions.read_header(table)
    if not header.revision:
        return pb.CopyStatus(header=header, problem=NO_COPY)
    keys, status = Keyspace(header.cluster), pb.CopyStatus(header=header)
    values = partial(versions.values_in_copy, table, header)
    addresses = values(keys.bookies_prefix())
    status.generation = versions.number_in_copy(table, header, keys.counter(COUNTER_LEDGER)) // IDS_SKIPPED
    for key in values(keys.cookies_prefix()):
        with suppress(DamagedRecord, UnknownKey):
            bookie = status.bookies.add(bookie_id=keys.parse_cookie(key))
            bookie.watermark = versions.number_in_copy(table, header, keys.watermark(bookie.bookie_id))
            if registered := addresses.get(keys.bookie(bookie.bookie_id)):
                registration = decode_bookie(registered)
                bookie.address, bookie.internal_address = registration.address, registration.internal_address
    return status
