"""The methods of `client.admin.definitions`."""

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import Any

from magnetar.client._admin.definitions.calls import AdminApi, OnProgress, Progress, call, checked_prefix
from magnetar.client._admin.definitions.document import ClusterDefinitions, GrantTarget
from magnetar.client._admin.definitions.export import export
from magnetar.client._admin.definitions.planner import Planner, held_grants
from magnetar.client._admin.definitions.steps import DefinitionPlan, Stage, Step, cause_of_drop
from magnetar.client._core.lifetime import Lifetime
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client._transport.bootstrap import Brokers
from magnetar.client.errors import AlreadyExists, InvalidArgument, OperationRefused
from magnetar.v1 import admin_pb2


class Definitions(AdminCalls):
    """Applies a file of policies, topics, subscriptions and grants to the cluster, and exports such a file.

    The `on_progress` argument of each method is called with the finished work and the total, and must not block.
    """

    def __init__(self, brokers: Callable[[], Brokers], lifetime: Lifetime, admin: AdminApi) -> None:
        super().__init__(brokers, lifetime)
        self._admin = admin

    async def plan(
        self,
        definitions: ClusterDefinitions | Mapping[str, Any] | str | os.PathLike[str],
        *,
        prune_grants: str | None = None,
        on_progress: OnProgress | None = None,
    ) -> DefinitionPlan:
        """Validates the definitions and returns their differences from the cluster, without changing anything.

        Args:
            definitions: The definitions, a dict with the structure of a file, or the path of a file.
            prune_grants: If set, the plan revokes the grants and Kafka ACLs that the definitions lack, within this
                `tenant` or `tenant/namespace`, or everywhere for "*".

        Raises:
            InvalidArgument: The definitions are invalid. The message names the entry and the key.
            OperationRefused: The cluster would refuse a change, such as fewer partitions.
        """
        prune_under = None if prune_grants is None else checked_prefix(prune_grants)
        if isinstance(definitions, str | os.PathLike):
            definitions = await asyncio.to_thread(ClusterDefinitions.load, definitions)
        elif not isinstance(definitions, ClusterDefinitions):
            definitions = ClusterDefinitions.from_dict(definitions)
        return await Planner(self._admin, definitions, Progress(on_progress)).plan(prune_under)

    async def apply(
        self,
        definitions: DefinitionPlan | ClusterDefinitions | Mapping[str, Any] | str | os.PathLike[str],
        *,
        prune_grants: str | None = None,
        allow_drop: bool = False,
        on_progress: OnProgress | None = None,
    ) -> DefinitionPlan:
        """Makes the cluster match the definitions. It deletes no topic and no subscription.

        The changes are not atomic. After an error or a cancellation, call the method again with the definitions.

        Args:
            definitions: A result of `plan`, or its argument.
            prune_grants: As in `plan`.
            allow_drop: Confirms changes that can drop messages, such as a shorter retention.

        Returns:
            The plan that was carried out.

        Raises:
            InvalidArgument: The definitions are invalid.
            OperationRefused: The cluster refuses a change, or `allow_drop` is missing.
        """
        if not isinstance(definitions, DefinitionPlan):
            plan = await self.plan(definitions, prune_grants=prune_grants)
        elif prune_grants is not None:
            raise InvalidArgument("a plan has its own revocations: pass prune_grants to plan()")
        else:
            plan = definitions
        if plan.drops_messages and not allow_drop:
            first = next(change for change in plan.changes if change.drops_from)
            raise OperationRefused(
                f"{cause_of_drop(first)} can drop messages, so nothing was changed: confirm it with allow_drop=True "
                f"(topic=`{first.drops_from[0]}`)"
            )
        progress = Progress(on_progress)
        progress.total = len(plan._steps)
        for stage in Stage:
            await progress.map(self._carry_out, [step for step in plan._steps if step.stage is stage])
        return plan

    async def _carry_out(self, step: Step) -> None:
        """Makes a call. It may have taken effect already, through another run or a first attempt without a response."""
        try:
            await call(self._admin, step)
        except AlreadyExists:
            if total := step.keywords.get("partitions"):
                # This call fails if a client has meanwhile created the topic without partitions.
                await call(
                    self._admin, Step(step.stage, step.entry, "topics.add_partitions", step.arguments), total=total
                )
        except OperationRefused:
            if step.method != "access.revoke":
                raise
            target = GrantTarget(step.arguments[0], step.keywords["topics"], step.keywords["subscriptions"])
            held = await held_grants(self._admin, target.principal)
            if held.get(target, frozenset()).intersection(step.keywords["actions"]):
                raise

    async def export(
        self, prefix: str = "", *, grants: bool = True, on_progress: OnProgress | None = None
    ) -> ClusterDefinitions:
        """Returns the definitions of the cluster, without tokens, and without the values that are inherited.

        Args:
            prefix: If set, only the definitions of this `tenant` or `tenant/namespace` are returned.
            grants: Whether to include the grants and Kafka ACLs. Without them, the permission `view` is enough.
        """
        prefix = prefix and checked_prefix(prefix)
        request = admin_pb2.ListTopicsRequest(prefix=prefix, limit=1, with_namespaces=True)
        listed = await self._ask("ListTopics", request, admin_pb2.ListTopicsResponse)
        return await export(
            self._admin, prefix, listed.namespaces_with_policy, Progress(on_progress), with_grants=grants
        )
