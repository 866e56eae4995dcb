"""The Kafka APIs that the broker supports, and the types for connections, requests and handlers.

A message is a dict whose keys are Kafka's field names in snake_case (`wire/kafka/codec.py`). Each component of the
Kafka server has a `handlers` method that returns its handlers by API key. `server.py` lists the components.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, TypeAlias

from magnetar.metadata.model.access_records import AclOperation
from magnetar.node.authorization import Authorizer, Caller, PortKind, Resource, Rule
from magnetar.node.rpc import Context, RpcError
from magnetar.v1 import common_pb2

Message: TypeAlias = dict[str, Any]


class ApiKey(IntEnum):
    PRODUCE = 0
    FETCH = 1
    LIST_OFFSETS = 2
    METADATA = 3
    OFFSET_COMMIT = 8
    OFFSET_FETCH = 9
    FIND_COORDINATOR = 10
    JOIN_GROUP = 11
    HEARTBEAT = 12
    LEAVE_GROUP = 13
    SYNC_GROUP = 14
    DESCRIBE_GROUPS = 15
    LIST_GROUPS = 16
    SASL_HANDSHAKE = 17
    API_VERSIONS = 18
    CREATE_TOPICS = 19
    DELETE_TOPICS = 20
    DELETE_RECORDS = 21
    INIT_PRODUCER_ID = 22
    OFFSET_FOR_LEADER_EPOCH = 23
    ADD_PARTITIONS_TO_TXN = 24
    ADD_OFFSETS_TO_TXN = 25
    END_TXN = 26
    TXN_OFFSET_COMMIT = 28
    DESCRIBE_ACLS = 29
    CREATE_ACLS = 30
    DELETE_ACLS = 31
    DESCRIBE_CONFIGS = 32
    ALTER_CONFIGS = 33
    ALTER_REPLICA_LOG_DIRS = 34
    DESCRIBE_LOG_DIRS = 35
    SASL_AUTHENTICATE = 36
    CREATE_PARTITIONS = 37
    CREATE_DELEGATION_TOKEN = 38
    RENEW_DELEGATION_TOKEN = 39
    EXPIRE_DELEGATION_TOKEN = 40
    DESCRIBE_DELEGATION_TOKEN = 41
    DELETE_GROUPS = 42
    ELECT_LEADERS = 43
    INCREMENTAL_ALTER_CONFIGS = 44
    ALTER_PARTITION_REASSIGNMENTS = 45
    LIST_PARTITION_REASSIGNMENTS = 46
    OFFSET_DELETE = 47
    DESCRIBE_CLIENT_QUOTAS = 48
    ALTER_CLIENT_QUOTAS = 49
    DESCRIBE_USER_SCRAM_CREDENTIALS = 50
    ALTER_USER_SCRAM_CREDENTIALS = 51
    DESCRIBE_QUORUM = 55
    UPDATE_FEATURES = 57
    DESCRIBE_CLUSTER = 60
    DESCRIBE_PRODUCERS = 61
    UNREGISTER_BROKER = 64
    DESCRIBE_TRANSACTIONS = 65
    LIST_TRANSACTIONS = 66
    CONSUMER_GROUP_HEARTBEAT = 68
    CONSUMER_GROUP_DESCRIBE = 69
    SHARE_GROUP_HEARTBEAT = 76


_connections = itertools.count(1)

RULES: Mapping[int, Rule] = {
    ApiKey.PRODUCE: Rule.PRODUCE,
    ApiKey.FETCH: Rule.CONSUME,
    ApiKey.LIST_OFFSETS: Rule.TOPIC,
    ApiKey.METADATA: Rule.TOPIC,
    ApiKey.OFFSET_COMMIT: Rule.CONSUME,
    ApiKey.OFFSET_FETCH: Rule.CONSUME,
    ApiKey.FIND_COORDINATOR: Rule.ANYONE,
    ApiKey.JOIN_GROUP: Rule.CONSUME,
    ApiKey.HEARTBEAT: Rule.CONSUME,
    ApiKey.LEAVE_GROUP: Rule.CONSUME,
    ApiKey.SYNC_GROUP: Rule.CONSUME,
    ApiKey.DESCRIBE_GROUPS: Rule.CONSUME,
    ApiKey.LIST_GROUPS: Rule.CONSUME,
    ApiKey.SASL_HANDSHAKE: Rule.ANYONE,
    ApiKey.API_VERSIONS: Rule.ANYONE,
    ApiKey.CREATE_TOPICS: Rule.ADMIN,
    ApiKey.DELETE_TOPICS: Rule.ADMIN,
    ApiKey.DELETE_RECORDS: Rule.ADMIN,
    ApiKey.INIT_PRODUCER_ID: Rule.ANYONE,
    ApiKey.DESCRIBE_ACLS: Rule.GRANTS,
    ApiKey.DESCRIBE_CONFIGS: Rule.TOPIC,
    ApiKey.ALTER_CONFIGS: Rule.ADMIN,
    ApiKey.DESCRIBE_LOG_DIRS: Rule.TOPIC,
    ApiKey.SASL_AUTHENTICATE: Rule.ANYONE,
    ApiKey.CREATE_PARTITIONS: Rule.ADMIN,
    ApiKey.DELETE_GROUPS: Rule.CONSUME,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: Rule.ADMIN,
    ApiKey.LIST_PARTITION_REASSIGNMENTS: Rule.ANYONE,
    ApiKey.OFFSET_DELETE: Rule.CONSUME,
    ApiKey.DESCRIBE_CLUSTER: Rule.ANYONE,
    ApiKey.CONSUMER_GROUP_HEARTBEAT: Rule.CONSUME,
    ApiKey.CONSUMER_GROUP_DESCRIBE: Rule.CONSUME,
    ApiKey.OFFSET_FOR_LEADER_EPOCH: Rule.TOPIC,
    ApiKey.ADD_PARTITIONS_TO_TXN: Rule.PRODUCE,
    ApiKey.ADD_OFFSETS_TO_TXN: Rule.CONSUME,
    ApiKey.END_TXN: Rule.TOPIC,
    ApiKey.TXN_OFFSET_COMMIT: Rule.CONSUME,
    ApiKey.CREATE_ACLS: Rule.GRANTS,
    ApiKey.DELETE_ACLS: Rule.GRANTS,
    ApiKey.ALTER_REPLICA_LOG_DIRS: Rule.ANYONE,
    ApiKey.CREATE_DELEGATION_TOKEN: Rule.ANYONE,
    ApiKey.RENEW_DELEGATION_TOKEN: Rule.ANYONE,
    ApiKey.EXPIRE_DELEGATION_TOKEN: Rule.ANYONE,
    ApiKey.DESCRIBE_DELEGATION_TOKEN: Rule.ANYONE,
    ApiKey.ELECT_LEADERS: Rule.TOPIC,
    ApiKey.ALTER_PARTITION_REASSIGNMENTS: Rule.ADMIN,
    ApiKey.DESCRIBE_CLIENT_QUOTAS: Rule.VIEW,
    ApiKey.ALTER_CLIENT_QUOTAS: Rule.OPERATE,
    ApiKey.DESCRIBE_USER_SCRAM_CREDENTIALS: Rule.VIEW,
    ApiKey.ALTER_USER_SCRAM_CREDENTIALS: Rule.OPERATE,
    ApiKey.DESCRIBE_QUORUM: Rule.ANYONE,
    ApiKey.UPDATE_FEATURES: Rule.ANYONE,
    ApiKey.DESCRIBE_PRODUCERS: Rule.TOPIC,
    ApiKey.UNREGISTER_BROKER: Rule.ANYONE,
    ApiKey.SHARE_GROUP_HEARTBEAT: Rule.ANYONE,
    ApiKey.DESCRIBE_TRANSACTIONS: Rule.ANYONE,
    ApiKey.LIST_TRANSACTIONS: Rule.ANYONE,
}
"""The permission that each API requires on each topic or group in a request. A group counts as a subscription."""

OPERATIONS: Mapping[int, AclOperation] = {
    ApiKey.LIST_OFFSETS: AclOperation.DESCRIBE,
    ApiKey.METADATA: AclOperation.DESCRIBE,
    ApiKey.OFFSET_FETCH: AclOperation.DESCRIBE,
    ApiKey.DESCRIBE_GROUPS: AclOperation.DESCRIBE,
    ApiKey.LIST_GROUPS: AclOperation.DESCRIBE,
    ApiKey.CONSUMER_GROUP_DESCRIBE: AclOperation.DESCRIBE,
    ApiKey.OFFSET_FOR_LEADER_EPOCH: AclOperation.DESCRIBE,
    ApiKey.OFFSET_COMMIT: AclOperation.READ,
    ApiKey.JOIN_GROUP: AclOperation.READ,
    ApiKey.HEARTBEAT: AclOperation.READ,
    ApiKey.LEAVE_GROUP: AclOperation.READ,
    ApiKey.SYNC_GROUP: AclOperation.READ,
    ApiKey.CONSUMER_GROUP_HEARTBEAT: AclOperation.READ,
    ApiKey.ADD_OFFSETS_TO_TXN: AclOperation.READ,
    ApiKey.TXN_OFFSET_COMMIT: AclOperation.READ,
    ApiKey.CREATE_TOPICS: AclOperation.CREATE,
    ApiKey.DELETE_TOPICS: AclOperation.DELETE,
    ApiKey.DELETE_RECORDS: AclOperation.DELETE,
    ApiKey.DELETE_GROUPS: AclOperation.DELETE,
    ApiKey.OFFSET_DELETE: AclOperation.DELETE,
    ApiKey.CREATE_PARTITIONS: AclOperation.ALTER,
    ApiKey.DESCRIBE_CONFIGS: AclOperation.DESCRIBE_CONFIGS,
    ApiKey.DESCRIBE_CLIENT_QUOTAS: AclOperation.DESCRIBE_CONFIGS,
    ApiKey.ALTER_CONFIGS: AclOperation.ALTER_CONFIGS,
    ApiKey.INCREMENTAL_ALTER_CONFIGS: AclOperation.ALTER_CONFIGS,
}
"""The operation of the stored ACLs that also allow an API. The other APIs need a grant."""

_NO_ACL = AclOperation.NONE


async def _as_is(_token: str, caller: Caller) -> Caller:
    return caller


NEEDS_TOKEN = "this operation requires a token: set security.protocol, sasl.mechanism, sasl.username and sasl.password"

OPEN = Authorizer("", _as_is, lambda *_: None)
"""An authorizer that allows every client to do everything."""


class Flow:
    """Lets a handler slow a connection down. This base class, for connections without a socket, does nothing."""

    def paused(self) -> AbstractContextManager[None]:
        """Returns a context in which the connection is not read."""
        return nullcontext()

    def throttle(self, delay_s: float, *, delays_responses: bool = False) -> None:
        """Stops reading the connection and starting its requests for `delay_s` from now.

        Args:
            delay_s: The time to wait. A longer wait that is already in effect is not shortened.
            delays_responses: Whether responses wait as well. Clients that use Produce before version 6 or Fetch before
                version 8 expect this. Newer clients expect `throttle_time_ms` in an immediate response.
        """

    def finish(self, why: str) -> None:
        """Closes the connection once the requests that have been started have their responses.

        Later requests are discarded, and the client resends them on a new connection.
        """


@dataclass(frozen=True, slots=True)
class Listener:
    """The name and the advertised address of one of this broker's ports. The name is empty for `kafka_listen`."""

    name: str = ""
    address: str = ""


class KafkaConnection:
    """A client's connection.

    Attributes:
        peer: The client's address, as `host:port`.
        host: The client's host.
        local: The broker address that the client connected to.
        listener: The listener that accepted the connection.
        flow: Pauses, throttles or finishes the connection.
        software: The name of the client library, or "" if the client has not sent it.
        sends_raw_sasl: Whether the next frame is a SASL message without a request header, as after SaslHandshake 0.
        number: A number that increases with each connection that this process accepts.
    """

    def __init__(
        self,
        peer: str = "",
        local: str = "",
        disconnect: Callable[[str], None] = lambda why: None,
        authorizer: Authorizer = OPEN,
        port: PortKind = PortKind.PLAIN,
        flow: Flow | None = None,
        listener: Listener | None = None,
    ) -> None:
        self.number = next(_connections)
        self.peer = peer
        self.host = peer.rpartition(":")[0]
        self.local = local
        self.listener = listener or Listener("", local)
        self.flow = flow or Flow()
        self.software = ""
        self.sends_raw_sasl = False
        self.caller = Caller(peer=peer, port=port, method="Kafka")
        self.ended = False
        self._authorizer = authorizer
        self._disconnect = disconnect
        self._on_end: list[Callable[[], None]] = []
        self.on_permissions_changed: Callable[[], None] = lambda: None
        """The callback that stops ongoing work for which the client may have lost permission."""

    def disconnect(self, why: str) -> None:
        """Closes the connection immediately. The client reconnects and retries the requests that got no response."""
        self._disconnect(why)

    def on_end(self, callback: Callable[[], None]) -> None:
        """Registers a callback for when the connection has closed and none of its requests is being handled."""
        self._on_end.append(callback)

    def end(self) -> None:
        """Marks the connection as closed and runs the `on_end` callbacks. The listener calls this once."""
        self.ended = True
        for callback in self._on_end:
            callback()

    @property
    def must_log_in(self) -> bool:
        """Whether the client has no credentials, and the cluster allows such clients nothing."""
        if self.caller.has_credentials:
            return False
        return self._authorizer.authorize(self.caller, Rule.DESCRIBE, Resource(operation=AclOperation.ANY)) is not None

    def allows(self, rule: Rule, topic: str = "", operation: AclOperation = _NO_ACL) -> bool:
        return self.why_refused(rule, topic, "", operation) is None

    def allows_transactional_id(self, name: str) -> bool:
        """Returns whether the client may write with this transactional id. The coordinator checks who owns the id."""
        return self._decide(Rule.TOPIC, Resource(transactional_id=name, operation=AclOperation.WRITE)) is None

    def why_refused(
        self, rule: Rule, topic: str = "", subscription: str = "", operation: AclOperation = _NO_ACL
    ) -> str | None:
        """Returns the reason why the client may not do this, or None if it may.

        `topic` has the form tenant/namespace/topic. Without a topic, the check is whether the client has the permission
        for any topic. Denials are written to the audit log, so use `shows` to filter the items of a list.
        """
        if rule is Rule.ANYONE:
            return None
        resource = Resource(topic, subscription, "", operation) if topic or subscription or operation else None
        return self._decide(rule, resource)

    def _decide(self, rule: Rule, resource: Resource | None) -> str | None:
        problem = self._authorizer.authorize(self.caller, rule, resource)
        self._authorizer.decided(self.caller, rule, resource, problem)
        return NEEDS_TOKEN if problem and not self.caller.has_credentials else problem

    def check(self, rule: Rule, resource: Resource | None) -> None:
        """Like `why_refused`, but raises RpcError(NOT_AUTHORIZED)."""
        resource = resource or Resource()
        if problem := self.why_refused(rule, resource.topic, resource.subscription):
            raise RpcError(common_pb2.ERROR_REASON_NOT_AUTHORIZED, problem)

    def context(self, method: str) -> Context:
        checks, caller = self._authorizer, replace(self.caller, method=method)
        return Context(caller, checks.authorize, decided=checks.decided, administered=checks.administered)

    def has_permission(self, rule: Rule, topic: str = "", operation: AclOperation = _NO_ACL) -> bool:
        """Like `allows`, but writes nothing to the audit log."""
        resource = Resource(topic, operation=operation) if topic or operation else None
        return self._authorizer.authorize(self.caller, rule, resource) is None

    def has_acl(self, operation: AclOperation, *, group: str = "", transactional_id: str = "") -> bool:
        """Returns whether an ACL allows the operation. Unlike a grant, it does so whoever else uses the group or id."""
        return self._authorizer.has_acl(self.caller, Resource("", group, transactional_id, operation))

    def shows(self, topic: str) -> bool:
        """Returns whether the client may see this topic in a list of topics."""
        return self.has_permission(Rule.TOPIC, topic, AclOperation.DESCRIBE)

    def shows_group(self, group: str, topic: str = "", operation: AclOperation = AclOperation.READ) -> bool:
        """Returns whether the client may do this with a consumer group, for the given topic or for any topic."""
        return self._authorizer.authorize(self.caller, Rule.CONSUME, Resource(topic, group, "", operation)) is None

    def shows_transactional_id(self, name: str) -> bool:
        """Returns whether the client may describe this transactional id, provided that no other principal owns it."""
        resource = Resource(transactional_id=name, operation=AclOperation.DESCRIBE)
        return self._authorizer.authorize(self.caller, Rule.TOPIC, resource) is None


@dataclass(frozen=True, slots=True)
class KafkaRequest:
    """A request from a Kafka client.

    Attributes:
        body: The message, decoded for this API version.
        is_large: Whether the request uses the memory budget that all connections share.
    """

    key: int
    version: int
    client_id: str
    body: Message
    connection: KafkaConnection
    is_large: bool = False

    def allows(self, topic: str = "", subscription: str = "") -> bool:
        """Returns whether the client has the permission that this API requires. `topic` is tenant/namespace/topic."""
        return self.why_refused(topic, subscription) is None

    def why_refused(self, topic: str = "", subscription: str = "") -> str | None:
        return self.connection.why_refused(RULES[self.key], topic, subscription, OPERATIONS.get(self.key, _NO_ACL))

    def shows_group(self, group: str, topic: str = "") -> bool:
        """Like `allows` for a consumer group, but writes nothing to the audit log."""
        return self.connection.shows_group(group, topic, OPERATIONS[self.key])

    def has_group_acl(self, group: str) -> bool:
        """Returns whether an ACL allows this API on the group, whichever topics the group consumes."""
        return self.connection.has_acl(OPERATIONS[self.key], group=group)

    def due_s(self, most_s: float) -> float:
        """Returns the event loop time by which the response is due.

        A timeout of 0 means that the client does not wait for the work to finish, not that the work may be skipped.
        Such a request gets the full `most_s`. If it timed out at once instead, some clients would report the timeout as
        success.
        """
        wanted_s = self.body.get("timeout_ms", 0) / 1_000
        return asyncio.get_running_loop().time() + (min(wanted_s, most_s) if wanted_s > 0 else most_s)

    @property
    def context(self) -> Context:
        """The request as a native call, through which its administrative changes are audited."""
        return self.connection.context(ApiKey(self.key).name.title().replace("_", ""))


Response: TypeAlias = Message | None
"""A response message, or None if the client expects no response."""

Handler: TypeAlias = Callable[[KafkaRequest], Awaitable[Response | asyncio.Future[Response]]]
"""Handles a request. The connection's next request is handled once the handler returns.

A handler can defer its response by returning a future. The next request is then handled in the meantime, and responses
are still sent in request order. If a handler raises, the connection is closed, so errors belong in the response. The
handler is cancelled when the client disconnects, but a returned future is not.
"""

Handlers: TypeAlias = dict[int, Handler]
"""Handlers by ApiKey."""
