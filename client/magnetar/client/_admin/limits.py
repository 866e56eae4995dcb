"""The admin API for the limits of namespaces and principals."""

import builtins
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TypedDict, Unpack

from magnetar.client._core.names import checked_namespace
from magnetar.client._core.text_forms import quantity_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.runtime.sizes import parse_byte_limit, parse_message_limit, parse_size
from magnetar.v1 import limits_pb2

LIMIT_MAX = 1 << 60


class LimitValues(TypedDict, total=False):
    """The limits to change. LimitsDescription explains each limit. A value of None changes nothing."""

    publish_bytes: int | str | None
    publish_messages: int | str | None
    delivery_bytes: int | str | None
    delivery_messages: int | str | None
    connections: int | None
    topics: int | None
    max_message_bytes: int | str | None


_NAMES = tuple(LimitValues.__annotations__)


@dataclass(frozen=True, slots=True)
class LimitsDescription:
    """The effective limits of a namespace or a principal. A value of 0 means no limit.

    Attributes:
        scope: `namespace` or `principal`.
        name: The namespace or the principal, or `*` for the limits that every namespace or principal inherits.
        publish_bytes: The bytes per second that producers may publish, in the whole cluster.
        publish_messages: The messages per second that producers may publish, in the whole cluster.
        delivery_bytes: The bytes per second that consumers and readers may receive, in the whole cluster.
        delivery_messages: The messages per second that consumers and readers may receive, in the whole cluster.
        connections: The number of connections that may publish or consume, per broker.
        topics: The number of topics that the namespace may contain, or that the principal may create.
        sources: The origin of each limit, by name: the scope, `cluster` if it is inherited from `*`, or `default`.
        max_message_bytes: The highest value that the policy of this name can have in the namespace.
    """

    scope: str
    name: str
    publish_bytes: int
    publish_messages: int
    delivery_bytes: int
    delivery_messages: int
    connections: int
    topics: int
    sources: Mapping[str, str]
    max_message_bytes: int = 0


class Limits(AdminCalls):
    """Manages the rate, connection, topic and size limits of namespaces and principals."""

    async def namespace(
        self, namespace: str, *, unset: Iterable[str] = (), dry_run: bool = False, **values: Unpack[LimitValues]
    ) -> LimitsDescription:
        """Reads or changes the limits that all clients of a namespace share.

        Args:
            namespace: `tenant/namespace`, or `*` for the limits that each namespace inherits.
            unset: The names of the limits to remove, so that they are inherited again.
            dry_run: Returns the result without changing anything.
            **values: The limits to set, such as `publish_bytes=10_000_000` or `"10MB/s"`. 0 means no limit.

        Returns:
            The effective limits after the change.

        Raises:
            InvalidArgument: A name or a value is invalid.
            NotAuthorized: Reading needs the permission `view`, and changing needs `operate`.
        """
        name = namespace if namespace == "*" else checked_namespace(namespace)
        return await self._configure(limits_pb2.ConfigureLimitsRequest(namespace=name, dry_run=dry_run), values, unset)

    async def principal(
        self, principal: str, *, unset: Iterable[str] = (), dry_run: bool = False, **values: Unpack[LimitValues]
    ) -> LimitsDescription:
        """Reads or changes the limits that all clients of a principal share, in the same way as `namespace`.

        `principal` is `token:NAME`, `user:SUBJECT`, `cert:NAME`, `anonymous`, or `*` for the limits that each principal
        inherits.
        """
        if not isinstance(principal, str) or not principal or not principal.isprintable():
            raise InvalidArgument(
                f"a principal must be token:NAME, user:SUBJECT, cert:NAME or anonymous (principal=`{principal!r}`)"
            )
        request = limits_pb2.ConfigureLimitsRequest(principal=principal, dry_run=dry_run)
        return await self._configure(request, values, unset)

    async def list(self) -> builtins.list[LimitsDescription]:
        """Returns the effective limits of each namespace and principal that sets a limit of its own."""
        response = await self._ask("ListLimits", limits_pb2.ListLimitsRequest(), limits_pb2.ListLimitsResponse)
        return [_description(limits) for limits in response.limits]

    async def _configure(
        self, request: limits_pb2.ConfigureLimitsRequest, values: LimitValues, unset: Iterable[str]
    ) -> LimitsDescription:
        removed = [unset] if isinstance(unset, str) else [*unset]
        for name in (*values, *removed):
            if name not in _NAMES:
                raise InvalidArgument(f"no limit is named {name!r}: use one of {', '.join(_NAMES)}")
        request.unset.extend(removed)
        for name, value in values.items():
            if value is None:
                continue
            if name == "max_message_bytes":
                value = quantity_of(name, value, parse_size)
            elif name.endswith(("_bytes", "_messages")):
                value = quantity_of(name, value, parse_byte_limit if name.endswith("_bytes") else parse_message_limit)
            if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= LIMIT_MAX:
                raise InvalidArgument(f"{name} must be a whole number from 0 (no limit) to 2**60 ({name}=`{value}`)")
            setattr(request.limits, name, value)
        limits = (await self._call("ConfigureLimits", request, limits_pb2.ConfigureLimitsResponse)).limits
        if request.limits.HasField("max_message_bytes") and "max_message_bytes" not in limits.sources:
            raise OperationRefused(
                "the broker is too old for max_message_bytes, and set only the other limits: upgrade it"
            )
        return _description(limits)


def _description(message: limits_pb2.EffectiveLimits) -> LimitsDescription:
    return LimitsDescription(
        scope=message.scope,
        name=message.name,
        sources={name: message.sources.get(name, "default") for name in _NAMES},
        **{name: getattr(message.limits, name) for name in _NAMES},
    )
