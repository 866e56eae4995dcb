"""Identifies callers and defines who may call which method.

Every method of every service declares one `Rule`, and `node.rpc` does not start a service that has a method without a
rule. A rule names the permission that a client needs, or the servers that may call the method. `Authorize` decides
whether a client has that permission.

Pure: this module does no I/O.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any, Protocol, TypeAlias

from magnetar.metadata.model.access_records import AclOperation, Action
from magnetar.wire.names import ESCAPED_LENGTH_MAX, SCHEDULE_SUFFIX, InvalidName, TopicName

ANONYMOUS = "anonymous"
CERTIFICATE_PREFIX = "cert:"
GROUP_PREFIX = "group:"
SERVER_ROLES = frozenset({"broker", "bookie", "metadata"})


class PortKind(Enum):
    """The kind of port on which a call arrived. A caller cannot fake it, because each port has its own gRPC server."""

    PLAIN = "plain"
    """`listen`: plaintext, and neither side is authenticated."""
    CLIENTS = "clients"
    """`tls_listen`: the server has a certificate, callers have tokens."""
    SERVERS = "servers"
    """`internal_listen`: both sides have certificates of the cluster's own CA."""
    CERTIFICATES = "certificates"
    """`certificate_listen`: like CLIENTS, but each caller has a certificate of the CA for clients."""


FOR_CLIENTS = frozenset({PortKind.CLIENTS, PortKind.CERTIFICATES})
"""The encrypted ports for clients."""
WITH_CERTIFICATES = frozenset({PortKind.SERVERS, PortKind.CERTIFICATES})
"""The gRPC ports that demand a certificate."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The originator of a call.

    Attributes:
        principal: "user:<sub>" for a JWT; "token:<name>" for a static token; "operator:<name>", "broker", "bookie" or
            "metadata" for a certificate of the cluster; "cert:<name>" for a client's certificate; otherwise
            "anonymous".
        peer: The caller's address in gRPC's format.
        method: The method being called.
        token_id: The id of the token, if it can be revoked.
        ends_us: When the token or the client's certificate expires; 0 means never.
        certificates: The PEM certificate of the connection, followed by its intermediate CAs if they are known.
        certificate_serial: The serial number of a client's certificate.
        groups: The principals "group:<name>" of the user's groups at the identity provider.
        login_problem: Why the verified certificate of the connection has not logged the caller in, or "".
    """

    principal: str = ANONYMOUS
    peer: str = ""
    port: PortKind = PortKind.PLAIN
    method: str = ""
    token_id: str = ""
    ends_us: int = 0
    certificates: bytes = field(default=b"", repr=False, compare=False)
    certificate_serial: str = ""
    groups: tuple[str, ...] = ()
    login_problem: str = ""

    @property
    def is_certified(self) -> bool:
        """Whether the principal is that of a client's certificate."""
        return self.principal.startswith(CERTIFICATE_PREFIX)

    @property
    def has_credentials(self) -> bool:
        """Whether the caller has proved a token or a certificate. Such a caller is told why its requests are denied."""
        return self.principal != ANONYMOUS or bool(self.login_problem)

    def logged_in(self, principal: str, ends_us: int, token_id: str = "", groups: tuple[str, ...] = ()) -> Caller:
        """Returns the caller with a new identity. Nothing of an earlier login on the same connection remains."""
        return replace(self, principal=principal, ends_us=ends_us, token_id=token_id, groups=groups, login_problem="")


class Rule(Enum):
    """Who may call a method.

    Each value describes the rule for the audit log. From TOPIC to OPERATE, the values name the permissions that a
    client or operator needs. The later values name the servers and operators that may call.
    """

    TOPIC = (
        "any permission on the topic; a method without a topic shows only the topics on which the caller has a "
        "permission"
    )
    DESCRIBE = "any permission on the topic; or view or operate, which show all topics"
    PRODUCE = "produce, on the topic"
    CONSUME = "consume, on the topic and for the subscription that the request names"
    SKIP = "consume, for the subscription; or produce, if the request cancels one message that the caller has scheduled"
    ADMIN = "admin, on the topic or namespace; operate, if the request names none"
    SCHEMAS = "admin, on the topic that a subject names"
    REPLICATE = "replicate, on the topic or namespace"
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
    Rule.SKIP: _OF_TOPICS,
    Rule.ADMIN: frozenset({Action.ADMIN}),
    Rule.SCHEMAS: frozenset({Action.ADMIN}),
    Rule.REPLICATE: frozenset({Action.REPLICATE}),
    Rule.VIEW: frozenset({Action.VIEW, Action.OPERATE}),
    Rule.GRANTS: frozenset({Action.ADMIN, Action.OPERATE}),
    Rule.OPERATE: frozenset({Action.OPERATE}),
}
"""The actions that satisfy each rule. Any one of them is enough, in a grant that covers the resource.

`operate` alone does not allow reading messages.
"""

BETWEEN_SERVERS = frozenset({Rule.BROKERS, Rule.SERVERS, Rule.INSPECT, Rule.STORE})
OF_RESOURCES = frozenset(
    {Rule.TOPIC, Rule.DESCRIBE, Rule.PRODUCE, Rule.CONSUME, Rule.SKIP, Rule.ADMIN, Rule.REPLICATE, Rule.MOVE}
)
"""The rules for which the decision also depends on the request."""

_ALL = frozenset(Rule)
OF_CERTIFICATES: Mapping[str, frozenset[Rule]] = {
    "operator": _ALL - {Rule.BROKERS, Rule.SERVERS},
    "broker": BETWEEN_SERVERS | {Rule.MOVE, Rule.ANYONE, Rule.TOPIC, Rule.PRODUCE},
    "bookie": frozenset({Rule.SERVERS, Rule.INSPECT, Rule.STORE, Rule.ANYONE}),
    "metadata": frozenset({Rule.ANYONE}),
}
"""The rules that each certificate role satisfies. Brokers may publish due scheduled messages and dead letters."""


@dataclass(frozen=True, slots=True)
class Resource:
    """The target of a call. A field is empty if the request does not name it. A namespace is "tenant/namespace/*".

    Attributes:
        operation: If set, Kafka's ACLs for this operation count too, and `subscription` is a consumer group.
    """

    topic: str = ""
    subscription: str = ""
    transactional_id: str = ""
    operation: AclOperation = AclOperation.NONE


class TokenProblem(Exception):
    """A token is invalid. The reason goes to the audit log; the sender learns only that the token is invalid."""

    def __init__(self, reason: str, token_id: str = "") -> None:
        super().__init__(reason)
        self.token_id = token_id


Authenticate: TypeAlias = Callable[[str, Caller], Awaitable[Caller]]
"""Takes a call's token and the unauthenticated caller, and returns the caller with its principal.

The caller's port shows whether the token was sent in plaintext. Raises RpcError with UNAUTHENTICATED for an invalid
token, or with UNAVAILABLE if the token cannot be verified yet.
"""

Authorize: TypeAlias = Callable[[Caller, Rule, Resource | None], str | None]
"""Returns None if the caller is allowed, and otherwise the reason and the remedy.

The client receives that text with the reason NOT_AUTHORIZED. The function is not called for the ANYONE rule.

If there is no resource, the request has not been read yet. If the resource has no topic, the handler filters what it
returns. In both cases the function returns None if the caller has the permission on at least one topic.

The function decides from in-memory state. It is called for each call, and for each producer, subscription and reader
opened on a stream, but never per message.
"""


Decided: TypeAlias = Callable[[Caller, Rule, Resource | None, str | None], None]
"""Receives the result of Authorize for each call, and for each producer, consumer or reader opened on a stream.

It is not called for the items of a list, which is filtered to what the caller may see.
"""


Administered: TypeAlias = Callable[[Caller, Any, str], None]
"""Receives the request, as a message or as its fields, of each administrative change, and its error or ""."""


class OpenStream(Protocol):
    """A streaming call in progress, which may stay open for days."""

    @property
    def caller(self) -> Caller: ...

    def end(self, why: str) -> None:
        """Ends the stream with the reason UNAUTHENTICATED. The handler stops as if the connection were lost."""

    def start_over(self, why: str) -> None:
        """Ends the stream in a way that makes the client reconnect."""

    def check_permissions(self) -> None:
        """Rechecks the caller's permissions, which may have changed, and ends whatever is no longer allowed."""


@dataclass(frozen=True, slots=True)
class Authorizer:
    """The checks that a server runs before it admits a call.

    Attributes:
        cluster: The cluster name that the certificates of other servers must have.
        streams: The open streams, tracked so that they can be ended when their token expires or is revoked.
        check_current: Raises RpcError(UNAVAILABLE) if the known tokens and grants are too old to admit any client.
        certificate_problem: Returns why the certificate of an open connection is no longer accepted, or "".
        has_acl: Returns whether a stored ACL, as opposed to a grant, allows the operation of a resource.
        certified: Returns the caller as the holder of a verified client certificate, given as PEM. Raises RpcError.
    """

    cluster: str
    authenticate: Authenticate
    authorize: Authorize
    decided: Decided = lambda *_: None
    administered: Administered = lambda *_: None
    streams: set[OpenStream] = field(default_factory=set)
    check_current: Callable[[], None] = lambda: None
    certificate_problem: Callable[[Caller], str] = lambda _: ""
    has_acl: Callable[[Caller, Resource], bool] = lambda *_: False
    certified: Callable[[Caller, bytes], Caller] = lambda caller, _: caller

    def check_streams(self) -> None:
        """Rechecks the permissions of all open streams, after a change that affects all callers."""
        for stream in list(self.streams):
            stream.check_permissions()

    def check_certificates(self) -> None:
        """Ends the streams whose certificate is no longer accepted. Callers that have a newer one reconnect."""
        for stream in list(self.streams):
            if stream.caller.port in WITH_CERTIFICATES and (problem := self.certificate_problem(stream.caller)):
                stream.start_over(problem)


def is_asked_again(rule: Rule, resource: Resource | None) -> bool:
    """Returns whether the call is checked again when its request is read or something is opened on its stream."""
    opens_several = rule in (Rule.PRODUCE, Rule.CONSUME) and resource == Resource()
    return opens_several or (resource is None and rule in OF_RESOURCES)


def bearer_token(metadata: Iterable[tuple[str, str | bytes]]) -> str:
    """Returns the bearer token in a call's metadata, or an empty string if there is none."""
    for key, value in metadata:
        if key == "authorization" and isinstance(value, str) and value[:7].lower() == "bearer ":
            return value[7:].strip()
    return ""


def principal_of_certificate(uri: str, cluster: str) -> str:
    """Returns the server or operator that a certificate's URI, `spiffe://<cluster>/<role>`, identifies.

    Returns an empty string if the URI identifies no server or operator of this cluster.
    """
    prefix = f"spiffe://{cluster}/"
    role = uri.removeprefix(prefix) if uri.startswith(prefix) else ""
    if role in SERVER_ROLES:
        return role
    kind, _, name = role.partition("/")
    return f"operator:{name}" if kind == "operator" and name and "/" not in name else ""


def is_offered(rule: Rule, port: PortKind) -> bool:
    """Returns whether a port offers methods with this rule. Inter-server methods do not exist for clients."""
    return port not in FOR_CLIENTS or rule not in BETWEEN_SERVERS


def requirement(rule: Rule, request: Any) -> tuple[Rule, Resource]:
    """Returns the rule and resource to check for a request. Some requests need more than their method's rule."""
    if getattr(request, "passed_on", False):
        return Rule.BROKERS, Resource()
    topic = _full_name(getattr(request, "topic", ""))
    namespace = getattr(request, "namespace", "")
    if rule is Rule.ADMIN and not topic and not namespace:
        rule = Rule.OPERATE
    if rule is Rule.SKIP and not (
        topic.endswith(SCHEDULE_SUFFIX) and request.HasField("offset") and not request.ranges
    ):
        rule = Rule.CONSUME
    resource = topic or (f"{namespace}/*" if namespace else "")
    return rule, Resource(_readable(resource), _readable(getattr(request, "subscription", "")))


def _full_name(topic: str) -> str:
    try:
        return str(TopicName.parse(topic)) if topic else ""
    except InvalidName:
        return topic  # No grant covers an invalid name, and the handler rejects it.


_SHOWN_MAX = 3 * ESCAPED_LENGTH_MAX + 2

_SERVERS_ONLY = "only servers of the cluster may make this call: connect to internal_listen with a server certificate"


def _readable(name: str) -> str:
    """Returns the name in a form that is safe to repeat in errors and logs. A valid name is unchanged."""
    return name if name.isprintable() and len(name) <= _SHOWN_MAX else ascii(name[:_SHOWN_MAX])[1:-1]


def of_certificate(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
    """Authorizes a server or operator at `internal_listen`, in every access mode. See `Authorize`."""
    role = caller.principal.partition(":")[0]
    # A broker may make a client's call, because brokers forward some client calls to each other. Only the request shows
    # whether this call is such a forwarded call, so admit it until the request has been read.
    may_be_passed_on = resource is None and role == "broker" and rule in OF_RESOURCES
    if may_be_passed_on or rule in OF_CERTIFICATES.get(role, ()):
        return None
    return f"a certificate for {role} does not allow this call"


def certificates_only(cluster: str, is_enforced: Callable[[], bool] = lambda: False) -> Authorizer:
    """Returns an authorizer for servers that only other servers call. It requires a certificate at `internal_listen`.

    At other ports all callers are anonymous. They may do everything until access is enforced, and nothing afterwards.
    """

    async def authenticate(_token: str, caller: Caller) -> Caller:
        return caller

    def authorize(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        return enforced(caller, rule, resource) if caller.port is PortKind.SERVERS or is_enforced() else None

    enforced = enforce(lambda *_: _SERVERS_ONLY)
    return Authorizer(cluster, authenticate, authorize)


def enforce(granted: Authorize) -> Authorize:
    """Returns a default-deny authorization function.

    A certificate of the cluster allows what its role needs, and all other callers need a grant. `granted` is consulted
    only for the rules in SUFFICIENT.
    """

    def authorize(caller: Caller, rule: Rule, resource: Resource | None) -> str | None:
        if caller.port is PortKind.SERVERS:
            return of_certificate(caller, rule, resource)
        if rule in BETWEEN_SERVERS:
            return _SERVERS_ONLY
        return granted(caller, Rule.OPERATE if rule is Rule.MOVE else rule, resource)

    return authorize


def undeclared(methods: Iterable[str], rules: Mapping[str, Rule]) -> list[str]:
    """Returns the methods that have no rule."""
    return sorted(set(methods) - set(rules))
