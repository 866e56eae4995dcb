"""Handles the requests that producers send to their transaction coordinator, and InitProducerId of all producers."""

from collections.abc import Sequence

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import rpc_error_of, topic_name
from magnetar.catalog.internal_topics import KAFKA_GROUPS
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.coordinator import Coordinator
from magnetar.kafka.handlers.groups import problem_of_group
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.kafka.transactions.connections import code_for_client, principal_of
from magnetar.kafka.transactions.coordinator import TransactionCoordinator
from magnetar.kafka.transactions.epochs import NAME_LENGTH_MAX, NO_PAIR, Pair, Rejected, TransactionalProducer
from magnetar.node.rpc import RpcError
from magnetar.transactions.coordinator import IdsLoading
from magnetar.transactions.records import Participant, State
from magnetar.v1 import common_pb2

RAISES_EPOCH_FROM = 5
"""The first EndTxn version whose response gives the producer a new epoch."""

_KNOWS_FENCED_FROM: dict[int, int] = {
    ApiKey.INIT_PRODUCER_ID: 4,
    ApiKey.ADD_PARTITIONS_TO_TXN: 2,
    ApiKey.ADD_OFFSETS_TO_TXN: 2,
    ApiKey.END_TXN: 2,
}
"""The first version of each API that has the error PRODUCER_FENCED."""

_NO_TOPIC = {
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: ErrorCode.INVALID_TOPIC_EXCEPTION,
    common_pb2.ERROR_REASON_REFUSED: ErrorCode.INVALID_TOPIC_EXCEPTION,
}


class TransactionHandler:
    """The handlers for InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn and EndTxn."""

    def __init__(self, broker: BrokerApi, coordinator: TransactionCoordinator, groups: Coordinator) -> None:
        self._broker = broker
        self._coordinator = coordinator
        self._groups = groups

    def handlers(self) -> Handlers:
        return {
            ApiKey.INIT_PRODUCER_ID: self._init_producer_id,
            ApiKey.ADD_PARTITIONS_TO_TXN: self._add_partitions,
            ApiKey.ADD_OFFSETS_TO_TXN: self._add_offsets,
            ApiKey.END_TXN: self._end,
        }

    async def _init_producer_id(self, request: KafkaRequest) -> Response:
        """Handles InitProducerId. A producer without a transactional.id always gets a new producer id."""
        try:
            if request.body["transactional_id"] is None:
                pair = Pair(await self._coordinator.unused_producer_id(), 0)
            else:
                pair = await self._initialize(request)
        except Exception as error:
            return _with_pair(NO_PAIR) | {"error_code": _code_for(request, error)}
        return _with_pair(pair)

    async def _initialize(self, request: KafkaRequest) -> Pair:
        producer, timeout_ms = producer_of(request), request.body["transaction_timeout_ms"]
        if (producer.pair.producer_id < 0) != (producer.pair.epoch < 0):
            raise Rejected(ErrorCode.INVALID_REQUEST)
        if not 0 < timeout_ms <= 1000 * self._broker.settings.kafka_transaction_timeout_max_s:
            raise Rejected(ErrorCode.INVALID_TRANSACTION_TIMEOUT)
        return await self._coordinator.initialize(request.connection, producer, timeout_ms)

    async def _add_partitions(self, request: KafkaRequest) -> Response:
        """Handles AddPartitionsToTxn. As in Kafka, no partition is added if one of them cannot be added."""
        topics = request.body["v3_and_below_topics"]
        found: list[Sequence[Participant | ErrorCode]] = []
        error = ErrorCode.NONE
        try:
            producer = producer_of(request, "v3_and_below_")
            found = [await self._participants(request, topic) async for topic in in_slices(topics)]
            every = {one for of_topic in found for one in of_topic}
            participants = {one for one in every if isinstance(one, Participant)}
            if participants != every:
                error = ErrorCode.OPERATION_NOT_ATTEMPTED
            elif participants:
                await self._coordinator.add(request.connection, producer, participants)
        except Exception as problem:
            error = _code_for(request, problem)
        found = found or [[error] * len(topic["partitions"]) for topic in topics]
        results = [_added(topic, of_topic, error) for topic, of_topic in zip(topics, found, strict=True)]
        return {"results_by_topic_v3_and_below": results}

    async def _participants(self, request: KafkaRequest, topic: Message) -> Sequence[Participant | ErrorCode]:
        """Returns the shard or the error code for each partition. Raises RpcError if the shards are unknown."""
        numbers = topic["partitions"]
        try:
            name = topic_name(f"{self._broker.settings.kafka_namespace}/{topic['name']}")
            if not request.allows(name):
                return [ErrorCode.TOPIC_AUTHORIZATION_FAILED] * len(numbers)
            shards = partition_shards(await self._broker.topics.with_partitions(name))
        except RpcError as refused:
            if refused.reason not in _NO_TOPIC:
                raise
            return [_NO_TOPIC[refused.reason]] * len(numbers)
        return [
            Participant(name, shards[number]) if 0 <= number < len(shards) else ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            for number in numbers
        ]

    async def _add_offsets(self, request: KafkaRequest) -> Response:
        group = request.body["group_id"]
        try:
            producer = producer_of(request)
            if error := problem_of_group(request, group):
                raise Rejected(error)
            participant = Participant(KAFKA_GROUPS, await self._groups.shard_id(group))
            await self._coordinator.add(request.connection, producer, [participant])
        except Exception as problem:
            return {"error_code": _code_for(request, problem)}
        return {"error_code": ErrorCode.NONE}

    async def _end(self, request: KafkaRequest) -> Response:
        outcome = State.COMMITTED if request.body["committed"] else State.ABORTED
        try:
            pair = await self._coordinator.end(
                request.connection, producer_of(request), outcome, raises_epoch=request.version >= RAISES_EPOCH_FROM
            )
        except Exception as error:
            return _with_pair(NO_PAIR) | {"error_code": _code_for(request, error)}
        return _with_pair(pair)


def producer_of(request: KafkaRequest, prefix: str = "") -> TransactionalProducer:
    """Returns the sender of a request whose field names have this prefix. Raises Rejected."""
    body, connection = request.body, request.connection
    name = body[f"{prefix}transactional_id"]
    if not 0 < len(name) <= NAME_LENGTH_MAX:
        raise Rejected(ErrorCode.INVALID_REQUEST)
    if not connection.allows_transactional_id(name):
        raise Rejected(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
    pair = Pair(body.get(f"{prefix}producer_id", -1), body.get(f"{prefix}producer_epoch", -1))
    return TransactionalProducer(name, pair, principal_of(connection, name))


def coordinator_code_of(error: Exception) -> ErrorCode:
    """Returns the error code for a request to a transaction coordinator. An unexpected exception is re-raised."""
    if isinstance(error, Rejected):
        return error.code
    if isinstance(error, IdsLoading):
        return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    refused = rpc_error_of(error)
    if refused is None:
        raise error
    is_elsewhere = refused.reason == common_pb2.ERROR_REASON_NOT_OWNER
    return ErrorCode.NOT_COORDINATOR if is_elsewhere else ErrorCode.COORDINATOR_NOT_AVAILABLE


def _code_for(request: KafkaRequest, error: Exception) -> ErrorCode:
    code = code_for_client(request.connection, coordinator_code_of(error))
    is_unknown = code is ErrorCode.PRODUCER_FENCED and request.version < _KNOWS_FENCED_FROM[request.key]
    return ErrorCode.INVALID_PRODUCER_EPOCH if is_unknown else code


def _with_pair(pair: Pair) -> Message:
    return {"producer_id": pair.producer_id, "producer_epoch": pair.epoch}


def _added(topic: Message, found: Sequence[Participant | ErrorCode], error: ErrorCode) -> Message:
    results = [
        {"partition_index": number, "partition_error_code": one if isinstance(one, ErrorCode) else error}
        for number, one in zip(topic["partitions"], found, strict=True)
    ]
    return {"name": topic["name"], "results_by_partition": results}
