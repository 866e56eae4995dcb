"""`magnetar tier`: manages the object store to which older segments move."""

from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.admin import archives
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import Size, emit_facts, emit_json, note, plain
from magnetar.cli.framework.quantities import human_period

if TYPE_CHECKING:
    from magnetar.client import TierStatus

app = typer.Typer(no_args_is_help=True)


@app.command("set")
def set_store(
    url: Annotated[str, typer.Argument(help="s3://BUCKET/PREFIX, gs://..., az://... or file:///FOLDER.")],
    region: Annotated[str, typer.Option(help="The region of the bucket.")] = "",
    endpoint: Annotated[str, typer.Option(help="The address of an S3-compatible server.")] = "",
    allow_http: Annotated[bool, typer.Option("--allow-http", help="Allow an unencrypted endpoint.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Chooses the cluster's object store, after every broker has tested it."""
    found = run_with_client(
        server,
        timeout,
        lambda client: client.admin.tier.set(
            url, region=region, endpoint=endpoint, allow_http=allow_http, dry_run=dry_run
        ),
    )
    _show(found, output, dry_run)


@app.command()
def status(
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows the object store, how much is archived and waiting, and any problems."""
    _show(run_with_client(server, timeout, lambda client: client.admin.tier.status()), output, None)


@app.command()
def offload(
    topic: TopicArgument,
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the messages are archived.")] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: Annotated[
        float | None,
        typer.Option("--timeout", min=0.1, help="Seconds to wait for the cluster (30), or while uploads fail (180)."),
    ] = None,
) -> None:
    """Uploads all current messages of a topic, including those in open segments."""
    found = run_with_client(
        server,
        timeout or DEFAULT_TIMEOUT_S,
        lambda client: client.admin.tier.offload(topic, wait=wait, dry_run=dry_run, timeout=timeout),
    )
    if output is Output.json:
        emit_json({**plain(found), "dry_run": dry_run})
    elif found.done:
        print(f"{found.topic} is archived")
    else:
        print(f"{'would upload' if dry_run else 'uploading'} {Size(found.bytes)} of {found.topic}")


@app.command()
def pause(
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Stops uploads, evictions and deletions of objects. Archived messages stay readable."""
    _show(run_with_client(server, timeout, lambda client: client.admin.tier.pause(dry_run=dry_run)), output, dry_run)


@app.command()
def resume(
    take_over: Annotated[
        bool, typer.Option("--take-over", help="Confirm that no other copy of this cluster uses the store.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Resumes tiering after a pause, a conflict or a restore of the metadata."""
    found = run_with_client(
        server, timeout, lambda client: client.admin.tier.resume(take_over=take_over, dry_run=dry_run)
    )
    _show(found, output, dry_run)


app.command("list")(archives.list_archives)
app.command()(archives.verify)
app.command()(archives.restore)


def _show(found: TierStatus, output: Output, dry_run: bool | None) -> None:
    if output is Output.json:
        emit_json(plain(found) if dry_run is None else {**plain(found), "dry_run": dry_run})
        return
    if dry_run:
        note("the change is possible; nothing was changed")
    place = [("url", found.url), ("region", found.region), ("endpoint", found.endpoint), ("store id", found.store_id)]
    emit_facts(
        [
            ("state", found.state),
            *((name, value) for name, value in place if value),
            ("archived", Size(found.archived_bytes)),
            ("objects", found.objects),
            ("waiting", Size(found.waiting_bytes)),
            ("upload lag", human_period(round(found.upload_lag_s)) if found.upload_lag_s >= 1 else "none"),
        ]
    )
    for problem in found.problems:
        print(f"\n{problem}")
