"""Handles the admin requests that list, describe and delete consumer groups."""

from functools import partial

from magnetar.kafka.groups.authorization import own_offsets
from magnetar.kafka.groups.coordinator import Coordinator
from magnetar.kafka.groups.events import GroupState
from magnetar.kafka.groups.failover import GroupFailover
from magnetar.kafka.groups.incremental.group import IncrementalGroup
from magnetar.kafka.handlers.groups import code_of, is_hidden, problem_of_group
from magnetar.kafka.protocol.apis import ApiKey, Handlers, KafkaRequest, Message, Response
from magnetar.kafka.protocol.errors import ErrorCode
from magnetar.kafka.protocol.operations import group_operations
from magnetar.kafka.protocol.slices import in_slices

UNKNOWN_STATE = "Dead"
"""The state of a group that does not exist."""


class GroupList:
    """The handlers for ListGroups, DescribeGroups and DeleteGroups."""

    def __init__(self, coordinator: Coordinator, failover: GroupFailover) -> None:
        self._coordinator = coordinator
        self._failover = failover

    def handlers(self) -> Handlers:
        return {
            ApiKey.LIST_GROUPS: self._list,
            ApiKey.DESCRIBE_GROUPS: self._describe,
            ApiKey.DELETE_GROUPS: self._delete,
        }

    async def _list(self, request: KafkaRequest) -> Response:
        """Lists the groups that this broker coordinates. Clients ask all brokers and merge the lists."""
        states = {state.lower() for state in request.body.get("states_filter", ())}
        types = {kind.lower() for kind in request.body.get("types_filter", ())}
        groups = []
        try:
            shards = await self._coordinator.all_here()
        except Exception as problem:
            return {"error_code": code_of(problem), "groups": []}
        for shard in shards:
            async for name, group in in_slices(list(shard.groups.items())):
                state = group.core.state.value
                kind = "consumer" if isinstance(group.core, IncrementalGroup) else "classic"
                if (
                    (not states or state.lower() in states)
                    and (not types or kind in types)
                    and request.shows_group(name)
                    and not is_hidden(request, name, shard, self._coordinator.namespace)
                ):
                    listed = {"group_id": name, "protocol_type": group.core.protocol_type, "group_state": state}
                    groups.append(listed | {"group_type": kind})
        return {"groups": groups}

    async def _describe(self, request: KafkaRequest) -> Response:
        groups = dict.fromkeys(request.body["groups"])
        return {"groups": [await self._description(request, group) async for group in in_slices(groups)]}

    async def _description(self, request: KafkaRequest, group: str) -> Message:
        response: Message = {
            "group_id": group,
            "group_state": UNKNOWN_STATE,
            "protocol_type": "",
            "protocol_data": "",
            "members": [],
        }
        error = problem_of_group(request, group)
        if error is not ErrorCode.NONE:
            return response | {"error_code": error}
        try:
            groups = await self._coordinator.groups(group)
            if is_hidden(request, group, groups, self._coordinator.namespace):
                return response | {"error_code": ErrorCode.GROUP_AUTHORIZATION_FAILED}
            known = groups.groups.get(group)
        except Exception as problem:
            return response | {"error_code": code_of(problem)}
        if request.body.get("include_authorized_operations"):
            response["authorized_operations"] = group_operations(request.connection, group)
        if known is None:
            return response
        # Tools that do not know ConsumerGroupDescribe see an incremental group as if it were a classic group.
        record, state = known.core.record(), known.core.state
        is_stable = state is GroupState.STABLE
        members = [
            {
                "member_id": member.member_id,
                "group_instance_id": member.instance_id,
                "client_id": member.client_id,
                "client_host": member.client_host,
                "member_metadata": member.metadata if is_stable else b"",
                "member_assignment": member.assignment if is_stable else b"",
            }
            for member in record.members
        ]
        return response | {
            "group_state": (GroupState.JOINING if state is GroupState.RECONCILING else state).value,
            "protocol_type": record.protocol_type,
            "protocol_data": record.protocol if is_stable else "",
            "members": members,
        }

    async def _delete(self, request: KafkaRequest) -> Response:
        results = [
            {"group_id": group, "error_code": await self._deleted(request, group)}
            async for group in in_slices(request.body["groups_names"])
        ]
        return {"results": results}

    async def _deleted(self, request: KafkaRequest, group: str) -> ErrorCode:
        error = problem_of_group(request, group)
        if error is not ErrorCode.NONE:
            return error
        try:
            groups = await self._coordinator.groups(group)
            known = groups.groups.get(group)
            if known is None:
                return ErrorCode.GROUP_ID_NOT_FOUND
            own = own_offsets(known.offsets, partial(request.shows_group, group))
            if len(own) < len(known.offsets) and not request.has_group_acl(group):
                return ErrorCode.GROUP_AUTHORIZATION_FAILED
            topics = (offset.topic.rpartition("/")[2] for offset in known.offsets.values())
            async with self._failover.deleting(groups, group, list(topics)):
                if groups.groups.get(group) is not known:
                    return ErrorCode.GROUP_ID_NOT_FOUND
                if known.core.state is not GroupState.EMPTY:
                    return ErrorCode.NON_EMPTY_GROUP
                with request.context.auditing({"group_id": group}):
                    await groups.delete(group)
        except Exception as problem:
            return code_of(problem)
        return ErrorCode.NONE
