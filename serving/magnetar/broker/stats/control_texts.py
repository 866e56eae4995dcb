"""Describes the pause and the limits of a subscription and their effects, for health, `magnetar why` and warnings.

Pure: this module does no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime

from magnetar.managed_log.segments.retention import RetentionRules
from magnetar.metadata.model.controls import DeliveryControls
from magnetar.metadata.model.records import ShardState, SubscriptionRecord, TopicRecord
from magnetar.node.wording import number_of
from magnetar.runtime.message_rates import message_rate_text
from magnetar.shard.limits.places import divide
from magnetar.shard.subscriptions.explain import Explanation
from magnetar.wire.names import DEFAULT_NAMESPACE, DEFAULT_TENANT

PAUSED, RATE, CONCURRENCY, NO_CONSUMER = "paused", "subscription-rate", "concurrency-limit", "no-consumer"
PER_KEY = "per-key-limit"
"""The codes of causes."""


def pause_notice(topic: str, name: str, controls: DeliveryControls) -> str:
    """Describes a pause that has not ended."""
    return f"subscription {name} of topic {topic} is {_pause(controls)}: {_command('resume', topic, name)} resumes it"


def with_controls(
    causes: Sequence[Explanation],
    record: SubscriptionRecord,
    layout: TopicRecord,
    backlogs: Mapping[int, int],
    now_us: int,
) -> list[Explanation]:
    """Adds what only the subscription's record knows to the causes that its shards have reported.

    Args:
        backlogs: The unacknowledged messages of each shard whose backlog is known.
    """
    causes = [_with_limit(cause, record, layout, backlogs) for cause in causes]
    if not record.controls.is_paused(now_us):
        return causes
    # An autoscaler stops the workers of a paused subscription, so the advice to start them or delete it would mislead.
    text, messages = f"the subscription is {_pause(record.controls)}", sum(backlogs.values())
    text += f"; its backlog is {number_of(messages, 'message')}" if messages else ""
    text += ", and no consumer is connected" if any(cause.code == NO_CONSUMER for cause in causes) else ""
    remedy = f"{_command('resume', record.topic, record.name)} resumes it"
    pause = Explanation(PAUSED, text, remedy, messages=messages, until_us=record.controls.paused_until_us)
    return [pause, *(cause for cause in causes if cause.code not in (PAUSED, NO_CONSUMER))]


def _with_limit(
    cause: Explanation, record: SubscriptionRecord, layout: TopicRecord, backlogs: Mapping[int, int]
) -> Explanation:
    controls, words = record.controls, (record.topic, record.name)
    if cause.code == RATE and controls.rate_per_s:
        text = f"the subscription has reached its rate limit of {message_rate_text(controls.rate_per_s)}"
        remedy = f"more consumers do not help; {_command('limit', *words, '--rate RATE')} changes the limit"
        return replace(cause, text=text, remedy=remedy)
    if cause.code == PER_KEY and controls.per_key:
        text = f"the keys that have waiting messages have reached the limit of {controls.per_key:,} per key"
        remedy = f"more consumers do not help; {_command('limit', *words, '--per-key NUMBER')} changes the limit"
        return replace(cause, text=text, remedy=remedy)
    if cause.code != CONCURRENCY or not controls.concurrency:
        return cause
    text = f"the subscription has reached its concurrency limit of {controls.concurrency:,}"
    remedy = f"more consumers do not help; {_command('limit', *words, '--concurrency NUMBER')} changes the limit"
    if unused := _unused_places(controls.concurrency, layout, backlogs):
        text = (
            f"the subscription's concurrency of {controls.concurrency:,} is divided among its shards: "
            f"{f'shard {cause.shard_id} uses all its' if cause.shard_id else 'some shards use all their'} places, "
            f"while other shards leave {number_of(unused, 'place')} unused"
        )
        remedy += ", and fewer shards or more evenly spread keys leave fewer places unused"
    return replace(cause, text=text, remedy=remedy)


def _unused_places(concurrency: int, layout: TopicRecord, backlogs: Mapping[int, int]) -> int:
    """Counts the places that shards cannot fill, because their backlog is too small."""
    sealed = {shard.shard_id for shard in layout.shards if shard.state is ShardState.SEALED}
    others = [shard.shard_id for shard in layout.shards if shard.shard_id not in sealed]
    places = divide(concurrency, others, [shard_id for shard_id in sealed if backlogs.get(shard_id, 1)])
    return sum(max(0, count - backlogs.get(shard_id, count)) for shard_id, count in places.items())


def pause_warnings(topic: str, rules: RetentionRules, duration_us: int, oldest_age_us: int) -> list[str]:
    """Returns a warning for each rule of the topic that can drop messages or block producers during a pause.

    The future rate of publishing is unknown, so every quota gets a warning.

    Args:
        duration_us: How much longer the pause lasts, or 0 if it lasts until the subscription is resumed.
        oldest_age_us: The age of the subscription's oldest unacknowledged message, or 0 if there is none.
    """
    warnings, policy = [], f"magnetar topics policy {_short(topic)}"
    left_us = max(0, rules.ttl_us - oldest_age_us)
    if rules.ttl_us and (not duration_us or duration_us >= left_us):
        warnings.append(
            f"the topic's TTL can begin to drop the backlog in {_period(left_us)}, while the subscription is paused: "
            f"resume it before then, or raise the TTL with `{policy} --ttl PERIOD`"
        )
    if rules.quota_bytes:
        effect = "its oldest messages are dropped" if rules.drops_oldest else "the topic's producers are blocked"
        warnings.append(
            f"if the backlog reaches the topic's quota of {rules.quota_bytes:,} bytes in a shard during the pause, "
            f"{effect}: resume the subscription before then, or raise the quota with `{policy} --quota-bytes SIZE`"
        )
    return warnings


def _pause(controls: DeliveryControls) -> str:
    end = _time(controls.paused_until_us) if controls.paused_until_us else "it is resumed"
    return f"paused by {controls.paused_by} since {_time(controls.paused_us)}, until {end}"


def _command(verb: str, topic: str, *words: str) -> str:
    return f"`magnetar subscriptions {verb} {_short(topic)} {' '.join(words)}`"


def _short(topic: str) -> str:
    return topic.removeprefix(f"{DEFAULT_TENANT}/{DEFAULT_NAMESPACE}/")


def _time(time_us: int) -> str:
    return f"{datetime.fromtimestamp(time_us / 1e6, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _period(period_us: int) -> str:
    """Formats a period in a single unit, rounded down."""
    seconds = period_us // 1_000_000
    for unit, size_s in (("day", 86_400), ("hour", 3_600), ("minute", 60)):
        if seconds >= 2 * size_s:
            return number_of(seconds // size_s, unit)
    return number_of(seconds, "second")
