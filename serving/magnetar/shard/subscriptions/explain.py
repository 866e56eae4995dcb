"""Explains why a subscription's messages are not being delivered: causes, most likely first, each with a remedy.

1. The owner of a shard reports *blockers*, each with a reason, the affected consumer and details. A blocker is a
   condition that holds back messages. A condition that affects a single consumer is reported only if no other consumer
   could receive the messages (see `blocking`).
2. Any broker can combine the blockers of all shards (see `explain`), so that each cause is listed once with its total
   number of messages. A stream consumer is on standby if it is not active on any shard.
3. Having everything acknowledged also counts as a cause, because it explains why a consumer receives nothing.

Pure: this module does no I/O.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from magnetar.shard.dispatch.dispatcher import Waiting, WaitReason

CONSUMERS_NAMED_MAX = 5
"""Maximum number of consumers named for one cause."""

_DEFAULT_NAMESPACE = "public/default/"


@dataclass(frozen=True, slots=True)
class Blocker:
    """A condition that holds back messages in one shard.

    Attributes:
        reason: A value of WaitReason, or a reason that only a newer broker knows.
        messages: The number of affected messages.
        until_us: When the condition clears by itself, or 0 if that is unknown.
        last_us: If everything is acknowledged, the publish time of the last message, or 0 if no message is stored.
        detail: Text with information that only the shard's owner has.
    """

    reason: str
    shard_id: int
    consumer: str = ""
    messages: int = 0
    until_us: int = 0
    last_us: int = 0
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Explanation:
    """One cause.

    `shard_id` is 0 unless exactly one shard is affected, and `consumer` is empty unless one consumer is.
    """

    code: str
    text: str
    remedy: str = ""
    shard_id: int = 0
    consumer: str = ""
    messages: int = 0
    until_us: int = 0


_OF_SINGLE_CONSUMERS = {
    WaitReason.NO_CREDIT,
    WaitReason.BUFFER_FULL,
    WaitReason.RATE_LIMIT,
    WaitReason.CONSUMER_UNACKED,
    WaitReason.SUSPECT,
    WaitReason.LOST,
}

_BESIDES_IDLE = {
    WaitReason.STANDBY.value,
    WaitReason.EXPIRED.value,
    WaitReason.COMPACTED.value,
    WaitReason.FILTERED.value,
}
"""The reasons that can apply although all messages are acknowledged."""

_PEEK = "`magnetar subscriptions peek {topic} {name}"
_HEALTH = "`magnetar cluster health` shows what is wrong"

_TRANSACTIONS = "wait, or abort it with `magnetar transactions abort ID --yes`"
_WORDS = {
    WaitReason.NO_OWNER: ("no broker is responding for {shards}", _HEALTH),
    WaitReason.NOT_STORED: ("published messages cannot be stored in {shards}: {detail}", _HEALTH),
    WaitReason.QUOTA: (
        "producers are blocked because a subscription has reached the topic's backlog quota: {detail}",
        "add consumers to that subscription, or raise the quota with `magnetar topics policy {topic} --quota-bytes "
        "SIZE`",
    ),
    WaitReason.READ_FAILED: ("the broker cannot read {shards}: {detail}", _HEALTH),
    WaitReason.NO_SUBSCRIPTION: (
        "the topic has no subscription, so nothing is delivered",
        "`magnetar consume {topic} -g NAME --from earliest` creates one and prints its messages",
    ),
    WaitReason.PAUSED: ("the subscription is paused", "`magnetar subscriptions resume {topic} {name}` ends the pause"),
    WaitReason.NO_CONSUMER: (
        "no consumer is connected to take {messages}",
        "start a consumer of this subscription, or delete it: `magnetar subscriptions delete {topic} {name}`",
    ),
    WaitReason.ANCESTORS: (
        "parent shards must be consumed first to preserve key order: {detail}",
        _PEEK + "` shows the messages that are left in them",
    ),
    WaitReason.FORMER_FILTER: (
        "the consumers name a former filter of the subscription, which holds back {messages}",
        "start a consumer with the filter that `magnetar subscriptions describe {topic} {name}` shows",
    ),
    WaitReason.OPEN_TRANSACTION: (
        "an open transaction holds back {messages} in {shards}: {detail}",
        _TRANSACTIONS,
    ),
    WaitReason.HELD: (
        "{messages} in {shards} will be acknowledged or delivered again when a transaction ends: {detail}",
        _TRANSACTIONS,
    ),
    WaitReason.SUBSCRIPTION_RATE: (
        "the subscription has reached its rate limit",
        "wait, or raise the limit with `magnetar subscriptions limit {topic} {name} --rate RATE`",
    ),
    WaitReason.CONCURRENCY: (
        "the subscription's concurrency limit allows {shards} no more outstanding messages",
        "wait, or raise the limit with `magnetar subscriptions limit {topic} {name} --concurrency N`",
    ),
    WaitReason.PER_KEY: (
        "the keys that have waiting messages have reached the limit per key",
        "wait, or raise the limit with `magnetar subscriptions limit {topic} {name} --per-key N`",
    ),
    WaitReason.SUBSCRIPTION_UNACKED: (
        "consumers hold {messages} without acknowledging them, which is the limit for a subscription",
        "acknowledge or nack messages; " + _PEEK + " --state pending` shows them",
    ),
    WaitReason.DELAYED_MAX: (
        "nacks or Pulsar producers delayed {messages}, which is the limit, so the subscription receives no new "
        "messages",
        "fix the cause of the failures, or skip the messages: `magnetar subscriptions skip {topic} {name} --count N`",
    ),
    WaitReason.BROKER_DELAYED_MAX: (
        "the broker has too many delayed messages, including {messages} of this subscription, so the subscription "
        "receives no new messages",
        "fix the cause of the failures, skip the messages, or add a broker",
    ),
    WaitReason.LOOK_AHEAD: (
        "the broker is holding back {messages} behind earlier messages with the same keys, which is the limit",
        _PEEK + "` shows the earlier messages",
    ),
    WaitReason.CONSUMER_UNACKED: (
        "{consumers} received {messages} without acknowledging them, which is the limit for a consumer",
        "acknowledge or nack messages; " + _PEEK + " --state pending` shows them",
    ),
    WaitReason.NO_CREDIT: (
        "{consumers} received {messages} and did not request more yet",
        "start more consumers, or see what they are working on: " + _PEEK + " --state pending`",
    ),
    WaitReason.RATE_LIMIT: (
        "{consumers} reached the delivery rate limit of the namespace or the principal",
        "wait, or ask an operator to raise the limit; `magnetar limits list` shows it",
    ),
    WaitReason.BUFFER_FULL: (
        "{consumers} did not read what the broker sent",
        "check the consumer's program: its event loop may be blocked, or its network may be slow",
    ),
    WaitReason.SUSPECT: (
        "{consumers} received a message that may have crashed earlier consumers, and other such messages are waiting "
        "for the outcome",
        "if the message keeps crashing consumers, skip it: " + _PEEK + "` shows its id for `skip --id`",
    ),
    WaitReason.DRAINING: (
        "later messages of some keys are waiting for {consumers} to acknowledge the earlier ones",
        _PEEK + " --state pending` shows these",
    ),
    WaitReason.DELAYED: (
        "nacks or Pulsar producers delayed {messages}; none is due before {until}",
        "wait, or see which they are: " + _PEEK + " --state delayed`",
    ),
    WaitReason.LEASED: (
        "a gateway handed out {messages}, and the visibility timeout has not expired",
        "wait, or see which they are: " + _PEEK + " --state pending`",
    ),
    WaitReason.NOTHING_TO_READ: (
        "everything was delivered; waiting for {consumers} to acknowledge {messages}",
        _PEEK + " --state pending` shows them",
    ),
    WaitReason.SEEK: ("a seek is being stored", ""),
    WaitReason.NEW_OWNER: (
        "{shards} moved to another broker, which waits one second for the previous consumers to reconnect",
        "",
    ),
    WaitReason.LOST: ("{consumers} lost the connection; the broker waits one second for a reconnect", ""),
    WaitReason.RELEASED: (
        "{shards} will move to another consumer once the messages held by {consumers} are acknowledged or the "
        "release timeout expires",
        "",
    ),
    WaitReason.READING: ("the broker is reading messages", ""),
    WaitReason.EXPIRED: (
        "{messages} exceeded the topic's TTL or backlog quota and will not be delivered",
        "`magnetar topics policy {topic}` shows these rules",
    ),
    WaitReason.STANDBY: (
        "each shard of a stream has one active consumer, and no shard is left for {consumers}",
        "`magnetar topics split {topic}` adds shards; a queue subscription can have more consumers than shards",
    ),
    WaitReason.DEAD_LETTERS: (
        "consumers dead-lettered {messages}, which can be redriven",
        "`magnetar read {topic} --output json` shows why; `magnetar topics redrive {topic}` publishes them",
    ),
    WaitReason.SCHEDULED: ("{messages} in {topic} will be published when due", _PEEK + "` shows when they are due"),
    WaitReason.NOTHING_PUBLISHED: (
        "nothing has been published since the subscription's start position",
        "`magnetar subscriptions seek {topic} {name} --to earliest` delivers what was published before: {messages}",
    ),
    WaitReason.ALL_ACKNOWLEDGED: ("all messages are acknowledged{last}", ""),
    WaitReason.FILTERED: (
        "the subscription receives only messages that match its filter {detail}{skipped}",
        "a filter compares properties, not fields of the payload, with exact strings; `magnetar subscriptions "
        "set-filter {topic} {name}` replaces it",
    ),
    WaitReason.COMPACTED: (
        "the topic is compacted, so a consumer that starts at older messages of {shards} receives only the last "
        "message of each key",
        "to keep every message for longer, set `magnetar topics policy {topic} --compaction-lag PERIOD`",
    ),
}
"""The description and remedy for each reason, in the order in which causes are listed."""

_ORDER = {reason.value: place for place, reason in enumerate(_WORDS)}


def blocking(waiting: Iterable[Waiting], consumers: Collection[int], *, keeps_order: bool) -> list[Waiting]:
    """Filters the dispatcher's wait reasons down to the ones that actually hold back messages.

    In a queue, a reason that affects one consumer holds back nothing as long as another consumer is unaffected. With
    key ordering, such a reason does hold back messages, because the messages for that consumer's keys cannot go to
    another consumer.
    """
    reasons = list(waiting)
    concerned = {one.consumer for one in reasons if one.reason in _OF_SINGLE_CONSUMERS}
    if keeps_order or concerned >= set(consumers):
        return reasons
    return [one for one in reasons if one.reason not in _OF_SINGLE_CONSUMERS]


def is_stuck(blocking: Iterable[Waiting]) -> bool:
    """Returns whether none of these reasons explains why nothing is delivered although messages are available.

    Delays and leases affect only some messages, and standby consumers are not needed for delivery.
    """
    return all(one.reason in (WaitReason.DELAYED, WaitReason.LEASED, WaitReason.STANDBY) for one in blocking)


def limited(blockers: Iterable[Blocker]) -> list[Blocker]:
    """Returns at most CONSUMERS_NAMED_MAX + 1 blockers per reason, ordered by descending message count.

    If a reason has more blockers, its last blocker in the result also counts the messages of the omitted blockers. The
    limit is needed because a shard can have 10,000 consumers.
    """
    by_reason: dict[str, list[Blocker]] = {}
    for blocker in blockers:
        by_reason.setdefault(blocker.reason, []).append(blocker)
    kept: list[Blocker] = []
    for same in by_reason.values():
        same.sort(key=lambda one: -one.messages)
        named, others = same[:CONSUMERS_NAMED_MAX], same[CONSUMERS_NAMED_MAX:]
        kept += named
        if others:
            kept.append(replace(others[0], messages=sum(one.messages for one in others)))
    return kept


def explain(topic: str, subscription: str, blockers: Sequence[Blocker], begun_us: int = 0) -> list[Explanation]:
    """Returns the causes, most likely first.

    Args:
        begun_us: When the subscription started, if it started at the end of the topic.
    """
    idle = [one for one in blockers if one.reason == WaitReason.ALL_ACKNOWLEDGED.value]
    busy = [one for one in blockers if one.reason != WaitReason.ALL_ACKNOWLEDGED.value]
    if idle and all(one.reason in _BESIDES_IDLE for one in busy):
        busy.append(_idle(idle, begun_us))
    by_reason: dict[str, list[Blocker]] = {}
    for blocker in busy:
        by_reason.setdefault(blocker.reason, []).append(blocker)
    ranked = sorted(by_reason, key=lambda reason: _ORDER.get(reason, len(_ORDER)))
    return [_cause(topic, subscription, by_reason[reason]) for reason in ranked]


def _idle(idle: Sequence[Blocker], begun_us: int) -> Blocker:
    """Returns the blocker for a subscription that has nothing left to consume in any shard."""
    last_us = max(one.last_us for one in idle)
    if last_us <= begun_us:
        return Blocker(WaitReason.NOTHING_PUBLISHED.value, 0, messages=sum(one.messages for one in idle))
    return Blocker(WaitReason.ALL_ACKNOWLEDGED.value, 0, last_us=last_us)


def on_standby(shards_of: Iterable[tuple[str, bool]]) -> list[Blocker]:
    """Returns a blocker for each stream consumer that is not active on any shard.

    Args:
        shards_of: One pair per consumer and shard: the consumer's name and whether it is active on that shard.
    """
    active: dict[str, bool] = {}
    for consumer, is_active in shards_of:
        active[consumer] = active.get(consumer, False) or is_active
    return [Blocker(WaitReason.STANDBY.value, 0, consumer) for consumer, is_used in active.items() if not is_used]


def sentence(blocker: Blocker) -> str:
    """Describes one blocker in words."""
    return _cause("", "", [blocker]).text


def _cause(topic: str, subscription: str, same: Sequence[Blocker]) -> Explanation:
    """Combines blockers that have the same reason into one explanation."""
    shards = sorted({one.shard_id for one in same if one.shard_id})
    consumers = list(dict.fromkeys(one.consumer for one in same))
    messages = sum(one.messages for one in same)
    until_us = min((one.until_us for one in same if one.until_us), default=0)
    last_us = max(one.last_us for one in same)
    details = list(dict.fromkeys(one.detail for one in same if one.detail))
    text, remedy = _words_of(same[0].reason)
    facts = {
        "topic": topic.removeprefix(_DEFAULT_NAMESPACE),
        "name": subscription,
        "shards": _listed("shard", [str(shard) for shard in shards]),
        "consumers": _listed("consumer", [f"`{name}`" for name in consumers if name]) or "an unnamed consumer",
        "messages": f"{messages:,} message{'' if messages == 1 else 's'}",
        "until": _time(until_us),
        "skipped": f", which has skipped at least {messages:,}" if messages else "",
        "last": f"; the last one was published at {_time(last_us)}" if last_us else "",
        "detail": "; ".join(details[:CONSUMERS_NAMED_MAX]),
    }
    return Explanation(
        same[0].reason,
        text.format_map(facts),
        remedy.format_map(facts) if messages or "{messages}" not in remedy else "",
        shards[0] if len(shards) == 1 else 0,
        consumers[0] if len(consumers) == 1 else "",
        messages,
        until_us,
    )


def _words_of(reason: str) -> tuple[str, str]:
    known = next((words for code, words in _WORDS.items() if code.value == reason), None)
    return known or ("{detail}", "")


def _listed(kind: str, names: Sequence[str]) -> str:
    """Formats a list of names, such as "shard 3" or "shards 3, 4 and others"."""
    if len(names) <= 1:
        return f"{kind} {names[0]}" if names else ""
    shown = ", ".join(names[:CONSUMERS_NAMED_MAX])
    return f"{kind}s {shown}{' and others' if len(names) > CONSUMERS_NAMED_MAX else ''}"


def _time(time_us: int) -> str:
    return datetime.fromtimestamp(time_us / 1e6, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
