"""The admin API that pauses a subscription, and limits its rate and concurrency."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime

from magnetar.client._core.names import full_topic
from magnetar.client._core.text_forms import Duration, message_rate_of, pause_ms_of
from magnetar.client._transport.admin_calls import AdminCalls
from magnetar.client.errors import InvalidArgument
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
    """

    subscription: str
    paused: SubscriptionPause | None
    rate: float | None
    concurrency: int | None
    places: Mapping[int, int] = field(default_factory=dict, hash=False)
    notices: tuple[str, ...] = ()


def controls_of(found: metadata_pb2.DeliveryControls) -> tuple[SubscriptionPause | None, float | None, int | None]:
    """Returns the pause, the rate and the concurrency."""
    until = from_microseconds(found.paused_until_us) if found.paused_until_us else None
    pause = SubscriptionPause(found.paused_by, from_microseconds(found.paused_us), until) if found.paused_us else None
    return pause, found.rate_per_s or None, found.concurrency or None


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
        return SubscriptionControls(subscription, *controls_of(done.controls), notices=tuple(done.notices))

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
            unset: The limits to remove: "rate", "concurrency" or both. A limit that is not mentioned stays as it is.
            dry_run: If true, nothing is changed.

        Returns:
            The subscription's pause and limits.

        Raises:
            InvalidArgument: The rate is below one message per minute, or the concurrency is below 1.
            OperationRefused: The concurrency is for a stream or is lower than the number of shards, or the name is that
                of a Kafka consumer group.
            NotPrimary: The subscription is replicated, and this cluster is the standby.
        """
        limits = {"rate": None if rate is None else message_rate_of(rate), "concurrency": _checked(concurrency)}
        for name in {unset} if isinstance(unset, str) else set(unset):
            if name not in limits or limits[name] is not None:
                raise InvalidArgument(f"unset takes rate or concurrency, unless it is also set (unset=`{name}`)")
            limits[name] = 0
        request = pb.LimitSubscriptionRequest(
            topic=full_topic(topic),
            subscription=subscription,
            rate_per_s=limits["rate"],
            concurrency=None if limits["concurrency"] is None else int(limits["concurrency"]),
            dry_run=dry_run or all(value is None for value in limits.values()),
        )
        done = await self._call("LimitSubscription", request, pb.LimitSubscriptionResponse)
        places = dict(sorted(done.places.items()))
        return SubscriptionControls(subscription, *controls_of(done.controls), places, tuple(done.notices))


def _checked(concurrency: int | None) -> int | None:
    if concurrency is not None and (type(concurrency) is not int or not 1 <= concurrency <= _UINT32_MAX):
        raise InvalidArgument(
            "the concurrency must be a whole number of at least 1: to stop deliveries, pause the subscription, and to "
            f"remove the limit, unset it (concurrency=`{concurrency}`)"
        )
    return concurrency
