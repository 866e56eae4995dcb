"""Handles the requests that are specific to groups with `group.protocol=consumer`. See `groups/incremental/`."""

from collections.abc import Iterable
from functools import partial
from uuid import uuid4

import structlog

from magnetar.kafka.groups.authorization import is_own_member
from magnetar.kafka.groups.coordinator import Coordinator, GroupElsewhere
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.incremental.assignors import ASSIGNORS
from magnetar.kafka.groups.incremental.group import IncrementalGroup
from magnetar.kafka.groups.incremental.patterns import InvalidPattern
from magnetar.kafka.groups.incremental.records import (
    AWAY_EPOCH,
    JOIN_EPOCH,
    Heartbeat,
    HeartbeatRejected,
    HeartbeatResult,
    Member,
    Partition,
    Subscription,
    by_topic,
)
from magnetar.kafka.groups.incremental.topic_index import TopicIndex
from magnetar.kafka.groups.reused_offsets import StaleMembers
from magnetar.kafka.handlers.groups import code_of, is_hidden, problem_of_group
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.operations import group_operations
from magnetar.kafka.protocol.slices import in_slices
from magnetar.rpc.address import split_address
from magnetar.wire.names import NAME_LENGTH_MAX

HEARTBEAT_S = 3.0
"""The interval between a member's heartbeats, unless a third of the session timeout is shorter."""

WAITING_HEARTBEAT_S = 0.5
"""The interval while a member waits for another member to release partitions.

It is short because nobody consumes the released partitions until the waiting member's next heartbeat.
"""

ID_LENGTH_MAX = 1_000
"""The maximum length of a member id, an instance id or a rack id."""

CONSUMER_MEMBER = 1
"""The member type of a member that uses the consumer protocol."""

log = structlog.get_logger("magnetar.kafka")


class IncrementalGroupHandler:
    """The handlers for ConsumerGroupHeartbeat and ConsumerGroupDescribe."""

    def __init__(
        self,
        coordinator: Coordinator,
        failover: GroupFailover,
        stale: StaleMembers,
        topics: TopicIndex,
    ) -> None:
        self._failover = failover
        self._stale = stale
        self._coordinator = coordinator
        self._topics = topics
        self._namespace = coordinator.namespace

    def handlers(self) -> Handlers:
        return {ApiKey.CONSUMER_GROUP_HEARTBEAT: self._heartbeat, ApiKey.CONSUMER_GROUP_DESCRIBE: self._describe}

    # --- heartbeats ---

    async def _heartbeat(self, request: KafkaRequest) -> Response:
        failed = {"member_epoch": 0, "heartbeat_interval_ms": 0}
        if (error := problem_of_group(request, request.body["group_id"])) is not ErrorCode.NONE:
            return failed | {"error_code": error}
        try:
            heartbeat = _parse(request)
            result = await self._execute(request, heartbeat)
        except HeartbeatRejected as rejected:
            return failed | {"error_code": rejected.error, "error_message": str(rejected)}
        except GroupElsewhere as elsewhere:
            return failed | {"error_code": code_of(elsewhere), "error_message": elsewhere.message}
        except InvalidPattern as invalid:
            return failed | {"error_code": ErrorCode.INVALID_REGULAR_EXPRESSION, "error_message": str(invalid)}
        except Exception as problem:
            return failed | {"error_code": code_of(problem)}
        interval_s = min(HEARTBEAT_S, self._coordinator.session_s / 3)
        if result.is_waiting:
            interval_s = min(interval_s, WAITING_HEARTBEAT_S)
        assigned = [{"topic_id": key, "partitions": found} for key, found in by_topic(result.assignment or ()).items()]
        return {
            "member_id": heartbeat.member_id,
            "member_epoch": result.epoch,
            "heartbeat_interval_ms": round(interval_s * 1000),
            "assignment": None if result.assignment is None else {"topic_partitions": assigned},
        }

    async def _execute(self, request: KafkaRequest, heartbeat: Heartbeat) -> HeartbeatResult:
        group = request.body["group_id"]
        groups = await self._coordinator.groups(group)
        epochs: dict[int, int] = {}
        if heartbeat.epoch >= JOIN_EPOCH:
            core = _incremental(groups, group)
            member = None if core is None else core.members.get(heartbeat.member_id)
            if member is not None or heartbeat.epoch == JOIN_EPOCH:
                heartbeat = await self._with_topics(request, heartbeat, member)
                names = [topic.name for topic in (heartbeat.topics or {}).values()]
                await self._failover.admit_member(groups, request, names)
                epochs = await self._stale.check_member(request, groups, names)
        if heartbeat.epoch <= JOIN_EPOCH:
            self._stale.forget(request.connection)
        core, may_consume = _incremental(groups, group), partial(request.shows_group, group)
        is_own = core is not None and is_own_member(core, heartbeat.member_id, self._namespace, may_consume)
        if not is_own and is_hidden(request, group, groups, self._namespace):
            raise HeartbeatRejected(
                ErrorCode.GROUP_AUTHORIZATION_FAILED,
                "the group's members consume only topics that this client may not consume: use another group id",
            )
        return await groups.incremental_heartbeat(group, heartbeat, epochs)

    async def _with_topics(self, request: KafkaRequest, heartbeat: Heartbeat, member: Member | None) -> Heartbeat:
        """Adds the member's subscription and its topics to the heartbeat.

        Every heartbeat does this, so a member notices new topics, new partitions and changed permissions.
        """
        body, group = request.body, request.body["group_id"]
        before = Subscription() if member is None or heartbeat.epoch == JOIN_EPOCH else member.subscription
        names, pattern = body["subscribed_topic_names"], body.get("subscribed_topic_regex")
        subscription = Subscription(
            before.names if names is None else frozenset(names), before.pattern if pattern is None else pattern
        )
        may_consume = partial(request.shows_group, group)
        async for name in in_slices(subscription.names):
            topic = f"{self._namespace}/{name}"
            # Only a denial is passed to `why_refused`, which writes to the audit log.
            if not may_consume(topic) and (problem := request.why_refused(topic, group)):
                raise HeartbeatRejected(ErrorCode.TOPIC_AUTHORIZATION_FAILED, problem)
        topics = await self._topics.find(subscription, may_consume)
        if topics is None and (member is None or subscription != member.subscription):
            raise HeartbeatRejected(
                ErrorCode.COORDINATOR_LOAD_IN_PROGRESS, "the broker has not loaded the list of topics yet: try again"
            )
        return heartbeat._replace(subscription=subscription, topics=topics)

    # --- descriptions ---

    async def _describe(self, request: KafkaRequest) -> Response:
        groups = dict.fromkeys(request.body["group_ids"])
        return {"groups": [await self._description(request, group) async for group in in_slices(groups)]}

    async def _description(self, request: KafkaRequest, group: str) -> Message:
        """Describes one group. On GROUP_ID_NOT_FOUND, clients ask for a classic group with DescribeGroups."""
        response: Message = {
            "group_id": group,
            "group_state": "",
            "group_epoch": 0,
            "assignment_epoch": 0,
            "assignor_name": "",
            "members": [],
        }
        if (error := problem_of_group(request, group)) is not ErrorCode.NONE:
            return response | {"error_code": error}
        try:
            groups = await self._coordinator.groups(group)
        except Exception as problem:
            return response | {"error_code": code_of(problem)}
        if is_hidden(request, group, groups, self._namespace):
            return response | {"error_code": ErrorCode.GROUP_AUTHORIZATION_FAILED}
        if (core := _incremental(groups, group)) is None:
            absent = "no group with this id uses group.protocol=consumer"
            return response | {"error_code": ErrorCode.GROUP_ID_NOT_FOUND, "error_message": absent}
        if request.body["include_authorized_operations"]:
            response["authorized_operations"] = group_operations(request.connection, group)
        return response | {
            "group_state": core.state.value,
            "group_epoch": core.generation,
            "assignment_epoch": core.generation,
            "assignor_name": core.assignor,
            "members": [_describe_member(core, member) for _, member in sorted(core.members.items())],
        }


def _incremental(groups: GroupShard, group: str) -> IncrementalGroup | None:
    known = groups.groups.get(group)
    return known.core if known is not None and isinstance(known.core, IncrementalGroup) else None


def _parse(request: KafkaRequest) -> Heartbeat:
    """Returns the heartbeat without its subscription and topics. Raises HeartbeatRejected."""
    body = request.body
    member_id, epoch, assignor = body["member_id"], body["member_epoch"], body["server_assignor"]
    if not member_id and request.version == 0 and epoch == JOIN_EPOCH:
        member_id = str(uuid4())  # From version 1 on, the client chooses its id.
    if problem := _problem_of_fields(body, member_id):
        raise HeartbeatRejected(ErrorCode.INVALID_REQUEST, problem)
    if assignor is not None and assignor not in ASSIGNORS:
        raise HeartbeatRejected(
            ErrorCode.UNSUPPORTED_ASSIGNOR,
            f"the assignor is not supported: set group.remote.assignor to {' or '.join(ASSIGNORS)} "
            f"(assignor=`{assignor[:100]}`)",
        )
    owned = None
    if (topics := body["topic_partitions"]) is not None:
        owned = frozenset((topic["topic_id"], number) for topic in topics for number in topic["partitions"])
    host = split_address(request.connection.peer)[0] if request.connection.peer else ""
    return Heartbeat(
        member_id=member_id,
        epoch=epoch,
        instance_id=body["instance_id"],
        rack_id=body["rack_id"],
        client_id=request.client_id,
        client_host=f"/{host}",
        rebalance_s=None if body["rebalance_timeout_ms"] < 0 else body["rebalance_timeout_ms"] / 1000,
        assignor=assignor,
        owned=owned,
    )


def _problem_of_fields(body: Message, member_id: str) -> str:
    epoch, names = body["member_epoch"], body["subscribed_topic_names"]
    if not member_id or body["instance_id"] == "":
        return "the member id and the instance id must not be empty"
    if any(len(text or "") > ID_LENGTH_MAX for text in (member_id, body["instance_id"], body["rack_id"])):
        return f"the member id, the instance id and the rack id must have at most {ID_LENGTH_MAX} characters"
    if any(len(name) > NAME_LENGTH_MAX for name in names or ()):
        return f"a topic name must have at most {NAME_LENGTH_MAX} characters"
    if epoch < AWAY_EPOCH:
        return f"the member epoch is not valid (epoch=`{epoch}`)"
    if epoch == JOIN_EPOCH:
        if body["rebalance_timeout_ms"] < 0 or (names is None and body.get("subscribed_topic_regex") is None):
            return "a joining member must send its rebalance timeout, and topic names or a regular expression"
        if any(topic["partitions"] for topic in body["topic_partitions"] or ()):
            return "a joining member must release all of its partitions first"
    return ""


def _describe_member(core: IncrementalGroup, member: Member) -> Message:
    return {
        "member_id": member.member_id,
        "instance_id": member.instance_id,
        "rack_id": member.rack_id,
        "member_epoch": member.epoch,
        "client_id": member.client_id,
        "client_host": member.client_host,
        "subscribed_topic_names": sorted(member.subscription.names),
        "subscribed_topic_regex": member.subscription.pattern or None,
        "assignment": _describe_partitions(core, member.assigned),
        "target_assignment": _describe_partitions(core, core.targets[member.member_id]),
        "member_type": CONSUMER_MEMBER,
    }


def _describe_partitions(core: IncrementalGroup, partitions: Iterable[Partition]) -> Message:
    return {
        "topic_partitions": [
            {"topic_id": key, "topic_name": core.topics[key].name, "partitions": numbers}
            for key, numbers in by_topic(partitions).items()
        ]
    }
