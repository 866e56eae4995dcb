"""Makes this broker's shards store the outcomes of transactions, and ask for the outcomes that do not arrive.

A shard that takes part in a transaction is a *participant*. It stores a transaction's batches and acknowledgements
without asking the coordinator, and the coordinator normally reports the outcome within milliseconds. But the client may
die before it commits, and a delayed request may arrive after the outcome. A participant therefore asks about every
transaction whose outcome it does not receive. That request makes the coordinator start the transaction's timeout, so
every transaction ends without an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import structlog

from magnetar.catalog.errors import RETRY_AFTER_MS, rpc_error_of
from magnetar.catalog.internal_topics import is_internal
from magnetar.node.rpc import unavailable
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.work import ShardWork
from magnetar.transactions.records import Participant, State
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.tags import split_tag

ASK_AFTER_S = 1.0
ASK_EVERY_S = 5.0
CHECK_S = 0.25
QUESTIONS_AT_ONCE = 256
OVERDUE_S = 60.0
"""How long a transaction may stay unsettled beyond its timeout before `magnetar cluster health` reports it."""

NOTICES_MAX = 10

log = structlog.get_logger("magnetar.transactions")


class ParticipantPort(Protocol):
    """A shard that stores requests that carry the tag of a transaction."""

    @property
    def topic(self) -> str: ...
    @property
    def shard_id(self) -> int: ...
    def unsettled_tags(self) -> Collection[bytes]:
        """Returns the transactions whose outcome the participant needs.

        The result is empty once the broker has released the shard.
        """

    async def settle(self, tag: bytes, committed: bool | None) -> None:
        """Stores the outcome, which is None if the coordinator has forgotten the transaction. It is durable on return.

        The participant must write even if it knows nothing of the transaction, because only the write proves that no
        other broker has taken over the shard and stored a request of the transaction.
        """


@dataclass(slots=True)
class Question:
    """What a participant knows about an unsettled transaction. All times are event loop times."""

    since: float
    ask_at: float
    timeout_at: float
    problem: str = ""


class Participants:
    """Opens this broker's participants for coordinators, and asks coordinators on their behalf.

    Args:
        open_shard: Returns a shard of an ordinary topic.
        join: Sends a question to the coordinator.
    """

    def __init__(
        self,
        open_shard: Callable[[str, int], Awaitable[ParticipantPort]],
        join: Callable[[pb.JoinTransactionRequest], Awaitable[pb.JoinTransactionResponse]],
        tasks: Supervisor,
    ) -> None:
        self._open_shard = open_shard
        self._join = join
        self._internal: dict[str, Callable[[int], Awaitable[ParticipantPort]]] = {}
        self._questions: dict[ParticipantPort, dict[bytes, Question]] = {}
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._is_stopped = False

    def register(self, topic: str, open_shard: Callable[[int], Awaitable[ParticipantPort]]) -> None:
        """Lets the shards of an internal topic take part in transactions."""
        self._internal[topic] = open_shard

    async def settle(self, participant: Participant, tag: bytes, committed: bool) -> None:
        """Stores the outcome in a participant. Raises RpcError(NOT_OWNER) if another broker serves it."""
        topic, shard_id = participant
        if not is_internal(topic):
            port = await self._open_shard(topic, shard_id)
        elif topic in self._internal:
            port = await self._internal[topic](shard_id)
        else:
            raise unavailable(f"this broker does not serve the topic (topic=`{topic}`)", retry_after_ms=RETRY_AFTER_MS)
        await port.settle(tag, committed)

    def watch(self, port: ParticipantPort) -> None:
        """Asks about the participant's unsettled transactions until none is left."""
        if port not in self._questions and not self._is_stopped:
            self._questions[port] = {}
            self._tasks.keep_running(partial(self._watch, port), "ask about transactions", shard=port.shard_id)

    async def _watch(self, port: ParticipantPort) -> None:
        while tags := port.unsettled_tags():
            now, known = self._loop.time(), self._questions[port]
            questions = {tag: known.get(tag) or Question(now, now + ASK_AFTER_S, now) for tag in tags}
            self._questions[port] = questions
            due = sorted((one.ask_at, tag) for tag, one in questions.items() if one.ask_at <= now)
            await asyncio.gather(*(self._ask(port, tag, questions[tag]) for _, tag in due[:QUESTIONS_AT_ONCE]))
            await asyncio.sleep(CHECK_S)
        del self._questions[port]

    async def _ask(self, port: ParticipantPort, tag: bytes, question: Question) -> None:
        participant = pb.TransactionParticipant(topic=port.topic, shard_id=port.shard_id)
        try:
            response = await self._join(pb.JoinTransactionRequest(tag=tag, participant=participant))
            state = State(response.state)
            if state is State.OPEN:
                now = self._loop.time()
                question.ask_at, question.timeout_at = now + ASK_EVERY_S, now + response.time_left_ms / 1000
                question.problem = ""
            else:
                await port.settle(tag, None if state is State.FORGOTTEN else state is State.COMMITTED)
        except Exception as error:
            if rpc_error_of(error) is None:
                log.exception("asking for the outcome of a transaction failed", shard=port.shard_id)
            question.ask_at, question.problem = self._loop.time() + ASK_AFTER_S, str(error)

    # --- facts ---

    def time_left_s(self, port: ParticipantPort, tag: bytes) -> float | None:
        """Returns the time until the coordinator aborts the transaction, or None if the coordinator has not said."""
        question = self._questions.get(port, {}).get(tag)
        if question is None or question.timeout_at == question.since:
            return None
        return max(0.0, question.timeout_at - self._loop.time())

    def oldest_s(self) -> float:
        """Returns for how long the oldest transaction has been unsettled here, or 0."""
        now = self._loop.time()
        return max((now - one.since for known in self._questions.values() for one in known.values()), default=0.0)

    def notices(self) -> list[str]:
        """Returns a notice for each shard with a transaction that is unsettled long after its timeout."""
        now = self._loop.time()
        overdue = {
            port: (tag, question)
            for port, known in self._questions.items()
            for tag, question in reversed(known.items())
            if now > question.timeout_at + OVERDUE_S
        }
        return [
            f"transaction {split_tag(tag)[0].hex()} has held back shard {port.shard_id} of topic {port.topic} for "
            f"{now - question.since:.0f} s, because its coordinator has not ended it: "
            f"{question.problem or 'see `magnetar transactions list`'}"
            for port, (tag, question) in overdue.items()
        ][:NOTICES_MAX]

    async def stop(self) -> None:
        self._is_stopped = True
        await self._tasks.stop()


@dataclass(frozen=True)
class TransactionTimeouts(ShardWork):
    """What a shard has learned from the coordinators of its transactions."""

    time_left_s: Callable[[bytes], float | None]
    """Returns the time until the transaction with this tag is aborted, or None if it is not known."""
