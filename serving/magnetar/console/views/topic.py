"""The pages of a topic, a shard and a subscription.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING
from urllib.parse import quote

from magnetar.console.views.segments import segment_map, shard_bytes, total_bytes
from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.topic_list import topic_size, waiting
from magnetar.console.widgets.chart import Chart
from magnetar.console.widgets.page import (
    Cell,
    Figure,
    Page,
    Piece,
    Remark,
    Section,
    bar,
    bookie_path,
    broker_path,
    change_path,
    command,
    figure,
    measured,
    messages_path,
    number,
    pieces,
    quoting,
    remark,
    shard_path,
    short,
    subscription_path,
    topic_path,
)
from magnetar.console.widgets.paging import Paging
from magnetar.console.widgets.shard_map import shard_map
from magnetar.text.backlog_by_key import has_keys, key_text, partial_count
from magnetar.text.controls import control_facts, control_summary
from magnetar.text.format import at_least, human_bytes, human_seconds, number_of
from magnetar.text.shards import stalled_shards
from magnetar.wire.filters import filter_of, filter_text

if TYPE_CHECKING:
    from magnetar.client import (
        BookieDescription,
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
_SHARD_COLUMNS = ("shard", "state", "share of keys", "broker", "messages", "segments", "on bookies")


def topic_page(
    name: str,
    topic: Seen[TopicDescription],
    subscriptions: Seen[list[SubscriptionSummary]],
    actions: Sequence[tuple[str, str]] = (),
    charts: Sequence[Chart] = (),
    bookies: Sequence[BookieDescription] = (),
) -> Page:
    """Builds the page of a topic. `bookies` is empty if the user may not view servers, which are then not linked."""
    found = topic.value
    shards = () if found is None else found.shards
    return Page(
        short(name),
        summary="" if found is None else f"Topic with {number_of(len(shards), 'shard')}",
        actions=() if found is None else actions,
        remarks=[
            *missing([topic, subscriptions]),
            *(remark("bad", f"{which} cannot store new messages: {why}") for which, why in stalled_shards(shards)),
        ],
        figures=[] if found is None else _figures(found),
        charts=charts,
        shards=None if found is None else shard_map(found),
        segments=segment_map(name, shards, bookies),
        sections=[
            *_tiers(shards),
            *_compaction(shards),
            _subscriptions(name, subscriptions),
            _shards(name, topic, links=bool(bookies)),
            *_cuts(() if found is None else found.cuts),
        ],
        command=command("topics", "describe", short(name)),
    )


def topic_actions(topic: str, subscriptions: Seen[list[SubscriptionSummary]]) -> list[tuple[str, str]]:
    """Returns the links to a topic's actions.

    The link for republishing dead letters appears if the topic has the subscription `redrive`, which only dead-letter
    topics have.
    """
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
    messages = sum(shard.end_offset - shard.start_offset for shard in topic.shards)
    stored = at_least(f"{messages:,}", is_complete=all(shard.end_known for shard in topic.shards))
    return [figure(stored, "messages stored"), figure(topic_size(topic), "size before replication")]


def _compaction(shards: Sequence[ShardDescription]) -> list[Section]:
    """Returns how far each shard is compacted, or nothing if the topic is not compacted."""
    rows = [
        (Cell(str(one.shard)), number(offset), Cell(human_bytes(one.dirty_bytes)), Cell(one.compaction_problem or ""))
        for one in shards
        if (offset := one.compacted_to) is not None
    ]
    return [Section("Compaction", ("shard", "compacted to", "uncompacted", "delayed because"), rows)] if rows else []


def _tiers(shards: Sequence[ShardDescription]) -> list[Section]:
    """Returns the size and the oldest message of each storage tier, or nothing if no message is archived."""
    archives = [shard.archive for shard in shards if shard.archive]
    if not archives:
        return []
    # A shard without an archive does not report the time of its oldest message, so the minimum is then unknown.
    local = [shard.archive.oldest_local if shard.archive else None for shard in shards if shard_bytes(shard)]
    tiers = (
        ("bookies", sum(map(shard_bytes, shards)), min(filter(None, local)) if local and all(local) else None),
        ("archive", sum(one.bytes for one in archives), min(one.oldest for one in archives)),
    )
    total = sum(map(total_bytes, shards))
    rows = [
        (
            Cell(tier),
            bar(measured(human_bytes(size)), size, total),
            Cell(f"{oldest:%Y-%m-%d %H:%M:%S}" if oldest else "-"),
        )
        for tier, size, oldest in tiers
    ]
    note = "Sizes are before replication. Recently archived messages are in both tiers."
    return [Section("Storage tiers", ("tier", "size", "oldest message (UTC)"), rows, note=note)]


def _subscriptions(topic: str, subscriptions: Seen[list[SubscriptionSummary]]) -> Section:
    return Section(
        "Subscriptions",
        ("subscription", "type", "consumers", "backlog"),
        [
            (
                Cell(one.subscription, href=subscription_path(topic, one.subscription)),
                *type_and_consumers(one),
                waiting(one),
            )
            for one in subscriptions.value or ()
        ],
        empty(subscriptions, "The topic has no subscriptions. A consumer creates one when it first connects."),
    )


def type_and_consumers(found: SubscriptionSummary) -> tuple[Cell, Cell]:
    """Returns the cells of a subscription in a list. A paused subscription does not need consumers."""
    is_unattended = found.backlog_messages and not found.consumers and not found.paused
    kind = Cell(found.type or "-", control_summary(found), tone="warn" if found.paused else "")
    return kind, number(found.consumers, tone="warn" if is_unattended else "")


def _shards(name: str, topic: Seen[TopicDescription], *, links: bool) -> Section:
    shards = () if topic.value is None else topic.value.shards
    return Section(
        _counted("Shards", len(shards)),
        _SHARD_COLUMNS,
        [_shard(name, shard, links=links) for shard in shards[:ROWS_MAX]],
        empty(topic, ""),
    )


def _shard(topic: str, shard: ShardDescription, *, links: bool) -> Sequence[Cell]:
    first, last = shard.slots
    return (
        _shard_link(topic, shard.shard),
        Cell(shard.state.lower(), tone="" if shard.state == "OPEN" else "muted", is_state=True),
        Cell(f"{100 * (last - first + 1) / SLOTS:.3g}", "%", is_number=True),
        Cell(shard.owner or "-", href=broker_path(shard.owner) if shard.owner and links else ""),
        measured(at_least(f"{shard.end_offset - shard.start_offset:,}", is_complete=shard.end_known)),
        number(len(shard.segments)),
        measured(at_least(human_bytes(shard_bytes(shard)), is_complete=shard.end_known)),
    )


def _shard_link(topic: str, shard: int, note: str = "") -> Cell:
    return Cell(str(shard), note, shard_path(topic, shard))


def shard_page(
    name: str,
    id: str,
    topic: Seen[TopicDescription],
    bookies: Sequence[BookieDescription],
    paging: Paging,
    *,
    shows_messages: bool,
) -> Page:
    title, actions = f"Shard {id} of {short(name)}", [(f"Topic {short(name)}", topic_path(name))]
    found = topic.value
    shard = next((one for one in (found.shards if found else ()) if str(one.shard) == id), None)
    if found is None or shard is None:
        gone = "The topic has no such shard. A shard that was split or merged is deleted with its last message."
        return Page(title, empty(topic, gone), missing([topic]), actions=actions)
    if shows_messages:
        actions.append(("Messages", f"{messages_path(name)}?shard={id}"))
    existing = {one.shard for one in found.shards}
    actions += [(f"Parent shard {one}", shard_path(name, one)) for one in shard.parents if one in existing]
    actions += [
        (f"Child shard {one.shard}", shard_path(name, one.shard)) for one in found.shards if shard.shard in one.parents
    ]
    rows = [
        (
            Cell(str(one.ledger)),
            Cell(one.state.lower().replace("_", " "), tone="" if one.state == "OPEN" else "muted", is_state=True),
            number(one.first_offset),
            measured(at_least(f"{one.messages:,}", is_complete=shard.end_known or one.state == "CLOSED")),
            measured(at_least(human_bytes(one.bytes), is_complete=shard.end_known or one.state == "CLOSED")),
            Cell("", links=[(b or "(missing)", bookie_path(b) if b and bookies else "") for b in one.ensemble]),
        )
        for one in paging.of(shard.segments[::-1])
    ]
    columns = ("segment", "state", "first offset", "messages", "size", "bookies")
    note = "If a bookie was replaced while a segment was being written, only its replacement is shown."
    stalled = [remark("bad", f"The shard cannot store new messages: {shard.stalled_because}")]
    return Page(
        title,
        f"Kafka partition {found.partitions.index(shard.shard)}"
        if shard.shard in found.partitions
        else f"Holds the keys whose hash is between {shard.slots[0]} and {shard.slots[1]}",
        remarks=[*missing([topic]), *(stalled if shard.stalled_because else [])],
        actions=actions,
        figures=[
            figure(f"{shard.start_offset:,}", "start offset"),
            figure(at_least(f"{shard.end_offset:,}", is_complete=shard.end_known), "end offset"),
        ],
        segments=segment_map(name, [shard], bookies),
        sections=[
            Section("", _SHARD_COLUMNS, [_shard(name, shard, links=bool(bookies))]),
            *_tiers([shard]),
            Section("Segments, newest first", columns, rows, "The shard has no segments on bookies.", note=note),
        ],
        links=paging.links(len(shard.segments)),
        command=command("topics", "describe", short(name)),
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


def subscription_actions(topic: str, found: SubscriptionDescription) -> list[tuple[str, str]]:
    path = f"{topic_path(topic)}/subscriptions/{quote(found.subscription, safe='')}"
    return [
        ("Resume", change_path(path, "resume")) if found.paused else ("Pause", change_path(path, "pause")),
        ("Limits", change_path(path, "limit")),
        ("Move position", change_path(path, "move")),
        ("Skip messages", change_path(path, "skip")),
        ("Replace filter", change_path(path, "filter")),
        ("Delete", change_path(path, "delete")),
    ]


def subscription_page(
    topic: str,
    name: str,
    subscription: Seen[SubscriptionDescription],
    causes: Seen[Sequence[Cause]],
    actions: Sequence[tuple[str, str]] = (),
    charts: Sequence[Chart] = (),
    by_key: Seen[SubscriptionDescription] | None = None,
) -> Page:
    found = subscription.value
    words = (short(topic), name)
    # A principal's name is user text, so the facts are not scanned for commands.
    notes = [
        Remark("warn" if fact == "paused" else "", [Piece(f"{fact.capitalize()} {text}.")])
        for fact, text in (() if found is None else control_facts(found))
    ]
    if found is not None and found.uncounted_shards:
        notes.append(
            remark(
                "warn",
                f"The messages of {number_of(found.uncounted_shards, 'idle or unavailable shard')} are not counted. "
                f"`{command('subscriptions', 'describe', *words)}` opens and counts them",
            )
        )
    where = f", with the filter {filter_text(filter_of(found.where))}" if found is not None and found.where else ""
    return Page(
        name,
        summary="" if found is None else f"{(found.type or 'new').capitalize()} subscription of {short(topic)}{where}",
        actions=actions,
        remarks=[*missing([subscription, causes]), *notes],
        figures=[] if found is None else _lag(found),
        charts=charts,
        sections=[
            _why(causes),
            *_largest_keys(words, by_key),
            _consumers(topic, subscription),
            _positions(topic, subscription),
        ],
        links=[(f"Topic {short(topic)}", topic_path(topic))],
        command=command("subscriptions", "describe", *words),
    )


def group_actions(topic: str, name: str) -> list[tuple[str, str]]:
    return [
        ("Reset offsets", f"{change_path(f'{topic_path(topic)}/group', 'reset-offsets')}?name={quote(name, safe='')}")
    ]


def group_page(
    topic: str,
    group: Seen[SubscriptionDescription],
    partitions: Sequence[int],
    charts: Sequence[Chart],
    actions: Sequence[tuple[str, str]] = (),
) -> Page:
    """Builds the page of a Kafka consumer group in one topic. `partitions` has the shard id of each partition."""
    found = group.value
    assert found is not None
    cursors, members = {one.shard: one for one in found.shards}, {one.shard: one for one in found.consumers}
    rows = []
    for shard in sorted(cursors.keys() | members.keys()):
        cursor, member = cursors.get(shard), members.get(shard)
        offsets = (cursor.floor, cursor.end_offset, cursor.backlog_messages) if cursor else None
        rows.append(
            (
                Cell(str(partitions.index(shard)) if shard in partitions else "-"),
                _shard_link(topic, shard),
                *(map(number, offsets) if offsets else [measured("-")] * 3),
                Cell(member.consumer if member else "-"),
                Cell(member.client if member else "-"),
            )
        )
    columns = ("partition", "shard", "next offset", "end offset", "lag", "member", "client")
    note = "To delete the group, use a Kafka tool such as kafka-consumer-groups."
    return Page(
        found.subscription,
        f"Kafka consumer group of {short(topic)}",
        actions=actions,
        remarks=[*missing([group]), *(remark("warn", text) for text in found.waiting_for)],
        figures=_lag(found),
        charts=charts,
        sections=[Section("Partitions", columns, rows, note=note)],
        links=[(f"Topic {short(topic)}", topic_path(topic))],
        command=command("subscriptions", "describe", short(topic), found.subscription),
    )


def _lag(found: SubscriptionDescription) -> list[Figure]:
    counts = {"messages in backlog": f"{found.backlog_messages:,}", "backlog size": human_bytes(found.backlog_bytes)}
    figures = [figure(at_least(text, is_complete=not found.uncounted_shards), label) for label, text in counts.items()]
    if found.oldest_age_s:
        age, _, unit = human_seconds(found.oldest_age_s).partition(" ")
        figures.append(Figure(age, unit, "age of the oldest message"))
    return figures


def _why(causes: Seen[Sequence[Cause]]) -> Section:
    """Explains why messages wait. A cause may quote user text, so only remedies are scanned for commands."""
    remarks = [
        Remark("", [*quoting(_sentence(cause.text) + " "), *pieces(_sentence(cause.remedy))])
        for cause in causes.value or ()
    ]
    return Section("Delivery status", empty=empty(causes, "Messages are being delivered."), remarks=remarks)


def _largest_keys(words: tuple[str, str], counted: Seen[SubscriptionDescription] | None) -> list[Section]:
    if counted is None or counted.value is None or (found := counted.value.by_key) is None:
        return []
    title, partial = "Keys with the largest backlog", partial_count(found, counted.value.backlog_messages)
    if not found.slots and partial:
        text = f"The backlog is not counted by key. `{command('subscriptions', 'describe', *words)}` counts it"
        return [Section(title, remarks=[remark("", text)])]
    rows = [
        (
            Cell(key_text(one), is_code=True),
            Cell(f"{one.messages:,}", "or more" if partial else "", is_number=True),
            Cell(str(one.slot), is_number=True),
        )
        for one in found.slots
    ]
    note = f"Keys that share a slot count as one. Counted {human_seconds(counted.age_s)} ago. {_sentence(partial)}"
    return [Section(title, ("key", "backlog", "slot"), rows, note=note.strip())] if has_keys(found) else []


def _sentence(text: str) -> str:
    """Capitalizes the text and appends a full stop, unless the text ends with a command."""
    return text[:1].upper() + text[1:] + ("" if not text or text.endswith("`") else ".")


def _consumers(topic: str, subscription: Seen[SubscriptionDescription]) -> Section:
    consumers = () if subscription.value is None else subscription.value.consumers
    return Section(
        _counted("Consumers", len(consumers)),
        ("consumer", "client", "shard", "in flight", "free prefetch capacity"),
        [
            (
                Cell(one.consumer),
                Cell(one.client),
                _shard_link(topic, one.shard, "" if one.active else "on standby"),
                number(one.unacked_messages),
                number(one.credit_messages),
            )
            for one in islice(consumers, ROWS_MAX)
        ],
        empty(subscription, "No consumer is connected."),
    )


def _positions(topic: str, subscription: Seen[SubscriptionDescription]) -> Section:
    cursors = () if subscription.value is None else subscription.value.shards
    return Section(
        _counted("Shards", len(cursors)),
        ("shard", "first unacknowledged offset", "end offset", "backlog", "in flight"),
        [
            (
                _shard_link(topic, one.shard),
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
