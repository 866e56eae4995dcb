"""Who calls, and who may call what. Pure.

Every method of every service declares one `Rule`; `node.rpc` starts no service with an undeclared one. A rule names the
right that a client needs, or the servers that may call. Whether a client has that right is decided by `Authorize`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Protocol, TypeAlias

from magnetar.metadata.model.access_records import Action
from magnetar.wire.names import NAME_LENGTH_MAX, InvalidName, TopicName

ANONYMOUS = "anonymous"
SERVER_ROLES = frozenset({"broker", "bookie", "metadata"})


class PortKind(Enum):
    """How a call came in. Each port has a server object of its own, so a handler knows it for certain."""

    PLAIN = "plain"
    """`listen`: plain text; neither side proves who it is."""
    CLIENTS = "clients"
    """`tls_listen`: the server has a certificate, callers have tokens."""
    SERVERS = "servers"
    """`internal_listen`: both sides have certificates of the cluster's own CA."""


@dataclass(frozen=True, slots=True)
class Caller:
    """Who makes a call.

    principal   "user:<sub>" of a JWT, "token:<name>" of a static token, "operator:<name>", "broker", "bookie" or
                "metadata" of a certificate; otherwise "anonymous"
    peer        the address, as gRPC writes it
    method      the one that is called
    token_id    of a token that can be revoked
    ends_us     when the token ends; 0: never
    """

    principal: str = ANONYMOUS
    peer: str = ""
    port: PortKind = PortKind.PLAIN
    method: str = ""
    token_id: str = ""
    ends_us: int = 0


class Rule(Enum):
    """Who may call a method. The first nine are rights of clients and operators."""

    TOPIC = "any right on the topic; a method without a topic shows only those on which the caller has one"
    DESCRIBE = "the same, or view or operate, which show all topics"
    PRODUCE = "produce, on the topic"
    CONSUME = "consume, on the topic and for the subscription that the request names"
    ADMIN = "admin, on the topic or namespace; operate, if the request names none"
    SCHEMAS = "admin, on the topic that a subject names"
    VIEW = "view; operate, if the request changes something"
    GRANTS = "admin, for grants on its own topics; operate, for all"
    OPERATE = "operate"
    MOVE = "operate, and brokers"
    BROKERS = "brokers"
    SERVERS = "brokers and bookies"
    INSPECT = "brokers, bookies and operators"
    STORE = "brokers, bookies and operators, in the metadata store"
    ANYONE = "every caller"


_OF_TOPICS = frozenset({Action.PRODUCE, Action.CONSUME, Action.ADMIN})

SUFFICIENT: Mapping[Rule, frozenset[Action]] = {
    Rule.TOPIC: _OF_TOPICS,
    Rule.DESCRIBE: _OF_TOPICS | {Action.VIEW, Action.OPERATE},
    Rule.PRODUCE: frozenset({Action.PRODUCE, Action.ADMIN}),
    Rule.CONSUME: frozenset({Action.CONSUME, Action.ADMIN}),
    Rule.ADMIN: frozenset({Action.ADMIN}),
    Rule.SCHEMAS: frozenset({Action.ADMIN}),
    Rule.VIEW: frozenset({Action.VIEW, Action.OPERATE}),
    Rule.GRANTS: frozenset({Action.ADMIN, Action.OPERATE}),
    Rule.OPERATE: frozenset({Action.OPERATE}),
}
"""Each of these actions is enough, in a grant that covers the resource. `operate` alone reads no message."""

BETWEEN_SERVERS = frozenset({Rule.BROKERS, Rule.SERVERS, Rule.INSPECT, Rule.STORE})
OF_RESOURCES = frozenset({Rule.TOPIC, Rule.DESCRIBE, Rule.PRODUCE, Rule.CONSUME, Rule.ADMIN, Rule.MOVE})
"""Here the request decides, too."""

OF_ADMINISTRATORS = frozenset(
    {Rule.DESCRIBE, Rule.CONSUME, Rule.ADMIN, Rule.SCHEMAS, Rule.VIEW, Rule.GRANTS, Rule.OPERATE, Rule.MOVE}
)

_ALL = frozenset(Rule)
OF_CERTIFICATES: Mapping[str, frozenset[Rule]] = {
    "operator": _ALL - {Rule.BROKERS, Rule.SERVERS},
    "broker": BETWEEN_SERVERS | {Rule.MOVE, Rule.ANYONE, Rule.TOPIC, Rule.PRODUCE},
    "bookie": frozenset({Rule.SERVERS, Rule.INSPECT, Rule.STORE, Rule.ANYONE}),
    "metadata": frozenset({Rule.ANYONE}),
}
"""What a certificate of the cluster allows. Brokers publish: scheduled messages that are due, and dead letters."""


@dataclass(frozen=True, slots=True)
class Resource:
    """What a call is about. Empty: the request names none. A namespace is "tenant/namespace/*"."""

    topic: str = ""
    subscription: str = ""


class TokenProblem(Exception):
    """Why a token is not valid, for the audit log: its sender learns only that it is not."""


Authenticate: TypeAlias = Callable[[str, Caller], Awaitable[Caller]]
"""Takes the token of a call, and the caller as it is without one; returns the caller with its principal.

Raises Refused: UNAUTHENTICATED for a token that is not valid, UNAVAILABLE if that cannot be decided yet. The caller's
port says whether the token came in plain text."""

Authorize: TypeAlias = Callable[[Caller, Rule, Resource | None], str | None]
"""Returns None if the caller may do this; otherwise why not and what to do, for the client, which gets the reason
NOT_AUTHORIZED. It is not asked about ANYONE.

Without a resource the request is not read yet, and without a topic the handler selects what it shows: then it returns
None if the caller may do this to any topic at all.
It decides from memory: it is asked for each call, and for each producer, subscription and reader that is opened on a
stream; never for a message."""


Decided: TypeAlias = Callable[[Caller, Rule, Resource | None, str | None], None]
"""Gets each decision about a call, and about what is opened on a stream, with the answer of Authorize. It is not called
for the items of a list, which shows what the caller may see."""


Administered: TypeAlias = Callable[[Caller, Any], None]
"""Gets the request, a message or its fields, of each call of an administrator that was answered."""


class OpenStream(Protocol):
    """A call that is going on, and may do so for days."""

    @property
    def caller(self) -> Caller: ...

    def end(self, why: str) -> None:
        """Ends it with the reason UNAUTHENTICATED. Its handler stops as if the connection were lost."""

    def check_permissions(self) -> None:
        """The rights of its caller may have changed: ends what it may not do."""


@dataclass(frozen=True, slots=True)
class Authorizer:
    """What a server asks before it lets a call in.

    cluster   the name that certificates of other servers must have
    streams   the open ones: those of a token that has expired or was revoked have to be ended
    """

    cluster: str
    authenticate: Authenticate
    authorize: Authorize
    decided: Decided = lambda *_: None
    administered: Administered = lambda *_: None
    streams: set[OpenStream] = field(default_factory=set)

    def check_streams(self) -> None:
        """After a change that concerns all callers."""
        for stream in list(self.streams):
            stream.check_permissions()


def is_asked_again(rule: Rule, resource: Resource | None) -> bool:
    """Whether the same call needs a right that is known only when its request is read, or something is opened."""
    opens_several = rule in (Rule.PRODUCE, Rule.CONSUME) and resource == Resource()
    return opens_several or (resource is None and rule in OF_RESOURCES)


def bearer_token(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """The token in a call's metadata; empty without one."""
    for key, value in metadata:
        if key == "authorization" and isinstance(value, str) and value[:7].lower() == "bearer ":
            return value[7:].strip()
    return ""


def principal_of_certificate(uri: str, cluster: str) -> str:
    """The server or operator that a certificate names by its URI, `spiffe://<cluster>/<role>`.

    Empty if it names none of this cluster.
    """
    prefix = f"spiffe://{cluster}/"
    role = uri.removeprefix(prefix) if uri.startswith(prefix) else ""
    if role in SERVER_ROLES:
        return role
    kind, _, name = role.partition("/")
    return f"operator:{name}" if kind == "operator" and name and "/" not in name else ""


def is_offered(rule: Rule, port: PortKind) -> bool:
    """Whether a port has methods with this rule. Those between servers do not exist for clients."""
    return port is not PortKind.CLIENTS or rule not in BETWEEN_SERVERS


def requirement(rule: Rule, request: Any) -> tuple[Rule, Resource]:
    """What a call needs when its request is known. Some requests need more than their method does."""
    if getattr(request, "passed_on", False):
        return Rule.BROKERS, Resource()
    topic = _full_name(getattr(request, "topic", ""))
    namespace = getattr(request, "namespace", "")
    if rule is Rule.ADMIN and not topic and not namespace:
        rule = Rule.OPERATE
    resource = topic or (f"{namespace}/*" if namespace else "")
    return rule, Resource(_readable(resource), _readable(getattr(request, "subscription", "")))


def _full_name(topic: str) -> str:
    try:
        return str(TopicName.parse(topic)) if topic else ""
    except InvalidName:
        return topic  # No grant covers it, and its handler refuses it.


_SHOWN_MAX = 3 * NAME_LENGTH_MAX + 2

_SERVERS_ONLY = "only servers of the cluster may make this call: with their certificate, at internal_listen"


def _readable(name: str) -> str:
    """As it is, if it is a valid name: it is repeated in errors and logs."""
    return name if name.isprintable() and len(name) <= _SHOWN_MAX else ascii(name[:_SHOWN_MAX])[1:-1]


def of_certificate(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
    """What a server or operator may do at `internal_listen`, in every mode. See `Authorize`."""
    role = caller.principal.partition(":")[0]
    # A broker passes on calls of clients. Whether this is one, only its request says.
    may_be_passed_on = resource is None and role == "broker" and rule in OF_RESOURCES
    if may_be_passed_on or rule in OF_CERTIFICATES.get(role, ()):
        return None
    return f"a certificate for {role} does not allow this call"


def certificates_only(cluster: str, is_enforced: Callable[[], bool] = lambda: False) -> Authorizer:
    """For servers that only other servers call: asks for a certificate at `internal_listen`.

    At other ports all callers are anonymous. They may do everything, until access is enforced: then nothing.
    """

    async def authenticate(_token: str, caller: Caller) -> Caller:
        return caller

    def authorize(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        return enforced(caller, rule, resource) if caller.port is PortKind.SERVERS or is_enforced() else None

    enforced = enforce(lambda *_: _SERVERS_ONLY)
    return Authorizer(cluster, authenticate, authorize)


def enforce(granted: Authorize) -> Authorize:
    """Default deny: a certificate of the cluster allows what its role needs; all others need a grant.

    `granted` decides about the rules in SUFFICIENT only.
    """

    def authorize(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        if caller.port is PortKind.SERVERS:
            return of_certificate(caller, rule, resource)
        if rule in BETWEEN_SERVERS:
            return _SERVERS_ONLY
        return granted(caller, Rule.OPERATE if rule is Rule.MOVE else rule, resource)

    return authorize


def undeclared(methods: Iterable[str], rules: Mapping[str, Rule]) -> list[str]:
    """The methods that have no rule."""
    return sorted(set(methods) - set(rules))
