"""`magnetar tier list`, `verify` and `restore`, which work with the archives of topics."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    EXIT_ERROR,
    EXIT_UNHEALTHY,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    ending_with,
    fail,
    fail_for,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_facts, emit_json, emit_table, note, plain, printable
from magnetar.cli.framework.progress import progress_bar
from magnetar.text.undo import policy_advice

if TYPE_CHECKING:
    from magnetar.client import ArchiveReport

UrlArgument = Annotated[str, typer.Argument(help="The URL of the object store, or the path of its folder.")]
RegionOption = Annotated[str, typer.Option("--region", help="The region of the bucket.")]
EndpointOption = Annotated[str, typer.Option("--endpoint", help="The address of an S3-compatible server.")]
AllowHttpOption = Annotated[bool, typer.Option("--allow-http", help="Allow an unencrypted endpoint.")]


def list_archives(
    url: UrlArgument,
    region: RegionOption = "",
    endpoint: EndpointOption = "",
    allow_http: AllowHttpOption = False,
    output: OutputOption = Output.table,
) -> None:
    """Lists the topics in an object store. This needs no cluster."""
    from magnetar.archive import list_topics
    from magnetar.client import MagnetarError, RetriableError

    try:
        found = list_topics(url, region=region, endpoint=endpoint, allow_http=allow_http)
    except RetriableError as error:
        fail(str(error), EXIT_ERROR)
    except MagnetarError as error:
        fail_for(error)
    if output is Output.json:
        emit_json(plain(found))
        return
    rows = [
        (
            one.topic,
            str(one.id),
            one.store_id,
            one.objects,
            Size(one.size_bytes),
            one.last_upload and f"{one.last_upload.astimezone():%Y-%m-%d %H:%M:%S}",
            "-".join(map(str, sorted({*one.descriptions[:1], *one.descriptions[-1:]}))),
            one.deleted,
        )
        for one in found
    ]
    emit_table(["topic", "id", "store id", "objects", "size", "last upload", "descriptions", "deleted"], rows)


def verify(
    topic: TopicArgument,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss", help="Replace damaged objects from the bookies. Messages with no copy there are lost."
        ),
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Reads and checks all archived messages of a topic. Exits with 10 if damage remains."""
    with _progress("verifying") as show:
        report = run_with_client(
            server,
            timeout,
            lambda client: client.admin.tier.verify(topic, accept_loss=accept_loss, dry_run=dry_run, on_progress=show),
        )
    is_damaged = report.damaged_objects > report.replaced_objects
    with ending_with(EXIT_UNHEALTHY if is_damaged else 0):
        _show(report, output, dry_run)
        if is_damaged:
            note(
                "magnetar: the archive is damaged: put back copies of the objects, or replace them with --accept-loss "
                f"(lost_messages=`{report.lost_messages}`)"
            )


def restore(
    url: UrlArgument,
    topic: TopicArgument,
    as_topic: Annotated[str | None, typer.Option("--as", metavar="TOPIC", help="The name of the new topic.")] = None,
    id: Annotated[int | None, typer.Option(min=0, help="The topic's id, if several have had its name.")] = None,
    description: Annotated[
        int | None, typer.Option(min=0, help="Number of the topic's metadata snapshot to use. Default: the newest.")
    ] = None,
    accept_loss: Annotated[bool, typer.Option("--accept-loss", help="Skip missing and damaged messages.")] = False,
    region: RegionOption = "",
    endpoint: EndpointOption = "",
    allow_http: AllowHttpOption = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a topic from its archive in an object store. Run it again to continue after an interruption."""
    with _progress("checking" if dry_run else "restoring") as show:
        report = run_with_client(
            server,
            timeout,
            lambda client: client.admin.tier.restore(
                url,
                topic,
                as_topic=as_topic,
                id=id,
                description=description,
                accept_loss=accept_loss,
                region=region,
                endpoint=endpoint,
                allow_http=allow_http,
                dry_run=dry_run,
                on_progress=show,
            ),
        )
    _show(report, output, dry_run)
    if dry_run:
        note("the topic can be restored; nothing was changed")
    else:
        note(policy_advice(report.topic, report.reset_settings))


@contextmanager
def _progress(label: str) -> Iterator[Callable[[int, int], None] | None]:
    if not sys.stderr.isatty():
        yield None
        return
    from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn

    with progress_bar((TextColumn(label), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn()), None) as update:
        yield lambda done, total: update(completed=done, total=total or None)


def _show(report: ArchiveReport, output: Output, dry_run: bool) -> None:
    if output is Output.json:
        emit_json({**plain(report), "dry_run": dry_run})
        return
    damage = [("replaced objects", report.replaced_objects), ("lost messages", report.lost_messages)]
    emit_facts(
        [
            ("topic", report.topic),
            ("messages", report.messages),
            ("size", Size(report.size_bytes)),
            ("objects", report.objects),
            ("damaged objects", report.damaged_objects),
            *(damage if report.damaged_objects else ()),
        ]
    )
    for problem in report.problems:
        print(printable(problem))
