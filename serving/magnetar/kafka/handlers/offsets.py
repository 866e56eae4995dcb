"""Handles the requests that commit, fetch and delete the offsets of consumer groups.

Offsets are stored by shard. Clients identify an offset by topic and partition, and each request resolves these to a
shard. A topic that was deleted and recreated has new shards, so it has no offsets.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from weakref import WeakSet

from magnetar.broker_api.api import BrokerApi
from magnetar.catalog.errors import topic_name
from magnetar.catalog.partitions import partition_shards
from magnetar.kafka.groups.authorization import own_offsets
from magnetar.kafka.groups.consumer_protocol import consumed_topics
from magnetar.kafka.groups.coordinator import Coordinator, loading
from magnetar.kafka.groups.events import GroupOffset
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.foreign_epochs import with_foreign_epochs
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.leftovers import adopt_leftovers, may_have_leftovers
from magnetar.kafka.groups.reused_offsets import StaleMembers, resumed, stamped
from magnetar.kafka.handlers.groups import code_of, problem_of_group
from magnetar.kafka.handlers.transactions import producer_of
from magnetar.kafka.partitions.offsets_view import is_view, viewed_topic
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaConnection, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.slices import in_slices
from magnetar.kafka.transactions.admissions import Admissions
from magnetar.kafka.transactions.connections import ProvenConnections, code_for_client
from magnetar.kafka.transactions.epochs import Rejected
from magnetar.metadata.model.leader_epochs import NO_EPOCH
from magnetar.metadata.model.records import TopicRecord
from magnetar.node.rpc import RpcError
from magnetar.runtime.bounded import bounded_map
from magnetar.v1 import common_pb2

METADATA_LENGTH_MAX = 4096
MEMBER_FROM = 3
"""The first TxnOffsetCommit version that names the group's member."""
IMPLICIT_FROM = 5
"""The first TxnOffsetCommit version that adds the group to the transaction. Its clients never reuse an epoch."""
NO_OFFSET = -1
PRELOADED_AT_ONCE = 64
PRELOADED_MAX = 5_000
"""The records of further topics in a request are read one after another."""
ASK_AGAIN = {
    "partition_index": -1,
    "committed_offset": NO_OFFSET,
    "metadata": "",
    "error_code": ErrorCode.UNSTABLE_OFFSET_COMMIT,
}
"""An extra partition that is appended to a NOT_COORDINATOR response.

librdkafka needs the error on at least one partition. Otherwise it looks up the new coordinator but does not ask it for
the offsets, and never starts to consume. Other clients stop parsing the response at the first error, so they never see
the extra partition.
"""

_NOT_ADMITTED = {
    ErrorCode.NONE: ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.CONCURRENT_TRANSACTIONS: ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.COORDINATOR_NOT_AVAILABLE: ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
    ErrorCode.PRODUCER_FENCED: ErrorCode.INVALID_PRODUCER_EPOCH,
}
"""The errors of a transaction coordinator that have another code in the response to TxnOffsetCommit."""

Store = Callable[[KafkaRequest, GroupShard, Mapping[int, GroupOffset]], Awaitable[ErrorCode]]


class OffsetHandler:
    """The handlers for OffsetCommit, TxnOffsetCommit, OffsetFetch and OffsetDelete."""

    def __init__(
        self, broker: BrokerApi, coordinator: Coordinator, failover: GroupFailover, stale: StaleMembers
    ) -> None:
        self._failover = failover
        self._broker = broker
        self._coordinator = coordinator
        self._namespace = broker.settings.kafka_namespace
        self._stale = stale
        self._copying: WeakSet[KafkaConnection] = WeakSet()
        """The connections that have committed a foreign leader epoch (see `foreign_epochs.py`)."""
        self._admissions = Admissions(broker.transactions.join)
        self._proven = ProvenConnections(broker.transactions.metrics.unproven)

    def handlers(self) -> Handlers:
        return {
            ApiKey.OFFSET_COMMIT: partial(self._commit, _store),
            ApiKey.TXN_OFFSET_COMMIT: partial(self._commit, self._store_in_transaction),
            ApiKey.OFFSET_FETCH: self._fetch,
            ApiKey.OFFSET_DELETE: self._delete,
        }

    async def _adopt_leftovers(self, groups: GroupShard, group: str, names: Iterable[str]) -> None:
        if may_have_leftovers(self._broker):
            async with loading(groups.shard.shard_id):
                await adopt_leftovers(self._broker, groups, group, names)
            groups.shard.check_served()

    async def _preload(self, request: KafkaRequest, group: str, names: Iterable[str]) -> None:
        """Reads the uncached records of these topics together, because the member's heartbeats wait for this request.

        Raises MetadataError. The caller finds the errors of single topics when it looks them up.
        """
        catalog = self._broker.topics

        async def read(topic: str) -> None:
            with suppress(RpcError):
                if request.shows_group(group, topic_name(topic)):
                    await catalog.get(topic)

        topics = dict.fromkeys(f"{self._namespace}/{name}" for name in islice(names, PRELOADED_MAX))
        if len(missing := [topic for topic in topics if catalog.known_layout(topic) is None]) > 1:
            await bounded_map(read, missing, PRELOADED_AT_ONCE)

    # --- committing ---

    async def _commit(self, store: Store, request: KafkaRequest) -> Response:
        """Handles both kinds of commit. Valid offsets are committed even if other partitions in the request fail."""
        body, group = request.body, request.body["group_id"]
        error = problem_of_group(request, group)
        topics = [(topic, [ErrorCode.NONE] * len(topic["partitions"])) for topic in body["topics"]]
        if error is ErrorCode.NONE:
            try:
                offsets: dict[int, GroupOffset] = {}
                records: dict[str, TopicRecord] = {}
                await self._preload(request, group, (topic["name"] for topic, _ in topics))
                async for topic, errors in in_slices(topics):
                    errors[:] = await self._take(request, topic, offsets, records)
                groups = await self._coordinator.groups(group)
                names = [offset.topic.rpartition("/")[2] for offset in offsets.values()]
                async with self._failover.committing(groups, group, names) as term:
                    await self._adopt_leftovers(groups, group, names)
                    if not self._stale.check_commit(request, groups, records.values()):
                        raise Rejected(ErrorCode.UNKNOWN_MEMBER_ID)
                    if term:
                        offsets = {shard_id: offset._replace(term=term) for shard_id, offset in offsets.items()}
                    error = await store(request, groups, offsets)
            except Rejected as rejected:
                error = rejected.code
            except Exception as problem:
                error = code_of(problem)
        is_old = request.key == ApiKey.TXN_OFFSET_COMMIT and request.version < MEMBER_FROM
        if is_old and error is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:
            error = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION  # kafkajs retries this request after no other error.
        return {
            "topics": [
                {
                    "name": topic["name"],
                    "partitions": [
                        {"partition_index": partition["partition_index"], "error_code": _code_of_partition(code, error)}
                        for partition, code in zip(topic["partitions"], errors, strict=True)
                    ],
                }
                for topic, errors in topics
            ]
        }

    async def _store_in_transaction(
        self, request: KafkaRequest, groups: GroupShard, offsets: Mapping[int, GroupOffset]
    ) -> ErrorCode:
        """Makes the offsets pending. Raises Rejected, or the same errors as `GroupShard.commit`."""
        body, group, producer, shard = request.body, request.body["group_id"], producer_of(request), groups.shard
        code, is_implicit = ErrorCode.NONE, request.version >= IMPLICIT_FROM
        if not offsets:
            return code
        if self._admissions.find(shard, producer) is None:
            code = await self._admissions.request(shard, producer, is_implicit=is_implicit)
        # Nothing may yield from here to the write, because the transaction could be settled in between.
        shard.check_served()
        admission = self._admissions.find(shard, producer)
        if admission is None:
            return _NOT_ADMITTED.get(code, code_for_client(request.connection, code))
        scope, marks = (producer.pair, admission.last_aborted), [(group, shard_id) for shard_id in offsets]
        if not is_implicit and not self._proven.check(shard, request.connection, producer.name, scope, marks):
            return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        self._broker.transactions.participants.watch(groups.participant)
        member = body.get("member_id", ""), body.get("group_instance_id"), body.get("generation_id_or_member_epoch", -1)
        return await groups.commit_in_transaction(admission.tag, group, *member, offsets)

    async def _take(
        self, request: KafkaRequest, topic: Message, offsets: dict[int, GroupOffset], records: dict[str, TopicRecord]
    ) -> list[ErrorCode]:
        """Adds one topic's offsets by shard id, and its record by name. Returns an error code for each partition."""
        partitions = topic["partitions"]
        try:
            full_name = topic_name(f"{self._namespace}/{topic['name']}")
            if not request.allows(full_name, request.body["group_id"]):
                return [ErrorCode.TOPIC_AUTHORIZATION_FAILED] * len(partitions)
            if await is_view(self._broker, topic["name"]):
                record = await viewed_topic(self._broker)
            else:
                record = records[full_name] = await self._broker.topics.with_partitions(full_name)
            shards = partition_shards(record)
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE:
                raise
            is_absent = refused.reason == common_pb2.ERROR_REASON_TOPIC_NOT_FOUND
            code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if is_absent else ErrorCode.INVALID_TOPIC_EXCEPTION
            return [code] * len(partitions)
        errors, of_topic = [], dict[int, GroupOffset]()
        for partition in partitions:
            index, metadata = partition["partition_index"], partition["committed_metadata"] or ""
            if not 0 <= index < len(shards):
                errors.append(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
            elif len(metadata) > METADATA_LENGTH_MAX:
                errors.append(ErrorCode.OFFSET_METADATA_TOO_LARGE)
            else:
                offset, epoch = partition["committed_offset"], partition.get("committed_leader_epoch", NO_EPOCH)
                taken = GroupOffset(
                    full_name, index, offset, metadata, leader_epoch=None if epoch == NO_EPOCH else epoch
                )
                of_topic[shards[index]] = stamped(record, shards[index], taken)
                errors.append(ErrorCode.NONE)
        if with_foreign_epochs(record, of_topic):
            self._copying.add(request.connection)
        offsets.update(of_topic)
        return errors

    # --- fetching ---

    async def _fetch(self, request: KafkaRequest) -> Response:
        """Handles OffsetFetch. From version 8 on, a request can name several groups.

        A member's epoch is not checked. Reading offsets is harmless, whereas some clients react to STALE_MEMBER_EPOCH
        as if nothing were committed, and skip messages.
        """
        body = request.body
        if "groups" not in body:
            return await self._of_group(request, body["group_id"], body["topics"])
        groups = {one["group_id"]: one["topics"] for one in body["groups"]}
        return {
            "groups": [
                {"group_id": group} | await self._of_group(request, group, asked)
                async for group, asked in in_slices(groups.items())
            ]
        }

    async def _of_group(self, request: KafkaRequest, group: str, asked: list[Message] | None) -> Message:
        """Returns the group's offsets in the requested partitions, or all of its offsets if `asked` is None.

        A partition without a committed offset gets NO_OFFSET and no error, even if the partition does not exist,
        because some consumers would stop permanently on an error. A topic that the client may not consume does get an
        error. If it got NO_OFFSET instead, the client would assume that nothing was committed. If the client were later
        granted permission, it would start at the end of the partition and skip messages.
        """
        error = problem_of_group(request, group)
        found: list[Message] = []
        if error is ErrorCode.NONE:
            try:
                groups = await self._coordinator.groups(group)
                await self._preload(request, group, (topic["name"] for topic in asked or ()))
                await self._failover.admit(groups, group, self._consumable(request, groups, group, asked))
                await self._adopt_leftovers(groups, group, self._consumable(request, groups, group, asked))
                await groups.check_newest()
                known = groups.groups.get(group)
                offsets = {} if known is None else dict(known.offsets)
                unstable = set(groups.participant.pending.unstable(group) if request.body.get("require_stable") else ())
                if asked is None:  # Offsets in deleted topics are omitted.
                    offsets = own_offsets(offsets, partial(request.shows_group, group))
                    every = in_slices(_all_partitions(offsets))
                    found = [_with_offsets(await self._fetched(topic, offsets, unstable)) async for topic in every]
                else:
                    may_resume = request.connection not in self._copying or bool(known and known.core.members)
                    found = [
                        await self._fetched(topic, offsets, unstable, may_resume=may_resume)
                        if request.allows(f"{self._namespace}/{topic['name']}", group)
                        else _without_offsets(topic, ErrorCode.TOPIC_AUTHORIZATION_FAILED)
                        async for topic in in_slices(asked)
                    ]
            except Exception as problem:
                error = code_of(problem)
        if error is not ErrorCode.NONE:
            found = [_without_offsets(topic, error) for topic in asked or ()]
        if error is ErrorCode.NOT_COORDINATOR and found:
            found[-1]["partitions"].append(ASK_AGAIN)
        return {"topics": found, "error_code": error}

    def _consumable(
        self, request: KafkaRequest, groups: GroupShard, group: str, asked: list[Message] | None
    ) -> Iterator[str]:
        """Yields the topics whose offsets the client asks for and may see."""
        if asked is not None:
            names = [topic["name"] for topic in asked]
        else:
            known = groups.groups.get(group)
            names = [topic["name"] for topic in _all_partitions({} if known is None else known.offsets)]
        yield from (name for name in names if request.shows_group(group, f"{self._namespace}/{name}"))

    async def _fetched(
        self, topic: Message, offsets: Mapping[int, GroupOffset], unstable: Collection[int], *, may_resume: bool = False
    ) -> Message:
        """Returns the offsets for one topic. Raises RpcError if the topic's shards cannot be determined.

        For the shards in `unstable`, the client is told to ask again, because a transaction may still commit an offset.
        A client that may resume from the offsets gets no foreign leader epochs.
        """
        name = topic["name"]
        try:
            if await is_view(self._broker, name):
                record = await viewed_topic(self._broker)
            else:
                record = await self._broker.topics.get(topic_name(f"{self._namespace}/{name}"))
            shards = partition_shards(record)
        except RpcError as refused:
            if refused.reason == common_pb2.ERROR_REASON_UNAVAILABLE:
                raise
            shards = ()
        else:
            asked = {shards[index] for index in topic["partition_indexes"] if 0 <= index < len(shards)}
            if stored := {one: offsets[one] for one in asked if one in offsets}:
                async with loading(shards[0]):
                    offsets = await resumed(self._broker, record, stored)
                if may_resume:
                    for one in with_foreign_epochs(record, offsets):
                        offsets[one] = offsets[one]._replace(leader_epoch=None)
        partitions = []
        for index in topic["partition_indexes"]:
            shard_id = shards[index] if 0 <= index < len(shards) else -1
            offset = None if shard_id in unstable else offsets.get(shard_id)
            epoch = None if offset is None else offset.leader_epoch
            partitions.append(
                {
                    "partition_index": index,
                    "committed_offset": NO_OFFSET if offset is None else offset.offset,
                    "committed_leader_epoch": NO_EPOCH if epoch is None else epoch,
                    "metadata": "" if offset is None else offset.metadata,
                    "error_code": ErrorCode.UNSTABLE_OFFSET_COMMIT if shard_id in unstable else ErrorCode.NONE,
                }
            )
        return {"name": name, "partitions": partitions}

    # --- deleting ---

    async def _delete(self, request: KafkaRequest) -> Response:
        """Handles OffsetDelete, which deletes only offsets in topics that no member consumes."""
        group = request.body["group_id"]
        error = problem_of_group(request, group)
        try:
            if error is ErrorCode.NONE:
                return await self._deleted(request, group, request.body["topics"])
        except Exception as problem:
            error = code_of(problem)
        return {"error_code": error, "topics": []}

    async def _deleted(self, request: KafkaRequest, group: str, topics: list[Message]) -> Message:
        own = {
            topic["name"]
            async for topic in in_slices(topics)
            if request.allows(f"{self._namespace}/{topic['name']}", group)
        }
        groups = await self._coordinator.groups(group)
        async with self._failover.deleting(groups, group, sorted(own)):
            return await self._delete_own(request, groups, group, topics, own)

    async def _delete_own(
        self, request: KafkaRequest, groups: GroupShard, group: str, topics: list[Message], own: Collection[str]
    ) -> Message:
        known = groups.groups.get(group)
        if known is None:
            return {"error_code": ErrorCode.GROUP_ID_NOT_FOUND, "topics": []}
        consumed = consumed_topics(known.core.record())
        if consumed is None:
            return {"error_code": ErrorCode.NON_EMPTY_GROUP, "topics": []}
        errors = {topic["name"]: _problem_of_deletion(topic["name"], own, consumed) for topic in topics}
        named = {
            (f"{self._namespace}/{topic['name']}", partition["partition_index"])
            for topic in topics
            if errors[topic["name"]] is ErrorCode.NONE
            for partition in topic["partitions"]
        }
        shards = [shard_id for shard_id, one in known.offsets.items() if (one.topic, one.partition) in named]
        deleted = [topic for topic in topics if errors[topic["name"]] is ErrorCode.NONE]
        with request.context.auditing({"group_id": group, "topics": deleted}, only_if=lambda: bool(shards)):
            await groups.delete_offsets(group, shards)
        return {"topics": [_response_to_deletion(topic, errors[topic["name"]]) for topic in topics]}


async def _store(request: KafkaRequest, groups: GroupShard, offsets: Mapping[int, GroupOffset]) -> ErrorCode:
    body = request.body
    member = body["member_id"], body.get("group_instance_id"), body["generation_id_or_member_epoch"]
    return await groups.commit(body["group_id"], *member, offsets)


def _code_of_partition(own: ErrorCode, of_group: ErrorCode) -> ErrorCode:
    """As in Kafka, an error of the group does not hide a missing permission, which no retry would cure."""
    return own if own is ErrorCode.TOPIC_AUTHORIZATION_FAILED else of_group or own


def _problem_of_deletion(topic: str, own: Collection[str], consumed: Collection[str]) -> ErrorCode:
    if topic not in own:
        return ErrorCode.TOPIC_AUTHORIZATION_FAILED
    return ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC if topic in consumed else ErrorCode.NONE


def _all_partitions(offsets: Mapping[int, GroupOffset]) -> list[Message]:
    """Lists the partitions of all these offsets, as if the client had requested them.

    If a topic was deleted and recreated, `offsets` may contain the same partition twice, once for its former shard.
    Each partition is listed once.
    """
    named: dict[str, set[int]] = {}
    for offset in offsets.values():
        named.setdefault(offset.topic.rpartition("/")[2], set()).add(offset.partition)
    return [{"name": name, "partition_indexes": sorted(indexes)} for name, indexes in sorted(named.items())]


def _with_offsets(topic: Message) -> Message:
    partitions = [one for one in topic["partitions"] if one["committed_offset"] != NO_OFFSET or one["error_code"]]
    return {"name": topic["name"], "partitions": partitions}


def _without_offsets(topic: Message, error: ErrorCode) -> Message:
    partitions = [
        {"partition_index": index, "committed_offset": NO_OFFSET, "metadata": "", "error_code": error}
        for index in topic["partition_indexes"]
    ]
    return {"name": topic["name"], "partitions": partitions}


def _response_to_deletion(topic: Message, error: ErrorCode) -> Message:
    partitions = [{"partition_index": one["partition_index"], "error_code": error} for one in topic["partitions"]]
    return {"name": topic["name"], "partitions": partitions}
