"""The components of a broker that the modules of this package use."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from magnetar.auth.authorizer import AccessView
from magnetar.broker.geo.callers import PeerCallers
from magnetar.broker.geo.links.senders import Senders
from magnetar.broker.geo.subscriptions import ReplicatedSubscriptions
from magnetar.broker.stats.shard_owners import ShardOwners
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.settings import BrokerSettings
from magnetar.placement.peers import Peers
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.geo.peer import PeerConnections
from magnetar.v1 import admin_pb2

Reshard = Callable[[admin_pb2.SplitShardRequest | admin_pb2.MergeShardsRequest], Awaitable[admin_pb2.CutDescription]]


@dataclass(frozen=True, slots=True)
class ControlParts:
    settings: BrokerSettings
    store: MetadataStore
    keyspace: Keyspace
    topics: TopicCatalog
    partitions: PartitionRecords
    owners: ShardOwners
    access: AccessView
    connections: PeerConnections
    callers: PeerCallers
    brokers: Peers
    senders: Senders
    subscriptions: ReplicatedSubscriptions
    tasks: Supervisor
    finish_deletion: Callable[[str], Awaitable[None]]
    reshard: Reshard
    now_us: Callable[[], int]
    rng: random.Random
    fit: asyncio.Event
    """Set while this broker may be elected."""
