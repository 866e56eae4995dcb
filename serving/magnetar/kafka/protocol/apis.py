"""What Kafka clients may ask: the APIs, a request, and what answers it.

A message is a dict with Kafka's names of the fields in snake_case (`wire/kafka/codec.py`). A part of the door has a
method `handlers`, which returns its handlers by API; `server.py` lists the parts.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, TypeAlias

from magnetar.node.authorization import ANONYMOUS, Authorizer, Caller, PortKind, Resource, Rule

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
    DESCRIBE_ACLS = 29
    DESCRIBE_CONFIGS = 32
    ALTER_CONFIGS = 33
    DESCRIBE_LOG_DIRS = 35
    SASL_AUTHENTICATE = 36
    CREATE_PARTITIONS = 37
    DELETE_GROUPS = 42
    INCREMENTAL_ALTER_CONFIGS = 44
    LIST_PARTITION_REASSIGNMENTS = 46
    OFFSET_DELETE = 47
    DESCRIBE_CLUSTER = 60


_connections = itertools.count(1)

RULES: Mapping[int, Rule] = {
    ApiKey.PRODUCE: Rule.PRODUCE,
    ApiKey.FETCH: Rule.CONSUME,
    ApiKey.LIST_OFFSETS: Rule.CONSUME,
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
    ApiKey.DESCRIBE_ACLS: Rule.ANYONE,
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
}
"""The right that each API needs, on each topic or group that a request names. A group counts as a subscription."""


async def _as_is(_token: str, caller: Caller) -> Caller:
    return caller


NEEDS_TOKEN = "this needs a token: set security.protocol, sasl.mechanism, sasl.username and sasl.password"

OPEN = Authorizer("", _as_is, lambda *_: None)
"""Every client may do everything."""


class KafkaConnection:
    """A client's connection. `peer`: its address as `host:port`; `local`: the one by which it came.

    `number` grows with each connection that this process accepts.
    """

    def __init__(
        self,
        peer: str = "",
        local: str = "",
        cut: Callable[[str], None] = lambda why: None,
        authorizer: Authorizer = OPEN,
        port: PortKind = PortKind.PLAIN,
    ) -> None:
        self.number = next(_connections)
        self.peer = peer
        self.local = local
        self.caller = Caller(peer=peer, port=port, method="Kafka")
        self.ended = False
        self._authorizer = authorizer
        self._cut = cut
        self._on_end: list[Callable[[], None]] = []
        self.on_permissions_changed: Callable[[], None] = lambda: None
        """Ends what the client began with a right that it may have lost."""

    def cut(self, why: str) -> None:
        """Closes the connection at once. Its client connects again and repeats what was not answered."""
        self._cut(why)

    def on_end(self, callback: Callable[[], None]) -> None:
        """Calls it when the connection has ended and none of its requests is being handled."""
        self._on_end.append(callback)

    def end(self) -> None:
        """The listener calls it, once."""
        self.ended = True
        for callback in self._on_end:
            callback()

    @property
    def is_stranger(self) -> bool:
        """Whether it has no right to any topic: it has to authenticate first."""
        return self._authorizer.authorize(self.caller, Rule.TOPIC, None) is not None

    def allows(self, rule: Rule, topic: str = "", subscription: str = "") -> bool:
        return self.why_refused(rule, topic, subscription) is None

    def why_refused(self, rule: Rule, topic: str = "", subscription: str = "") -> str | None:
        """None if the client may do this; `topic` as tenant/namespace/topic. Without a topic: to any at all.

        The audit log has refusals: for the items of a list ask `shows`.
        """
        if rule is Rule.ANYONE:
            return None
        resource = Resource(topic, subscription) if topic or subscription else None
        problem = self._authorizer.authorize(self.caller, rule, resource)
        self._authorizer.decided(self.caller, rule, resource, problem)
        return NEEDS_TOKEN if problem and self.caller.principal == ANONYMOUS else problem

    def administered(self, method: str, asked: Message) -> None:
        self._authorizer.administered(replace(self.caller, method=method), asked)

    def shows(self, topic: str) -> bool:
        """Whether a list of topics has this one for the client."""
        return self._authorizer.authorize(self.caller, Rule.TOPIC, Resource(topic)) is None

    def shows_group(self, group: str, topic: str = "") -> bool:
        """The same for a consumer group, with this topic or any."""
        return self._authorizer.authorize(self.caller, Rule.CONSUME, Resource(topic, group)) is None


@dataclass(frozen=True, slots=True)
class KafkaRequest:
    """`body`: the message as decoded for this version. `is_large`: it takes memory that all connections share."""

    key: int
    version: int
    client_id: str
    body: Message
    connection: KafkaConnection
    is_large: bool = False

    def allows(self, topic: str = "", subscription: str = "") -> bool:
        """Whether the client has the right that this API needs; `topic` as tenant/namespace/topic."""
        return self.why_refused(topic, subscription) is None

    def why_refused(self, topic: str = "", subscription: str = "") -> str | None:
        return self.connection.why_refused(RULES[self.key], topic, subscription)

    def due_s(self, most_s: float) -> float:
        """When the answer is due, by the loop's time. 0 means that the client does not wait until the work is done, not
        that it may be left undone: some clients then report a timeout as success."""
        wanted_s = self.body.get("timeout_ms", 0) / 1_000
        return asyncio.get_running_loop().time() + (min(wanted_s, most_s) if wanted_s > 0 else most_s)

    def changed(self, asked: Message) -> None:
        """For the audit log: what a client has changed, as an administrator."""
        self.connection.administered(ApiKey(self.key).name.title().replace("_", ""), asked)


Response: TypeAlias = Message | None
"""None: the client expects no answer."""

Handler: TypeAlias = Callable[[KafkaRequest], Awaitable[Response | asyncio.Future[Response]]]
"""Answers a request. The next one of the connection is handled when it returns.

A future as its result is an answer that comes later: the next request is handled meanwhile, and answers are still sent
in the order of the requests. A handler that raises ends the connection, so errors belong into the answer. It is
cancelled when the client leaves; the future is not."""

Handlers: TypeAlias = dict[int, Handler]
"""Handlers by ApiKey."""
