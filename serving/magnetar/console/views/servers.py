"""The Brokers and Storage pages, and the pages of a single broker and a single bookie.

Pure: this module does no I/O.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING
from urllib.parse import quote

from magnetar.console.views.rebalance import automatic_section, operations_section
from magnetar.console.views.staleness import empty, missing
from magnetar.console.views.traffic import kept_section
from magnetar.console.widgets.page import (
    Cell,
    Figure,
    Page,
    Section,
    Tone,
    bar,
    bookie_path,
    broker_path,
    change_path,
    command,
    figure,
    measured,
    number,
    remark,
    shard_path,
    short,
    topic_path,
)
from magnetar.text.format import at_least, human_bytes, human_seconds, number_of, rough_period
from magnetar.text.quantities import human_rate
from magnetar.text.throttles import human_pace

if TYPE_CHECKING:
    from magnetar.client import (
        AutoBalancing,
        BookieDescription,
        BrokerDescription,
        BrokerDetails,
        ClusterTraffic,
        ClusterUsage,
        DownServer,
        RebalanceOperation,
        RepairStatus,
        TierStatus,
    )
    from magnetar.console.data.query_cache import Seen

LARGEST_SHOWN = 10
DETAIL_ROWS = 50
"""The number of topics on the page of a bookie, and of shards on the page of a broker."""

FULL_SOON_S = 24 * 3600
"""A disk that will be full within this time counts as a problem. Brokers use the same threshold."""

FULL_PERCENT = 90
"""The usage at which a disk is highlighted. A bookie stops writing at a slightly higher usage."""


def brokers_page(
    brokers: Seen[list[BrokerDescription]], down: Sequence[DownServer] = (), *, may_change: bool = False
) -> Page:
    found = brokers.value or ()
    shards = sum(broker.shards for broker in found)
    return Page(
        "Brokers",
        summary=f"{number_of(len(found), 'broker')} with {number_of(shards, 'shard')}" if found else "",
        remarks=missing([brokers]),
        actions=[("Rebalance", "/cluster/change/rebalance?goal=brokers")] if may_change else [],
        sections=[brokers_section(brokers, "", down=down, may_change=may_change)],
        command=command("brokers", "list"),
    )


def brokers_section(
    brokers: Seen[list[BrokerDescription]],
    title: str = "Brokers",
    *,
    down: Sequence[DownServer] = (),
    may_change: bool = False,
) -> Section:
    running = {one.id for one in brokers.value or ()}
    crashed = [_crashed(one, may_change) for one in down if one.role == "broker" and one.id not in running]
    return Section(
        title,
        ("broker", "state", "shards", "address", "version", *["action"] * may_change),
        crashed
        + [
            (
                Cell(one.id, href=broker_path(one.id)),
                Cell(one.state.lower(), is_state=True, tone="" if one.state == "SERVING" else "warn"),
                number(one.shards),
                Cell(one.address),
                Cell(one.version),
                *([_drain("/brokers", one.id, is_draining=one.state == "DRAINING")] if may_change else []),
            )
            for one in brokers.value or ()
        ],
        empty(brokers, "No broker is running. Start one with: magnetar broker"),
    )


def _crashed(broker: DownServer, may_change: bool) -> tuple[Cell, ...]:
    state, shards = Cell("down", is_state=True, tone="bad"), Cell("-", is_number=True)
    return Cell(broker.id), state, shards, Cell(broker.address or "-"), *[Cell("-")] * (1 + may_change)


def _drain(path: str, server: str, *, is_draining: bool) -> Cell:
    change = "undrain" if is_draining else "drain"
    return Cell(
        "Stop draining" if is_draining else "Drain", href=change_path(f"{path}/{quote(server, safe='')}", change)
    )


def storage_page(
    bookies: Seen[list[BookieDescription]],
    repair: Seen[RepairStatus],
    moves: Seen[list[RebalanceOperation]],
    traffic: Seen[ClusterTraffic],
    usage: Seen[ClusterUsage],
    tier: Seen[TierStatus],
    automatic: Seen[AutoBalancing],
    *,
    may_change: bool = False,
) -> Page:
    found = bookies.value or ()
    size = stored_size(found, unknown="an unknown amount of data")
    return Page(
        "Storage",
        summary=f"{number_of(len(found), 'bookie')} (storage nodes) with {size}" if found else "",
        actions=[("Rebalance", "/cluster/change/rebalance")] if may_change else [],
        remarks=missing([bookies, repair, moves, traffic, usage, tier]),
        sections=[
            *(racks := racks_sections(found)),
            bookies_section(bookies, "Bookies" if racks else "", may_change=may_change),
            *_archive(tier.value),
            usage_section(usage, LARGEST_SHOWN, found),
            kept_section(traffic, is_complete=_are_sizes_complete(found)),
            _repair(repair),
            automatic_section(automatic),
            operations_section(moves),
        ],
        command=command("bookies", "list"),
    )


def racks_sections(bookies: Sequence[BookieDescription]) -> list[Section]:
    """Returns the totals of each rack, or nothing if there is only one."""
    racks: dict[str, list[BookieDescription]] = {}
    for one in bookies:
        racks.setdefault(one.rack, []).append(one)
    if len(racks) < 2:
        return []
    is_complete, rows = _are_sizes_complete(bookies), []
    for rack, members in sorted(racks.items()):
        down = sum(one.state == "LOST" for one in members)
        size_bytes = sum(one.disk_total_bytes for one in members)
        row = (
            Cell(rack or "-"),
            number(len(members)),
            number(down, tone="bad" if down else ""),
            _used(max(members, key=lambda one: used_percent(one) or 0)),
            measured(at_least(human_bytes(size_bytes), is_complete=not down))
            if size_bytes
            else Cell("-", is_number=True),
            measured(at_least(human_bytes(sum(one.bytes for one in members)), is_complete=is_complete)),
            number(sum(one.ledgers for one in members)),
            _writes(members, sum(one.write_bytes_per_s or 0 for one in bookies)),
        )
        rows.append(row)
    columns = "rack", "bookies", "down", "fullest disk", "disk size", "stored", "replicas", "writes"
    return [Section("Racks", columns, rows, note="A disk that bookies share counts once for each of them.")]


def bookies_section(
    bookies: Seen[list[BookieDescription]], title: str = "Storage", *, may_change: bool = False
) -> Section:
    is_complete = _are_sizes_complete(bookies.value or ())
    top = max((one.write_bytes_per_s or 0 for one in bookies.value or ()), default=0)
    return Section(
        title,
        (
            "bookie",
            "state",
            "disk used",
            "disk size",
            "full in",
            "stored",
            "kept for undo",
            "garbage",
            "ledgers",
            "to move off or repair",
            "writes",
            "rack",
            *["action"] * may_change,
        ),
        [
            (
                Cell(one.id, href=bookie_path(one.id)),
                _bookie_state(one),
                _used(one),
                measured(human_bytes(one.disk_total_bytes)) if one.disk_total_bytes else Cell("-", is_number=True),
                _full_in(one),
                measured(at_least(human_bytes(one.bytes), is_complete=is_complete)),
                measured(human_bytes(one.kept_bytes)) if one.kept_bytes else Cell("-", is_number=True),
                Cell("-", is_number=True) if one.garbage_bytes is None else measured(human_bytes(one.garbage_bytes)),
                number(one.ledgers),
                number(one.copies, tone="warn" if one.copies else ""),
                _writes([one], top),
                Cell(one.rack or "-"),
                *([_drain("/bookies", one.id, is_draining=one.draining)] if may_change else []),
            )
            for one in sorted(bookies.value or (), key=lambda one: _TONES.get(one.state) != "bad")
        ],
        empty(bookies, "No bookie is running. Start one with: magnetar bookie"),
    )


_TONES: dict[str, Tone] = {"WRITABLE": "", "LOST": "bad", "READ_ONLY": "bad"}


def _bookie_state(bookie: BookieDescription) -> Cell:
    state = "down" if bookie.state == "LOST" else bookie.state.lower().replace("_", "-")
    tone = _TONES.get(bookie.state, "warn")
    if bookie.state == "DRAINING" and not bookie.ledgers and not bookie.copies:
        return Cell("drained", "can be stopped", tone="muted", is_state=True)
    if bookie.cordoned:
        state, tone = "cordoned" if bookie.state == "WRITABLE" else f"{state}, cordoned", tone or "warn"
    return Cell(state, tone=tone, is_state=True)


def _writes(bookies: Sequence[BookieDescription], top: int) -> Cell:
    """Returns the total write rate of the bookies, with a bar that is full at `top`."""
    rates = [one.write_bytes_per_s for one in bookies if one.write_bytes_per_s is not None]
    is_complete = all(one.write_bytes_per_s is not None or one.state == "LOST" for one in bookies)
    total = sum(rates)
    if not rates or not (is_complete or total):
        return Cell("-", is_number=True)
    return bar(measured(at_least(human_rate(total), is_complete=is_complete)), total, top)


def _used(bookie: BookieDescription) -> Cell:
    percent = used_percent(bookie)
    if percent is None:
        return Cell("-", is_number=True)
    return bar(Cell(str(percent), "%", tone="bad" if percent >= FULL_PERCENT else ""), percent, 100)


def _full_in(bookie: BookieDescription) -> Cell:
    left_s = bookie.disk_full_in_s
    if left_s is None:
        return Cell("-", is_number=True)
    return Cell(rough_period(left_s), tone="bad" if is_full_soon(bookie) else "", is_number=True)


def is_full_soon(bookie: BookieDescription) -> bool:
    return bookie.disk_full_in_s is not None and bookie.disk_full_in_s < FULL_SOON_S


def used_percent(bookie: BookieDescription) -> int | None:
    """Returns the disk usage in percent, or None if it is unknown because the bookie is not running."""
    total = bookie.disk_total_bytes
    return None if not total else round(100 * (total - bookie.disk_free_bytes) / total)


def disks_last(bookies: Sequence[BookieDescription]) -> str:
    """Returns a sentence about the disk that will fill up first, or "" if no disk is expected to fill up."""
    left = [one.disk_full_in_s for one in bookies if one.disk_full_in_s is not None]
    return f"At the current rate, the first disk will be full in about {rough_period(min(left))}" if left else ""


def stored_size(bookies: Sequence[BookieDescription], unknown: str = "unknown") -> str:
    return at_least(
        human_bytes(sum(one.bytes for one in bookies)), is_complete=_are_sizes_complete(bookies), unknown=unknown
    )


def _are_sizes_complete(bookies: Sequence[BookieDescription]) -> bool:
    """Only a broker that serves a shard knows the size of its open segment, and a lost bookie can prevent that."""
    return not any(one.bytes_incomplete or (one.state == "LOST" and one.ledgers) for one in bookies)


def fullest_disk(bookies: Sequence[BookieDescription]) -> Figure:
    """Returns the usage of the fullest disk. A sum would mislead, because several bookies may share a disk."""
    used = [(percent, one.id) for one in bookies if (percent := used_percent(one)) is not None]
    if not used:
        return Figure("-", "", "fullest disk")
    percent, bookie = max(used)
    return Figure(str(percent), "%", f"fullest disk: {bookie}" if len(used) > 1 else "of the disk is used")


def _archive(tier: TierStatus | None) -> list[Section]:
    if tier is None or tier.state == "unset":
        return []
    row = (
        Cell(tier.url, is_code=True),
        Cell(tier.state, tone="" if tier.state == "active" else "warn", is_state=True),
        measured(human_bytes(tier.archived_bytes)),
        number(tier.objects),
        measured(human_bytes(tier.waiting_bytes)),
        measured(human_seconds(tier.upload_lag_s)),
    )
    columns = ("object store", "state", "archived", "objects", "waiting for upload", "upload lag")
    return [Section("Archive", columns, [row], remarks=[remark("bad", problem) for problem in tier.problems])]


def fold_by_cause(problems: Sequence[str]) -> list[str]:
    """Merges the problems of the form `replica: cause` that have the same cause."""
    by_cause: dict[str, list[str]] = {}
    for problem in problems:
        by_cause.setdefault(problem.partition(": ")[2] or problem, []).append(problem)
    return [same[0] if len(same) == 1 else f"{len(same)} replicas: {cause}" for cause, same in by_cause.items()]


def _repair(repair: Seen[RepairStatus]) -> Section:
    found = repair.value
    if found is None:
        return Section("Repair", empty=empty(repair, ""))
    remarks = [remark("warn", problem) for problem in fold_by_cause(found.problems)]
    if not found.enabled:
        remarks.insert(0, remark("warn", "Automatic repair is disabled. Enable it with `magnetar cluster repair --on`"))
    remarks += [remark("", f"{one.bookie}: {human_pace(one.work, one.rate, one.limit)}") for one in found.paces]
    if found.eta_s is not None:
        remarks.append(remark("", f"The copies will take about {human_seconds(found.eta_s)} more"))
    if not found.adaptive and any(one.limit == "throttle" and one.work != "rebalance" for one in found.paces):
        remarks.append(remark("", "Lift the throttle with `magnetar cluster repair --throttle auto`"))
    return Section(
        "Repair",
        ("reason", "replicas to copy"),
        [(Cell(reason), number(copies)) for reason, copies in found.copies.items() if copies],
        "No replicas are being copied for the bookies that are down."
        if found.lost
        else f"No repairs are pending. If a bookie fails, its data is re-replicated after {found.delay:,.0f} s.",
        remarks,
    )


def usage_section(usage: Seen[ClusterUsage], rows_max: int, bookies: Sequence[BookieDescription]) -> Section:
    """Lists the largest topics, whether a subscription or a retention policy keeps their data."""
    found = usage.value
    if found is None:
        return Section("Largest topics", empty=empty(usage, ""))
    sizes = [(Cell(short(one.topic), href=topic_path(one.topic)), one.bytes) for one in found.topics[:rows_max]]
    if rest := found.bytes - sum(size for _, size in sizes):
        sizes.append((Cell("other and internal topics", tone="muted"), rest))
    return Section(
        "Largest topics",
        ("topic", "stored", "share"),
        [
            (name, bar(measured(human_bytes(size)), size, found.bytes), measured(f"{100 * size / found.bytes:.1f} %"))
            for name, size in sizes
        ],
        "No data is stored." if _are_sizes_complete(bookies) else "The sizes of unavailable topics are unknown.",
        [remark("warn", f"Broker {id} did not report, so its newest data is not counted") for id in found.silent],
        "Sizes count all replicas on bookies. Data stays while a subscription or the retention policy needs it.",
    )


def bookie_page(
    id: str, bookies: Seen[list[BookieDescription]], usage: Seen[ClusterUsage], *, may_change: bool
) -> Page:
    found = next((one for one in bookies.value or () if one.id == id), None)
    if found is None:
        return Page(f"Bookie {id}", empty(bookies, "There is no bookie with this id."), missing([bookies]))
    drain = _drain("/bookies", id, is_draining=found.draining)
    cordon = "uncordon" if found.cordoned else "cordon"
    actions = [(drain.text, drain.href), (cordon.capitalize(), change_path(bookie_path(id), cordon))]
    facts = (found.rack, found.address, found.http_address, found.version)
    row = (_bookie_state(found), *(Cell(fact or "-") for fact in facts), _full_in(found), _writes([found], 0))
    return Page(
        f"Bookie {id}",
        "A bookie is a storage node. It stores ledgers, which hold segments of topics or positions of subscriptions",
        remarks=missing([bookies, usage]),
        actions=actions if may_change else [],
        figures=[
            figure(at_least(human_bytes(found.bytes), is_complete=_are_sizes_complete(bookies.value or ())), "stored"),
            fullest_disk([found]),
            figure(f"{found.ledgers:,}", "ledgers"),
            figure(f"{found.copies:,}", "ledgers to move off or repair"),
        ],
        sections=[
            Section("", ("state", "rack", "address", "metrics address", "version", "disk full in", "writes"), [row]),
            usage_section(usage, DETAIL_ROWS, bookies.value or ()),
        ],
        command=command("cluster", "usage", "--bookie", id),
    )


def broker_page(
    id: str, brokers: Seen[list[BrokerDescription]], details: Seen[BrokerDetails], *, may_change: bool
) -> Page:
    listed, found = next((one for one in brokers.value or () if one.id == id), None), details.value
    if listed is None:
        return Page(f"Broker {id}", empty(brokers, "No running broker has this id."), missing([brokers]))
    drain = _drain("/brokers", id, is_draining=listed.state == "DRAINING")
    figures = [figure(f"{listed.shards:,}", "shards")]
    if found is not None:
        figures += [
            figure(f"{found.messages_per_s:,.0f}", "messages/s"),
            figure(human_rate(found.bytes_per_s), "in"),
            figure(human_rate(found.delivered_bytes_per_s), "out"),
        ]
    settings = [
        (Cell(name, is_code=True), Cell(value or "-")) for name, value in (found.settings if found else {}).items()
    ]
    return Page(
        f"Broker {id}",
        f"{listed.state.capitalize()} at {listed.address}, version {listed.version}",
        remarks=missing([brokers, details]),
        actions=[(drain.text, drain.href)] if may_change else [],
        figures=figures,
        sections=[
            _busiest_shards(details),
            Section(
                "Settings",
                ("setting", "value"),
                settings,
                empty(details, ""),
                note="Addresses, paths and URLs are not shown.",
            ),
        ],
        command=command("brokers", "describe", id),
    )


def _busiest_shards(details: Seen[BrokerDetails]) -> Section:
    shards = details.value.shards if details.value else ()
    top = max((max(one.bytes_per_s, one.delivered_bytes_per_s) for one in shards), default=0)
    rows = [
        (
            Cell(str(one.shard), href=shard_path(one.topic, one.shard)),
            Cell(short(one.topic), href=topic_path(one.topic)),
            *(bar(measured(human_rate(rate)), rate, top) for rate in (one.bytes_per_s, one.delivered_bytes_per_s)),
        )
        for one in shards
    ]
    return Section(
        "Busiest shards", ("shard", "topic", "in", "out"), rows, empty(details, "The broker owns no shards.")
    )
