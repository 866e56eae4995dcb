"""`magnetar topics erasure`, and the option `--erase` of `topics delete`."""

from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_UNHEALTHY,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    ending_with,
    run_with_client,
)
from magnetar.cli.framework.output import emit_facts, emit_json, note, plain

if TYPE_CHECKING:
    from magnetar.client import TopicErasure


def erase(topic: str, dry_run: bool, output: Output, server: str, timeout: float) -> None:
    progress = _Progress()
    found = run_with_client(
        server, timeout, lambda client: client.admin.topics.erase(topic, dry_run=dry_run, on_progress=progress)
    )
    if not found.existed:
        note(f"{found.topic} does not exist, so the erasure covers only deleted topics with this name")
    _show(found, output, dry_run=dry_run)


def erasure(
    topic: TopicArgument,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until all running bookies are done.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows whether the erasure of a deleted topic is complete. Exits with 10 if it is not."""
    progress = _Progress()
    found = run_with_client(
        server, timeout, lambda client: client.admin.topics.erasure(topic, wait=wait, on_progress=progress)
    )
    _show(found, output, dry_run=False)


class _Progress:
    """Prints what the erasure waits for, whenever that changes."""

    def __init__(self) -> None:
        self._shown: tuple[str, ...] = ()

    def __call__(self, state: TopicErasure) -> None:
        if state.waiting != self._shown:
            self._shown = state.waiting
            note(f"waiting for {', '.join(state.waiting)}; the erasure continues if you press Ctrl-C")


def _show(found: TopicErasure, output: Output, *, dry_run: bool) -> None:
    with ending_with(0 if found.complete or dry_run else EXIT_UNHEALTHY):
        if output is Output.json:
            emit_json({**plain(found), "dry_run": dry_run})
            return
        state = "would be erased" if dry_run else "complete" if found.complete else "not complete"
        emit_facts(
            [
                ("topic", found.topic),
                ("erasure", state),
                *(("waiting for", one) for one in found.waiting),
                *(("cannot reach", one) for one in found.unreachable),
                *(("not covered", one) for one in found.copies),
            ]
        )
        if not found.complete and not dry_run:
            note(f"check it again with `magnetar topics erasure {found.topic}`")
