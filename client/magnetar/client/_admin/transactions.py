"""The admin API for the transactions of native clients and Kafka producers."""

import builtins
from dataclasses import dataclass

from magnetar.client._core.names import full_topic
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.rpc import TRANSACTION_SERVICE
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.v1 import transactions_pb2 as pb

_STATES = {
    pb.TRANSACTION_STATE_OPEN: "open",
    pb.TRANSACTION_STATE_COMMITTED: "committed",
    pb.TRANSACTION_STATE_ABORTED: "aborted",
}


@dataclass(frozen=True, slots=True)
class TransactionShard:
    """A shard that a transaction has used."""

    topic: str
    shard: int


@dataclass(frozen=True, slots=True)
class TransactionDescription:
    """The latest transaction of a transaction id.

    Attributes:
        id: The id in hexadecimal. An id is used for one transaction at a time.
        name: The `transactional.id` of a Kafka producer, or "" for a native client.
        number: The number of the transaction within its id, from 1.
        principal: The principal that owns the id.
        state: `open`, `committed`, `aborted`, or `unused` before the id's first transaction.
        abort_cause: `timeout`, `operator` or `restore` if a broker aborted the transaction, otherwise "".
        age_s: The seconds since the coordinator learned of the transaction.
        timeout_s: The seconds after which the coordinator aborts the transaction if it is still open.
        unsettled: The shards that have not stored an outcome. Their consumers wait for the transaction.
    """

    id: str
    name: str
    number: int
    principal: str
    state: str
    abort_cause: str
    age_s: float
    timeout_s: float
    unsettled: tuple[TransactionShard, ...]


class Transactions(AdminCalls):
    """Shows and aborts transactions."""

    _service = TRANSACTION_SERVICE

    async def list(self, topic: str | None = None) -> builtins.list[TransactionDescription]:
        """Returns the transactions that are open or not settled in all their shards, oldest first.

        The open transaction of a native client is listed once it has lasted a second.

        Args:
            topic: If given, only the transactions that are unsettled in a shard of this topic are returned.

        Raises:
            NotAuthorized: The client lacks the permission `view`.
        """
        request = pb.ListTransactionsRequest(topic="" if topic is None else full_topic(topic))
        response = await self._ask("ListTransactions", request, pb.ListTransactionsResponse)
        return [_description(info) for info in response.transactions]

    async def describe(self, id: str) -> TransactionDescription:
        """Returns the latest transaction of an id.

        Args:
            id: The id in hexadecimal, or a Kafka producer's `transactional.id`.

        Raises:
            NotAuthorized: The client lacks the permission `view`.
            OperationRefused: The cluster does not know the id.
        """
        request = pb.ListTransactionsRequest(id=_checked_id(id))
        response = await self._ask("ListTransactions", request, pb.ListTransactionsResponse)
        if not response.transactions:
            raise OperationRefused(
                f"there is no such transaction: see `magnetar transactions list` (transaction=`{id}`)"
            )
        return _description(response.transactions[0])

    async def abort(self, id: str, *, release: bool = False) -> TransactionDescription:
        """Aborts the open transaction of an id. Its messages are discarded, and its client's commit fails.

        Args:
            id: As for `describe`.
            release: Whether to delete the id too, so that another principal can use its `transactional.id`. The id then
                need not have an open transaction.

        Returns:
            The transaction after the abort.

        Raises:
            NotAuthorized: The client lacks the permission `operate`.
            OperationRefused: The id has no open transaction.
        """
        request = pb.AbortTransactionRequest(id=_checked_id(id), release=release)
        return _description((await self._call("AbortTransaction", request, pb.AbortTransactionResponse)).transaction)


def _checked_id(text: str) -> str:
    if not isinstance(text, str) or not text or not text.isprintable():
        raise InvalidArgument(f"id must be the id of a transaction or a Kafka transactional.id (id=`{text!r}`)")
    return text


def _description(info: pb.TransactionInfo) -> TransactionDescription:
    record = info.record
    return TransactionDescription(
        id=record.id.hex(),
        name=record.name,
        number=record.number,
        principal=record.principal,
        state=_STATES.get(record.state, "unused"),
        abort_cause=record.abort_cause,
        age_s=info.age_ms / 1000,
        timeout_s=record.timeout_ms / 1000,
        unsettled=tuple(TransactionShard(one.topic, one.shard_id) for one in info.unsettled),
    )
