"""Admin handlers for the limits of namespaces and principals."""

import asyncio
from collections.abc import Mapping

from magnetar.auth.grants import checked_principal
from magnetar.catalog.errors import namespace_name
from magnetar.catalog.limit_records import LimitRecords, effective_limits
from magnetar.metadata.model.limits import (
    EACH,
    LIMIT_NAMES,
    NAMESPACE,
    PRINCIPAL,
    LimitPolicy,
    Scope,
    limits_from_message,
)
from magnetar.node.authorization import GROUP_PREFIX, Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, invalid_argument
from magnetar.rpc.message_sizes import DEFAULT_MESSAGE_BYTES, LARGEST_MESSAGE_BYTES
from magnetar.v1 import limits_pb2 as pb
from magnetar.wire.names import InvalidName

APPLIED_CHECKS = 100
APPLIED_CHECK_S = 0.01
"""How many times, and at which interval, a request checks whether this broker's watch has delivered its change."""


class LimitAdmin:
    def __init__(self, records: LimitRecords) -> None:
        self._records = records

    @rpc(
        "ConfigureLimits",
        needs=Rule.VIEW,
        changes=lambda request: request.limits.ListFields() or request.unset,
        to_change=Rule.OPERATE,
    )
    async def configure(self, request: pb.ConfigureLimitsRequest, _context: Context) -> pb.ConfigureLimitsResponse:
        values, unset = limits_from_message(request.limits), set(request.unset)
        scope = _scope(request)
        if unknown := unset - set(LIMIT_NAMES):
            raise invalid_argument(f"there is no limit {min(unknown)[:100]!r}: use one of {', '.join(LIMIT_NAMES)}")
        if both := unset & values.keys():
            raise invalid_argument(f"the request both sets and unsets {min(both)}: do only one of these")
        if "max_message_bytes" in values:
            _check_ceiling(scope, values["max_message_bytes"])

        def change(policy: LimitPolicy) -> LimitPolicy:
            return {name: value for name, value in {**policy, **values}.items() if name not in unset}

        if request.dry_run or not (values or unset):
            own = change(await self._records.read(scope))
        else:
            own = await self._records.change(scope, change)
            await self._applied(scope, own)
        policies = {scope.parent: await self._records.read(scope.parent), scope: own}
        return pb.ConfigureLimitsResponse(limits=_described(policies, scope))

    @rpc("ListLimits", needs=Rule.VIEW, changes=Changes.NOTHING)
    async def list_limits(self, _request: pb.ListLimitsRequest, _context: Context) -> pb.ListLimitsResponse:
        policies = await self._records.all()
        return pb.ListLimitsResponse(limits=[_described(policies, one) for one in sorted(policies)])

    async def _applied(self, scope: Scope, policy: LimitPolicy) -> None:
        """Waits briefly until this broker enforces the policy, so that it applies to the caller's next request."""
        for _ in range(APPLIED_CHECKS):
            if self._records.known.get(scope, {}) == policy:
                return
            await asyncio.sleep(APPLIED_CHECK_S)


def _check_ceiling(scope: Scope, size_bytes: int) -> None:
    if scope.kind != NAMESPACE:
        raise invalid_argument("only a namespace can have max_message_bytes: set it for the principal's namespaces")
    if size_bytes and not DEFAULT_MESSAGE_BYTES <= size_bytes <= LARGEST_MESSAGE_BYTES:
        raise invalid_argument(
            "max_message_bytes caps the policies that raise the default size: choose 5MiB to 64MiB, or 0 for no "
            f"limit (bytes=`{size_bytes}`)"
        )


def _scope(request: pb.ConfigureLimitsRequest) -> Scope:
    if bool(request.namespace) == bool(request.principal):
        raise invalid_argument("limits belong to either a namespace or a principal: specify exactly one of them")
    if request.namespace:
        return Scope(NAMESPACE, EACH if request.namespace == EACH else namespace_name(request.namespace))
    if request.principal.endswith("*") and request.principal != EACH:
        raise invalid_argument("limits do not support patterns: name one principal, or use '*' alone for all of them")
    if request.principal.startswith(GROUP_PREFIX):
        raise invalid_argument("a group cannot have limits: set them for its users, or for a namespace")
    try:
        return Scope(PRINCIPAL, EACH if request.principal == EACH else checked_principal(request.principal))
    except InvalidName as error:
        raise invalid_argument(str(error)) from None


def _described(policies: Mapping[Scope, LimitPolicy], scope: Scope) -> pb.EffectiveLimits:
    sources = dict.fromkeys(LIMIT_NAMES, "default") | dict.fromkeys(policies.get(scope.parent, {}), "cluster")
    if scope.name != EACH:
        sources |= dict.fromkeys(policies[scope], scope.kind)
    limits = pb.LimitPolicy(**effective_limits(policies, scope))
    return pb.EffectiveLimits(scope=scope.kind, name=scope.name, limits=limits, sources=sources)
