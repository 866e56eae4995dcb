"""A client's connection to the coordinator of its transactions, and its pool of transaction ids.

An id runs one transaction at a time, so a client needs one id for each concurrent commit. An id is reused only after
the coordinator has reported that all shards have stored the outcome of the id's last transaction. All ids of a client
have the same coordinator.
"""

import asyncio
import math
import random
from collections.abc import Collection
from contextlib import suppress
from itertools import cycle
from typing import NamedTuple

from magnetar.client._transport.bootstrap import Brokers
from magnetar.client._transport.broker_error import BrokerError
from magnetar.client._transport.rpc import TRANSACTION_SERVICE, BrokerRpc
from magnetar.client.errors import TransactionAborted, TransactionUnknown
from magnetar.runtime.backoff import ExponentialBackoff
from magnetar.runtime.tasks import TaskSet
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.slots import SLOTS
from magnetar.wire.tags import tag_of

COMMITS_MAX = 64
"""The maximum number of concurrent commits. Further commits wait."""

ATTEMPT_S = 7.0
"""The time that one broker has to respond. A coordinator may have to load its ids, and then waits for other brokers."""

POOLED_S = 1_800.0
"""How long an unused id is kept. Coordinators forget an unused id after an hour."""

ABORT_S = 10.0
ABORTS_MAX = 1_000
CLOSE_S = 1.0
"""How long a closing client waits for its aborts. A transaction that is not aborted ends with its timeout."""

Participants = Collection[tuple[str, int]]


class NextTransaction(NamedTuple):
    """An id, and the number of its next transaction."""

    id: bytes
    number: int
    timeout_s: int
    used_at: float

    @property
    def tag(self) -> bytes:
        return tag_of(self.id, self.number)


class Coordinator:
    """Begins and ends the transactions of one client.

    Attributes:
        commits: Limits the number of concurrent commits.
        tasks: The commits and aborts in progress.
    """

    def __init__(self, rpc: BrokerRpc, brokers: Brokers) -> None:
        self.commits = asyncio.Semaphore(COMMITS_MAX)
        self.tasks = TaskSet()
        self._rpc = rpc
        self._brokers = brokers
        self._slot = random.randrange(SLOTS)
        self._address = ""
        self._pool: list[NextTransaction] = []
        self._loop = asyncio.get_running_loop()

    async def begin(self, timeout_s: float, deadline: float) -> NextTransaction:
        """Returns an id from the pool, or a new one. Raises MagnetarError."""
        rounded_s, now = math.ceil(timeout_s), self._loop.time()
        self._pool = [one for one in self._pool[-COMMITS_MAX:] if now - one.used_at < POOLED_S]
        for index, one in enumerate(self._pool):
            if one.timeout_s == rounded_s:
                return self._pool.pop(index)
        request = pb.InitTransactionRequest(slot=self._slot, timeout_ms=1000 * rounded_s)
        try:
            response = await self._call("InitTransaction", request.SerializeToString(), deadline, [])
        except BrokerError as refused:
            raise refused.public() from None
        return NextTransaction(pb.InitTransactionResponse.FromString(response).id, 1, rounded_s, now)

    async def commit(self, transaction: NextTransaction, participants: Participants, deadline: float) -> None:
        """Commits the transaction.

        Raises:
            TransactionUnknown: The transaction may have been committed.
            MagnetarError: The transaction is not committed, and never will be.
        """
        failures: list[BrokerError] = []
        named = f"transaction=`{transaction.id.hex()}`"
        try:
            response = await self._end(transaction, participants, deadline, failures, commit=True)
        except BrokerError as refused:
            if len(failures) == 1 and refused.final and type(refused) is BrokerError:
                self.abort_later(transaction, participants)
                raise refused.public() from None
            # If the commit request did not arrive, this abort lets the consumers of the shards continue.
            self.abort_later(transaction, participants)
            raise TransactionUnknown(
                "the commit was not confirmed, so the transaction may have been committed or aborted: "
                f"{refused.message} ({named})"
            ) from None
        if response.state == pb.TRANSACTION_STATE_COMMITTED:
            return
        if response.state == pb.TRANSACTION_STATE_ABORTED:
            cause = "an operator aborted it" if response.abort_cause == "operator" else "it timed out"
            raise TransactionAborted(f"the transaction has no effect, because {cause}: run it again ({named})")
        if failures:  # An attempt that seemed to fail may have committed the transaction before it was forgotten.
            raise TransactionUnknown(f"the coordinator no longer knows the outcome of the transaction ({named})")
        raise TransactionAborted(f"the transaction has no effect, because its id has expired: run it again ({named})")

    def abort_later(self, transaction: NextTransaction, participants: Participants) -> None:
        """Aborts the transaction in the background, unless it is already decided."""
        if len(self.tasks) < ABORTS_MAX:
            self.tasks.spawn(self._abort(transaction, participants), name="abort a transaction")

    async def _abort(self, transaction: NextTransaction, participants: Participants) -> None:
        deadline = self._loop.time() + ABORT_S
        # If the client may not use one of the topics, it sends the abort without a list of shards. The shards then ask
        # the coordinator for the outcome.
        for named in (participants, ()):
            with suppress(BrokerError):
                await self._end(transaction, named, deadline, [], commit=False)
                return

    async def _end(
        self,
        transaction: NextTransaction,
        participants: Participants,
        deadline: float,
        failures: list[BrokerError],
        *,
        commit: bool,
    ) -> pb.EndTransactionResponse:
        request = pb.EndTransactionRequest(tag=transaction.tag, commit=commit)
        for topic, shard_id in sorted(participants):
            request.participants.add(topic=topic, shard_id=shard_id)
        data = await self._call("EndTransaction", request.SerializeToString(), deadline, failures)
        response = pb.EndTransactionResponse.FromString(data)
        if response.settled:
            self._pool.append(transaction._replace(number=transaction.number + 1, used_at=self._loop.time()))
        return response

    async def _call(self, method: str, request: bytes, deadline: float, failures: list[BrokerError]) -> bytes:
        """Sends a request to the coordinator until it responds. Adds each failed attempt to `failures`.

        Raises BrokerError if the request is rejected permanently, or at the deadline.
        """
        delays, known = ExponentialBackoff(random.random), cycle(self._brokers.known())
        address = self._address or next(known)
        while True:
            attempt_s = max(0.001, min(ATTEMPT_S, deadline - self._loop.time()))
            try:
                response = await self._rpc.call(address, TRANSACTION_SERVICE + method, request, attempt_s)
            except BrokerError as refused:
                failures.append(refused)
                self._address = ""
                wait_s = delays.next_s(at_least_s=refused.retry_after_s, at_once=bool(refused.owner))
                if refused.final or self._loop.time() + wait_s >= deadline:
                    raise
                self._brokers.learn([refused.owner])
                address = refused.owner or next(known)
            else:
                self._address = address
                return response
            await asyncio.sleep(wait_s)

    async def stop(self) -> None:
        """Waits briefly for the commits and aborts in progress, and cancels the rest."""
        deadline = self._loop.time() + CLOSE_S
        try:
            while self.tasks and (left_s := deadline - self._loop.time()) > 0:
                await asyncio.wait(self.tasks, timeout=left_s)
        finally:
            while self.tasks:  # A cancelled commit starts an abort.
                for task in self.tasks:
                    task.cancel()
                await asyncio.wait(self.tasks)
