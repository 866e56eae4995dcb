"""Calls to a bookie's copy of the metadata, which has the cluster's records and their recent history."""

from collections.abc import AsyncIterator
from typing import Protocol, TypeVar

import grpc.aio
from google.protobuf.message import Message

from magnetar.ledger.transport.bookie_rpc import BookieRpc
from magnetar.rpc.channel import Channel, error_of
from magnetar.v1 import bookie_pb2 as pb

CALL_TIMEOUT_S = 10.0

ResponseT = TypeVar("ResponseT", bound=Message)


class CopyUnavailable(Exception):
    """The bookie did not respond, has no usable copy, or lacks the requested history."""


class CopyRpc(Protocol):
    """The calls of `MetadataCopyService` in `bookie.proto`. Every call raises CopyUnavailable."""

    async def describe(self) -> pb.CopyStatus: ...

    async def read(self, request: pb.ReadCopyRequest) -> pb.ReadCopyResponse: ...

    async def freeze(self, frozen: bool) -> pb.CopyStatus: ...


def copy_of(bookie: BookieRpc) -> CopyRpc:
    """Returns the calls to the copy of the bookie behind a connection. Raises CopyUnavailable."""
    copy: CopyRpc | None = getattr(bookie, "metadata_copy", None)
    if copy is None:
        raise CopyUnavailable(f"the bookie is not running or keeps no copy of the metadata (id=`{bookie.bookie_id}`)")
    return copy


async def read_versions(
    copy: CopyRpc, prefix: str, *, at_us: int = 0, all_versions: bool = False
) -> AsyncIterator[pb.CopyVersion]:
    """Yields the records under a prefix as of a time, in key order. An `at_us` of 0 means the newest records.

    With `all_versions`, it also yields all later versions of each key, oldest first. It then starts where the history
    starts if that is after `at_us`. A version may be repeated if its key changes during the call.

    Raises CopyUnavailable.
    """
    request = pb.ReadCopyRequest(prefix=prefix, at_us=at_us, all_versions=all_versions)
    while True:
        page = await copy.read(request)
        for version in page.versions:
            yield version
        if not page.position:
            return
        request.position, request.at_us = page.position, page.as_of_us


class GrpcCopy:
    """Implements `CopyRpc` on a channel that belongs to the caller."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    async def describe(self) -> pb.CopyStatus:
        return (await self._call("DescribeCopy", pb.DescribeCopyRequest(), pb.DescribeCopyResponse)).status

    async def read(self, request: pb.ReadCopyRequest) -> pb.ReadCopyResponse:
        return await self._call("ReadCopy", request, pb.ReadCopyResponse)

    async def freeze(self, frozen: bool) -> pb.CopyStatus:
        return (await self._call("FreezeCopy", pb.FreezeCopyRequest(frozen=frozen), pb.FreezeCopyResponse)).status

    async def _call(self, method: str, request: Message, response_class: type[ResponseT]) -> ResponseT:
        call = self._channel.unary_unary(f"/magnetar.v1.MetadataCopyService/{method}")
        try:
            return response_class.FromString(await call(request.SerializeToString(), timeout=CALL_TIMEOUT_S))
        except grpc.aio.AioRpcError as failed:
            if (error := error_of(failed)) is not None:
                raise CopyUnavailable(error.message) from None
            if failed.code() is grpc.StatusCode.UNIMPLEMENTED:
                raise CopyUnavailable("the server is not a bookie, or runs a version before 0.4.0") from None
            raise CopyUnavailable(f"no response: {failed.details()}") from None
