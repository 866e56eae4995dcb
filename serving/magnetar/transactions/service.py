"""The transaction service of a broker, which connects the coordinator and the participants.

1. A client gets a transaction id from a *coordinator* (`coordinator.py`, `id_shard.py`).
2. It sends batches and acknowledgements to their shards, each with the *tag* of the transaction. These shards are the
   *participants*. They store the requests, but hold back the transaction's first message and all later messages
   (`managed_log/cursors/transactions.py`).
3. When all requests are confirmed, the client asks the coordinator to commit. The coordinator decides the outcome with
   one durable write (`requests.py`).
4. The coordinator *settles* the transaction: each participant stores the outcome in its cursor ledger (`settling.py`).
   Unlike in Kafka, no marker is appended to the log. A shard that was split or merged in the meantime, and whose log
   accepts no more entries, can therefore still store the outcome.
5. A participant that receives no outcome asks the coordinator for it (`participants.py`).
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Protocol, TypeVar

from google.protobuf.message import Message
from prometheus_client import CollectorRegistry
from pyroaring import BitMap64

from magnetar.catalog.errors import RETRY_AFTER_MS, operation_refused, topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.model.records import TopicRecord
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Resource, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument, malformed, unavailable
from magnetar.node.settings import BrokerSettings
from magnetar.placement.cluster_view import ClusterView
from magnetar.placement.peers import Peers
from magnetar.runtime.supervisor import Supervisor
from magnetar.shard.shard import ServedShard, ShardFeature
from magnetar.transactions import requests
from magnetar.transactions.coordinator import Coordinator
from magnetar.transactions.id_shard import CoordinatorParts, IdShard
from magnetar.transactions.metrics import TransactionMetrics
from magnetar.transactions.participants import Participants, TransactionTimeouts
from magnetar.transactions.records import (
    NATIVE_TIMEOUT_MS_MAX,
    OPERATOR,
    RESTORE,
    TIMEOUT,
    Participant,
    State,
    TransactionRecord,
    decode_participants,
    encode_participants,
)
from magnetar.transactions.settling import SERVICE, Settler
from magnetar.v1 import common_pb2
from magnetar.v1 import transactions_pb2 as pb
from magnetar.wire.slots import SLOTS, slot_of
from magnetar.wire.tags import ID_BYTES, is_tag, slot_of_id, split_tag

LISTED_MAX = 10_000
"""The maximum number of transactions, and of their unsettled shards, in a response."""

REDIRECTS_MAX = 3

ResponseT = TypeVar("ResponseT", bound=Message)
NamedJoin = Callable[[IdShard, pb.JoinTransactionRequest], Awaitable[pb.JoinTransactionResponse]]


class TransactionBroker(Protocol):
    """The part of a broker that transactions use."""

    settings: BrokerSettings
    topics: TopicCatalog
    view: ClusterView
    peers: Peers
    tasks: Supervisor

    def next_opening(self) -> int: ...
    async def shard(self, topic: str, shard_id: int) -> ServedShard: ...


class Transactions(ShardFeature):
    """Implements TransactionService. `join_named` handles participants that name a Kafka producer instead of a tag."""

    def __init__(
        self,
        broker: TransactionBroker,
        store: MetadataStore,
        keyspace: Keyspace,
        registry: CollectorRegistry,
        now_us: Callable[[], int],
        rng: random.Random,
        join_named: NamedJoin,
    ) -> None:
        self._broker = broker
        self.metrics = TransactionMetrics(registry)
        self.participants = Participants(broker.shard, self.join, broker.tasks.group())
        self._settler = Settler(broker.settings.id, self.participants, broker.view, broker.peers, store, keyspace, rng)
        parts = CoordinatorParts(self._settler.settle, broker.next_opening, now_us, rng, self.metrics)
        self.coordinator = Coordinator(broker.topics, broker.shard, parts)
        self.join_named = join_named
        self.metrics.open.set_function(lambda: self.coordinator.busy_count)
        self.metrics.oldest.set_function(self.participants.oldest_s)

    def shard_served(self, shard: ServedShard, topic: TopicRecord) -> None:
        """Makes a shard ask coordinators for the outcomes of its recovered transactions, and of later transactions."""
        shard.log.on_unsettled = partial(self.participants.watch, shard)
        shard.work.attach(TransactionTimeouts(partial(self.participants.time_left_s, shard)))
        if shard.unsettled_tags():
            self.participants.watch(shard)

    def notices(self) -> list[str]:
        """Returns the notices for `magnetar cluster health`."""
        return [*self.participants.notices(), *self.coordinator.notices()]

    async def stop(self) -> None:
        self.coordinator.stop()
        await self.participants.stop()

    # --- clients ---

    @rpc("InitTransaction", needs=Rule.TOPIC, changes=Changes.ROUTINE)
    async def _init(self, request: pb.InitTransactionRequest, context: Context) -> pb.InitTransactionResponse:
        if request.slot >= SLOTS:
            raise invalid_argument(f"a slot must be below {SLOTS} (slot=`{request.slot}`)")
        if not 0 < request.timeout_ms <= NATIVE_TIMEOUT_MS_MAX:
            raise invalid_argument(
                f"a transaction's timeout must be above 0 and at most 5 minutes (timeout_ms=`{request.timeout_ms}`)"
            )
        ids = await self.coordinator.ids(request.slot)
        created = await requests.init(ids, request.slot, context.caller.principal, request.timeout_ms)
        return pb.InitTransactionResponse(id=created)

    @rpc("EndTransaction", needs=Rule.TOPIC, changes=Changes.ROUTINE)
    async def _end(self, request: pb.EndTransactionRequest, context: Context) -> pb.EndTransactionResponse:
        tag = _checked_tag(request.tag)
        names = {topic: topic_name(topic) for topic in {one.topic for one in request.participants}}
        for topic in names.values():
            context.check(Rule.TOPIC, Resource(topic))
        participants = frozenset(Participant(names[one.topic], one.shard_id) for one in request.participants)
        ids = await self.coordinator.ids(slot_of_id(tag))
        outcome = State.COMMITTED if request.commit else State.ABORTED
        response = await requests.end(ids, tag, context.caller.principal, outcome, participants)
        if request.commit and response.abort_cause == TIMEOUT and (record := ids.records.get(split_tag(tag)[0])):
            self.coordinator.note_late_commit(record)
        return response

    # --- other brokers ---

    async def join(self, request: pb.JoinTransactionRequest) -> pb.JoinTransactionResponse:
        """Sends a participant's request to the coordinator, which may be this broker. Raises RpcError."""
        shard_id = await self.coordinator.shard_id(_slot_of_join(request))
        return await self._ask(
            shard_id, "JoinTransaction", request, lambda ids: self._join_here(ids, request), pb.JoinTransactionResponse
        )

    @rpc("JoinTransaction", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def _join(self, request: pb.JoinTransactionRequest, _context: Context) -> pb.JoinTransactionResponse:
        return await self._join_here(await self.coordinator.ids(_slot_of_join(request)), request)

    async def _join_here(self, ids: IdShard, request: pb.JoinTransactionRequest) -> pb.JoinTransactionResponse:
        if not request.name:
            participant = Participant(request.participant.topic, request.participant.shard_id)
            return await requests.join(ids, request.tag, participant)
        return await self.join_named(ids, request)

    async def decide(self, tag: bytes, participant: Participant) -> State:
        """Returns the final state of a transaction, which is aborted if it is still open. Raises RpcError."""
        question = pb.JoinTransactionRequest(tag=tag, participant=encode_participants([participant])[0])
        if (state := State((await self.join(question)).state)) is not State.OPEN:
            return state
        try:
            await self._abort_id(split_tag(tag)[0], pb.AbortTransactionRequest(for_restore=True))
        except RpcError:
            if (state := State((await self.join(question)).state)) is State.OPEN:
                raise
            return state  # The client has ended it first.
        return State((await self.join(question)).state)

    @rpc("SettleTransaction", needs=Rule.BROKERS, changes=Changes.ROUTINE)
    async def _settle(self, request: pb.SettleTransactionRequest, _context: Context) -> pb.SettleTransactionResponse:
        participants = decode_participants(request.participants)
        settled = await self._settler.settle_here(_checked_tag(request.tag), request.committed, participants)
        return pb.SettleTransactionResponse(settled=encode_participants(settled))

    async def aborted(self, topic: str, shard_id: int, offsets: range) -> BitMap64:
        """Returns which of these offsets, which must be on bookies, hold aborted messages. Raises RpcError."""
        request = pb.ReportAbortedRequest(
            topic=topic, shard_id=shard_id, first_offset=offsets.start, end_offset=offsets.stop
        )
        try:
            response = await self._aborted_here(request)
        except RpcError as refused:
            if not refused.owner:
                raise
            method = SERVICE + "ReportAborted"
            response = await self._broker.peers.call(refused.owner, method, request, pb.ReportAbortedResponse)
        return BitMap64.deserialize(response.offsets)

    @rpc("ReportAborted", needs=Rule.BROKERS, changes=Changes.NOTHING)
    async def _report_aborted(self, request: pb.ReportAbortedRequest, _context: Context) -> pb.ReportAbortedResponse:
        return await self._aborted_here(request)

    async def _aborted_here(self, request: pb.ReportAbortedRequest) -> pb.ReportAbortedResponse:
        shard_log = (await self._broker.shard(topic_name(request.topic), request.shard_id)).log
        if not shard_log.record.start_offset <= request.first_offset <= request.end_offset <= shard_log.stable_offset:
            raise unavailable(
                "the messages are beyond the stable offset, or are no longer on bookies: try again "
                f"(shard=`{request.shard_id}`)",
                retry_after_ms=RETRY_AFTER_MS,
            )
        offsets = shard_log.transactions.aborted_between(request.first_offset, request.end_offset)
        return pb.ReportAbortedResponse(offsets=offsets.serialize())

    async def _ask(
        self,
        shard_id: int,
        method: str,
        request: Message,
        here: Callable[[IdShard], Awaitable[ResponseT]],
        response: type[ResponseT],
    ) -> ResponseT:
        """Executes a request at the owner of a shard of the internal topic.

        The request must be safe to repeat. Raises RpcError.
        """
        address = ""
        for _ in range(REDIRECTS_MAX):
            try:
                if not address:
                    return await here(await self.coordinator.loaded(shard_id))
                return await self._broker.peers.call(address, SERVICE + method, request, response)
            except RpcError as refused:
                if refused.reason != common_pb2.ERROR_REASON_NOT_OWNER:
                    raise
                address = refused.owner
        raise unavailable(
            f"the transaction coordinator is moving to another broker: try again (shard=`{shard_id}`)",
            retry_after_ms=RETRY_AFTER_MS,
        )

    # --- operators ---

    @rpc("ListTransactions", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def _list(self, request: pb.ListTransactionsRequest, _context: Context) -> pb.ListTransactionsResponse:
        if request.passed_on:
            return await _listed(await self.coordinator.loaded(request.shard_id), request)
        found = await self._find(topic_name(request.topic) if request.topic else "", request.id)
        found.sort(key=lambda info: -info.age_ms)
        return pb.ListTransactionsResponse(transactions=_limited(found))

    async def _find(self, topic: str, wanted: str) -> list[pb.TransactionInfo]:
        async def of_shard(shard_id: int) -> pb.ListTransactionsResponse:
            request = pb.ListTransactionsRequest(topic=topic, id=wanted, passed_on=True, shard_id=shard_id)
            here = partial(_listed, request=request)
            return await self._ask(shard_id, "ListTransactions", request, here, pb.ListTransactionsResponse)

        shard_ids = await self.coordinator.shard_ids()
        if wanted and shard_ids:
            slots = {slot_of(wanted.encode()), slot_of_id(_parsed_id(wanted))}
            shard_ids = sorted({await self.coordinator.shard_id(slot) for slot in slots})
        return [info for response in await asyncio.gather(*map(of_shard, shard_ids)) for info in response.transactions]

    @rpc("AbortTransaction", needs=Rule.OPERATE, changes=Changes.AUDITED)
    async def _abort(self, request: pb.AbortTransactionRequest, _context: Context) -> pb.AbortTransactionResponse:
        if request.passed_on:
            return await _aborted(await self.coordinator.loaded(request.shard_id), request)
        found = await self._find("", request.id) if request.id else []
        if not found:
            raise operation_refused(
                f"there is no such transaction: see `magnetar transactions list` (transaction=`{request.id[:255]}`)"
            )
        return await self._abort_id(found[0].record.id, request)

    async def _abort_id(
        self, transaction_id: bytes, request: pb.AbortTransactionRequest
    ) -> pb.AbortTransactionResponse:
        request.id, request.passed_on = transaction_id.hex(), True
        request.shard_id = await self.coordinator.shard_id(slot_of_id(transaction_id))
        here = partial(_aborted, request=request)
        return await self._ask(request.shard_id, "AbortTransaction", request, here, pb.AbortTransactionResponse)


async def _aborted(ids: IdShard, request: pb.AbortTransactionRequest) -> pb.AbortTransactionResponse:
    cause = RESTORE if request.for_restore else OPERATOR
    info = await requests.abort(ids, _parsed_id(request.id), cause, release=request.release)
    return pb.AbortTransactionResponse(transaction=info)


async def _listed(ids: IdShard, request: pb.ListTransactionsRequest) -> pb.ListTransactionsResponse:
    records: list[TransactionRecord] = ids.busy()
    if request.id:
        record = ids.records.get(_parsed_id(request.id)) or ids.find(request.id)
        records = [] if record is None else [record]
    if request.topic:
        records = [one for one in records if any(topic == request.topic for topic, _ in ids.unsettled(one.id))]
    records.sort(key=lambda one: one.started_us)
    found = [requests.describe(ids, record) for record in records[:LISTED_MAX]]
    await ids.check_newest()
    return pb.ListTransactionsResponse(transactions=_limited(found))


def _limited(found: list[pb.TransactionInfo]) -> list[pb.TransactionInfo]:
    """Returns the leading transactions that fit into a response."""
    count = 0
    for index, info in enumerate(found):
        count += max(1, len(info.unsettled))
        if count > LISTED_MAX:
            return found[:index]
    return found


def _parsed_id(text: str) -> bytes:
    """Returns the id that is written in hexadecimal, or no bytes if the text is not an id."""
    with suppress(ValueError):
        if len(text) == 2 * ID_BYTES:
            return bytes.fromhex(text)
    return b""


def _checked_tag(tag: bytes) -> bytes:
    if not is_tag(tag):
        raise malformed(f"the transaction tag is malformed (bytes=`{len(tag)}`)")
    return tag


def _slot_of_join(request: pb.JoinTransactionRequest) -> int:
    return slot_of(request.name.encode()) if request.name else slot_of_id(_checked_tag(request.tag))
