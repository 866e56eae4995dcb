"""`magnetar bookies`: the storage nodes."""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    add_list,
    fail,
    retry_while_unavailable,
    run_with_client,
)
from magnetar.cli.framework.output import Counted, Size, emit_json, human_seconds, note, number_of, plain
from magnetar.cli.framework.quantities import parse_period
from magnetar.text.quantities import human_rate
from magnetar.text.throttles import human_pace

if TYPE_CHECKING:
    from magnetar.client import (
        AutoBalancing,
        BookieDescription,
        BookieMaintenance,
        BookieOrder,
        Client,
        ClusterHealth,
        RepairStatus,
    )

POLL_S = 1.0
POLL_S_MIN = 0.1
"""Polls become this frequent when a drain is about to end."""
POLL_PAUSE_FACTOR = 4
"""The pause is at least this many times as long as a poll, because the broker counts all segments that are left."""
MAINTENANCE_S = 3600.0

BookieArgument = Annotated[str, typer.Argument(help="Id of the bookie.")]

OptionalBookieArgument = Annotated[str | None, typer.Argument(metavar="[BOOKIE]", help="Id of the bookie.")]
RackOption = Annotated[str | None, typer.Option("--rack", help="All bookies of this rack, in place of one bookie.")]

app = typer.Typer(no_args_is_help=True)


def _state(bookie: BookieDescription) -> str:
    left_s = 0.0 if bookie.maintenance_until is None else bookie.maintenance_until.timestamp() - time.time()
    remarks = {
        "DRAINING": bookie.draining and bookie.state != "DRAINING",
        "CORDONED": bookie.cordoned,
        "UNREACHABLE": bookie.unreached_by,
        "wal_dir full": bookie.wal_disk_full,
        f"MAINTENANCE for {human_seconds(max(0.0, left_s))}": bookie.maintenance_until,
    }
    return ", ".join([bookie.state, *(text for text, applies in remarks.items() if applies)])


def _used(bookie: BookieDescription) -> str:
    return f"{100 - 100 * bookie.disk_free_bytes / bookie.disk_total_bytes:.0f} %" if bookie.disk_total_bytes else ""


add_list(
    app,
    "Lists all bookies, including lost ones. The column `to copy` counts the segments that must move or be repaired. "
    "`bytes` is the live data, `kept` is deleted data that is kept for undo while there is space, and `garbage` is the "
    "space that other deleted data still occupies. `writes` is the rate of the last seconds, including copies.",
    lambda client: client.admin.bookies.list(),
    [
        "bookie", "address", "state", "rack", "segments", "to copy", "bytes", "kept", "garbage", "used", "disk free",
        "full in", "writes", "version",
    ],
    lambda one: (
        one.id, one.address, _state(one), one.rack, one.ledgers, one.copies or "",
        Counted(Size(one.bytes), is_complete=not one.bytes_incomplete and (one.state != "LOST" or not one.ledgers)),
        Size(one.kept_bytes) if one.kept_bytes else "",
        "" if one.garbage_bytes is None else Size(one.garbage_bytes),
        _used(one), Counted(Size(one.disk_free_bytes), is_complete=one.state != "LOST"),
        "" if one.disk_full_in_s is None else human_seconds(one.disk_full_in_s),
        "unknown" if one.write_bytes_per_s is None else human_rate(one.write_bytes_per_s), one.version,
    ),
)  # fmt: skip


@app.command()
def drain(
    bookie: OptionalBookieArgument = None,
    wait: Annotated[bool, typer.Option("--wait", help="Show progress and wait until the bookie is empty.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    rack: RackOption = None,
    wait_for_copies: Annotated[
        bool,
        typer.Option(
            "--wait-for-copies", help="Like --wait, and then wait until all segments have the copies of their policy."
        ),
    ] = False,
) -> None:
    """Moves the segments of a running bookie to other bookies, and places no new segments on it.

    Ctrl-C only stops waiting. To cancel the drain, use `undrain`.
    """
    subject = _subject("drain", bookie, rack)

    async def body(client: Client) -> Sequence[BookieOrder]:
        if rack is None:
            results: Sequence[BookieOrder] = [await client.admin.bookies.drain(subject, dry_run=dry_run)]
        else:
            results = await client.admin.bookies.drain_rack(rack, dry_run=dry_run)
        if results[0].warning:
            note(f"warning: {results[0].warning}")
        if dry_run or not (wait or wait_for_copies):
            return results
        await _wait_until_empty(client, [one.id for one in results])
        if wait_for_copies:
            await _wait_for_copies(client)
        return [replace(one, ledgers=0) for one in results]

    results = run_with_client(server, timeout, body)
    segments = number_of(left := sum(one.ledgers for one in results), "segment")
    if output is Output.json:
        _emit_orders(results, is_one=rack is None, dry_run=dry_run)
    elif dry_run:
        note(f"{segments} would move off {subject}")
    elif left:
        note(f"{segments} to move off {subject}: see `magnetar bookies list`")
    elif rack is None:
        note(f"{bookie} is empty: stop it and run `magnetar bookies decommission {bookie}`, or keep it as a spare")
    else:
        note(f"{subject} is empty: stop its bookies, and run `magnetar bookies decommission` for each")


def _subject(verb: str, bookie: str | None, rack: str | None) -> str:
    """Returns the name of the bookie or the rack. Exits unless exactly one of them is given."""
    if (bookie is None) == (rack is None):
        fail(f"give either a BOOKIE or --rack; see magnetar bookies {verb} --help", EXIT_USAGE)
    return f"rack {rack}" if bookie is None else bookie


def _emit_orders(results: Sequence[BookieOrder], *, is_one: bool, dry_run: bool) -> None:
    documents = [{**plain(result), "dry_run": dry_run} for result in results]
    emit_json(documents[0] if is_one else documents)


async def _wait_until_empty(client: Client, bookies: Sequence[str]) -> None:
    """Waits until the bookies are empty, showing the progress and any reason for a stall on stderr."""
    start, most = time.monotonic(), 0
    shown = ""
    while True:
        asked_at = time.monotonic()
        repair = await retry_while_unavailable(client.admin.cluster.repair)
        left = sum(repair.draining.get(bookie, 0) for bookie in bookies)
        if uncounted := set(bookies) - repair.draining.keys():
            left += await _listed_ledgers(client, uncounted)
        if not left:
            if sys.stderr.isatty():
                note("")
            return
        most, now = max(most, left), time.monotonic()
        problem = next(filter(None, (_problem(bookie, repair) for bookie in bookies)), "")
        shown = _show(shown, _progress(most, left, now - start) + _paces(repair), problem)
        pause_s = POLL_S / 2 if repair.eta_s is None else min(POLL_S, repair.eta_s / 2)
        await asyncio.sleep(max(POLL_S_MIN, pause_s, POLL_PAUSE_FACTOR * (now - asked_at)))


async def _wait_for_copies(client: Client) -> None:
    """Waits until no segment is below its policy or awaits repair, and shows what it waits for on stderr."""
    shown = ""
    while True:
        asked_at = time.monotonic()
        health = await retry_while_unavailable(client.admin.cluster.health)
        if not (lacking := lacking_copies(health, await retry_while_unavailable(client.admin.rebalance.auto))):
            return
        if lacking != shown:
            note(shown := lacking)
        await asyncio.sleep(max(POLL_S, POLL_PAUSE_FACTOR * (time.monotonic() - asked_at)))


def lacking_copies(health: ClusterHealth, automatic: AutoBalancing) -> str:
    """Returns which copies are missing and what adds them, or "". Raises CommandFailed if waiting cannot help."""
    short = health.below_policy
    if short is None:
        raise CommandFailed("the drain is done, but this broker cannot compare segments with their policy: upgrade it")
    # Without a shortfall, such a notice means that the policy of some segments is not known.
    notice = next((one.text for one in health.findings if one.about == "copies"), "")
    if short.ledgers and short.striped == short.ledgers:
        raise CommandFailed(f"the drain is done, but some copies cannot be added: {notice}")
    if short.ledgers and automatic.state in ("WAITING", "MOVING", "HELD", "BLOCKED"):
        state = f"automatic balancing is {automatic.state.lower()} ({automatic.reason})"
        return f"waiting for the copies of {number_of(short.ledgers, 'segment')}: {state}"
    if short.ledgers or notice:
        return f"waiting: {notice}"
    if health.under_replicated_ledgers:
        return f"waiting for the repair of {number_of(health.under_replicated_ledgers, 'segment')}"
    return ""


async def _listed_ledgers(client: Client, bookies: Collection[str]) -> int:
    """Returns how many ledgers the bookies have if their drains have ended, or the broker is too old to count them."""
    found = [one for one in await retry_while_unavailable(client.admin.bookies.list) if one.id in bookies]
    for one in found:
        if one.ledgers and not one.draining:
            raise CommandFailed(
                f"the drain of {one.id} was cancelled with {number_of(one.ledgers, 'segment')} left: start it again "
                f"with `magnetar bookies drain {one.id}`"
            )
    return sum(one.ledgers for one in found)


def _paces(repair: RepairStatus) -> str:
    """Returns the total rate of the drains, and what limits most of their targets."""
    paces = [pace for pace in repair.paces if pace.work == "drain"]
    if not paces:
        return ""
    limit = Counter(pace.limit for pace in paces).most_common(1)[0][0]
    return f"; {human_pace('copying', sum(pace.rate for pace in paces), limit)}"


def _problem(bookie: str, repair: RepairStatus) -> str:
    """Returns why the bookie's ledgers are not moving, if that is known."""
    if not repair.enabled:
        return "repair is switched off, so nothing is copied: run `magnetar cluster repair --on`"
    return repair.stalled_bookies.get(bookie, "")


def _progress(most: int, left: int, elapsed_s: float) -> str:
    moved = most - left
    ending = f", about {human_seconds(elapsed_s / moved * left)} to go" if moved else ""
    return f"{100 * moved // most} %, {left:,} of {number_of(most, 'segment')} left{ending}"


def _show(shown: str, progress: str, problem: str) -> str:
    """Shows the progress of a drain.

    On a terminal, one line is overwritten. Elsewhere, a line is printed if the percentage or the problem differs from
    `shown`, which is what was printed last.

    Returns the new `shown`.
    """
    line = f"{progress}; stalled: {problem}" if problem else progress
    change = f"{progress.partition(',')[0]} {problem}"
    if sys.stderr.isatty():
        print(f"\r{line:<120}", end="", file=sys.stderr, flush=True)
    elif change != shown:
        note(line)
    return change


@app.command()
def undrain(
    bookie: OptionalBookieArgument = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
    rack: RackOption = None,
) -> None:
    """Cancels a drain. The bookie keeps its remaining segments and receives new ones again."""
    subject = _subject("undrain", bookie, rack)

    async def body(client: Client) -> list[BookieOrder]:
        names = [subject] if rack is None else [one.id for one in await client.admin.bookies.in_rack(rack)]
        return [await client.admin.bookies.undrain(name, dry_run=dry_run) for name in names]

    results = run_with_client(server, timeout, body)
    if output is Output.json:
        _emit_orders(results, is_one=rack is None, dry_run=dry_run)
    elif not any(one.changed for one in results):
        note(f"{subject} was not draining")
    else:
        segments = number_of(sum(one.ledgers for one in results), "segment")
        note(f"{subject} {'would keep' if dry_run else 'keeps'} {segments}")


@app.command()
def cordon(
    bookie: OptionalBookieArgument = None,
    rack: RackOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Keeps new data off a bookie while other bookies can take it. The bookie keeps and serves its segments.

    The cordon lasts until `uncordon`, also across restarts.
    """
    subject = _subject("cordon", bookie, rack)

    async def body(client: Client) -> Sequence[BookieOrder]:
        if rack is None:
            return [await client.admin.bookies.cordon(subject, dry_run=dry_run)]
        return await client.admin.bookies.cordon_rack(rack, dry_run=dry_run)

    results = run_with_client(server, timeout, body)
    if results[0].warning:
        note(f"warning: {results[0].warning}")
    if output is Output.json:
        _emit_orders(results, is_one=rack is None, dry_run=dry_run)
    elif not any(one.changed for one in results):
        note(f"{subject} is already cordoned")
    else:
        segments = number_of(sum(one.ledgers for one in results), "segment")
        note(f"{subject} {'would be cordoned and keep' if dry_run else 'is cordoned and keeps'} {segments}")


@app.command()
def uncordon(
    bookie: OptionalBookieArgument = None,
    rack: RackOption = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Ends a cordon, so that the bookie receives new data again."""
    subject = _subject("uncordon", bookie, rack)

    async def body(client: Client) -> Sequence[BookieOrder]:
        if rack is None:
            return [await client.admin.bookies.uncordon(subject, dry_run=dry_run)]
        return await client.admin.bookies.uncordon_rack(rack, dry_run=dry_run)

    results = run_with_client(server, timeout, body)
    if output is Output.json:
        _emit_orders(results, is_one=rack is None, dry_run=dry_run)
    elif not any(one.changed for one in results):
        note(f"{subject} was not cordoned")
    else:
        note(f"{subject} {'would no longer be' if dry_run else 'is no longer'} cordoned")


@app.command()
def decommission(
    bookie: BookieArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Removes a stopped bookie from the cluster. Fails if the bookie still stores a segment."""

    async def body(client: Client) -> None:
        await client.admin.bookies.decommission(bookie, dry_run=dry_run)

    run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"id": bookie, "removed": not dry_run})
    else:
        note(f"{bookie} {'would be' if dry_run else 'is'} removed: you can delete its directory")


@app.command()
def maintenance(
    bookies: Annotated[list[str], typer.Argument(metavar="BOOKIE...", help="Ids of the bookies.")],
    duration: Annotated[
        float | None,
        typer.Option("--for", parser=parse_period, metavar="PERIOD", help="How long repair waits. Default: 1h."),
    ] = None,
    end: Annotated[bool, typer.Option("--end", help="End the maintenance now.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Makes repair wait for bookies for a limited time, as long as their segments have enough other copies."""
    if end and duration is not None:
        fail("--for and --end contradict each other: use only one of them", EXIT_USAGE)
    seconds = 0.0 if end else MAINTENANCE_S if duration is None else duration

    names = list(dict.fromkeys(bookies))

    async def body(client: Client) -> list[BookieMaintenance]:
        if len(names) > 1 and not dry_run:
            for name in names:  # A misspelled id must not leave the others changed.
                await client.admin.bookies.maintenance(name, seconds, dry_run=True)
        return [await client.admin.bookies.maintenance(name, seconds, dry_run=dry_run) for name in names]

    verb = "would be" if dry_run else "is"
    results = run_with_client(server, timeout, body)
    for warning in filter(None, (result.warning for result in results)):
        note(f"warning: {warning}")
    if output is Output.json:
        documents = [{**plain(result), "dry_run": dry_run} for result in results]
        emit_json(documents[0] if len(bookies) == 1 else documents)
        return
    for result in results:
        if result.until is None:
            note(f"{result.id} {verb} out of maintenance")
        else:
            note(f"{result.id} {verb} in maintenance until {result.until:%Y-%m-%d %H:%M:%S} UTC: repair waits for it")


@app.command("forget-disk")
def forget_disk(
    bookie: BookieArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Allows a bookie that has lost its disk to start with an empty directory and copy its data back."""

    async def body(client: Client) -> tuple[int, int]:
        last_copies = await client.admin.bookies.last_copies(bookie)
        return await client.admin.bookies.forget_disk(bookie, dry_run=dry_run), last_copies

    ledgers, last_copies = run_with_client(server, timeout, body)
    if last_copies:
        note(
            f"warning: no running bookie has a full copy of {number_of(last_copies, 'segment')}: if the old disk turns "
            f"up, start {bookie} with it, because those messages are otherwise lost unless another bookie returns"
        )
    if output is Output.json:
        emit_json({"id": bookie, "ledgers": ledgers, "last_copies": last_copies, "dry_run": dry_run})
    else:
        note(
            f"{bookie} {'could' if dry_run else 'can'} start with an empty directory and copy "
            f"{number_of(max(0, ledgers - last_copies), 'segment')} from other bookies: do not stop another bookie "
            "until `magnetar cluster health` exits with 0"
        )
