"""Handles ListTransactions, DescribeTransactions and DescribeProducers.

Tools are not the only users of these requests: after a restart, Flink uses them to find the transactions that it must
abort. A broker therefore confirms that it is still the owner before it reports that no transaction is open.
"""

from collections import defaultdict

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.handlers.transactions import coordinator_code_of
from magnetar.kafka.partitions.lookup import ReadablePartitions
from magnetar.kafka.partitions.sequences import SEQUENCES, kafka_producer_id
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.kafka.transactions.coordinator import TransactionCoordinator
from magnetar.kafka.transactions.epochs import may_use
from magnetar.metadata.model.access_records import AclOperation
from magnetar.node.authorization import Rule
from magnetar.node.rpc import RpcError
from magnetar.shard.producers.dedup import NO_OFFSET
from magnetar.shard.shard import ServedShard
from magnetar.transactions.id_shard import IdShard
from magnetar.transactions.records import State, TransactionRecord

_STATES = {
    State.UNUSED: ("Empty", "Empty"),
    State.OPEN: ("Ongoing", "Ongoing"),
    State.COMMITTED: ("PrepareCommit", "CompleteCommit"),
    State.ABORTED: ("PrepareAbort", "CompleteAbort"),
}
"""Kafka's name for each state, before and after the transaction is settled."""

_KAFKA_STATES = {name for names in _STATES.values() for name in names} | {"PrepareEpochFence", "Dead"}
_UNKNOWN: Message = {
    **dict.fromkeys(("transaction_timeout_ms", "transaction_start_time_ms", "producer_id", "producer_epoch"), -1),
    "transaction_state": "",
    "topics": [],
}


class TransactionList:
    """The handlers that describe transactions.

    A client sees its own ids and those for which it has an ACL, or all ids if it has the permission `view`.
    """

    def __init__(self, broker: BrokerApi, coordinator: TransactionCoordinator, readable: ReadablePartitions) -> None:
        self._broker = broker
        self._coordinator = coordinator
        self._readable = readable

    def handlers(self) -> Handlers:
        return {
            ApiKey.LIST_TRANSACTIONS: self._list,
            ApiKey.DESCRIBE_TRANSACTIONS: self._describe,
            ApiKey.DESCRIBE_PRODUCERS: self._describe_producers,
        }

    async def _list(self, request: KafkaRequest) -> Response:
        """Lists the transactional ids that this broker coordinates. Clients ask all brokers and merge the lists."""
        listed: list[Message] = []
        response = {"unknown_state_filters": sorted(set(request.body["state_filters"]) - _KAFKA_STATES)}
        try:
            for ids in await self._broker.transactions.coordinator.all_here():
                await ids.check_newest()
                listed += await _listed(request, ids)
        except Exception as error:
            coordinator_code_of(error)
            # The Java client retries this request only after a few errors, and NOT_COORDINATOR is not among them.
            return response | {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "transaction_states": []}
        return response | {"transaction_states": listed}

    async def _describe(self, request: KafkaRequest) -> Response:
        names = dict.fromkeys(request.body["transactional_ids"])
        found = [{"transactional_id": name} | await self._described(request, name) async for name in in_slices(names)]
        return {"transaction_states": found}

    async def _described(self, request: KafkaRequest, name: str) -> Message:
        if not request.connection.shows_transactional_id(name):
            return _UNKNOWN | {"error_code": ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED}
        try:
            ids = await self._coordinator.ids(name)
            await ids.check_newest()
            record = ids.find(name)
            if record is None:
                return _UNKNOWN | {"error_code": ErrorCode.TRANSACTIONAL_ID_NOT_FOUND}
            if not _shows(request.connection, record):
                return _UNKNOWN | {"error_code": ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED}
            return {
                "transaction_state": _state_of(ids, record),
                "transaction_timeout_ms": record.timeout_ms,
                "transaction_start_time_ms": -1 if record.state is State.UNUSED else record.started_us // 1000,
                "producer_id": record.producer_id,
                "producer_epoch": record.epoch,
                "topics": await self._unsettled_partitions(request.connection, ids, record),
            }
        except Exception as error:
            return _UNKNOWN | {"error_code": coordinator_code_of(error)}

    async def _unsettled_partitions(
        self, connection: KafkaConnection, ids: IdShard, record: TransactionRecord
    ) -> list[Message]:
        shard_ids: dict[str, set[int]] = defaultdict(set)
        for topic, shard_id in ids.unsettled(record.id):
            shard_ids[topic].add(shard_id)
        topics = []
        for topic in sorted(shard_ids):
            namespace, _, name = topic.rpartition("/")
            if namespace != self._broker.settings.kafka_namespace or not connection.has_permission(
                Rule.DESCRIBE, topic, AclOperation.DESCRIBE
            ):
                continue
            if (stored := await self._broker.topics.find(topic)) is not None:
                numbers = [
                    number for number, one in enumerate(partition_shards(stored.record)) if one in shard_ids[topic]
                ]
                topics.append({"topic": name, "partitions": numbers})
        return topics

    async def _describe_producers(self, request: KafkaRequest) -> Response:
        topics = []
        async for topic in in_slices(request.body["topics"]):
            shards = await self._readable.open(request, topic["name"], topic["partition_indexes"], uses=False)
            partitions = [{"partition_index": number} | await _producers_of(one) for number, one in shards.items()]
            topics.append({"name": topic["name"], "partitions": partitions})
        return {"topics": topics}


def _shows(connection: KafkaConnection, record: TransactionRecord) -> bool:
    if connection.has_permission(Rule.VIEW) or connection.has_acl(AclOperation.DESCRIBE, transactional_id=record.name):
        return True
    return may_use(record, connection.caller.principal) and connection.shows_transactional_id(record.name)


def _state_of(ids: IdShard, record: TransactionRecord) -> str:
    return _STATES[record.state][ids.is_settled(record.id)]


async def _listed(request: KafkaRequest, ids: IdShard) -> list[Message]:
    body = request.body
    states, producer_ids = set(body["state_filters"]), set(body["producer_id_filters"])
    duration_ms, now_us = body.get("duration_filter", -1), ids.now_us()
    return [
        {"transactional_id": record.name, "producer_id": record.producer_id, "transaction_state": state}
        async for record in in_slices(list(ids.records.values()))
        if record.name
        and _shows(request.connection, record)
        and (not producer_ids or record.producer_id in producer_ids)
        and (duration_ms < 0 or (record.state is not State.UNUSED and now_us - record.started_us > 1000 * duration_ms))
        and ((state := _state_of(ids, record)) in states or not states)
    ]


async def _producers_of(shard: ServedShard | ErrorCode) -> Message:
    """Describes the Kafka producers that the shard remembers."""
    if isinstance(shard, ErrorCode):
        return {"error_code": shard, "active_producers": []}
    try:
        await shard.confirm_owner()
    except RpcError:
        return {"error_code": ErrorCode.NOT_LEADER_OR_FOLLOWER, "active_producers": []}
    producers = [
        {
            "producer_id": producer_id,
            "producer_epoch": state.stored_epoch,
            "last_sequence": state.last_sequence % SEQUENCES,
            "last_timestamp": state.last_time_us // 1000,
            "coordinator_epoch": -1,
            "current_txn_start_offset": _transaction_start(shard, state.recent[-1].first_offset),
        }
        async for state in in_slices(shard.producers.states())
        if state.recent and (producer_id := kafka_producer_id(state.producer_id)) is not None
    ]
    return {"active_producers": producers}


def _transaction_start(shard: ServedShard, offset: int) -> int:
    """Returns the first offset of the unsettled transaction that has this offset, or NO_OFFSET."""
    parts = shard.log.transactions.parts.values() if offset >= shard.log.stable_offset else ()
    return next((part.first_offset for part in parts if offset in part.offsets), NO_OFFSET)
