"""`magnetar geo verify`: compares the two copies of a replicated namespace."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    run_with_client,
)
from magnetar.cli.framework.differences import Difference, Report, Severity
from magnetar.cli.framework.output import note, number_of
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.framework.quantities import parse_byte_limit

if TYPE_CHECKING:
    from magnetar.client import GeoVerification, GeoVerifyProgress

LINE_S = 10.0
"""The interval between two lines of progress if stderr is not a terminal."""

REPLICATE_TOPIC = "if the peer needs the topic, run `magnetar topics policy TOPIC --geo on` at the primary"
REPLICATE_SUBSCRIPTION = "if its consumers must continue at the peer, add it to the policy's --geo-subscriptions"


def verify(
    namespace: Annotated[str, typer.Argument(help="tenant/namespace, such as public/default.")],
    topic: Annotated[str | None, typer.Option(help="Compare only this topic of the namespace.")] = None,
    rate: Annotated[str, typer.Option(help="How fast each cluster is read, or 0 for no limit.")] = "10MB/s",
    max_lag: Annotated[
        str, typer.Option(metavar="PERIOD", help="How long to wait for a change before reporting it as lag.")
    ] = "5s",
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Compares both clusters' copies of a namespace while they are in use.

    Exits with 10 if the copies have diverged, 1 if a part could not be compared, and 3 if one copy is only behind.
    """
    limit = parse_byte_limit(rate)
    with _progress() as show:
        found = run_with_client(
            server,
            timeout,
            lambda client: client.admin.geo.verify(
                namespace, topic=topic, rate=limit, max_lag=max_lag, on_progress=show
            ),
        )
    report = Report()
    report.compared.update(found.compared)
    for one in found.differences:
        report.add(Difference(Severity(one.severity), one.kind, one.subject, one.detail, one.remedy))
    for name in found.unreplicated_topics:
        report.add(Difference(Severity.NOTICE, "topics", name, "not replicated", REPLICATE_TOPIC))
    for name in found.unreplicated_subscriptions:
        report.add(Difference(Severity.NOTICE, "subscriptions", name, "not replicated", REPLICATE_SUBSCRIPTION))
    report.finish(output, _verdict(found))


def _verdict(found: GeoVerification) -> str:
    counts = {"topic": len(found.unreplicated_topics), "subscription": len(found.unreplicated_subscriptions)}
    left_out = " and ".join(number_of(count, noun) for noun, count in counts.items() if count)
    return f"The replicated parts match, but replication leaves out {left_out}" if left_out else "The copies match"


def _label(found: GeoVerifyProgress) -> str:
    return f"{found.topic} ({min(found.topics_done + 1, found.topics_total):,} of {found.topics_total:,})"


@contextmanager
def _progress() -> Iterator[Callable[[GeoVerifyProgress], None]]:
    if not sys.stderr.isatty():
        shown_at = time.monotonic()

        def show_line(found: GeoVerifyProgress) -> None:
            nonlocal shown_at
            if time.monotonic() - shown_at >= LINE_S:
                shown_at = time.monotonic()
                note(f"verifying {_label(found)}: {found.offsets_done / max(found.offsets_total, 1):.0%} read")

        yield show_line
        return
    from rich.progress import BarColumn, TextColumn, TimeRemainingColumn

    columns = (TextColumn("verifying {task.description}", markup=False), BarColumn(), TimeRemainingColumn())
    with progress_bar(columns, None, is_transient=True) as update:
        yield lambda found: update(completed=found.offsets_done, total=found.offsets_total, description=_label(found))
