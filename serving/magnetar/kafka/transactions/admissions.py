"""Finds the transaction to which a Kafka producer's batches or offsets belong.

These requests name a producer, but not a transaction. Before a shard stores the first request of a transaction, it
therefore asks the coordinator. The response is an *admission*, which gives the shard the tag of the open transaction.

1. The coordinator admits only a participant of the transaction, so the shard will be told the outcome.
2. The outcome ends the admission. The coordinator opens the next transaction only after every participant has stored
   the outcome, so a shard never has the admission of an earlier transaction.
3. A response that arrives after the outcome is discarded. Otherwise the batches of the next transaction would get the
   tag of the previous one.
4. Admissions exist only in memory. The shard's next owner asks again.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from magnetar.catalog.errors import rpc_error_of
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.transactions.epochs import TransactionalProducer
from magnetar.shard.shard import ServedShard
from magnetar.v1 import transactions_pb2 as pb

JOIN_S = 5.0
"""How long a request waits for the coordinator."""

Join = Callable[[pb.JoinTransactionRequest], Awaitable[pb.JoinTransactionResponse]]


@dataclass(slots=True)
class Admission:
    """Permission to store a producer's requests in a shard.

    Attributes:
        last_aborted: The number of the latest aborted transaction of the producer's epoch, or 0 if there is none.
        newest_connection: The highest number of a connection that has sent a batch under this admission.
        rejected: For each connection that has yet to be proven, the first sequence of the batch that was rejected.
    """

    tag: bytes
    last_aborted: int
    newest_connection: int = 0
    rejected: dict[int, int] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class _Question:
    """A request to the coordinator, and the transactions that the shard has settled since it was sent."""

    settled: set[bytes]


class _ShardAdmissions:
    def __init__(self) -> None:
        self.admitted: dict[TransactionalProducer, Admission] = {}
        self.questions: set[_Question] = set()
        self._by_tag: dict[bytes, set[TransactionalProducer]] = {}

    def admit(self, producer: TransactionalProducer, admission: Admission) -> None:
        known = self.admitted.get(producer)
        if known is None or known.tag != admission.tag:
            self.admitted[producer] = admission
            self._by_tag.setdefault(admission.tag, set()).add(producer)

    def settled(self, tag: bytes) -> None:
        for producer in self._by_tag.pop(tag, ()):
            self.admitted.pop(producer, None)
        for question in self.questions:
            question.settled.add(tag)


class Admissions:
    """The admissions of the shards that this broker serves. `join` sends a request to the coordinator."""

    def __init__(self, join: Join) -> None:
        self._join = join
        self._shards: dict[ServedShard, _ShardAdmissions] = {}

    def find(self, shard: ServedShard, producer: TransactionalProducer) -> Admission | None:
        """Returns the admission. It is valid only until the caller yields to the event loop."""
        known = self._shards.get(shard)
        return None if known is None else known.admitted.get(producer)

    async def request(self, shard: ServedShard, producer: TransactionalProducer, *, is_implicit: bool) -> ErrorCode:
        """Asks the coordinator for an admission, and returns its error code. Call `find` afterwards.

        Args:
            is_implicit: Whether the coordinator may add the shard to the transaction.
        """
        if shard.released.is_set():
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        known, question = self._of_shard(shard), _Question(set())
        known.questions.add(question)
        try:
            async with asyncio.timeout(JOIN_S):
                response = await self._join(_join_request(shard, producer, is_implicit))
        except Exception as error:
            if not isinstance(error, TimeoutError) and rpc_error_of(error) is None:
                raise
            return ErrorCode.COORDINATOR_NOT_AVAILABLE
        finally:
            known.questions.remove(question)
        if not response.kafka_error and response.tag not in question.settled:
            known.admit(producer, Admission(response.tag, response.last_aborted))
        return ErrorCode(response.kafka_error)

    def _of_shard(self, shard: ServedShard) -> _ShardAdmissions:
        known = self._shards.get(shard)
        if known is None:
            known = self._shards[shard] = _ShardAdmissions()
            shard.on_settle.append(known.settled)
            shard.on_released.append(partial(self._released, shard))
        return known

    def _released(self, shard: ServedShard) -> None:
        del self._shards[shard]


def _join_request(shard: ServedShard, producer: TransactionalProducer, is_implicit: bool) -> pb.JoinTransactionRequest:
    return pb.JoinTransactionRequest(
        participant=pb.TransactionParticipant(topic=shard.topic, shard_id=shard.shard_id),
        name=producer.name,
        producer_id=producer.pair.producer_id,
        epoch=producer.pair.epoch,
        may_open=is_implicit,
        principal=producer.principal,
    )
