"""`magnetar bookies`: the storage nodes."""

from __future__ import annotations

import asyncio
import sys
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    add_list,
    retry_while_unavailable,
    run_with_client,
)
from magnetar.cli.framework.output import Counted, Size, emit_json, human_seconds, note, number_of, plain

if TYPE_CHECKING:
    from magnetar.client import BookieDescription, BookieOrder, Client, RepairStatus

POLL_S = 1.0

BookieArgument = Annotated[str, typer.Argument(help="Id of the bookie.")]

app = typer.Typer(no_args_is_help=True)


def _state(bookie: BookieDescription) -> str:
    return f"{bookie.state}, DRAINING" if bookie.draining and bookie.state != "DRAINING" else bookie.state


add_list(
    app,
    "Lists all bookies, including lost ones. The copies column counts the ledger copies that are still to be made.",
    lambda client: client.admin.bookies.list(),
    ["bookie", "address", "state", "rack", "ledgers", "copies", "bytes", "disk free", "full in", "version"],
    lambda one: (
        one.id, one.address, _state(one), one.rack, one.ledgers, one.copies,
        Counted(Size(one.bytes), is_complete=not one.bytes_incomplete and (one.state != "LOST" or not one.ledgers)),
        Counted(Size(one.disk_free_bytes), is_complete=one.state != "LOST"),
        "" if one.disk_full_in_s is None else human_seconds(one.disk_full_in_s), one.version,
    ),
)  # fmt: skip


@app.command()
def drain(
    bookie: BookieArgument,
    wait: Annotated[bool, typer.Option("--wait", help="Show progress and wait until the bookie is empty.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Moves the ledgers of a running bookie to other bookies, and places no new ledgers on it.

    Ctrl-C only stops waiting. To cancel the drain, use `undrain`.
    """

    async def body(client: Client) -> BookieOrder:
        result = await client.admin.bookies.drain(bookie, dry_run=dry_run)
        if result.warning:
            note(f"warning: {result.warning}")
        if wait and not dry_run:
            await _wait_until_empty(client, bookie)
            result = replace(result, ledgers=0)
        return result

    result = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(result), "dry_run": dry_run})
    elif dry_run:
        note(f"{number_of(result.ledgers, 'ledger')} would move off {bookie}")
    elif result.ledgers:
        note(f"{number_of(result.ledgers, 'ledger')} to move off {bookie}: see `magnetar bookies list`")
    else:
        note(f"{bookie} is empty: stop it and run `magnetar bookies decommission {bookie}`, or keep it as a spare")


async def _wait_until_empty(client: Client, bookie: str) -> None:
    """Waits until the bookie is empty, showing the progress and any reason for a stall on stderr."""
    start, most = time.monotonic(), 0
    shown = ""
    while True:
        known = await retry_while_unavailable(client.admin.bookies.list)
        found = next((one for one in known if one.id == bookie), None)
        left = 0 if found is None else found.ledgers
        if not left:
            if sys.stderr.isatty():
                note("")
            return
        if found is not None and not found.draining:
            raise CommandFailed(
                f"the drain of {bookie} was cancelled with {number_of(left, 'ledger')} left: start it again with "
                f"`magnetar bookies drain {bookie}`"
            )
        problem = _problem(bookie, await retry_while_unavailable(client.admin.cluster.repair))
        most = max(most, left)
        shown = _show(shown, _progress(most, left, time.monotonic() - start), problem)
        await asyncio.sleep(POLL_S)


def _problem(bookie: str, repair: RepairStatus) -> str:
    """Returns why the bookie's ledgers are not moving, if that is known."""
    if not repair.enabled:
        return "repair is switched off, so nothing is copied: run `magnetar cluster repair --on`"
    return repair.stalled_bookies.get(bookie, "")


def _progress(most: int, left: int, elapsed_s: float) -> str:
    moved = most - left
    ending = f", about {human_seconds(elapsed_s / moved * left)} to go" if moved else ""
    return f"{100 * moved // most} %, {left:,} of {number_of(most, 'ledger')} left{ending}"


def _show(shown: str, progress: str, problem: str) -> str:
    """Shows the progress of a drain.

    On a terminal, one line is overwritten. Elsewhere, a line is printed if the percentage or the problem differs from
    `shown`, which is what was printed last.

    Returns the new `shown`.
    """
    line = f"{progress}; stalled: {problem}" if problem else progress
    change = f"{progress.partition(',')[0]} {problem}"
    if sys.stderr.isatty():
        print(f"\r{line:<100}", end="", file=sys.stderr, flush=True)
    elif change != shown:
        note(line)
    return change


@app.command()
def undrain(
    bookie: BookieArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Cancels a drain. The bookie keeps its remaining ledgers and receives new ones again."""

    async def body(client: Client) -> BookieOrder:
        return await client.admin.bookies.undrain(bookie, dry_run=dry_run)

    result = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(result), "dry_run": dry_run})
    elif not result.changed:
        note(f"{bookie} was not draining")
    else:
        note(f"{bookie} {'would keep' if dry_run else 'keeps'} {number_of(result.ledgers, 'ledger')}")


@app.command()
def decommission(
    bookie: BookieArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Removes a stopped bookie from the cluster. Fails if the bookie still stores a ledger."""

    async def body(client: Client) -> None:
        await client.admin.bookies.decommission(bookie, dry_run=dry_run)

    run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"id": bookie, "removed": not dry_run})
    else:
        note(f"{bookie} {'would be' if dry_run else 'is'} removed: you can delete its directory")


@app.command("forget-disk")
def forget_disk(
    bookie: BookieArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Allows a bookie that has lost its disk to start once with an empty directory and copy its data back."""

    async def body(client: Client) -> int:
        return await client.admin.bookies.forget_disk(bookie, dry_run=dry_run)

    ledgers = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"id": bookie, "ledgers": ledgers, "dry_run": dry_run})
    else:
        note(
            f"{bookie} {'could' if dry_run else 'can'} start with an empty directory and copy "
            f"{number_of(ledgers, 'ledger')} from other bookies: do not stop another bookie until `magnetar cluster "
            "health` exits with 0"
        )
