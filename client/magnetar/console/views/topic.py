"""The pages of a topic and of a subscription.

Pure: this module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING

from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.topic_list import topic_bytes, waiting
from magnetar.console.widgets.chart import Chart
from magnetar.console.widgets.page import (
    Cell,
    Figure,
    Page,
    Piece,
    Remark,
    Section,
    change_path,
    command,
    measured,
    number,
    pieces,
    remark,
    short,
    subscription_path,
    topic_path,
)
from magnetar.console.widgets.shard_map import shard_map
from magnetar.text.format import human_bytes, human_seconds, number_of

if TYPE_CHECKING:
    from magnetar.client import (
        Cause,
        PastCut,
        ShardDescription,
        SubscriptionDescription,
        SubscriptionSummary,
        TopicDescription,
    )
    from magnetar.console.data.query_cache import Seen

ROWS_MAX = 200
"""Maximum number of shards or consumers shown. The command line shows all of them."""

RESHARDS_MAX = 10
SLOTS = 65536


def topic_page(
    name: str,
    topic: Seen[TopicDescription],
    subscriptions: Seen[list[SubscriptionSummary]],
    actions: Sequence[tuple[str, str]] = (),
    charts: Sequence[Chart] = (),
) -> Page:
    found = topic.value
    shards = () if found is None else found.shards
    return Page(
        short(name),
        summary="" if found is None else f"Topic with {number_of(len(shards), 'shard')}",
        actions=() if found is None else actions,
        remarks=[
            *missing([topic, subscriptions]),
            *(
                remark("bad", f"shard {one.shard} cannot store new messages: {one.stalled_because}")
                for one in shards
                if one.stalled_because
            ),
        ],
        figures=[] if found is None else _figures(found),
        charts=charts,
        shards=None if found is None else shard_map(found),
        sections=[_subscriptions(name, subscriptions), _shards(topic), *_cuts(() if found is None else found.cuts)],
        command=command("topics", "describe", short(name)),
    )


def topic_actions(topic: str, subscriptions: Seen[list[SubscriptionSummary]]) -> list[tuple[str, str]]:
    """Returns the links to a topic's actions. Only dead-letter topics have the `redrive` subscription."""
    has_letters = any(one.subscription == "redrive" for one in subscriptions.value or ())
    return [
        ("Publish a test message", change_path(topic_path(topic), "publish")),
        *([("Republish dead letters", change_path(topic_path(topic), "redrive"))] if has_letters else []),
        ("Split", change_path(topic_path(topic), "split")),
        ("Merge", change_path(topic_path(topic), "merge")),
        ("Policy", change_path(topic_path(topic), "policy")),
        ("Delete", change_path(topic_path(topic), "delete")),
    ]


def _figures(topic: TopicDescription) -> list[Figure]:
    size, _, unit = human_bytes(topic_bytes(topic)).partition(" ")
    messages = sum(shard.end_offset - shard.start_offset for shard in topic.shards)
    return [Figure(f"{messages:,}", "", "messages stored"), Figure(size, unit, "size before replication")]


def _subscriptions(topic: str, subscriptions: Seen[list[SubscriptionSummary]]) -> Section:
    return Section(
        "Subscriptions",
        ("subscription", "type", "consumers", "backlog"),
        [
            (
                Cell(one.subscription, href="" if one.type == "kafka" else subscription_path(topic, one.subscription)),
                Cell(one.type or "-"),
                number(one.consumers, tone="warn" if one.backlog_messages and not one.consumers else ""),
                waiting(one),
            )
            for one in subscriptions.value or ()
        ],
        empty(subscriptions, "The topic has no subscriptions. A consumer creates one when it first connects."),
    )


def _shards(topic: Seen[TopicDescription]) -> Section:
    shards = () if topic.value is None else topic.value.shards
    return Section(
        _counted("Shards", len(shards)),
        ("shard", "state", "share of keys", "broker", "messages", "segments", "stored"),
        [_shard(shard) for shard in shards[:ROWS_MAX]],
        empty(topic, ""),
    )


def _shard(shard: ShardDescription) -> Sequence[Cell]:
    first, last = shard.slots
    return (
        Cell(str(shard.shard)),
        Cell(shard.state.lower()),
        Cell(f"{100 * (last - first + 1) / SLOTS:.3g}", "%", is_number=True),
        Cell(shard.owner or "-"),
        number(shard.end_offset - shard.start_offset),
        number(len(shard.segments)),
        measured(human_bytes(sum(segment.bytes for segment in shard.segments))),
    )


def _cuts(cuts: Sequence[PastCut]) -> list[Section]:
    if not cuts:
        return []
    newest = cuts[: -RESHARDS_MAX - 1 : -1]
    return [Section("Splits and merges", ("time (UTC)", "change", "reason"), [_cut(cut) for cut in newest])]


def _cut(cut: PastCut) -> Sequence[Cell]:
    parents, children = (" + ".join(str(part.shard) for part in parts) for parts in (cut.parents, cut.children))
    verb = "split" if cut.kind == "split" else "merged"
    return (Cell(f"{cut.time:%Y-%m-%d %H:%M:%S}"), Cell(f"{parents} {verb} into {children}"), Cell(cut.reason))


def subscription_actions(topic: str, name: str) -> list[tuple[str, str]]:
    path = subscription_path(topic, name)
    return [
        ("Move position", change_path(path, "move")),
        ("Skip messages", change_path(path, "skip")),
        ("Delete", change_path(path, "delete")),
    ]


def subscription_page(
    topic: str,
    name: str,
    subscription: Seen[SubscriptionDescription],
    causes: Seen[Sequence[Cause]],
    actions: Sequence[tuple[str, str]] = (),
    charts: Sequence[Chart] = (),
) -> Page:
    found = subscription.value
    words = (short(topic), name)
    notes = []
    if found is not None and found.uncounted_shards:
        notes.append(
            remark(
                "warn",
                f"The messages of {number_of(found.uncounted_shards, 'idle shard')} are not counted. "
                f"`{command('subscriptions', 'describe', *words)}` opens and counts them",
            )
        )
    return Page(
        name,
        summary="" if found is None else f"{(found.type or 'new').capitalize()} subscription of {short(topic)}",
        actions=actions,
        remarks=[*missing([subscription, causes]), *notes],
        figures=[] if found is None else _lag(found),
        charts=charts,
        sections=[_why(causes), _consumers(subscription), _positions(subscription)],
        links=[(f"Topic {short(topic)}", topic_path(topic))],
        command=command("subscriptions", "describe", *words),
    )


def _lag(found: SubscriptionDescription) -> list[Figure]:
    size, _, unit = human_bytes(found.backlog_bytes).partition(" ")
    figures = [Figure(f"{found.backlog_messages:,}", "", "messages in backlog"), Figure(size, unit, "backlog size")]
    if found.oldest_age_s:
        age, _, unit = human_seconds(found.oldest_age_s).partition(" ")
        figures.append(Figure(age, unit, "age of the oldest message"))
    return figures


def _why(causes: Seen[Sequence[Cause]]) -> Section:
    """Explains why messages wait. A cause may quote user text, so only remedies are scanned for commands."""
    remarks = [
        Remark("", [Piece(_sentence(cause.text) + " "), *pieces(_sentence(cause.remedy))])
        for cause in causes.value or ()
    ]
    return Section("Delivery status", empty=empty(causes, "Messages are being delivered."), remarks=remarks)


def _sentence(text: str) -> str:
    """Capitalizes the text and appends a full stop, unless the text ends with a command."""
    return text[:1].upper() + text[1:] + ("" if not text or text.endswith("`") else ".")


def _consumers(subscription: Seen[SubscriptionDescription]) -> Section:
    consumers = () if subscription.value is None else subscription.value.consumers
    return Section(
        _counted("Consumers", len(consumers)),
        ("consumer", "client", "shard", "in flight", "free prefetch capacity"),
        [
            (
                Cell(one.consumer),
                Cell(one.client),
                Cell(str(one.shard) if one.active else f"{one.shard}, on standby"),
                number(one.unacked_messages),
                number(one.credit_messages),
            )
            for one in islice(consumers, ROWS_MAX)
        ],
        empty(subscription, "No consumer is connected."),
    )


def _positions(subscription: Seen[SubscriptionDescription]) -> Section:
    cursors = () if subscription.value is None else subscription.value.shards
    return Section(
        _counted("Shards", len(cursors)),
        ("shard", "first unacknowledged offset", "end offset", "backlog", "in flight"),
        [
            (
                Cell(str(one.shard)),
                number(one.floor),
                number(one.end_offset),
                number(one.backlog_messages),
                number(one.unacked_messages),
            )
            for one in islice(cursors, ROWS_MAX)
        ],
        empty(subscription, "No offsets are known for this subscription."),
    )


def _counted(title: str, rows: int) -> str:
    return title if rows <= ROWS_MAX else f"{title}: {ROWS_MAX} of {rows:,}"
