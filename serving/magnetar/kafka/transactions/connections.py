"""Applies the rules of `proofs.py` to a broker's connections and shards."""

from collections.abc import Collection, Hashable
from functools import partial

from prometheus_client import Counter

from magnetar.kafka.network.pipelined_requests import is_librdkafka
from magnetar.kafka.protocol.apis import KafkaConnection
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions.epochs import ABORTED_BY_RESTORE
from magnetar.kafka.transactions.proofs import Proofs
from magnetar.metadata.model.access_records import AclOperation
from magnetar.node.authorization import Rule
from magnetar.shard.shard import ServedShard


class ProvenConnections:
    """Remembers the proven connections for each shard of a coordinator, as long as this broker serves the shard.

    A proof must be forgotten when the shard moves to another broker, because the client may prove another connection to
    the next owner. A shard with proofs counts as in use, so that a client does not have to retry after every idle
    period.

    Args:
        unproven: Counts the rejected requests.
    """

    def __init__(self, unproven: Counter) -> None:
        self._unproven = unproven
        self._proofs: dict[ServedShard, Proofs] = {}
        self._connections: set[int] = set()
        self._in_use: set[ServedShard] = set()

    def check(
        self,
        shard: ServedShard,
        connection: KafkaConnection,
        key: Hashable,
        scope: Hashable,
        marks: Collection[Hashable],
    ) -> bool:
        """Returns whether the request may be executed. The caller must not yield between this call and its write."""
        is_proven = self._proofs_of(shard, connection).check(key, scope, connection.number, marks)
        if not is_proven:
            self._unproven.inc()
        return is_proven

    def prove(self, shard: ServedShard, connection: KafkaConnection, key: Hashable, scope: Hashable) -> None:
        self._proofs_of(shard, connection).prove(key, scope, connection.number)

    def _proofs_of(self, shard: ServedShard, connection: KafkaConnection) -> Proofs:
        if connection.ended or shard.released.is_set():
            return Proofs()
        if connection.number not in self._connections:
            self._connections.add(connection.number)
            connection.on_end(partial(self._closed, connection.number))
        if shard not in self._proofs:
            self._proofs[shard] = Proofs()
            shard.on_released.append(partial(self._released, shard))
        if shard not in self._in_use:
            self._in_use.add(shard)
            shard.readers += 1
        return self._proofs[shard]

    def _closed(self, connection: int) -> None:
        self._connections.remove(connection)
        for shard, proofs in self._proofs.items():
            proofs.closed(connection)
            if not proofs and shard in self._in_use:
                self._in_use.remove(shard)
                shard.readers -= 1

    def _released(self, shard: ServedShard) -> None:
        del self._proofs[shard]
        self._in_use.discard(shard)


def principal_of(connection: KafkaConnection, name: str) -> str:
    """Returns the value for `TransactionalProducer.principal`. Without enforced access control, it is always ""."""
    if connection.has_permission(Rule.OPERATE) or connection.has_acl(AclOperation.WRITE, transactional_id=name):
        return ""
    return connection.caller.principal


def code_for_client(connection: KafkaConnection, code: ErrorCode) -> ErrorCode:
    """Replaces ABORTED_BY_RESTORE by the error of a timed-out transaction, unless the client is librdkafka.

    For librdkafka, INVALID_PRODUCER_EPOCH is fatal, whereas UNKNOWN_PRODUCER_ID makes it abort the transaction and
    request a new epoch (KIP-360). That request fails if another producer has taken the transactional.id meanwhile.
    Frameworks on other clients, such as Kafka Streams, expect the error that Kafka sends.
    """
    is_replaced = code is ABORTED_BY_RESTORE and not is_librdkafka(connection.software)
    return ErrorCode.INVALID_PRODUCER_EPOCH if is_replaced else code
