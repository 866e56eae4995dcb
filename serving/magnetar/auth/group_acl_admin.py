"""Lets an operator choose whether group ACLs are required, and reports what depends on that choice."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import replace

from magnetar.auth.authorizer import AccessView
from magnetar.auth.exposure import Exposure, Named, candidates
from magnetar.auth.grants import topics_cover
from magnetar.auth.stored_settings import change_settings
from magnetar.metadata import listing
from magnetar.metadata.cluster.barrier import access_warning
from magnetar.metadata.model.access_codec import group_acls_from_message, group_acls_to_message
from magnetar.metadata.model.access_records import GroupAcls
from magnetar.metadata.model.codec import DamagedRecord
from magnetar.metadata.model.keyspace import Keyspace
from magnetar.metadata.store import MetadataStore
from magnetar.node.authorization import Rule
from magnetar.node.declarations import rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.v1 import access_pb2 as pb
from magnetar.v1 import admin_pb2
from magnetar.wire.names import SCHEDULE_SUFFIX, is_hidden

LOSSES_MAX = 1_000
NAMES_MAX = 10
"""A response has at most LOSSES_MAX losses, each with at most NAMES_MAX names of each kind."""
STEPS_AT_ONCE = 500
PRINCIPALS_AT_ONCE = 50
"""The numbers of subscriptions and of principals after which the broker serves its clients again."""

GroupNames = Callable[[], Awaitable[tuple[Iterable[admin_pb2.SubscriptionMatch], Sequence[str]]]]
"""Returns the consumer groups with their topics, and the brokers that did not report theirs."""


class GroupAclAdmin:
    def __init__(self, store: MetadataStore, keyspace: Keyspace, view: AccessView, groups: GroupNames) -> None:
        self._store = store
        self._keyspace = keyspace
        self._view = view
        self._groups = groups

    @rpc("ConfigureGroupAcls", needs=Rule.OPERATE, changes=lambda request: request.group_acls)
    async def configure(
        self, request: pb.ConfigureGroupAclsRequest, _context: Context
    ) -> pb.ConfigureGroupAclsResponse:
        try:
            wanted = group_acls_from_message(request.group_acls)
        except DamagedRecord as error:
            raise invalid_argument(str(error)) from None
        if wanted is GroupAcls.UNDECIDED:
            return pb.ConfigureGroupAclsResponse(group_acls=group_acls_to_message(self._view.group_acls))
        response = pb.ConfigureGroupAclsResponse(group_acls=request.group_acls)
        if wanted is GroupAcls.REQUIRED and not self._view.requires_group_acls:
            await self._add_losses(response)
        if not request.dry_run:
            await change_settings(self._store, self._keyspace, self._view, lambda one: replace(one, group_acls=wanted))
            response.warning = await access_warning(self._store) if wanted is GroupAcls.REQUIRED else ""
        return response

    async def _add_losses(self, response: pb.ConfigureGroupAclsResponse) -> None:
        exposed = [one async for one in _exposed(self._view)]
        response.omitted_losses = max(len(exposed) - LOSSES_MAX, 0)
        existing = await self._existing(response) if exposed else []
        for exposure, topics in exposed[:LOSSES_MAX]:
            loss = response.losses.add(principal=exposure.principal, topics=topics)
            loss.kept.extend(exposure.kept(topics)[:NAMES_MAX])
            for step, one in enumerate(candidates(existing, topics)):
                if topics_cover(topics, one.topic.removesuffix(SCHEDULE_SUFFIX)) and exposure.loses(one.resource):
                    loss.lost_count += 1
                    if loss.lost_count <= NAMES_MAX:
                        loss.lost.add(topic=one.topic, name=one.name[:255], is_group=one.is_group)
                if step % STEPS_AT_ONCE == 0:
                    await asyncio.sleep(0)

    async def _existing(self, response: pb.ConfigureGroupAclsResponse) -> list[Named]:
        groups, silent = await self._groups()
        response.silent_brokers.extend(silent)
        found = {Named(one.topic, one.subscription, True) for one in groups}
        async for item in listing.items(self._store, self._keyspace.root + "subscriptions/"):
            topic, name = self._keyspace.parse_subscription(item.key)
            if not is_hidden(name):
                found.add(Named(topic, name, False))
        return sorted(found)


async def _exposed(view: AccessView) -> AsyncIterator[tuple[Exposure, str]]:
    """Yields each principal with each topic pattern on which it would lose access."""
    for step, principal in enumerate(sorted({grant.principal for _, grant in view.known_grants()})):
        exposure = Exposure(principal, view.grants_of(principal), view.acls_of(principal))
        for topics in exposure.topics():
            yield exposure, topics
        if step % PRINCIPALS_AT_ONCE == 0:
            await asyncio.sleep(0)
