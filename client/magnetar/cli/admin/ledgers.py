"""`magnetar ledgers`: inspects and recovers the replicated segments that store the topics."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.admin.rebalance_output import compared
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_UNHEALTHY,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    ending_with,
    run_with_client,
    show_list,
)
from magnetar.cli.framework.output import Counted, Size, emit_facts, emit_json, emit_table, note, plain

if TYPE_CHECKING:
    from magnetar.client import Client, LedgerDescription, LedgerLoss, LedgerVerification

app = typer.Typer(no_args_is_help=True)


@app.command("list")
def list_(
    topic: Annotated[str | None, typer.Argument(help="List only the ledgers of this topic.")] = None,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists ledgers, oldest first."""
    show_list(
        lambda client: client.admin.ledgers.list(topic),
        ["ledger", "topic", "shard", "purpose", "state", "entries", "bytes", "bookies"],
        lambda one: (
            str(one.ledger), one.topic, str(one.shard), one.purpose, one.state, one.entries,
            _bytes(one), _bookies(one.fragments[-1].bookies),
        ),
        output, server, timeout,
    )  # fmt: skip


@app.command()
def describe(
    ledger: Annotated[int, typer.Argument(min=1, help="Id of the ledger.")],
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows a ledger's state and quorums, and which bookies store which entries."""

    async def body(client: Client) -> LedgerDescription:
        return await client.admin.ledgers.describe(ledger)

    one = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(one))
        return
    emit_facts(
        [
            ("ledger", str(one.ledger)),
            ("topic", one.topic),
            ("shard", str(one.shard)),
            ("purpose", one.purpose),
            ("state", one.state),
            ("epoch", one.epoch),
            ("quorum", f"{one.ack_quorum} of {one.write_quorum} copies make an entry durable"),
            ("entries", one.entries),
            ("bytes", _bytes(one)),
            ("created", one.created.isoformat(timespec="seconds")),
        ]
    )
    print()
    emit_table(
        ["from entry", "bookies"], [(fragment.first_entry, _bookies(fragment.bookies)) for fragment in one.fragments]
    )


@app.command()
def verify(
    ledger: Annotated[int, typer.Argument(min=1, help="Id of a closed ledger.")],
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Reads every copy of a closed ledger and verifies the checksums. Exits with 10 if a copy is wrong."""

    async def body(client: Client) -> LedgerVerification:
        return await client.admin.ledgers.verify(ledger)

    found = run_with_client(server, timeout, body)
    with ending_with(EXIT_UNHEALTHY if found.problems else 0):
        if output is Output.json:
            emit_json(plain(found))
        else:
            emit_facts(
                [
                    ("ledger", str(found.ledger)),
                    ("compared", compared(found)),
                    ("bytes", f"{Size(found.bytes)}, of all copies"),
                    ("bookies", _bookies(found.bookies)),
                    ("problems", len(found.problems)),
                    *(("problem", problem) for problem in found.problems),
                ]
            )


@app.command()
def recover(
    ledger: Annotated[int, typer.Argument(min=1, help="Id of the ledger, as `magnetar cluster health` shows it.")],
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Give up the entries that no bookie has. This cannot be undone.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the entries that a ledger has permanently lost. With --accept-loss, its topic continues without them."""
    accepted = accept_loss and not dry_run

    async def body(client: Client) -> LedgerLoss:
        return await client.admin.ledgers.recover(ledger, accept_loss=accepted)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), "dry_run": not accepted})
        return
    emit_facts(
        [
            ("ledger", str(found.ledger)),
            ("state", found.state),
            *_losses(found),
            *((f"waits for {bookie}", reason) for bookie, reason in sorted(found.waits_for.items())),
        ]
    )
    note(_next_step(found, accepted))


def _losses(found: LedgerLoss) -> list[tuple[str, object]]:
    """Returns the counts, as lower bounds unless all bookies have responded and the ledger's end is known."""
    is_counted = not found.waits_for
    is_complete = is_counted and (found.end_known or not found.needed)
    return [
        ("entries", found.entries if is_counted or found.state == "CLOSED" else "unknown"),
        ("lost entries", Counted(found.lost_entries, is_complete=is_complete)),
        ("lost messages", Counted(found.lost_messages, is_complete=is_complete)),
    ]


def _next_step(found: LedgerLoss, accepted: bool) -> str:
    if not found.needed:
        return "nothing to accept: the bookies have all entries, or the broker is recovering the ledger"
    if accepted:
        return "the loss is accepted"
    if found.waits_for:
        first = min(found.waits_for)
        return (
            "bookies that may have the entries are not responding: start them again; only if a disk is permanently "
            f"lost, run `magnetar bookies forget-disk {first}` and start its bookie with an empty directory"
        )
    if found.state == "CLOSED":
        return "with --accept-loss, readers and subscriptions skip the lost entries"
    later = "" if found.end_known else "; any messages that were published later are lost"
    return f"with --accept-loss, the ledger ends after these entries, and subscriptions continue there{later}"


def _bytes(ledger: LedgerDescription) -> Size | None:
    """Returns the ledger's size, or None while the ledger is open."""
    return None if ledger.bytes is None else Size(ledger.bytes)


def _bookies(names: Sequence[str]) -> str:
    return ", ".join(name or "(vacant)" for name in names)
