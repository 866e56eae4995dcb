"""`magnetar topics`: topics and their shards."""

import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from magnetar.cli.admin import compact, policies, redrive, reshard
from magnetar.cli.admin.undo import erasure, restore
from magnetar.cli.framework.command import (
    DEFAULT_SERVER,
    DEFAULT_TIMEOUT_S,
    CommandFailed,
    DryRunOption,
    Output,
    OutputOption,
    ServerOption,
    TimeoutOption,
    TopicArgument,
    run_with_client,
)
from magnetar.cli.framework.output import Counted, Size, emit_facts, emit_json, emit_table, human_bytes, note, plain
from magnetar.cli.framework.undo_hint import UndoHint
from magnetar.text.shards import stalled_shards
from magnetar.text.topic_users import users_of
from magnetar.text.undo import deleted_messages

if TYPE_CHECKING:
    from magnetar.client import Client, PastCut, ShardDescription, TopicDeletion, TopicDescription

app = typer.Typer(no_args_is_help=True)

SHARDS_MAX = 64
"""The maximum number of shards of a new topic. The servers have the same limit."""
PARTITIONS_MAX = 1_024
SLOTS = 65536
RESHARDS_SHOWN = 10
"""The number of recent splits and merges shown in the table. JSON output has all that the cluster remembers."""


@app.command()
def create(
    topic: TopicArgument,
    shards: Annotated[
        int | None,
        typer.Option(
            "--shards", "-p", min=1, max=SHARDS_MAX, show_default="1", help="Number of shards to divide its keys into."
        ),
    ] = None,
    partitions: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=PARTITIONS_MAX,
            help="Create fixed partitions for Kafka clients instead of shards that split and merge.",
        ),
    ] = None,
    if_not_exists: Annotated[
        bool, typer.Option("--if-not-exists", help="Succeed without a change if the topic already exists.")
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Creates a topic."""
    from magnetar.client.errors import AlreadyExists

    async def body(client: Client) -> tuple[TopicDescription, bool]:
        try:
            return await client.admin.topics.create(topic, shards=shards, partitions=partitions, dry_run=dry_run), False
        except AlreadyExists:
            if not if_not_exists:
                raise
        return await client.admin.topics.describe(topic, open_only=True), True

    found, existed = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json({**plain(found), **({"existed": existed} if if_not_exists else {}), "dry_run": dry_run})
        return
    parts = _count(sum(shard.state == "OPEN" for shard in found.shards), "partition" if found.partitions else "shard")
    outcome = "already exists," if existed else "would be created" if dry_run else "is created"
    note(f"{found.topic} {outcome} with {parts}")


@app.command("partitions")
def add_partitions(
    topic: TopicArgument,
    total: Annotated[
        int, typer.Argument(min=1, max=PARTITIONS_MAX, help="The number of partitions that the topic has afterwards.")
    ],
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Adds partitions to a topic. Kafka producers then map keys differently, but native producers do not."""
    added = run_with_client(
        server, timeout, lambda client: client.admin.topics.add_partitions(topic, total=total, dry_run=dry_run)
    )
    if output is Output.json:
        emit_json({"topic": topic, "partitions": total, "added": added, "dry_run": dry_run})
    elif added:
        note(f"{topic} {'would have' if dry_run else 'now has'} {total:,} partitions instead of {total - added:,}")
    else:
        note(f"{topic} already has {_count(total, 'partition')}")


@app.command()
def share(
    topic: TopicArgument,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lets all producers publish to a topic that an exclusive producer has taken."""
    was_exclusive = run_with_client(server, timeout, lambda client: client.admin.topics.share(topic, dry_run=dry_run))
    if output is Output.json:
        emit_json({"topic": topic, "was_exclusive": was_exclusive, "dry_run": dry_run})
    elif was_exclusive:
        note(f"{topic} {'would accept' if dry_run else 'now accepts'} all producers")
    else:
        note(f"{topic} already accepts all producers")


@app.command("list")
def list_(
    prefix: Annotated[str, typer.Argument(help="List only the topics of this tenant or tenant/namespace.")] = "",
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Lists topics, one name per line."""

    async def body(client: Client) -> Sequence[str]:
        return await client.admin.topics.list(prefix)

    names = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(names)
    else:
        for name in names:
            print(name)
        if not names:
            note(f"no topic is in {prefix}: name a tenant or tenant/namespace" if prefix else "there is no topic yet")


@app.command()
def describe(
    topic: TopicArgument,
    segments: Annotated[bool, typer.Option("--segments", help="Also list every segment.")] = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Shows a topic's shards with their slots, owners, offsets and sizes, and the reason if publishing is stalled."""

    async def body(client: Client) -> TopicDescription:
        return await client.admin.topics.describe(topic)

    description = run_with_client(server, timeout, body)
    if output is Output.json:
        emit_json(plain(description))
    else:
        show(description, segments)


def show(description: TopicDescription, segments: bool) -> None:
    emit_facts(
        [
            ("topic", description.topic),
            ("epoch", description.epoch),
            ("subscriptions", ", ".join(description.subscriptions)),
            *([("reaches back to", description.oldest)] if description.oldest else []),
            *([("producers", "exclusive")] if description.exclusive else []),
        ]
    )
    print()
    place = "partition" if description.partitions else "lineage"
    emit_table(
        ["shard", "slots", "state", "owner", place, "first offset", "end offset", "segments", "bytes"],
        _shard_rows(description),
    )
    if tiers := [row for shard in description.shards for row in _tier_rows(shard)]:
        print()
        emit_table(["shard", "tier", "first offset", "end offset", "bytes", "oldest"], tiers)
    if compacted := [shard for shard in description.shards if shard.compacted_to is not None]:
        print()
        emit_table(
            ["shard", "compacted to", "uncompacted", "delayed because"],
            [(str(one.shard), one.compacted_to, Size(one.dirty_bytes), one.compaction_problem) for one in compacted],
        )
    if description.cuts:
        print()
        emit_table(["time", "change", "reason"], [_reshard_row(cut) for cut in description.cuts[-RESHARDS_SHOWN:]])
    for which, reason in stalled_shards(description.shards):
        print(f"\n{which} cannot store messages: {reason}")
    if segments:
        print()
        emit_table(
            ["shard", "ledger", "state", "first offset", "messages", "bytes", "ensemble"],
            [
                (
                    str(shard.shard), str(segment.ledger), segment.state, segment.first_offset, segment.messages,
                    Size(segment.bytes), ", ".join(bookie or "(vacant)" for bookie in segment.ensemble),
                )
                for shard in description.shards
                for segment in shard.segments
            ],
        )  # fmt: skip


def _tier_rows(shard: ShardDescription) -> list[tuple[object, ...]]:
    if (archive := shard.archive) is None:
        return []
    local_start = shard.segments[0].first_offset if shard.segments else shard.end_offset
    local_bytes = sum(segment.bytes for segment in shard.segments)
    return [
        (str(shard.shard), "archive", archive.start_offset, archive.end_offset, Size(archive.bytes), archive.oldest),
        (str(shard.shard), "bookies", local_start, shard.end_offset, Size(local_bytes), archive.oldest_local),
    ]


def _reshard_row(cut: PastCut) -> tuple[object, ...]:
    verb = "split" if cut.kind == "split" else "merged"
    parents, children = ([part.shard or 0 for part in parts] for parts in (cut.parents, cut.children))
    return (cut.time, f"{_listed(parents)} {verb} into {_listed(children)}", cut.reason)


def lineage(shard: ShardDescription, shards: Sequence[ShardDescription]) -> str:
    """Describes the shard's parents and the children that replaced it."""
    children = [other for other in shards if shard.shard in other.parents]
    words = []
    if shard.parents:
        words.append(f"{'split' if len(shard.parents) == 1 else 'merged'} from {_listed(shard.parents)}")
    if children:
        became = "split" if len(children[0].parents) == 1 else "merged"
        words.append(f"{became} into {_listed(child.shard for child in children)}")
    return ", ".join(words)


app.command()(reshard.split)
app.command()(reshard.merge)
app.command("policy")(policies.of_topic)
app.command()(compact.compact)
app.command()(redrive.redrive)


@app.command()
def delete(
    topic: TopicArgument,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation.")] = False,
    erase: Annotated[
        bool,
        typer.Option("--erase", help="Also remove its data from all disks and the archive. This cannot be undone."),
    ] = False,
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    server: ServerOption = DEFAULT_SERVER,
    timeout: TimeoutOption = DEFAULT_TIMEOUT_S,
) -> None:
    """Deletes a topic with all its messages and subscriptions. On a terminal, asks first if it has messages."""

    undo = UndoHint(topic, dry_run)

    users: list[str] = []

    async def preview(client: Client) -> TopicDeletion | None:
        from magnetar.client import TopicNotFound

        users[:] = await users_of(client, topic)
        with suppress(*[TopicNotFound] if erase else []):
            return await client.admin.topics.delete(topic, dry_run=True)
        return None

    async def body(client: Client) -> TopicDeletion:
        users[:] = await users_of(client, topic)
        await undo.prepare(client)
        return await client.admin.topics.delete(topic, dry_run=dry_run)

    asks = not yes and not dry_run and sys.stdin.isatty() and sys.stderr.isatty()
    if asks and (planned := run_with_client(server, timeout, preview)) is not None:
        _confirm_deletion(topic, planned, users)
    if erase:
        erasure.erase(topic, dry_run, output, server, timeout)
        return
    deleted = run_with_client(server, timeout, body)
    if output is Output.json:
        optional = "scheduled_messages", "evicted_bytes"
        facts = {name: value for name, value in plain(deleted).items() if value or name not in optional}
        emit_json({**facts, "dry_run": dry_run})
    else:
        note(
            f"{deleted.topic} {'would be' if dry_run else 'is'} deleted: {_count(deleted.shards, 'shard')}, "
            f"{deleted_messages(deleted)}, {human_bytes(deleted.bytes)}"
        )
    for line in users:
        note(line)
    undo.show(is_deleted=True, size_bytes=deleted.bytes - deleted.evicted_bytes)


def _confirm_deletion(topic: str, planned: TopicDeletion, users: list[str]) -> None:
    """Asks the user to type the topic's name if it has messages. Raises CommandFailed for any other input."""
    if planned.messages or planned.scheduled_messages:
        for line in users:
            note(line)
        note(f"{planned.topic} has {deleted_messages(planned)}; type the topic's name to delete it:")
        if sys.stdin.readline().strip() not in (topic, planned.topic):
            raise CommandFailed("the name that you typed is not the topic's name, so nothing was deleted")


def _listed(shard_ids: Iterable[int]) -> str:
    return " + ".join(map(str, shard_ids))


def _shard_rows(description: TopicDescription) -> list[tuple[object, ...]]:
    """Returns the table rows, ordered by partition number if the topic has partitions."""
    if not description.partitions:
        return [_shard_row(shard, lineage(shard, description.shards)) for shard in description.shards]
    shards = {shard.shard: shard for shard in description.shards}
    return [_shard_row(shards[one], str(i)) for i, one in enumerate(description.partitions) if one in shards]


def _shard_row(shard: ShardDescription, place: str) -> tuple[object, ...]:
    size = sum(segment.bytes for segment in shard.segments) + (shard.archive.evicted_bytes if shard.archive else 0)
    first, last = shard.slots
    return (
        str(shard.shard),
        "added later" if shard.added else f"{first}-{last} ({(last - first + 1) / SLOTS:.3g} of all)",
        shard.state,
        shard.owner,
        place,
        shard.start_offset,
        Counted(shard.end_offset, is_complete=shard.end_known),
        len(shard.segments),
        Counted(Size(size), is_complete=shard.end_known),
    )


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}" + ("" if number == 1 else "s")


app.command("restore")(restore.restore)
app.command("undoable")(restore.undoable)
app.command("cancel-restore")(restore.cancel_restore)
app.command("erasure")(erasure.erasure)
