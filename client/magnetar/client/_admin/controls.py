"""The admin API that pauses a subscription, and changes its limits."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TypedDict

from magnetar.client._core.names import full_topic
from magnetar.client._core.text_forms import Duration, message_rate_of, pause_ms_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument, OperationRefused
from magnetar.client.message import from_microseconds
from magnetar.v1 import controls_pb2 as pb
from magnetar.v1 import metadata_pb2

_UINT32_MAX = (1 << 32) - 1


@dataclass(frozen=True, slots=True)
class SubscriptionPause:
    """The pause of a subscription.

    Attributes:
        by: The principal that paused the subscription.
        until: When the pause ends by itself, or None if it lasts until the subscription is resumed.
    """

    by: str
    since: datetime
    until: datetime | None


@dataclass(frozen=True, slots=True)
class SubscriptionControls:
    """The pause and the limits of a subscription.

    Attributes:
        paused: None if the subscription is not paused.
        rate: The maximum number of deliveries per second, or None for no limit.
        concurrency: The maximum number of messages that all consumers together hold, or None for no limit.
        places: In the result of `limit`, each shard's part of the concurrency.
        notices: Warnings about the effects of the pause or the limits.
        fair: Whether the queue serves its keys in rotation.
        per_key: The maximum number of messages of one key that all consumers together hold, or None for no limit.
    """

    subscription: str
    paused: SubscriptionPause | None
    rate: float | None
    concurrency: int | None
    places: Mapping[int, int] = field(default_factory=dict, hash=False)
    notices: tuple[str, ...] = ()
    fair: bool = False
    per_key: int | None = None


class ControlFields(TypedDict):
    """The fields that all results with a subscription's controls have."""

    paused: SubscriptionPause | None
    rate: float | None
    concurrency: int | None
    fair: bool
    per_key: int | None


def controls_of(found: metadata_pb2.DeliveryControls) -> ControlFields:
    until = from_microseconds(found.paused_until_us) if found.paused_until_us else None
    pause = SubscriptionPause(found.paused_by, from_microseconds(found.paused_us), until) if found.paused_us else None
    rate, concurrency, per_key = found.rate_per_s or None, found.concurrency or None, found.per_key or None
    return ControlFields(paused=pause, rate=rate, concurrency=concurrency, fair=found.fair, per_key=per_key)


class ControlCalls(AdminCalls):
    async def pause(
        self, topic: str, subscription: str, *, duration: Duration | None = None, dry_run: bool = False
    ) -> SubscriptionControls:
        """Stops the deliveries to all consumers of the subscription. Publishing continues.

        Workers finish their running handlers and start no others. No message uses up an attempt. The call replaces the
        end of an earlier pause.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            duration: How long the pause lasts, such as 600 or "10m". If None, it lasts until `resume` is called.
            dry_run: If true, nothing is changed.

        Returns:
            The subscription's pause and limits, with a notice if a TTL or a quota will drop its backlog meanwhile.

        Raises:
            OperationRefused: The name is that of a Kafka consumer group.
            NotPrimary: The subscription is replicated, and this cluster is the standby.
        """
        request = pb.PauseSubscriptionRequest(
            topic=full_topic(topic),
            subscription=subscription,
            duration_ms=0 if duration is None else pause_ms_of(duration),
            dry_run=dry_run,
        )
        done = await self._call("PauseSubscription", request, pb.PauseSubscriptionResponse)
        return SubscriptionControls(subscription, **controls_of(done.controls), notices=tuple(done.notices))

    async def resume(self, topic: str, subscription: str, *, dry_run: bool = False) -> bool:
        """Ends the subscription's pause. Its limits stay.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            dry_run: If true, nothing is changed.

        Returns:
            Whether the subscription was paused.

        Raises:
            OperationRefused: The name is that of a Kafka consumer group.
            NotPrimary: The subscription is replicated, and this cluster is the standby.
        """
        request = pb.ResumeSubscriptionRequest(topic=full_topic(topic), subscription=subscription, dry_run=dry_run)
        return (await self._call("ResumeSubscription", request, pb.ResumeSubscriptionResponse)).was_paused

    async def limit(
        self,
        topic: str,
        subscription: str,
        *,
        rate: float | str | None = None,
        concurrency: int | None = None,
        fair: bool | None = None,
        per_key: int | None = None,
        unset: Iterable[str] = (),
        dry_run: bool = False,
    ) -> SubscriptionControls:
        """Reads or changes the limits that hold for all consumers of the subscription together.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            rate: The maximum rate of deliveries, as a number per second or as a text such as "20/s" or "1/min".
            concurrency: The maximum number of a queue's messages that are delivered and not yet finished. It is divided
                among the shards. A subscription that has no type yet becomes a queue.
            fair: If true, the queue serves its keys in rotation, so that the backlog of one key does not delay the
                others. A subscription that has no type yet becomes a queue. False has the effect of unsetting it.
            per_key: The maximum number of one key's messages that are delivered and not yet finished. It also makes the
                queue fair.
            unset: The limits to remove, among "rate", "concurrency", "fair" and "per_key". A limit that is not
                mentioned stays as it is.
            dry_run: If true, nothing is changed.

        Returns:
            The subscription's pause and limits.

        Raises:
            InvalidArgument: The rate is below one message per minute, or `concurrency` or `per_key` is below 1.
            OperationRefused: A limit other than the rate is for a stream, the concurrency is lower than the number of
                shards, the name is that of a Kafka consumer group, or a fair queue needs a higher feature level.
            NotPrimary: The subscription is replicated, and this cluster is the standby.
        """
        if fair is not None and type(fair) is not bool:
            raise InvalidArgument(f"fair must be True or False (fair=`{fair}`)")
        limits = {
            "rate": None if rate is None else message_rate_of(rate),
            "concurrency": _checked("concurrency", concurrency),
            "fair": fair,
            "per_key": _checked("per_key", per_key),
        }
        for name in {unset} if isinstance(unset, str) else set(unset):
            if name not in limits or limits[name] is not None:
                raise InvalidArgument(f"unset takes one of {', '.join(limits)}, unless it is also set (unset=`{name}`)")
            limits[name] = 0
        request = pb.LimitSubscriptionRequest(
            topic=full_topic(topic),
            subscription=subscription,
            rate_per_s=limits["rate"],
            concurrency=None if limits["concurrency"] is None else int(limits["concurrency"]),
            per_key=None if limits["per_key"] is None else int(limits["per_key"]),
        )
        if limits["fair"] is not None:
            request.fair = bool(limits["fair"])
        dry_run = dry_run or all(value is None for value in limits.values())
        if (fair or per_key) and not dry_run:
            await self._limit(request, dry_run=True)  # An older broker would apply the other limits alone.
        done = await self._limit(request, dry_run=dry_run)
        places, notices = dict(sorted(done.places.items())), tuple(done.notices)
        return SubscriptionControls(subscription, **controls_of(done.controls), places=places, notices=notices)

    async def _limit(self, request: pb.LimitSubscriptionRequest, *, dry_run: bool) -> pb.LimitSubscriptionResponse:
        request.dry_run = dry_run
        done = await self._call("LimitSubscription", request, pb.LimitSubscriptionResponse)
        if (request.fair or request.per_key) and not done.controls.fair:
            raise OperationRefused(
                "a queue cannot be fair or have a limit per key yet, because the broker runs a version before 0.7.0: "
                "upgrade the cluster, and run `magnetar cluster level --raise`"
            )
        return done


def _checked(name: str, count: int | None) -> int | None:
    if count is not None and (type(count) is not int or not 1 <= count <= _UINT32_MAX):
        raise InvalidArgument(
            "the limit must be a whole number of at least 1: to stop deliveries, pause the subscription, and to "
            f"remove the limit, unset it ({name}=`{count}`)"
        )
    return count
