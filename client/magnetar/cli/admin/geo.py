"""`magnetar geo`: replicates namespaces to another cluster, and changes which cluster is the primary."""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.admin.geo_verify import verify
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
    TopicArgument,
    add_list,
    not_empty,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_facts, emit_json, emit_table, note, number_of, plain, printable
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.framework.quantities import human_rate, parse_byte_limit, parse_period
from magnetar.text.geo import BACKLOG_COLUMNS, backlog_summary, backlog_texts, directions, problems

if TYPE_CHECKING:
    from magnetar.client import Client, GeoChange, GeoStatus

app = typer.Typer(no_args_is_help=True)
peer_app = typer.Typer(no_args_is_help=True)
app.add_typer(peer_app, name="peer", help="Manage the other clusters that this cluster knows.")

NamespaceArgument = Annotated[str, typer.Argument(help="tenant/namespace, such as public/default.")]
PeerArgument = Annotated[str, typer.Argument(help="This cluster's name for the other cluster.")]
YesOption = Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")]


class Mode(StrEnum):
    one_way = "one-way"
    active_active = "active-active"


@peer_app.command()
def add(
    name: PeerArgument,
    peer_context: Annotated[
        str, typer.Option(parser=not_empty, metavar="FILE", help="The other cluster's context file, on every broker.")
    ],
    without_schemas: Annotated[
        bool, typer.Option("--without-schemas", help="Do not copy schemas, because the clusters' ids conflict.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Makes another cluster known to this one. Run it at both clusters."""
    path = Path(peer_context).absolute()
    added = run_with_client(
        server,
        timeout,
        lambda client: client.admin.geo.add_peer(name, path, without_schemas=without_schemas, dry_run=dry_run),
    )
    if output is Output.json:
        emit_json({**plain(added), "dry_run": dry_run})
    else:
        note(f"{added.name} {'would be' if dry_run else 'is'} a peer of this cluster")


@peer_app.command()
def remove(
    name: PeerArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Forgets a peer to which no namespace is replicated."""
    run_with_client(server, timeout, lambda client: client.admin.geo.remove_peer(name, dry_run=dry_run))
    if output is Output.json:
        emit_json({"name": name, "dry_run": dry_run})
    else:
        note(f"{name} {'would be' if dry_run else 'is'} removed")


add_list(
    peer_app,
    "Lists the peers.",
    lambda client: client.admin.geo.peers(),
    ["peer", "instance", "context"],
    lambda one: (one.name, one.instance, one.context),
)

add_list(
    app,
    "Lists the replicated namespaces, with this cluster's role in each.",
    lambda client: client.admin.geo.list(),
    ["namespace", "peer", "mode", "role", "term", "state"],
    lambda one: (one.namespace, one.peer, one.mode, one.role, one.term, one.state),
)


@app.command()
def enable(
    namespace: NamespaceArgument,
    peer: Annotated[str, typer.Option(help="The peer that becomes the standby.")],
    mode: Annotated[
        Mode | None,
        typer.Option(help="active-active: both clusters accept producers. Default: the current mode, or one-way."),
    ] = None,
    merge: Annotated[bool, typer.Option("--merge", help="Accept topics in which the peer has messages.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Starts to replicate a namespace, with this cluster as the primary."""
    chosen = None if mode is None else mode.value
    changed = run_with_client(
        server,
        timeout,
        lambda client: client.admin.geo.enable(namespace, peer, mode=chosen, merge=merge, dry_run=dry_run),
    )
    text = f"{namespace} {{is}} replicated to {peer} in {changed.mode} mode, with this cluster as the primary"
    _show_change(changed, text, dry_run, output)


@app.command()
def disable(
    namespace: NamespaceArgument,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops replicating a namespace. Each cluster keeps its topics, and unsent messages are never sent."""
    if not yes and not dry_run:
        found = run_with_client(server, timeout, lambda client: client.admin.geo.status(namespace))
        unsent = "; ".join(f"unsent {name}: {backlog_summary(one)}" for name, one in directions(found))
        _confirm(namespace, f"both clusters will accept producers, and nothing more will be copied ({unsent})")
    changed = run_with_client(server, timeout, lambda client: client.admin.geo.disable(namespace, dry_run=dry_run))
    _show_change(changed, f"the replication of {namespace} {{is}} disabled", dry_run, output)


@app.command()
def status(
    namespace: NamespaceArgument,
    wait: Annotated[bool, typer.Option("--wait", help="First wait until nothing is unsent.")] = False,
    count: Annotated[int, typer.Option("--count", "-n", "-c", min=1, max=1000, help="Topics to list.")] = 20,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the roles, what each cluster has not yet sent to the other, and any problems."""

    async def ask(client: Client) -> GeoStatus:
        if wait:
            with _progress("catching up") as show:
                await client.admin.geo.wait(namespace, on_progress=show)
        return await client.admin.geo.status(namespace, count=count)

    found = run_with_client(server, timeout, ask)
    if output is Output.json:
        emit_json(plain(found))
    else:
        _show_status(found)


app.command()(verify)


@app.command()
def pause(
    namespace: NamespaceArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops sending messages from this cluster. Producers continue, and the topics keep the unsent messages."""
    changed = run_with_client(server, timeout, lambda client: client.admin.geo.pause(namespace, dry_run=dry_run))
    _show_change(changed, f"sending {namespace} to {changed.peer} {{is}} paused", dry_run, output)


@app.command()
def resume(
    namespace: NamespaceArgument,
    merge: Annotated[
        bool, typer.Option("--merge", help="Let the former primary's messages replace values in compacted topics.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Resumes sending from this cluster."""
    changed = run_with_client(
        server, timeout, lambda client: client.admin.geo.resume(namespace, merge=merge, dry_run=dry_run)
    )
    exception = ", except for what stays stopped" if changed.warnings else ""
    _show_change(changed, f"sending {namespace} to {changed.peer} {{is}} resumed{exception}", dry_run, output)


@app.command()
def throttle(
    namespace: NamespaceArgument,
    rate: Annotated[int, typer.Argument(parser=parse_byte_limit, help="A rate such as 10MB/s, or 0 for no limit.")],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Limits how fast each broker of this cluster sends the namespace's messages."""
    changed = run_with_client(
        server, timeout, lambda client: client.admin.geo.throttle(namespace, rate, dry_run=dry_run)
    )
    limit = f"limited to {human_rate(rate)} per broker" if rate else "unlimited"
    _show_change(changed, f"sending {namespace} to {changed.peer} {{is}} {limit}", dry_run, output)


@app.command()
def switch(
    namespace: NamespaceArgument,
    to: Annotated[str, typer.Option(help="The peer that becomes the primary.")],
    undo_after: Annotated[
        float | None,
        typer.Option(parser=parse_period, metavar="PERIOD", help="Undo a switch that takes longer. Default: 60s."),
    ] = None,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Makes the standby the primary without losing or repeating anything. Run it at the primary."""

    async def run(client: Client) -> GeoChange:
        limit_s = 60.0 if undo_after is None else undo_after
        try:
            with _progress("switching") as show:
                changed = await client.admin.geo.switch(
                    namespace, to, timeout=limit_s, dry_run=dry_run, on_progress=show
                )
        except asyncio.CancelledError:
            if not dry_run:
                note(f"a switch that has begun continues in the cluster: see `magnetar geo status {namespace}`")
            raise
        await _note_pipelines(client, changed.namespace, to)
        return changed

    _run_change(run, f"{to} {{is}} the primary of {namespace}", dry_run, output, server, timeout)


async def _note_pipelines(client: Client, namespace: str, to: str) -> None:
    from magnetar.client import MagnetarError
    from magnetar.pipelines._tools.admin import list_pipelines

    with suppress(MagnetarError):  # The switch has succeeded, and the pipelines check their own start.
        for one in await list_pipelines(client):
            if any(topic.startswith(f"{namespace}/") for topic in one.topics):
                note(f"the state of the pipeline {one.pipeline} stays in this cluster: start it in {to} with --from")


@app.command()
def failover(
    namespace: NamespaceArgument,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Fail over although some subscriptions may skip messages.")
    ] = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Makes this cluster the primary because the other cluster is lost. Run it at the standby."""

    def run(client: Client, *, dry_run: bool = dry_run) -> Awaitable[GeoChange]:
        return client.admin.geo.failover(namespace, accept_loss=accept_loss, dry_run=dry_run)

    if not yes and not dry_run:
        peer = run_with_client(server, timeout, lambda client: run(client, dry_run=True)).peer
        _confirm(
            namespace,
            f"consumers will repeat recent messages, and what {peer} has not sent will arrive only when it returns; if "
            f"{peer} is running, use `magnetar geo switch` there",
        )
    _run_change(run, f"this cluster {{is}} the primary of {namespace}", dry_run, output, server, timeout)


@app.command()
def reseed(
    topic: TopicArgument,
    accept_loss: Annotated[
        bool, typer.Option("--accept-loss", help="Discard the standby's messages, also those that only it has.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Replaces the standby's copy of a topic with a new copy of the primary's. Run it at the standby."""
    found = run_with_client(
        server, timeout, lambda client: client.admin.geo.reseed(topic, accept_loss=accept_loss, dry_run=dry_run)
    )
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
    else:
        contents = f"{number_of(found.discarded_messages, 'message')}, {Size(found.discarded_bytes)}"
        verb = "would be" if dry_run else "is"
        note(f"the standby's copy of {found.topic} ({contents}) {verb} discarded, and replaced with the primary's copy")
        if dry_run and found.discarded_messages:
            namespace = found.topic.rpartition("/")[0]
            note(f"`magnetar geo status {namespace}` shows how many of these messages the primary has not confirmed")
        if found.local_subscriptions:
            names = ", ".join(found.local_subscriptions)
            note(f"these local subscriptions {'would be' if dry_run else 'are'} deleted: {names}")
        _warn(found.warnings)


def _confirm(namespace: str, consequence: str) -> None:
    """Asks the user to type the namespace. Raises CommandFailed for any other input, and without a terminal."""
    if not sys.stdin.isatty() or not sys.stderr.isatty():
        raise CommandFailed(f"confirm this with --yes: {consequence}", EXIT_USAGE)
    note(f"{consequence}\ntype the name of the namespace to continue:")
    if sys.stdin.readline().strip() != namespace:
        raise CommandFailed("the name that you typed is not the namespace's name, so nothing was changed")


def _run_change(
    body: Callable[[Client], Awaitable[GeoChange]],
    text: str,
    dry_run: bool,
    output: Output,
    server: str,
    timeout: float,
) -> None:
    _show_change(run_with_client(server, timeout, body), text, dry_run, output)


def _show_change(changed: GeoChange, text: str, dry_run: bool, output: Output) -> None:
    """Prints the result of a change. `{is}` in the text stands for "is" or "would be"."""
    if output is Output.json:
        emit_json({**plain(changed), "dry_run": dry_run})
        return
    note(text.replace("{is}", "would be" if dry_run else "is"))
    _warn(changed.warnings)


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        note(f"warning: {printable(warning)}")


def _show_status(found: GeoStatus) -> None:
    emit_facts(
        [
            ("namespace", found.namespace),
            ("role", found.role),
            ("peer", f"{found.peer} ({'unreachable' if found.peer_problem else 'reachable'})"),
            ("mode", found.mode),
            ("term", found.term),
            ("state", found.state),
            *([("throttle", human_rate(found.throttle))] if found.throttle else []),
            ("topics", found.outgoing.topic_count),
            *((f"unsent {name}", backlog_summary(one)) for name, one in directions(found)),
        ]
    )
    rows = [
        (topic.topic, name, *backlog_texts(topic.backlog))
        for name, direction in directions(found)
        for topic in (direction.topics if direction else ())
        if not topic.backlog.is_empty
    ]
    if rows:
        print()
        emit_table(["topic", "direction", *BACKLOG_COLUMNS], rows)
    for problem in problems(found):
        print(f"\n{printable(problem)}")


@contextmanager
def _progress(label: str) -> Iterator[Callable[[GeoStatus], None]]:
    """Yields a function that shows a status: as a bar on a terminal, and otherwise as a line for each new problem."""
    if not sys.stderr.isatty():
        shown: set[str] = set()

        def show_problems(found: GeoStatus) -> None:
            current = set(problems(found))
            for problem in sorted(current - shown):
                note(f"{label}: {printable(problem)}")
            shown.clear()
            shown.update(current)

        yield show_problems
        return
    from rich.progress import BarColumn, TextColumn, TimeRemainingColumn

    most = 0
    columns = (TextColumn(label), BarColumn(), TextColumn("{task.description}", markup=False), TimeRemainingColumn())
    with progress_bar(columns, None, is_transient=True) as update:

        def show_bar(found: GeoStatus) -> None:
            nonlocal most
            left = sum(one.backlog.messages or 0 for _, one in directions(found) if one is not None)
            most = max(most, left)
            unsent = [f"{name}: {backlog_summary(one)}" for name, one in directions(found)]
            update(completed=most - left, total=most or None, description="unsent " + "; ".join(unsent))

        yield show_bar
