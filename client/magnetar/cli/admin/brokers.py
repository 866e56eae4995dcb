"""`magnetar brokers`: lists, drains and forgets brokers."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_TIMEOUT,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    retry_while_unavailable,
    run_with_client,
    show_list,
)
from magnetar.cli.framework.output import emit_json, emit_table, note, number_of, plain
from magnetar.cli.framework.progress import steps_bar
from magnetar.cli.framework.quantities import human_rate

if TYPE_CHECKING:
    from magnetar.client import BrokerDescription, BrokerDetails, BrokerDrain, Client, DownServer

POLL_S = 0.5
BrokerArgument = Annotated[str, typer.Argument(help="Id of the broker, as `brokers list` shows it.")]

app = typer.Typer(no_args_is_help=True)


@app.command("list")
def list_(
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists the running brokers with their states, shard counts and addresses."""
    crashed: list[DownServer] = []

    async def body(client: Client) -> list[BrokerDescription]:
        if output is Output.table:
            crashed[:] = await client.admin.brokers.crashed()
        return await client.admin.brokers.list()

    def row(one: BrokerDescription) -> tuple[object, ...]:
        return one.id, one.state, one.shards, one.address, one.http_address, one.version

    show_list(body, ["broker", "state", "shards", "address", "http", "version"], row, output, server, timeout)
    note_crashed(crashed)


def note_crashed(crashed: Iterable[DownServer]) -> None:
    for one in crashed:
        note(f"broker {one.id} at {one.address} has been down since {one.since:%Y-%m-%d %H:%M} UTC")


@app.command()
def forget(
    brokers: Annotated[list[str], typer.Argument(metavar="BROKER...", help="Ids of brokers that have crashed.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops reporting crashed brokers that will not return."""

    async def body(client: Client) -> list[str]:
        return [broker for broker in brokers if await client.admin.brokers.forget(broker, dry_run=dry_run)]

    forgotten = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"forgotten": forgotten, "dry_run": dry_run})
        return
    done = "would be forgotten" if dry_run else "is forgotten"
    for broker in brokers:
        note(f"{broker} {done if broker in forgotten else 'is not reported as crashed'}")


@app.command()
def drain(
    broker: BrokerArgument,
    wait: Annotated[
        bool,
        typer.Option("--wait", help="Wait until the broker has no shards. --timeout limits the time without progress."),
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Moves a broker's shards to other brokers without client errors. It receives no shards until `undrain`."""

    async def body(client: Client) -> BrokerDrain:
        drained = await client.admin.brokers.drain(broker, dry_run=dry_run)
        if wait and not dry_run:
            await _until_drained(client, drained, timeout)
        return drained

    drained = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(drained), "dry_run": dry_run})
        return
    to = ", ".join(f"{shards} to {target}" for target, shards in drained.targets.items())
    to = f": {to}" if to else ""
    done = "handed off" if wait and not dry_run else "to hand off"
    shards = number_of(drained.shards, "shard")
    note(f"{broker} {'would be' if dry_run else 'is'} DRAINING: {shards} {done}{to}")


@app.command()
def undrain(
    broker: BrokerArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Allows a drained broker to own shards again. Shards move back only when the load or the brokers change."""

    async def body(client: Client) -> bool:
        return await client.admin.brokers.undrain(broker, dry_run=dry_run)

    was_draining = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({"broker": broker, "was_draining": was_draining, "dry_run": dry_run})
    elif was_draining:
        note(f"{broker} {'would get' if dry_run else 'gets'} shards again")
    else:
        note(f"{broker} was not being drained")


async def _until_drained(client: Client, drained: BrokerDrain, timeout: float) -> None:
    """Waits until the broker has no shards. Raises CommandFailed if it hands off no shard for `timeout` seconds."""
    loop = asyncio.get_running_loop()
    left, moved_at = drained.shards, loop.time()
    with steps_bar("shards handed off", drained.shards) as show:
        while left:
            await asyncio.sleep(POLL_S)
            asked_at = loop.time()
            running = await retry_while_unavailable(client.admin.brokers.list)
            # Time during which the cluster does not respond does not count toward the timeout.
            moved_at += loop.time() - asked_at
            found = next((one for one in running if one.id == drained.broker), None)
            if found is None:
                raise CommandFailed(f"{drained.broker} has stopped: the other brokers take over its remaining shards")
            if found.shards and found.state == "SERVING":
                raise CommandFailed(
                    f"the drain of {drained.broker} was cancelled by another command: start it again with `magnetar "
                    f"brokers drain {drained.broker}` (shards=`{found.shards}`)"
                )
            if found.shards != left:
                left, moved_at = found.shards, loop.time()
                show(drained.shards - left)
            elif loop.time() - moved_at > timeout:
                raise CommandFailed(
                    f"{drained.broker} has {number_of(left, 'shard')} left and handed off none for {timeout:g} s: it "
                    "keeps trying, and its log shows the cause",
                    EXIT_TIMEOUT,
                )


@app.command()
def describe(
    broker: Annotated[str, typer.Argument(help="The broker id.")],
    count: Annotated[int, typer.Option("--count", "-n", "-c", min=1, max=1000, help="Maximum number of shards.")] = 20,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the busiest shards and the settings of a broker."""

    async def body(client: Client) -> BrokerDetails:
        return await client.admin.brokers.describe(broker, count=count)

    found = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(found))
        return
    emit_table(
        ["shard", "topic", "in", "out"],
        [
            (str(one.shard), one.topic, human_rate(one.bytes_per_s), human_rate(one.delivered_bytes_per_s))
            for one in found.shards
        ],
    )
    print()
    emit_table(["setting", "value"], list(found.settings.items()))
