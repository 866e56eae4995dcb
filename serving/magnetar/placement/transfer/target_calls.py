"""The calls that the source of hand-offs makes to one target. Those of concurrent hand-offs share batches.

The shards of a batch then reach each step at the same time, so their metadata requests share batches too.
"""

from collections.abc import Sequence

from magnetar.node.rpc import RpcError
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import CLOSE_S
from magnetar.runtime.batcher import AnyRequests, Batcher, BatchRejected
from magnetar.v1 import admin_pb2 as pb
from magnetar.v1 import common_pb2

READY_S = 2.0
"""Timeout for a target to get ready. The shard is still served during this time."""

TAKE_S = 2 * CLOSE_S
"""Timeout for a target to open the shard."""

REPORTS_BYTES_MAX = 1 << 20


class _SmallReports:
    """Admits reports up to a total size. Each holds the state of a shard's cursors and producers."""

    def __init__(self) -> None:
        self._size_bytes = 0

    def admit(self, request: pb.TakeShardRequest) -> bool:
        size_bytes = self._size_bytes + request.ByteSize()
        if size_bytes > REPORTS_BYTES_MAX:
            return False
        self._size_bytes = size_bytes
        return True


class TargetCalls:
    """`receive` makes the call ReceiveShard, and `take` makes the call TakeShard. Both raise RpcError."""

    def __init__(self, peers: Peers, address: str) -> None:
        self._peers = peers
        self._address = address
        self.receive = Batcher[pb.ReceiveShardRequest, pb.ReceiveShardResponse](
            self._receive_one, self._receive_all, AnyRequests
        ).ask
        self.take = Batcher[pb.TakeShardRequest, pb.TakeShardResponse](
            self._take_one, self._take_all, _SmallReports
        ).ask

    async def _receive_one(self, request: pb.ReceiveShardRequest) -> pb.ReceiveShardResponse:
        method = ADMIN_SERVICE + "ReceiveShard"
        return await self._peers.call(self._address, method, request, pb.ReceiveShardResponse, timeout_s=READY_S)

    async def _take_one(self, request: pb.TakeShardRequest) -> pb.TakeShardResponse:
        method = ADMIN_SERVICE + "TakeShard"
        return await self._peers.call(self._address, method, request, pb.TakeShardResponse, timeout_s=TAKE_S)

    async def _receive_all(self, requests: Sequence[pb.ReceiveShardRequest]) -> list[pb.ReceiveShardResponse | None]:
        ready = (await self._call(pb.HandOffShardsRequest(receive=requests), 2 * READY_S)).ready
        return [ready.get(request.shard_id) for request in requests]

    async def _take_all(self, requests: Sequence[pb.TakeShardRequest]) -> list[pb.TakeShardResponse | None]:
        taken = (await self._call(pb.HandOffShardsRequest(take=requests), TAKE_S)).taken
        return [taken.get(request.shard_id) for request in requests]

    async def _call(self, request: pb.HandOffShardsRequest, timeout_s: float) -> pb.HandOffShardsResponse:
        method = ADMIN_SERVICE + "HandOffShards"
        try:
            return await self._peers.call(self._address, method, request, pb.HandOffShardsResponse, timeout_s=timeout_s)
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE:
                raise
            raise BatchRejected from refused  # The target may be too old to know this call.
