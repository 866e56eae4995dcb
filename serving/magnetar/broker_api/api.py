"""What a broker offers to a wire protocol, and what it expects of one.

Lookup, permissions, admission, subscribing and reading are behind `BrokerApi`, so their rules exist once. Framing,
sequence numbering and error codes stay with each protocol. A protocol describes a producer, a consumer or an admin
operation with the request of the native protocol, and translates the `RpcError` that it gets.

A protocol uses the shards that it gets here directly, through the modules that `.importlinter` lists.
"""

from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass
from typing import Protocol, TypeVar

from google.protobuf.message import Message

from magnetar.auth.acl_records import AclRecords
from magnetar.auth.authorizer import AccessView
from magnetar.broker_api.consuming import Consuming
from magnetar.broker_api.groups import GroupHooks, GroupServices
from magnetar.broker_api.lookup import Lookup
from magnetar.broker_api.publishing import Publishing
from magnetar.broker_api.schemas import TopicSchemas
from magnetar.catalog.partition_records import PartitionRecords
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.cluster.ids import IdBlocks
from magnetar.metadata.model.access_records import GrantRecord
from magnetar.metadata.model.records import BrokerRegistration
from magnetar.node.authorization import Authorizer
from magnetar.node.rpc import Context
from magnetar.node.settings import BrokerSettings
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.limits.accounts import Accounts
from magnetar.shard.metrics import BrokerMetrics
from magnetar.transactions.service import Transactions
from magnetar.v1 import access_pb2, admin_pb2, limits_pb2

M = TypeVar("M", bound=Message)


class AdminCall(Protocol):
    async def __call__(self, context: Context, request: Message, response: type[M]) -> M:
        """Authorizes, runs and audits the method of the native admin service that takes this request."""


class Grants(Protocol):
    acls: AclRecords

    async def manageable_grants(self, context: Context, *, to_revoke: bool = False) -> list[GrantRecord]: ...
    async def change_grant(self, request: access_pb2.ChangeGrantRequest, context: Context) -> object: ...


class Tier(Protocol):
    async def ensure_store(self, *, dry_run: bool = False) -> None: ...


@dataclass(frozen=True, slots=True)
class Administration:
    """The changes that a protocol's admin requests can make, beyond those of the catalog.

    Attributes:
        describe_shard: Asks a shard's owner, and returns None if none responds. The caller checks permissions.
    """

    partitions: PartitionRecords
    delete_topic: Callable[[str], Awaitable[None]]
    configure_limits: Callable[[limits_pb2.ConfigureLimitsRequest, Context], Awaitable[object]]
    grants: Grants
    tier: Tier
    call: AdminCall
    describe_shard: Callable[[admin_pb2.DescribeShardRequest], Awaitable[admin_pb2.DescribeShardResponse | None]]


@dataclass(frozen=True, slots=True)
class BrokerApi:
    """The services that a wire protocol gets from its broker."""

    lookup: Lookup
    publishing: Publishing
    consuming: Consuming
    transactions: Transactions
    groups: GroupServices
    admin: Administration
    schemas: TopicSchemas

    topics: TopicCatalog
    ids: IdBlocks
    access: AccessView
    authorizer: Authorizer
    accounts: Accounts

    settings: BrokerSettings
    features: Container[str]
    metrics: BrokerMetrics
    tasks: Supervisor
    now_us: Callable[[], int]


class ProtocolHandler(Protocol):
    """A server for a wire protocol that has a port of its own."""

    @property
    def groups(self) -> GroupHooks | None:
        """The protocol's consumer groups, or None if its consumers use subscriptions."""

    async def listen(self, broker: BrokerApi, registration: BrokerRegistration) -> BrokerRegistration:
        """Binds the port, and returns the broker's registration with its address added. Raises ListenError."""

    async def serve(self) -> None:
        """Starts responding to clients. It is called once the broker is ready."""

    def notices(self) -> list[str]:
        """Returns the notices for `magnetar cluster health`."""

    async def stop(self) -> None: ...
