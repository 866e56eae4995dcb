"""Admin handlers that pause a subscription, resume it, and change its limits."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from magnetar.broker.admin.subscriptions.places import with_backlog
from magnetar.broker.stats.control_texts import pause_warnings
from magnetar.broker.stats.group_reports import GroupReports
from magnetar.broker.stats.shard_owners import CHANGES_OWNER, ShardOwners
from magnetar.catalog.errors import checked_name, operation_refused, subscription_not_found, topic_name
from magnetar.catalog.topics import TopicCatalog
from magnetar.metadata.model.controls import controls_to_message
from magnetar.metadata.model.records import ShardState, SubscriptionRecord, SubscriptionType
from magnetar.node.authorization import Rule
from magnetar.node.declarations import Changes, rpc
from magnetar.node.rpc import Context, RpcError, invalid_argument
from magnetar.runtime.bounded import bounded_map
from magnetar.runtime.message_rates import RATE_MAX, RATE_MIN
from magnetar.shard.limits.places import CONCURRENCY_MAX, divide
from magnetar.v1 import admin_pb2
from magnetar.v1 import controls_pb2 as pb
from magnetar.wire.names import is_name

PAUSE_MS_MAX = 365 * 86_400_000

Change = Callable[[SubscriptionRecord], SubscriptionRecord]


class ControlAdmin:
    """Stores the controls in the subscription's record, which the owners of all shards follow.

    Args:
        fair_blocker: Returns why the cluster cannot have fair queues yet, or "" if it can.
    """

    def __init__(
        self,
        topics: TopicCatalog,
        owners: ShardOwners,
        groups: GroupReports,
        now_us: Callable[[], int],
        fair_blocker: Callable[[], Awaitable[str]],
    ) -> None:
        self._topics = topics
        self._owners = owners
        self._groups = groups
        self._now_us = now_us
        self._fair_blocker = fair_blocker

    @rpc("PauseSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def pause(self, request: pb.PauseSubscriptionRequest, context: Context) -> pb.PauseSubscriptionResponse:
        if request.duration_ms > PAUSE_MS_MAX:
            raise invalid_argument("a timed pause can last at most a year: omit the duration to pause until you resume")
        record, by = await self._record(request.topic, request.subscription), context.caller.principal

        def change(current: SubscriptionRecord) -> SubscriptionRecord:
            duration_us, only_extends = 1000 * request.duration_ms, request.only_extends
            paused = current.controls.paused(by, self._now_us(), duration_us, only_extends=only_extends)
            return replace(current, controls=paused)

        record = await self._store(record, change, dry_run=request.dry_run)
        notices = await self._pause_warnings(record, reads_ages=not request.only_extends)
        return pb.PauseSubscriptionResponse(controls=controls_to_message(record.controls), notices=notices)

    @rpc("ResumeSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def resume(self, request: pb.ResumeSubscriptionRequest, _context: Context) -> pb.ResumeSubscriptionResponse:
        response = pb.ResumeSubscriptionResponse()

        def change(current: SubscriptionRecord) -> SubscriptionRecord:
            response.was_paused = current.controls.is_paused(self._now_us())
            return replace(current, controls=current.controls.resumed())

        await self._store(await self._record(request.topic, request.subscription), change, dry_run=request.dry_run)
        return response

    @rpc("LimitSubscription", needs=Rule.CONSUME, changes=Changes.AUDITED)
    async def limit(self, request: pb.LimitSubscriptionRequest, _context: Context) -> pb.LimitSubscriptionResponse:
        rate = request.rate_per_s if request.HasField("rate_per_s") else None
        concurrency = request.concurrency if request.HasField("concurrency") else None
        fair = request.fair if request.HasField("fair") else None
        per_key = request.per_key if request.HasField("per_key") else None
        if rate and not RATE_MIN <= rate <= RATE_MAX:
            raise invalid_argument(f"the rate must be from 1/min to {RATE_MAX:.0f}/s (per_second=`{rate}`)")
        if concurrency and concurrency > CONCURRENCY_MAX:
            raise invalid_argument(f"the concurrency must be at most {CONCURRENCY_MAX} (concurrency=`{concurrency}`)")
        if per_key and per_key > CONCURRENCY_MAX:
            raise invalid_argument(f"the limit per key must be at most {CONCURRENCY_MAX} (per_key=`{per_key}`)")
        if (fair or per_key) and (blocker := await self._fair_blocker()):
            raise operation_refused(f"a queue cannot be fair or have a limit per key yet, because {blocker}")
        record = await self._record(request.topic, request.subscription)
        wanted = record.controls.concurrency if concurrency is None else concurrency
        places = await self._places(record, wanted) if wanted else {}

        def change(current: SubscriptionRecord) -> SubscriptionRecord:
            if concurrency or fair or per_key:
                current = _as_queue(
                    current, "have a concurrency limit" if concurrency else "serve its keys in rotation"
                )
            if concurrency and concurrency != current.controls.concurrency:
                _check_places(current, concurrency, len(places))
            limited = current.controls.limited(rate, concurrency, fair, per_key)
            if fair is False and limited.per_key:
                raise operation_refused(
                    "a queue with a limit per key is always fair: remove that limit too "
                    f"(subscription=`{current.name}` per_key=`{limited.per_key}`)"
                )
            return replace(current, controls=limited)

        record = await self._store(record, change, dry_run=request.dry_run)
        controls = controls_to_message(record.controls.at(self._now_us()))
        return pb.LimitSubscriptionResponse(controls=controls, places=places, notices=_division_notices(places))

    async def _record(self, topic: str, name: str) -> SubscriptionRecord:
        """Returns a subscription that may have controls. Raises RpcError."""
        topic = topic_name(topic)
        await self._topics.get(topic)
        await self._topics.subscriptions.check_free(topic)
        record = await self._topics.subscriptions.current(topic, name) if is_name(name) else None
        if record is not None:
            return record
        if name and await self._groups.find(topic, name, open_only=True) is not None:
            raise operation_refused(
                "a Kafka consumer group cannot be paused or limited, because Kafka's fetch requests do not name their "
                "group: call pause() in its consumers, or limit its deliveries with `magnetar limits principal` "
                f"(group=`{name}`)"
            )
        raise subscription_not_found(topic, checked_name("subscription", name))

    async def _pause_warnings(self, record: SubscriptionRecord, *, reads_ages: bool) -> list[str]:
        """Warns of the topic's TTL and quota. Many workers may pause at once, so their requests read no ages."""

        async def age_s(shard_id: int) -> float:
            request = admin_pb2.DescribeShardRequest(
                topic=record.topic, shard_id=shard_id, subscriptions=[record.name], ages=True
            )
            with suppress(RpcError):  # The pause is already stored, so a warning must not fail the request.
                if (found := await self._owners.describe(request)) is not None:
                    return found.subscriptions[0].oldest_age_s
            return 0.0

        rules, layout = await self._topics.keeping(record.topic), await self._topics.get(record.topic)
        ages_s = await bounded_map(age_s, [one.shard_id for one in layout.shards if rules.ttl_us and reads_ages])
        until_us = record.controls.paused_until_us
        left_us = until_us and max(1, until_us - self._now_us())
        return pause_warnings(record.topic, rules, left_us, round(1e6 * max(ages_s, default=0)))

    async def _places(self, record: SubscriptionRecord, concurrency: int) -> dict[int, int]:
        """Returns the places of each shard. A sealed shard whose owner does not respond may have a backlog."""
        shards = (await self._topics.get(record.topic)).shards
        sealed = [shard.shard_id for shard in shards if shard.state is ShardState.SEALED]
        unfinished = await with_backlog(self._owners, record, sealed)
        return divide(concurrency, [shard.shard_id for shard in shards if shard.shard_id not in sealed], unfinished)

    async def _store(self, record: SubscriptionRecord, change: Change, *, dry_run: bool) -> SubscriptionRecord:
        """Changes the record, and waits until the shards have applied it."""
        if dry_run:
            if (changed := change(record)) != record:  # The standby can still show the limits.
                await self._topics.subscriptions.shadows.controls_change(record)
            return changed
        record = await self._topics.subscriptions.change_controls(record, change)

        async def update(shard_id: int) -> None:
            try:
                await self._owners.update_cursor(record.topic, shard_id, record.name)
            except RpcError as refused:
                if refused.reason not in CHANGES_OWNER:  # The next owner reads the record before it delivers.
                    raise

        await bounded_map(update, [shard.shard_id for shard in (await self._topics.get(record.topic)).shards])
        return record


def _as_queue(record: SubscriptionRecord, ability: str) -> SubscriptionRecord:
    """Makes sure that no later consumer turns the subscription into a stream, which would ignore the limit."""
    if record.type is SubscriptionType.STREAM:
        raise operation_refused(
            f"only a queue can {ability}, because a stream delivers each shard to one consumer in order: "
            f"limit its rate instead (subscription=`{record.name}`)"
        )
    return replace(record, type=SubscriptionType.QUEUE, may_change_type=False)


def _check_places(record: SubscriptionRecord, concurrency: int, shards: int) -> None:
    if concurrency < shards:
        raise operation_refused(
            f"the concurrency is divided among {shards} shards, including sealed ones with a backlog, and each needs "
            f"one place: allow at least {shards}, or merge shards with `magnetar topics merge` "
            f"(subscription=`{record.name}` concurrency=`{concurrency}`)"
        )


def _division_notices(places: dict[int, int]) -> list[str]:
    if len(places) < 2:
        return []
    fewest, most = min(places.values()), max(places.values())
    each = str(most) if fewest == most else f"{fewest} or {most}"
    return [
        f"the concurrency is divided among {len(places)} shards, which get {each} each: the places of a shard without "
        "a backlog stay unused"
    ]
