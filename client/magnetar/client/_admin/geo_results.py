"""The results of `client.admin.geo`."""

from dataclasses import dataclass

from magnetar.v1 import geo_admin_pb2, geo_pb2, geo_status_pb2

MODES = {"one-way": geo_pb2.GEO_MODE_ONE_WAY, "active-active": geo_pb2.GEO_MODE_ACTIVE_ACTIVE}
_STATES = {geo_pb2.GEO_PHASE_DRAINING: "switching", geo_pb2.GEO_PHASE_DISABLED: "disabled"}


@dataclass(frozen=True, slots=True)
class GeoPeer:
    """Another cluster, to which namespaces can be replicated.

    Attributes:
        instance: The id that the other cluster chose when it was created.
        context: The path of the file on the brokers that has the other cluster's address, CA and token.
    """

    name: str
    instance: str
    context: str


@dataclass(frozen=True, slots=True)
class GeoNamespace:
    """A replicated namespace, as this cluster knows it.

    Attributes:
        mode: `one-way` or `active-active`.
        role: Whether this cluster is the `primary` or the `standby`.
        term: A number that increases whenever the primary changes.
        state: `active`, `paused`, `switching` or `disabled`.
        throttle: The limit in bytes per second at which each broker of this cluster sends; 0 means no limit.
    """

    namespace: str
    peer: str
    mode: str
    role: str
    term: int
    state: str
    throttle: int


@dataclass(frozen=True, slots=True)
class GeoBacklog:
    """What one cluster has not yet sent to the other. The numbers are None if the state of a shard is unknown.

    Attributes:
        lag_s: The age of the oldest unsent message, by the clock of the sending cluster.
        acks: The number of acknowledgements of replicated subscriptions and Kafka groups that have not been sent.
            Only those of the primary count, because it delivers again what only the standby has acknowledged.
        unknown_shards: The number of shards whose state could not be determined.
        definitions: The number of topics and subscriptions that the other cluster has not created yet.
    """

    messages: int | None
    bytes: int | None
    lag_s: float | None
    acks: int | None
    unknown_shards: int
    definitions: int

    @property
    def is_empty(self) -> bool:
        """Whether everything is known to have been sent."""
        return self.messages == 0 and self.acks == 0 and self.definitions == 0


@dataclass(frozen=True, slots=True)
class GeoTopic:
    """The replication of one topic in one direction.

    Attributes:
        problem: Why the last attempt to send failed, with the remedy. Empty if there is no problem.
        stopped: Whether nothing is sent until an operator has resolved the problem.
        unprotected: The replicated subscriptions that could skip messages after a failover, each as "name: reason".
    """

    topic: str
    backlog: GeoBacklog
    problem: str
    stopped: bool
    unprotected: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GeoDirection:
    """One direction of a namespace's link.

    Attributes:
        backlog: The total of all replicated topics.
        paused: Whether an operator has paused the sending cluster.
        topic_count: The number of replicated topics, including those that `topics` leaves out.
        topics: The topics with problems, followed by those with the highest lag.
    """

    backlog: GeoBacklog
    paused: bool
    topic_count: int
    topics: tuple[GeoTopic, ...]


@dataclass(frozen=True, slots=True)
class GeoStatus(GeoNamespace):
    """A replicated namespace with the state of its link.

    Attributes:
        outgoing: What this cluster sends to the peer.
        incoming: What the peer sends to this cluster, or None if the peer did not respond.
        peer_problem: Why the peer did not respond, or empty if it did.
    """

    outgoing: GeoDirection
    incoming: GeoDirection | None
    peer_problem: str

    @property
    def is_caught_up(self) -> bool:
        """Whether each cluster is known to have all messages and acknowledgements of the other."""
        return all(
            one is not None and one.backlog.is_empty and not any(topic.stopped for topic in one.topics)
            for one in (self.incoming, self.outgoing)
        )


@dataclass(frozen=True, slots=True)
class GeoChange(GeoNamespace):
    """A replicated namespace after a change, with what the operator should know about that change."""

    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GeoReseed:
    """The result of `reseed`: what the standby discards.

    Attributes:
        local_subscriptions: The standby's own subscriptions of the topic, which are not created again.
    """

    topic: str
    discarded_messages: int
    discarded_bytes: int
    local_subscriptions: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class GeoDifference:
    """One way in which the two copies of a namespace differ.

    Attributes:
        severity: `divergence` if waiting will not help, `unknown` if a part could not be compared, `lag` if one copy
            can still catch up, or `notice` if no guarantee is affected.
        kind: `topics`, `messages`, `keys`, `subscriptions`, `acknowledgements`, `schedules`, `schemas` or `policies`.
        subject: Where the difference is, such as a topic and a subscription.
        detail: What differs. For messages, it has their number and the id of the first one.
    """

    severity: str
    kind: str
    subject: str
    detail: str
    remedy: str


@dataclass(frozen=True, slots=True)
class GeoVerification:
    """The result of `verify`.

    Attributes:
        result: The most serious severity, or `ok` if there are at most notices.
        compared: How many things were compared, by a singular noun such as `message`.
        differences: The differences, the most serious first.
        unreplicated_topics: This cluster's topics that are not replicated, and so were not compared.
        unreplicated_subscriptions: The same for the subscriptions and Kafka groups of replicated topics, each as
            `TOPIC/NAME`.
    """

    namespace: str
    peer: str
    result: str
    compared: dict[str, int]
    differences: tuple[GeoDifference, ...]
    unreplicated_topics: tuple[str, ...] = ()
    unreplicated_subscriptions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class GeoVerifyProgress:
    """How far `verify` is. The offsets are those of the current topic, in both clusters together."""

    topic: str
    topics_done: int
    topics_total: int
    offsets_done: int
    offsets_total: int


def peer_of(record: geo_pb2.GeoPeerRecord) -> GeoPeer:
    return GeoPeer(record.name, record.instance, record.context)


def namespace_fields(record: geo_pb2.GeoNamespaceRecord) -> tuple[str, str, str, str, int, str, int]:
    mode = next((name for name, number in MODES.items() if number == record.mode), "")
    role = "primary" if record.is_primary else "standby"
    state = _STATES.get(record.phase, "paused" if record.is_paused else "active")
    return record.namespace, record.peer, mode, role, record.term, state, record.bytes_per_s


def status_of(found: geo_admin_pb2.DescribeGeoResponse) -> GeoStatus:
    incoming = _direction(found.incoming) if found.HasField("incoming") else None
    return GeoStatus(*namespace_fields(found.record), _direction(found.outgoing), incoming, found.peer_problem)


def _direction(found: geo_status_pb2.GeoDirection) -> GeoDirection:
    topics = tuple(
        GeoTopic(one.topic, _backlog(one.backlog), one.problem, one.is_stopped, tuple(one.unprotected))
        for one in found.topics
    )
    return GeoDirection(_backlog(found.backlog), found.is_paused, found.topic_count, topics)


def _backlog(found: geo_status_pb2.GeoBacklog) -> GeoBacklog:
    if found.unknown_shards:
        return GeoBacklog(None, None, None, None, found.unknown_shards, found.definitions)
    return GeoBacklog(found.messages, found.bytes, found.lag_s, found.acks, 0, found.definitions)
