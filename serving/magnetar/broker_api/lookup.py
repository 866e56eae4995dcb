"""Finds the shards that clients ask for, and the brokers that serve them."""

from collections.abc import Callable
from typing import Protocol
from zlib import crc32

from magnetar.catalog.errors import not_owner
from magnetar.catalog.layout import shard_of
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.shards import ShardNotFound
from magnetar.node.authorization import Caller, Resource, Rule
from magnetar.node.rpc import RpcError
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.ownership import Ownership
from magnetar.placement.peers import ADMIN_SERVICE, Peers
from magnetar.placement.served_shards import ServedShards
from magnetar.shard.shard import ServedShard
from magnetar.v1 import admin_pb2 as pb


class Client(Protocol):
    """The connection or stream on whose behalf a protocol acts."""

    @property
    def caller(self) -> Caller: ...
    def check(self, rule: Rule, resource: Resource | None) -> None:
        """Raises RpcError(NOT_AUTHORIZED) unless the client has the permission."""


class Lookup:
    """This broker's view of the cluster.

    Attributes:
        served: Returns a shard by its id if it is open on this broker, and otherwise None.
        brokers: Returns the registered brokers.
        own_address: Returns the address that this broker advertises for the native protocol.
        is_cut_off: Returns whether this broker is serving without a session in the metadata store.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        shards: ServedShards,
        view: ClusterView,
        ownership: Ownership,
        peers: Peers,
        own_address: Callable[[], str],
        is_cut_off: Callable[[], bool],
    ) -> None:
        self._topics, self._shards, self._view, self._ownership, self._peers = topics, shards, view, ownership, peers
        self.served, self.brokers, self.own_address, self.is_cut_off = shards.get, view.brokers, own_address, is_cut_off

    def all_served(self) -> list[ServedShard]:
        """Returns the shards that are open on this broker."""
        return list(self._shards)

    def awake(self) -> list[ServedShard]:
        """Returns the open shards that periodic work has to visit (see `placement/dormant_shards.py`)."""
        return self._shards.dormant.awake()

    async def shard(self, topic: str, shard_id: int, *, may_wait: bool = False) -> ServedShard:
        """Returns a shard of the topic, opening it on this broker if necessary.

        With `may_wait`, the broker first opens the shards that other callers need. Raises RpcError with NOT_OWNER (and
        the owner's address), UNAVAILABLE or TOPIC_NOT_FOUND.
        """
        shard = self._shards.get(shard_id)
        if shard is not None and shard.topic == topic:
            return await self._shards.open(shard_id)
        if shard_of(await self._topics.layout_with(topic, shard_id), shard_id) is None:
            raise not_owner(shard_id, why="the topic has no such shard")
        try:
            return await self._shards.open(shard_id, may_wait=may_wait)
        except ShardNotFound:
            raise not_owner(shard_id, why="the shard was deleted") from None

    def owner(self, shard_id: int) -> str:
        """Returns the id of the broker that serves the shard or will open it on demand, or "" if there is none."""
        owner, me = self._view.owner(shard_id), self._ownership.me
        if owner is None and me is not None:
            owner = self._view.preferred(shard_id, me)
        return "" if owner is None else owner.owner.broker_id

    def is_unclaimed(self, shard_id: int) -> bool:
        """Returns whether no broker, not even a failed one, is known as the shard's owner."""
        return self._view.recorded_owner(shard_id) is None and self.served(shard_id) is None

    def owner_by_name(self, topic: str) -> str:
        """Returns the id of a broker for a topic that may not exist yet, or "" if there is none. See `claim`."""
        me = self._ownership.me
        return "" if me is None else self._view.preferred(crc32(topic.encode()), me).owner.broker_id

    async def claim(self, shard_id: int) -> None:
        """Opens the shard here unless it has a live owner. Raises the same errors as `shard`."""
        try:
            await self._shards.open(shard_id, preferred_or_not=True)
        except ShardNotFound:
            raise not_owner(shard_id, why="the shard was deleted") from None

    async def has_session(self, address: str, timeout_s: float) -> bool:
        """Makes a cheap admin call to another broker. A broker without a session refuses such calls."""
        method, request = ADMIN_SERVICE + "ReportSettings", pb.ReportSettingsRequest()
        try:
            await self._peers.call(address, method, request, pb.ReportSettingsResponse, timeout_s)
        except RpcError:
            return False
        return True
