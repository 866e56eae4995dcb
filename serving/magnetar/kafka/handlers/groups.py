"""Handles the requests with which consumers find their group's coordinator and join, stay in and leave the group."""

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING
from uuid import uuid4

import structlog

from magnetar.catalog.errors import rpc_error_of
from magnetar.kafka.groups.authorization import CHECKED_MAX, is_foreign, topics_of, topics_of_member
from magnetar.kafka.groups.consumer_protocol import CONSUMER, subscribed_topics
from magnetar.kafka.groups.coordinator import Coordinator, GroupElsewhere, GroupsLoading
from magnetar.kafka.groups.events import JoinRequest
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.group_shard import GroupShard
from magnetar.kafka.groups.reused_offsets import StaleMembers
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.rpc.address import split_address
from magnetar.transactions.coordinator import Coordinator as IdCoordinator
from magnetar.v1 import common_pb2
from magnetar.wire.slots import slot_of

if TYPE_CHECKING:
    from magnetar.kafka.handlers.metadata import MetadataHandler

CONFIRMS_ID_FROM = 4
"""The first JoinGroup version in which the broker can give a new client its member id and ask it to rejoin."""


GROUP_KEY, TRANSACTION_KEY = 0, 1
"""The key types of FindCoordinator."""

GROUP_LENGTH_MAX = 1_000
"""The maximum length of a group id. It is limited because the id is stored with every offset."""

log = structlog.get_logger("magnetar.kafka")

NO_NODE = {"node_id": -1, "host": "", "port": -1}


class GroupHandler:
    """The handlers for FindCoordinator, JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

    def __init__(
        self,
        coordinator: Coordinator,
        failover: GroupFailover,
        stale: StaleMembers,
        transactions: IdCoordinator,
        cluster: MetadataHandler,
    ) -> None:
        self._coordinator = coordinator
        self._failover = failover
        self._stale = stale
        self._transactions = transactions
        self._cluster = cluster

    def handlers(self) -> Handlers:
        return {
            ApiKey.FIND_COORDINATOR: self._find_coordinator,
            ApiKey.JOIN_GROUP: self._join,
            ApiKey.SYNC_GROUP: self._sync,
            ApiKey.HEARTBEAT: self._heartbeat,
            ApiKey.LEAVE_GROUP: self._leave,
        }

    async def _find_coordinator(self, request: KafkaRequest) -> Response:
        key, key_type = request.body["key"], request.body.get("key_type", GROUP_KEY)
        if key_type not in (GROUP_KEY, TRANSACTION_KEY):
            problem = "share groups are not supported: use a consumer group"
            return {"error_code": ErrorCode.INVALID_REQUEST, "error_message": problem, **NO_NODE}
        try:
            if key_type == GROUP_KEY:
                shard_id = await self._coordinator.shard_id(key)
            else:
                shard_id = await self._transactions.shard_id(slot_of(key.encode()))
        except Exception as error:
            refused = rpc_error_of(error)
            if refused is None:
                raise
            return {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE, "error_message": refused.message, **NO_NODE}
        nodes = self._cluster.nodes(request.connection)
        leader = self._cluster.leader(shard_id, nodes)
        for node in nodes.values():
            if node.number == leader:
                return {"node_id": node.number, "host": node.host, "port": node.port}
        problem = "the coordinator is unreachable because it is starting or has no kafka_listen setting"
        return {"error_code": ErrorCode.COORDINATOR_NOT_AVAILABLE, "error_message": problem, **NO_NODE}

    async def _join(self, request: KafkaRequest) -> Response:
        body, group = request.body, request.body["group_id"]
        error = problem_of_group(request, group)
        response = {"error_code": error, "leader": "", "member_id": body["member_id"], "members": []}
        if error is not ErrorCode.NONE:
            return response
        try:
            groups = await self._coordinator.groups(group)
            epochs: dict[int, int] = {}
            if body["protocol_type"] == CONSUMER and body["protocols"]:
                topics = list(islice(subscribed_topics(bytes(body["protocols"][0]["metadata"])), CHECKED_MAX))
                await self._failover.admit_member(groups, request, topics)
                epochs = await self._stale.check_member(request, groups, topics)
            if is_hidden(request, group, groups, self._coordinator.namespace):
                return response | {"error_code": ErrorCode.GROUP_AUTHORIZATION_FAILED}
            joined = await groups.join(group, _join_request(request, groups.new_caller()), epochs)
        except Exception as problem:
            return response | {"error_code": code_of(problem)}
        if joined.error is ErrorCode.NONE:
            self._stale.forget(request.connection)
        members = [
            {"member_id": member_id, "group_instance_id": instance_id, "metadata": metadata}
            for member_id, instance_id, metadata in joined.members
        ]
        return {
            "error_code": joined.error,
            "generation_id": joined.generation,
            "protocol_type": joined.protocol_type,
            "protocol_name": joined.protocol,
            "leader": joined.leader,
            "member_id": joined.member_id,
            "members": members,
        }

    async def _sync(self, request: KafkaRequest) -> Response:
        """Handles SyncGroup.

        If the groups are still loading, the rebalance is lost, and REBALANCE_IN_PROGRESS makes the member rejoin. Kafka
        defines other error codes for a coordinator that is loading, but some clients stop permanently if SyncGroup
        returns one of them.
        """
        body, group = request.body, request.body["group_id"]
        error = problem_of_group(request, group)
        if error is not ErrorCode.NONE:
            return {"error_code": error, "assignment": b""}
        assignments = {one["member_id"]: one["assignment"] for one in body["assignments"]}
        try:
            groups = await self._coordinator.groups(group)
            synced = await groups.sync(
                group, body["member_id"], body.get("group_instance_id"), body["generation_id"], assignments
            )
        except GroupsLoading:
            return {"error_code": ErrorCode.REBALANCE_IN_PROGRESS, "assignment": b""}
        except Exception as problem:
            return {"error_code": code_of(problem), "assignment": b""}
        return {
            "error_code": synced.error,
            "protocol_type": synced.protocol_type,
            "protocol_name": synced.protocol,
            "assignment": synced.assignment,
        }

    async def _heartbeat(self, request: KafkaRequest) -> Response:
        """Handles Heartbeat.

        While the groups are loading, every heartbeat succeeds. No member can have expired yet, because the session
        timeouts start only after loading.
        """
        body, group = request.body, request.body["group_id"]
        error = problem_of_group(request, group)
        if error is ErrorCode.NONE:
            try:
                groups = await self._coordinator.groups(group)
                if (known := groups.groups.get(group)) is not None:
                    await self._failover.admit_member(groups, request, topics_of(known.core))
                topics = () if known is None else topics_of_member(known.core, body["member_id"])
                await self._stale.check_member(request, groups, topics)
                error = groups.heartbeat(group, body["member_id"], body.get("group_instance_id"), body["generation_id"])
            except GroupsLoading:
                # Report success, because some clients stop on a heartbeat error that is not about their membership.
                pass
            except GroupElsewhere:
                # librdkafka ignores GROUP_AUTHORIZATION_FAILED here. This makes it rejoin, and the join is refused.
                error = ErrorCode.UNKNOWN_MEMBER_ID
            except Exception as problem:
                error = code_of(problem)
        return {"error_code": error}

    async def _leave(self, request: KafkaRequest) -> Response:
        """Handles LeaveGroup. In older versions, a request names a single member and expects a single error code."""
        body, group = request.body, request.body["group_id"]
        self._stale.forget(request.connection)
        is_alone = "members" not in body
        members: list[Message] = [{"member_id": body["member_id"]}] if is_alone else body["members"]
        error, errors = problem_of_group(request, group), [ErrorCode.NONE] * len(members)
        if error is ErrorCode.NONE:
            try:
                groups = await self._coordinator.groups(group)
                if is_hidden(request, group, groups, self._coordinator.namespace):
                    error = ErrorCode.GROUP_AUTHORIZATION_FAILED
                else:
                    errors = groups.leave(group, [(one["member_id"], one.get("group_instance_id")) for one in members])
            except Exception as problem:
                error = code_of(problem)
        if is_alone:
            return {"error_code": error or errors[0]}
        left = [member | {"error_code": code} for member, code in zip(members, errors, strict=True)]
        return {"error_code": error, "members": left if error is ErrorCode.NONE else []}


def problem_of_group(request: KafkaRequest, group: str) -> ErrorCode:
    if not 0 < len(group) <= GROUP_LENGTH_MAX:
        return ErrorCode.INVALID_GROUP_ID
    return ErrorCode.NONE if request.allows(subscription=group) else ErrorCode.GROUP_AUTHORIZATION_FAILED


def is_hidden(request: KafkaRequest, group: str, groups: GroupShard, namespace: str) -> bool:
    """Returns whether the group consumes only topics that the client may not consume. See `groups/authorization.py`."""
    known = groups.groups.get(group)
    if known is None or request.has_group_acl(group):
        return False
    return is_foreign(known.core, namespace, partial(request.shows_group, group))


def code_of(error: Exception) -> ErrorCode:
    """Returns the error code for a group that this broker cannot serve at the moment.

    The code makes clients look up the coordinator or wait for it, and then retry. It is never
    COORDINATOR_NOT_AVAILABLE, on which some consumers stop permanently. An unexpected exception is re-raised.
    """
    if isinstance(error, GroupsLoading):
        return ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
    if isinstance(error, GroupElsewhere):
        return ErrorCode.GROUP_AUTHORIZATION_FAILED
    refused = rpc_error_of(error)
    if refused is None:
        raise error
    if refused.reason == common_pb2.ERROR_REASON_MESSAGE_TOO_LARGE:
        return ErrorCode.INVALID_REQUEST
    return ErrorCode.NOT_COORDINATOR


def _join_request(request: KafkaRequest, caller: int) -> JoinRequest:
    body = request.body
    instance_id = body.get("group_instance_id")
    session_ms = body["session_timeout_ms"]
    rebalance_ms = body.get("rebalance_timeout_ms", -1)
    host = split_address(request.connection.peer)[0] if request.connection.peer else ""
    return JoinRequest(
        caller=caller,
        member_id=body["member_id"],
        new_id=f"{instance_id or request.client_id}-{uuid4()}",
        instance_id=instance_id,
        client_id=request.client_id,
        client_host=f"/{host}",
        session_s=session_ms / 1000,
        rebalance_s=(session_ms if rebalance_ms < 0 else rebalance_ms) / 1000,
        protocol_type=body["protocol_type"],
        protocols=tuple((one["name"], bytes(one["metadata"])) for one in body["protocols"]),
        confirms_id=request.version >= CONFIRMS_ID_FROM,
    )
