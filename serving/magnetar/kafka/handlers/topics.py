"""Handles the requests that create and delete topics, and that read and change their settings.

Any broker can handle these requests. The replication factor that a client requests is only reported back, because
bookies replicate the data.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.compaction import CLEANUP, check_lags, compaction_after, requested_cleanup, with_kafka_settings
from magnetar.catalog.errors import rpc_error_of, topic_not_found
from magnetar.catalog.partitions import PARTITIONS_MAX, Partitions, partition_shards, with_partitions
from magnetar.catalog.policy import TIME_MAX_US, InvalidPolicy, policy_of, rules_of
from magnetar.kafka.handlers.metadata import MetadataHandler
from magnetar.kafka.partitions.configs import (
    MESSAGE_BYTES,
    RECORDS_OVERHEAD_BYTES,
    RETENTION_BYTES,
    RETENTION_MS,
    TIERING_SETTINGS,
    InvalidSetting,
    SettingChange,
    SettingSource,
    ShownSetting,
    ValueType,
    altered,
    checked,
    forbids_deletion,
    limits_only_size,
    overridden_retention,
    retention_after,
    retention_of,
    shown_broker,
    shown_topic,
    tiering_after,
    with_cleanup,
)
from magnetar.kafka.partitions.offsets_view import READ_ONLY, is_view
from magnetar.kafka.partitions.replicas import wanted_factor
from magnetar.kafka.partitions.topic_ids import NO_ID
from magnetar.kafka.protocol.apis import RULES, ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.metadata.model.levels import SAFE_DEFAULTS
from magnetar.metadata.model.records import Cleanup, Policy, TieringPolicy, TopicPurpose, TopicRecord
from magnetar.node.authorization import Rule
from magnetar.node.rpc import RpcError
from magnetar.rpc.message_sizes import LARGEST_MESSAGE_BYTES
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import common_pb2
from magnetar.wire.kafka import client_ids
from magnetar.wire.names import InvalidName, check_name

TOPIC_RESOURCE = 2
BROKER_RESOURCE = 4
GROUP_RESOURCE = 32

DEFAULT = -1
"""The value that clients send to request the default number of partitions or replicas."""

RESPONSE_S = 30.0
"""The maximum duration of a request. The client's timeout applies if it is shorter."""

_ERRORS = {
    common_pb2.ERROR_REASON_TOPIC_NOT_FOUND: ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    common_pb2.ERROR_REASON_ALREADY_EXISTS: ErrorCode.TOPIC_ALREADY_EXISTS,
    common_pb2.ERROR_REASON_INVALID_ARGUMENT: ErrorCode.INVALID_REQUEST,
    common_pb2.ERROR_REASON_REFUSED: ErrorCode.POLICY_VIOLATION,
}
"""The error codes for permanent failures. Clients retry after all other errors."""

Changes = Sequence[tuple[str, int, str | None]]
"""The name, the SettingChange and the value of each change to a topic's settings."""


class TopicProblem(Exception):
    """The error that a client gets for one topic of its request."""

    def __init__(self, code: ErrorCode, message: str | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class TopicRequests:
    """The handlers for topic and configuration requests. `node` is this broker's Kafka node id."""

    def __init__(self, broker: BrokerApi, cluster: MetadataHandler, node: int) -> None:
        self._broker = broker
        self._topics = broker.topics
        self._settings = broker.settings
        self._cluster = cluster
        self._node = node

    def handlers(self) -> Handlers:
        return {
            ApiKey.CREATE_TOPICS: self._create_topics,
            ApiKey.DELETE_TOPICS: self._delete_topics,
            ApiKey.CREATE_PARTITIONS: self._create_partitions,
            ApiKey.DESCRIBE_CONFIGS: self._describe_configs,
            ApiKey.ALTER_CONFIGS: self._alter_configs,
            ApiKey.INCREMENTAL_ALTER_CONFIGS: self._alter_configs,
        }

    # --- creating ---

    async def _create_topics(self, request: KafkaRequest) -> Response:
        return {"topics": await _each_once(request, self._create)}

    async def _create(self, request: KafkaRequest, asked: Message) -> Message:
        topic = self._named(request, asked["name"])
        count = _partition_count(asked, self._settings.kafka_partitions)
        settings = checked((one["name"], one["value"]) for one in asked["configs"])
        keeping = compaction_after(retention_of(settings), settings, settings)
        check_lags(keeping)
        if raised_bytes := await self._raised_limit(TopicRecord(topic, 0, ()), settings):
            keeping = replace(keeping, max_message_bytes=raised_bytes)
        partitions = Partitions(keeping, tuple(sorted(settings.items())))
        partitions = replace(partitions, replication_factor=_replication_factor(asked))
        if not request.body["validate_only"] and await self._has_store(settings, settings):
            partitions = replace(partitions, tiering=tiering_after(TieringPolicy(), settings, settings))
        if request.body["validate_only"]:
            await self._broker.admin.partitions.check_creatable(topic, count, request.connection.caller)
            record, topic_id = with_partitions(TopicRecord(topic, 0, ()), partitions), NO_ID
        else:
            record = await self._broker.admin.partitions.create(topic, count, partitions, request.connection.caller)
            topic_id = await self._cluster.topic_ids.id_of(record)
        shown = [_setting(one) for one in self._shown_topic(record)]
        factor = min(wanted_factor(self._broker, record), len(self._cluster.replica_nodes(request.connection)))
        return {"topic_id": topic_id, "num_partitions": count, "replication_factor": factor, "configs": shown}

    async def _create_partitions(self, request: KafkaRequest) -> Response:
        return {"results": await _each_once(request, self._add_partitions)}

    async def _add_partitions(self, request: KafkaRequest, asked: Message) -> Message:
        """Adds partitions to one topic. The brokers in an explicit replica assignment are ignored."""
        topic, count = (await self._visible(self._named(request, asked["name"]))).topic, asked["count"]
        record = (await self._topics.read(topic)).record  # The cache may lack what another broker has just added.
        before = record.partitions or len(partition_shards(record))
        if count <= before:
            problem = f"the topic already has {before} partitions, and the number cannot be reduced: request more"
            raise TopicProblem(ErrorCode.INVALID_PARTITIONS, problem)
        _check_count(count)
        if asked["assignments"] is not None and len(asked["assignments"]) != count - before:
            problem = f"the replica assignment is invalid: list the {count - before} new partitions, or omit it"
            raise TopicProblem(ErrorCode.INVALID_REPLICA_ASSIGNMENT, problem)
        if request.body["validate_only"]:
            await self._broker.admin.partitions.check_addable(record, count)
        else:
            await self._broker.admin.partitions.add(record, count)
        return {}

    # --- deleting ---

    async def _delete_topics(self, request: KafkaRequest) -> Response:
        async def delete(asked: Message) -> Message:
            name = await self._name_of(asked["topic_id"]) if asked["name"] is None else asked["name"]
            topic = self._named(request, name)
            asked["name"] = name  # The audit log needs the name, because the id means nothing after the deletion.
            await self._broker.admin.delete_topic((await self._visible(topic)).topic)
            return {}

        if request.version < 6:
            asked = [{"name": name, "topic_id": NO_ID} for name in request.body["topic_names"]]
        else:
            asked = request.body["topics"]
        return {"responses": await _each(request, asked, delete, ("name", "topic_id"), concurrently=True)}

    async def _name_of(self, topic_id: bytes) -> str:
        record = await self._cluster.topic_ids.find(topic_id)
        if record is None:
            raise TopicProblem(ErrorCode.UNKNOWN_TOPIC_ID, "no topic has this id: list the topics again")
        return record.topic.rpartition("/")[2]

    # --- settings ---

    async def _describe_configs(self, request: KafkaRequest) -> Response:
        async def describe(asked: Message) -> Message:
            shown, names = await self._shown(request, asked), asked["configuration_keys"]
            return {"configs": [_setting(one, request.body) for one in shown if not names or one.name in names]}

        asked = {(one["resource_type"], one["resource_name"]): one for one in request.body["resources"]}
        found = await _each(request, list(asked.values()), describe, ("resource_type", "resource_name"))
        return {"results": [{"configs": []} | one for one in found]}

    async def _shown(self, request: KafkaRequest, asked: Message) -> list[ShownSetting]:
        kind, name = asked["resource_type"], asked["resource_name"]
        if kind == TOPIC_RESOURCE:
            topic = self._named(request, name)
            if await is_view(self._broker, name):
                return [ShownSetting(CLEANUP, "compact", ValueType.LIST, SettingSource.BROKER, is_read_only=True)]
            record = await self._visible(topic)
            shown, rules = self._shown_topic(record), rules_of(record, self._topics.policies.known)
            has_history = rules.keeps_acknowledged or (rules.has_default and SAFE_DEFAULTS in self._broker.features)
            if request.client_id == client_ids.COMPARE and not has_history:
                shown.append(ShownSetting(client_ids.NO_RETENTION, "true", ValueType.BOOLEAN, SettingSource.BROKER))
            return shown
        if kind == GROUP_RESOURCE:
            return []  # The broker has no group settings, because members send theirs when they join.
        if kind != BROKER_RESOURCE:
            raise TopicProblem(
                ErrorCode.INVALID_REQUEST, "only topics and brokers have settings: request one of those resource types"
            )
        if not name:
            return []  # Clients cannot set any cluster-wide broker settings.
        if name != str(self._node):
            problem = (
                "a broker can describe only its own settings: send the request to the broker to be described "
                f"(node=`{self._node}`)"
            )
            raise TopicProblem(ErrorCode.INVALID_REQUEST, problem)
        settings, broker = self._settings, self._broker
        return shown_broker(
            self._node,
            settings.kafka_partitions,
            settings.kafka_auto_create,
            broker.publishing.sizes.of(TopicRecord(f"{settings.kafka_namespace}/new", 0, ())),  # What a topic inherits.
            request.connection.local,
        )

    def _shown_topic(self, record: TopicRecord) -> list[ShownSetting]:
        applied = policy_of(record, self._topics.policies.known).keeping
        settings = dict(record.kafka_settings)
        if CLEANUP in settings:
            settings = with_cleanup(settings, record.policy.keeping)
        return shown_topic(settings, applied, self._broker.publishing.sizes.of(record))

    async def _alter_configs(self, request: KafkaRequest) -> Response:
        async def alter(asked: Message) -> Message:
            if asked["resource_type"] != TOPIC_RESOURCE:
                problem = "only topic settings can be changed: edit broker.toml to change a broker's settings"
                raise TopicProblem(ErrorCode.INVALID_REQUEST, problem)
            record = await self._visible(self._named(request, asked["resource_name"]))
            change = with_changes if request.key == ApiKey.INCREMENTAL_ALTER_CONFIGS else with_settings
            is_planned = request.body["validate_only"]

            async def altered_record(before: TopicRecord) -> TopicRecord:
                after = change(before, asked["configs"], self._topics.policies.known)
                named = {one["name"] for one in asked["configs"]}
                named |= dict(before.kafka_settings).keys() - dict(after.kafka_settings).keys()
                if MESSAGE_BYTES in named and (size := await self._raised_limit(after, dict(after.kafka_settings))):
                    keeping = replace(after.policy.keeping, max_message_bytes=size)
                    after = replace(after, policy=replace(after.policy, keeping=keeping))
                compacted = with_kafka_settings(after, named)
                if is_planned or not await self._has_store(dict(after.kafka_settings), named):
                    return compacted
                return with_kafka_settings(_tiered(after, named), named)

            await (altered_record(record) if is_planned else self._topics.change(record.topic, altered_record))
            return {}

        found = await _each(request, request.body["resources"], alter, ("resource_type", "resource_name"))
        return {"responses": found}

    async def _raised_limit(self, record: TopicRecord, settings: Mapping[str, str]) -> int:
        """Returns the policy `max_message_bytes` for a newly set `max.message.bytes`, or 0 if the policy stays.

        The setting never lowers the policy, on which other clients may rely. It is accepted even if it has no effect,
        unless it is above the namespace's ceiling.
        """
        sizes, asked = self._broker.publishing.sizes, int(settings.get(MESSAGE_BYTES, 0))
        ceiling = sizes.ceiling(self._settings.kafka_namespace)
        if ceiling < LARGEST_MESSAGE_BYTES and asked > ceiling + RECORDS_OVERHEAD_BYTES:
            problem = f"{MESSAGE_BYTES} is above the limit that an operator has set: use at most {ceiling}"
            raise TopicProblem(ErrorCode.POLICY_VIOLATION, problem)
        wanted = min(asked, ceiling)
        if wanted <= sizes.of(record):
            return 0
        return 0 if await sizes.obstacle(self._settings.kafka_namespace, record) else wanted

    async def _has_store(self, settings: Mapping[str, str], changed: Collection[str]) -> bool:
        """Returns whether the changed settings for tiered storage take effect, and sets up the default store if needed.

        Without an object store, these settings are accepted and have no effect. They are not rejected, because some
        programs always set them, even in a cluster without tiered storage.
        """
        if TIERING_SETTINGS.isdisjoint(changed):
            return False
        enables = tiering_after(TieringPolicy(), settings, changed).offload_after_us == 0
        try:
            await self._broker.admin.tier.ensure_store(dry_run=not enables)
        except RpcError as refused:
            if refused.reason != common_pb2.ERROR_REASON_REFUSED:
                raise
            return False
        return True

    # --- finding a topic ---

    def _named(self, request: KafkaRequest, name: str) -> str:
        """Returns the topic's full name. Raises TopicProblem if the name is invalid or the client lacks permission."""
        try:
            topic = f"{self._settings.kafka_namespace}/{check_name('topic', name)}"
        except InvalidName as error:
            raise TopicProblem(ErrorCode.INVALID_TOPIC_EXCEPTION, str(error)) from None
        if problem := request.why_refused(topic):
            raise TopicProblem(ErrorCode.TOPIC_AUTHORIZATION_FAILED, problem)
        return topic

    async def _visible(self, topic: str) -> TopicRecord:
        if await is_view(self._broker, topic.rpartition("/")[2]):
            raise TopicProblem(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, READ_ONLY)
        record = await self._topics.get(topic)
        if record.purpose is TopicPurpose.SCHEDULE:
            raise topic_not_found(topic)
        return record


async def _each_once(
    request: KafkaRequest, respond: Callable[[KafkaRequest, Message], Awaitable[Message]]
) -> list[Message]:
    """Like `_each` for the request's `topics`, but rejects a topic that is listed more than once."""
    names = Counter(topic["name"] for topic in request.body["topics"])

    async def respond_once(asked: Message) -> Message:
        if names[asked["name"]] > 1:
            problem = "the request lists the topic more than once: remove the duplicates"
            raise TopicProblem(ErrorCode.INVALID_REQUEST, problem)
        return await respond(request, asked)

    return await _each(request, request.body["topics"], respond_once, ("name",), concurrently=True)


async def _each(
    request: KafkaRequest,
    asked: list[Message],
    respond: Callable[[Message], Awaitable[Message]],
    named: tuple[str, ...],
    *,
    concurrently: bool = False,
) -> list[Message]:
    """Returns the response for each topic of the request. An error affects only its own topic.

    Args:
        named: The request fields that are echoed in the response.
        concurrently: Whether several topics are handled at the same time, and so in no particular order. All topics
            share the request's timeout, and each change waits for the metadata store several times.
    """
    due_s = request.due_s(RESPONSE_S)
    changes = RULES[request.key] is Rule.ADMIN and not request.body.get("validate_only")

    async def result(one: Message) -> Message:
        try:
            with request.context.auditing(one, TopicProblem, InvalidSetting, InvalidPolicy, only_if=lambda: changes):
                async with asyncio.timeout_at(due_s):
                    outcome = await respond(one)
        except Exception as error:
            problem = problem_of(error)
            if problem is None:
                raise
            outcome = {"error_code": problem.code, "error_message": problem.message}
        return {name: one[name] for name in named} | outcome

    if concurrently:
        return await bounded_map(result, asked)
    return [await result(one) async for one in in_slices(asked)]


def problem_of(error: Exception) -> TopicProblem | None:
    """Converts an exception to the error for the client. Returns None for an unexpected exception."""
    if isinstance(error, TopicProblem):
        return error
    if isinstance(error, InvalidSetting | InvalidPolicy):
        return TopicProblem(ErrorCode.INVALID_CONFIG, str(error))
    if isinstance(error, TimeoutError):
        return TopicProblem(
            ErrorCode.REQUEST_TIMED_OUT,
            "the request timed out and may have been applied: check the topic, or try again",
        )
    refused = rpc_error_of(error)
    if refused is None:
        return None
    return TopicProblem(_ERRORS.get(refused.reason, ErrorCode.REQUEST_TIMED_OUT), refused.message)


def _partition_count(asked: Message, default: int) -> int:
    """Returns the partition count of a new topic. The brokers in an explicit replica assignment are ignored."""
    count, replicas, assigned = asked["num_partitions"], asked["replication_factor"], asked["assignments"]
    if assigned:
        if sorted(one["partition_index"] for one in assigned) != list(range(len(assigned))):
            raise TopicProblem(
                ErrorCode.INVALID_REPLICA_ASSIGNMENT,
                "the replica assignment is invalid: number the partitions from 0, without gaps",
            )
        count = len(assigned)
    elif replicas != DEFAULT and replicas < 1:
        raise TopicProblem(
            ErrorCode.INVALID_REPLICATION_FACTOR,
            "the replication factor is invalid: use 1 or more, or -1 for the default",
        )
    if count == DEFAULT:
        return default
    _check_count(count)
    return int(count)


def _replication_factor(asked: Message) -> int:
    """Returns the replication factor that a client requests for a new topic, or 0 for the default."""
    if asked["assignments"]:
        return len(asked["assignments"][0]["broker_ids"])
    return max(int(asked["replication_factor"]), 0)


def _check_count(count: int) -> None:
    if not 1 <= count <= PARTITIONS_MAX:
        problem = f"a topic cannot have {count} partitions: choose 1 to {PARTITIONS_MAX}"
        raise TopicProblem(ErrorCode.INVALID_PARTITIONS, problem)


def with_changes(record: TopicRecord, asked: Sequence[Message], policies: Mapping[str, Policy]) -> TopicRecord:
    """Returns the topic record after a client has changed some of its settings. Raises InvalidSetting."""
    return _altered(record, [(one["name"], one["config_operation"], one["value"]) for one in asked], policies)


def with_settings(record: TopicRecord, asked: Sequence[Message], policies: Mapping[str, Policy]) -> TopicRecord:
    """Returns the topic record with these settings, and all others reset to defaults. Raises InvalidSetting."""
    named = {one["name"] for one in asked}
    others = [(name, int(SettingChange.DELETE), None) for name, _ in record.kafka_settings if name not in named]
    return _altered(
        record, [*others, *((one["name"], int(SettingChange.SET), one["value"]) for one in asked)], policies
    )


def _altered(record: TopicRecord, changes: Changes, policies: Mapping[str, Policy]) -> TopicRecord:
    """Applies the changes, and decides whether the topic gets Kafka's rule for the age of messages.

    That rule is 7 days by default, and also applies without subscriptions. A topic that has a native retention time
    gets it only if the client changes that time.
    """
    was, after = policy_of(record, policies).keeping, _with_retention(record, changes)
    names = {name for name, _, _ in changes}
    has_no_limit = was.cleanup is Cleanup.COMPACT_DELETE and not was.retention_us
    if after.policy != record.policy and (limits_only_size(was) or (has_no_limit and RETENTION_BYTES in names)):
        after = _with_retention(_without_age_limit(record), changes)
    applied, settings = policy_of(after, policies).keeping, dict(after.kafka_settings)
    if after.policy != record.policy:
        is_exact = RETENTION_MS in names or not (was.retention_us and applied.retention_us)
    elif forbids_deletion(settings):
        is_exact = RETENTION_MS in names
    else:  # Otherwise the end of compaction would delete all acknowledged messages at once.
        ends_compaction = was.compacts and CLEANUP in names and requested_cleanup(settings) is None
        is_exact = ends_compaction and not (applied.retention_us or applied.retention_bytes)
    return replace(after, exact_retention=record.exact_retention or is_exact)


def _with_retention(record: TopicRecord, changes: Changes) -> TopicRecord:
    """Applies the changes to the settings as the client sees them, which include an operator's changes."""
    stored, names, own = dict(record.kafka_settings), [name for name, _, _ in changes], record.policy.keeping
    before = with_cleanup(stored, own) if CLEANUP in (*stored, *names) else stored
    settings = altered(before, changes)
    keeps_all = CLEANUP in names and forbids_deletion(settings) and requested_cleanup(settings) is None
    if keeps_all or len({forbids_deletion(one) for one in (stored, before, settings)}) > 1:
        # The policy's limits are derived from the settings again, which would forget those of the operator.
        removed = {RETENTION_MS: not own.retention_us, RETENTION_BYTES: own.retention_bytes is None}
        before = {name: value for name, value in before.items() if not removed.get(name)}
        before = before | overridden_retention(stored, own) | overridden_retention(before, own)
        settings = altered(before, changes)
    after = replace(record, kafka_settings=tuple(sorted(settings.items())))
    keeping = retention_after(own, before, settings, (RETENTION_MS, RETENTION_BYTES) if keeps_all else names)
    return replace(after, policy=replace(record.policy, keeping=keeping))


def _without_age_limit(record: TopicRecord) -> TopicRecord:
    """Stores that age is unlimited, because a client's change of the policy makes 7 days the topic's default."""
    keeping = replace(record.policy.keeping, retention_us=TIME_MAX_US)
    return replace(record, policy=replace(record.policy, keeping=keeping))


def _tiered(record: TopicRecord, changed: Collection[str]) -> TopicRecord:
    tiering = tiering_after(record.policy.tiering, dict(record.kafka_settings), changed)
    return replace(record, policy=replace(record.policy, tiering=tiering))


def _setting(shown: ShownSetting, asked: Message | None = None) -> Message:
    """Encodes a setting for a response. `asked` is the request body, if it can ask for synonyms."""
    synonyms = [{"name": shown.name, "value": shown.value, "source": shown.source}]
    return {
        "name": shown.name,
        "value": shown.value,
        "read_only": shown.is_read_only,
        "config_source": shown.source,
        "is_sensitive": False,
        "synonyms": synonyms if asked and asked["include_synonyms"] else [],
        "config_type": shown.type,
    }
