"""Implements fetch sessions (KIP-227), with which requests and responses list only the partitions that have changed.

A session belongs to its connection, and a connection has at most one. So no client can use or evict the session of
another, and a client that starts a session with every request only replaces its own. Clients start a new session when
they reconnect.
"""

from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from magnetar.kafka.partitions.fetched import FetchedPartition, FetchedPartitions, TopicKey, key_of
from magnetar.kafka.protocol.apis import KafkaConnection, KafkaRequest
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.wire.names import NAME_LENGTH_MAX

NO_SESSION = 0
NEW_SESSION, FINAL = 0, -1
"""The epochs of a request that lists all of its partitions, whatever its session id is."""
NUMBER_MAX = (1 << 31) - 1
"""Session ids and epochs continue with 1 after this number."""
TOPIC_IDS_FROM = 13
PARTITIONS_MAX = 200_000
"""The maximum number of partitions that a broker remembers for all connections together. Each takes about 1 KB."""


class Fetch(NamedTuple):
    """The partitions of a request. `listing` has all of them in order, or is None for an incremental request."""

    partitions: FetchedPartitions
    listing: list[tuple[TopicKey, list[FetchedPartition]]] | None
    session_id: int = NO_SESSION


@dataclass(slots=True)
class _Remembered:
    """`form` is what the responses of parked partitions depend on, apart from the partitions themselves."""

    partitions: FetchedPartitions
    form: tuple[object, ...] = ()
    has_topic_ids: bool = False
    session_id: int = NO_SESSION
    next_epoch: int = 0


class FetchSessions:
    """What a broker remembers about the fetches of its connections, with or without a session."""

    def __init__(self) -> None:
        self._remembered: dict[KafkaConnection, _Remembered] = {}
        self._size = 0
        self._last_id = NO_SESSION

    def count(self) -> int:
        return sum(one.session_id != NO_SESSION for one in self._remembered.values())

    def begin(self, request: KafkaRequest) -> Fetch | ErrorCode:
        """Applies a request to its connection's partitions. After an error, the client sends a full request."""
        body, known = request.body, self._remembered.get(request.connection)
        session_id, epoch = body.get("session_id", NO_SESSION), body.get("session_epoch", FINAL)
        if session_id == NO_SESSION or epoch in (NEW_SESSION, FINAL):
            return self._begin_full(request, known, wants_session=epoch == NEW_SESSION)
        if known is None or known.session_id != session_id:
            return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        if epoch != known.next_epoch:
            return ErrorCode.INVALID_FETCH_SESSION_EPOCH
        if known.has_topic_ids != (request.version >= TOPIC_IDS_FROM):
            return ErrorCode.FETCH_SESSION_TOPIC_ID_ERROR
        known.next_epoch = epoch % NUMBER_MAX + 1
        _adopt_form(known, request)
        before = known.partitions.size
        known.partitions.update(body["topics"], body.get("forgotten_topics_data", []))
        self._size += known.partitions.size - before
        if self._size > PARTITIONS_MAX or not _has_valid_names(request):
            self._forget(known)
            return ErrorCode.FETCH_SESSION_ID_NOT_FOUND
        return Fetch(known.partitions, None, session_id)

    def _begin_full(self, request: KafkaRequest, known: _Remembered | None, *, wants_session: bool) -> Fetch:
        topics = request.body["topics"]
        size, before = sum([len(topic["partitions"]) for topic in topics]), known.partitions.size if known else 0
        is_worthwhile = size >= (1 if wants_session else 2)  # Two partitions have a reading order to remember.
        if not is_worthwhile or self._size - before + size > PARTITIONS_MAX or not _has_valid_names(request):
            if known is not None:
                self._forget(known)
            partitions = FetchedPartitions(may_park=False)
            return Fetch(partitions, partitions.replace(topics))
        if known is None:
            known = self._remembered[request.connection] = _Remembered(FetchedPartitions(may_park=True))
            request.connection.on_end(partial(self._connection_ended, request.connection))
        _adopt_form(known, request)
        listing = known.partitions.replace(topics)
        self._size += known.partitions.size - before
        known.session_id, known.next_epoch, known.has_topic_ids = NO_SESSION, 1, request.version >= TOPIC_IDS_FROM
        if wants_session:
            known.session_id = self._last_id = self._last_id % NUMBER_MAX + 1
        return Fetch(known.partitions, listing, known.session_id)

    def _forget(self, known: _Remembered) -> None:
        self._size -= known.partitions.size
        known.partitions.close()
        known.session_id = NO_SESSION

    def _connection_ended(self, connection: KafkaConnection) -> None:
        self._forget(self._remembered.pop(connection))


def _adopt_form(known: _Remembered, request: KafkaRequest) -> None:
    form = request.version, request.body.get("isolation_level"), request.client_id, request.connection.caller.principal
    if form != known.form:
        known.form = form
        known.partitions.wake_all()


def _has_valid_names(request: KafkaRequest) -> bool:
    """Returns whether no name is too long. Longer ones would take more memory than PARTITIONS_MAX allows for."""
    topics = () if request.version >= TOPIC_IDS_FROM else request.body["topics"]
    return max(map(len, map(key_of, topics)), default=0) <= NAME_LENGTH_MAX
