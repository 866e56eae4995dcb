"""`magnetar kafka compare`: its options, its progress and its output."""

import enum
import re
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.framework.command import (
    DEFAULT_TIMEOUT_S,
    EXIT_USAGE,
    CommandFailed,
    Output,
    OutputOption,
    TimeoutOption,
    parse_address,
)
from magnetar.cli.framework.output import emit_json, emit_text, note, number_of
from magnetar.cli.framework.progress import progress_bar
from magnetar.cli.kafka.properties import Endpoint, read_endpoint
from magnetar.runtime.extras import install_command

if TYPE_CHECKING:
    from magnetar.cli.kafka.survey import Survey

PROGRESS_LINE_S = 10.0
"""The interval between lines of progress if stderr is not a terminal."""

app = typer.Typer(no_args_is_help=True)


class Recipe(enum.StrEnum):
    topics = "topics"
    mirror_maker = "mirror-maker"
    switch = "switch"


@app.command()
def compare(
    old_servers: Annotated[str, typer.Argument(help="host:port of the Kafka cluster's brokers, comma-separated.")],
    new_servers: Annotated[
        str, typer.Option("--new-servers", help="host:port of Magnetar's Kafka ports.")
    ] = "localhost:9092",
    old_config: Annotated[
        Path | None, typer.Option("--old-config", help="Client properties file with TLS and SASL settings for Kafka.")
    ] = None,
    new_config: Annotated[Path | None, typer.Option("--new-config", help="The same for Magnetar.")] = None,
    before: Annotated[bool, typer.Option("--before", help="Before copying, list what cannot be carried over.")] = False,
    recipe: Annotated[
        Recipe | None, typer.Option("--print", help="Print the script or the settings for a step of the migration.")
    ] = None,
    topics: Annotated[
        str | None, typer.Option("--topics", metavar="REGEX", help="Only the topics whose whole name matches.")
    ] = None,
    exclude_topics: Annotated[
        str | None,
        typer.Option("--exclude-topics", metavar="REGEX", help="Leave out the topics whose whole name matches."),
    ] = None,
    groups: Annotated[
        str | None, typer.Option("--groups", metavar="REGEX", help="Only the groups whose whole name matches.")
    ] = None,
    output: OutputOption = Output.table,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Checks whether applications can switch from a Kafka cluster to Magnetar. It changes neither cluster.

    The exit code is 0 if they can, 3 if the copy is behind, 10 if it differs, and 1 if a part could not be read.
    """
    if before and recipe:
        raise CommandFailed("--before and --print are separate steps: use one of them", EXIT_USAGE)
    patterns = _pattern(topics, "--topics"), _pattern(groups, "--groups"), _pattern(exclude_topics, "--exclude-topics")
    try:
        from magnetar.cli.kafka import cluster, survey

        endpoints = _endpoint("old", old_servers, old_config), _endpoint("new", new_servers, new_config)
    except ModuleNotFoundError as error:
        raise CommandFailed(f"{error.name} is not installed, run: {install_command('kafka')}") from None
    old, new = (cluster.KafkaCluster(endpoint, timeout) for endpoint in endpoints)
    with closing(old), closing(new):
        if old.identify()[0] == new.identify()[0]:
            raise CommandFailed("both addresses belong to one cluster: name Magnetar with --new-servers", EXIT_USAGE)
        if recipe is None:
            _check(survey.Survey(old, new, *patterns), output, before=before)
        else:
            _print(survey.Survey(old, new, *patterns), output, recipe)


def _endpoint(name: str, servers: str, file: Path | None) -> Endpoint:
    for address in servers.split(","):
        parse_address(address.rpartition("://")[2], f"each of the {name} servers")
    return read_endpoint(name, servers, file)


def _pattern(text: str | None, option: str) -> re.Pattern[str] | None:
    try:
        return None if text is None else re.compile(text)
    except re.error as error:
        raise CommandFailed(f"{option} must be a regular expression, such as 'orders.*': {error}", EXIT_USAGE) from None


def _check(survey: Survey, output: Output, *, before: bool) -> None:
    from magnetar.cli.kafka.comparison import Comparison
    from magnetar.cli.kafka.readiness import check_readiness

    with _progress(survey):
        if before:
            check_readiness(survey)
        else:
            Comparison(survey).run()
    if not before and survey.new.partitions.keys().isdisjoint(survey.topic_names()):
        note("magnetar: nothing is copied yet; --before lists what cannot be carried over")
    survey.report.finish(output, "The topics can be copied" if before else "The clusters match")


def _print(survey: Survey, output: Output, recipe: Recipe) -> None:
    from magnetar.cli.kafka.recipes import create_topics, mirror_maker, switch

    write = {Recipe.topics: create_topics, Recipe.mirror_maker: mirror_maker, Recipe.switch: switch}[recipe]
    with _progress(survey):
        lines = list(write(survey))
    if output is Output.json:
        emit_json({"lines": lines})
    else:
        emit_text("\n".join(lines))


@contextmanager
def _progress(survey: Survey) -> Iterator[None]:
    from rich.progress import BarColumn, TextColumn, TimeElapsedColumn

    total, noted_s = sum(survey.old.partitions[name] for name in survey.topic_names()), time.monotonic()

    def text(done: float) -> str:
        messages = number_of(survey.report.compared["message"], "message")
        return f"checked {int(done):,} of {number_of(total, 'partition')}, {messages}"

    def note_line(done: float) -> None:
        nonlocal noted_s
        if time.monotonic() >= noted_s + PROGRESS_LINE_S:
            noted_s = time.monotonic()
            note(text(done))

    if not sys.stderr.isatty():
        survey.on_progress = note_line
        yield
        return
    columns = BarColumn(), TimeElapsedColumn(), TextColumn("{task.description}")
    with progress_bar(columns, total, is_transient=True) as update:
        survey.on_progress = lambda done: update(completed=done, description=text(done))
        yield
