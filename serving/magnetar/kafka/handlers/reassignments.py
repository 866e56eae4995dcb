"""Handles AlterPartitionReassignments, which changes only a topic's reported replication factor.

No data moves, so a reassignment is complete at once. See `partitions/replicas.py`.
"""

import asyncio
from collections.abc import Set
from dataclasses import replace

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import topic_name, topic_not_found
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.handlers.metadata import MetadataHandler
from magnetar.kafka.handlers.topics import RESPONSE_S, TopicProblem, problem_of
from magnetar.kafka.partitions.replicas import stored_copies
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.records import TopicPurpose, TopicRecord
from magnetar.node.authorization import Rule

_NOT_IN_PROGRESS: Message = {"error_code": ErrorCode.NO_REASSIGNMENT_IN_PROGRESS}


class Reassignments:
    """The handler for AlterPartitionReassignments. The partitions of one topic succeed or fail together."""

    def __init__(self, broker: BrokerApi, cluster: MetadataHandler) -> None:
        self._broker = broker
        self._cluster = cluster

    def handlers(self) -> Handlers:
        return {ApiKey.ALTER_PARTITION_REASSIGNMENTS: self._alter}

    async def _alter(self, request: KafkaRequest) -> Response:
        due_s, topics = request.due_s(RESPONSE_S), request.body["topics"]
        return {"responses": [await self._of_topic(request, topic, due_s) async for topic in in_slices(topics)]}

    async def _of_topic(self, request: KafkaRequest, asked: Message, due_s: float) -> Message:
        partitions = asked["partitions"]
        outcome: Message = {}
        try:
            if assigned := [one for one in partitions if one["replicas"] is not None]:
                async with asyncio.timeout_at(due_s):
                    await self._reassign(request, asked["name"], assigned)
        except Exception as error:
            if (problem := problem_of(error)) is None:
                raise
            outcome = {"error_code": problem.code, "error_message": problem.message}
        results = [one | (_NOT_IN_PROGRESS if one["replicas"] is None else outcome) for one in partitions]
        return {"name": asked["name"], "partitions": results}

    async def _reassign(self, request: KafkaRequest, name: str, assigned: list[Message]) -> None:
        broker, topic = self._broker, topic_name(f"{self._broker.settings.kafka_namespace}/{name}")
        if not request.connection.has_permission(Rule.OPERATE) and (problem := request.why_refused(topic)):
            raise TopicProblem(ErrorCode.CLUSTER_AUTHORIZATION_FAILED, problem)
        factor = _factor_of(assigned, self._cluster.replica_nodes(request.connection))

        def change(record: TopicRecord) -> TopicRecord:
            if record.purpose is TopicPurpose.SCHEDULE:
                raise topic_not_found(topic)
            count = len(partition_shards(record))
            if not all(0 <= one["partition_index"] < count for one in assigned):
                problem = f"the request names a partition that does not exist: use 0 to {count - 1}"
                raise TopicProblem(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, problem)
            if factor > (copies := stored_copies(broker, record)):
                raise _invalid(
                    "bookies store fewer copies of the topic: raise its write quorum first with `magnetar topics "
                    f"policy --replicas` (copies=`{copies}`)"
                )
            return replace(record, replication_factor=factor)

        with request.context.auditing({"name": name, "replication_factor": factor}, TopicProblem):
            broker.topics.written(await broker.topics.change(topic, change))


def _factor_of(assigned: list[Message], nodes: Set[int]) -> int:
    factor = len(assigned[0]["replicas"])
    for replicas in (one["replicas"] for one in assigned):
        if len(replicas) != factor:
            raise _invalid("a topic has one replication factor: give its partitions the same number of replicas")
        if not replicas or len(nodes & set(replicas)) != factor:
            raise _invalid("the replica assignment is invalid: list one or more existing brokers, each of them once")
    return factor


def _invalid(message: str) -> TopicProblem:
    return TopicProblem(ErrorCode.INVALID_REPLICA_ASSIGNMENT, message)
