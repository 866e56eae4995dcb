"""`magnetar cluster backup` and `restore`, which connect directly to the metadata store to copy its contents."""

import time
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NamedTuple, TypedDict

import typer

from magnetar.cli.admin.archives import AllowHttpOption, EndpointOption, RegionOption
from magnetar.cli.framework.command import EXIT_ERROR, EXIT_USAGE, DryRunOption, Output, OutputOption, fail
from magnetar.cli.framework.output import Size, emit_facts, emit_json, note
from magnetar.cli.framework.waiting import WaitNotes
from magnetar.cli.servers import rebuild
from magnetar.cli.servers.role_process import needs_server
from magnetar.runtime.waits import listening

if TYPE_CHECKING:
    from magnetar.roles.metadata_backup import Backup, EtcdUser

FileArgument = Annotated[Path, typer.Argument(metavar="FILE", help="The compressed backup file.")]
MetadataOption = Annotated[
    str, typer.Option("--metadata", metavar="URL", help="URL of the metadata store, as in the servers' settings.")
]
TlsOption = Annotated[
    str,
    typer.Option(
        "--tls-dir", metavar="DIR", help="For etcds:// and bookies: directory with tls.crt, tls.key and ca.crt."
    ),
]
UserOption = Annotated[str, typer.Option("--metadata-user", metavar="NAME", help="User name for etcd.")]
PasswordFileOption = Annotated[
    Path | None, typer.Option("--metadata-password-file", metavar="FILE", help="File with that user's password.")
]
TOPICS_SHOWN_MAX = 20
KEEP_DELETED_S_MIN = 60
"""The command warns if the bookies' setting `keep_deleted_s` is below this value.

The setting must exceed the interval between backups, which is rarely shorter than this.
"""
GENERATION_MAX = 2_000_000
"""Keeps the restored ids below 2**53, so that JSON readers do not round them."""
GenerationOption = Annotated[
    int,
    typer.Option(
        "--generation", min=0, max=GENERATION_MAX, help="The number that a bookie asks for after a second restore."
    ),
]
FromBookiesOption = Annotated[
    str | None,
    typer.Option(
        "--from-bookies",
        metavar="HOST:PORT",
        help="Rebuild from the bookies' copies, starting with these addresses or a standalone server's data directory.",
    ),
]
AtOption = Annotated[str, typer.Option("--at", metavar="TIME", help="Rebuild the metadata as it was at this time.")]
PlainBookiesOption = Annotated[
    bool, typer.Option("--plain-bookies", help="Use --tls-dir only for the metadata store, and not for the bookies.")
]
CancelOption = Annotated[bool, typer.Option("--cancel", help="Give up an unfinished rebuild, and keep the old store.")]
DEFAULT_METADATA = "etcd://127.0.0.1:2379"
TargetOption = Annotated[
    str,
    typer.Option(
        "--metadata",
        metavar="URL",
        help=f"URL of the metadata store to fill. Default: {DEFAULT_METADATA}, or a standalone directory's own store.",
    ),
]


def backup(
    file: FileArgument,
    metadata: MetadataOption = DEFAULT_METADATA,
    cluster: Annotated[
        str, typer.Option("--cluster", help="Name of the cluster, if the metadata store has several.")
    ] = "",
    tls_dir: TlsOption = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Check an existing backup, and write nothing.")] = False,
    output: OutputOption = Output.table,
    user: UserOption = "",
    password_file: PasswordFileOption = None,
) -> None:
    """Copies the metadata of a running cluster to a file. The backup contains no messages."""
    with needs_server():
        from magnetar.roles import metadata_backup as copies
    login = _etcd_user(user, password_file)
    try:
        with listening(WaitNotes()):
            found = copies.check(file) if dry_run else copies.back_up(file, metadata, tls_dir, cluster, login)
    except copies.BackupFailed as failed:
        fail(str(failed), EXIT_ERROR)
    _show(found, output)
    if found.survivor:
        note(
            f"magnetar: warning: etcd has no leader, so the backup was read from the member at {found.survivor}, which "
            "may lack the last changes: if the other members return, make a new backup"
        )
    if found.keep_deleted_s is not None and found.keep_deleted_s < KEEP_DELETED_S_MIN:
        note(
            f"magnetar: warning: bookies may delete data {found.keep_deleted_s} s after it was consumed, but restoring "
            "this backup may need that data: run `magnetar cluster repair --keep-deleted PERIOD` with more than the "
            "time between two backups"
        )


def restore(
    file: Annotated[Path | None, typer.Argument(metavar="[FILE]", help="The compressed backup file.")] = None,
    metadata: TargetOption = "",
    joined: Annotated[
        str,
        typer.Option(
            "--joined", metavar="IDS", help="Bookies that joined after the backup. The cluster also waits for them."
        ),
    ] = "",
    tls_dir: TlsOption = "",
    dry_run: DryRunOption = False,
    output: OutputOption = Output.table,
    tier: Annotated[
        str, typer.Option("--tier", metavar="URL", help="The object store, if it was set or moved after the backup.")
    ] = "",
    region: RegionOption = "",
    endpoint: EndpointOption = "",
    allow_http: AllowHttpOption = False,
    skip_archives: Annotated[
        bool, typer.Option("--skip-archives", help="Restore without the object store, if it is permanently lost.")
    ] = False,
    accept_loss: Annotated[
        bool,
        typer.Option(
            "--accept-loss",
            help="Go back to the backup or to --at, or do without missing bookies. Later messages are lost.",
        ),
    ] = False,
    generation: GenerationOption = 0,
    user: UserOption = "",
    password_file: PasswordFileOption = None,
    from_bookies: FromBookiesOption = None,
    at: AtOption = "",
    plain_bookies: PlainBookiesOption = False,
    cancel: CancelOption = False,
) -> None:
    """Rebuilds lost metadata from the bookies, or restores a backup file into an empty metadata store."""
    if (file is None) == (from_bookies is None):
        fail("give either a backup FILE or --from-bookies; see magnetar cluster restore --help", EXIT_USAGE)
    if from_bookies is None and (at or plain_bookies or cancel):
        fail("--at, --plain-bookies and --cancel need --from-bookies", EXIT_USAGE)
    if from_bookies is not None and (joined or tier or generation):
        fail("the bookies' copies need no --joined, --tier or --generation: remove the option", EXIT_USAGE)
    if tier and skip_archives:
        fail("--tier and --skip-archives contradict each other: use only one of them", EXIT_USAGE)
    if not tier and (region or endpoint or allow_http):
        fail("--region, --endpoint and --allow-http describe a store: give its URL with --tier", EXIT_USAGE)
    with needs_server():
        from magnetar.roles import metadata_backup as copies
    store = _Store(metadata or DEFAULT_METADATA, tls_dir, _etcd_user(user, password_file), is_named=bool(metadata))
    choices = _Choices(dry_run=dry_run, accept_loss=accept_loss, skip_archives=skip_archives)
    try:
        if file is not None:
            _restore_file(file, store, choices, joined, (tier, region, endpoint, allow_http), generation, output)
        elif from_bookies is not None and cancel:
            _cancel(from_bookies, "" if plain_bookies else tls_dir, dry_run=dry_run)
        elif from_bookies is not None:
            _rebuild(from_bookies, "" if plain_bookies else tls_dir, store, choices, at, output)
    except copies.BackupFailed as failed:
        fail(str(failed), EXIT_ERROR)


class _Store(NamedTuple):
    url: str
    tls_dir: str
    user: EtcdUser | None
    is_named: bool


class _Choices(TypedDict):
    dry_run: bool
    accept_loss: bool
    skip_archives: bool


def _restore_file(
    file: Path,
    store: _Store,
    choices: _Choices,
    joined: str,
    tier: tuple[str, str, str, bool],
    generation: int,
    output: Output,
) -> None:
    from magnetar.client._tooling.admin import location_of
    from magnetar.roles import metadata_backup

    location = location_of(*tier) if tier[0] else None
    names = [name.strip() for name in joined.split(",")] if joined else []
    with listening(WaitNotes()):
        found = metadata_backup.restore(
            file, store.url, store.tls_dir, names, location=location, generation=generation, user=store.user, **choices
        )
    _show(found, output)
    if not choices["dry_run"]:
        note(
            "magnetar: start all bookies, including those that joined after the backup, and the brokers: any bookie "
            "may hold the last messages of a topic"
        )
        _warn_of_tiering(found)
    if choices["accept_loss"]:
        _warn_of_loss(found)
        _warn_of_access(found)
        return
    note(
        "magnetar: the servers wait until the bookies have compared the backup with their copies of the metadata, and "
        "continue from the newest state, as after --from-bookies: to go back to the backup and lose later messages, "
        "or if the bookies are lost, run this command again with --accept-loss before you start them"
    )
    _warn_of_archives(replace(found, unknown_archives=()))


def _rebuild(bookies: str, bookies_tls_dir: str, store: _Store, choices: _Choices, at: str, output: Output) -> None:
    from magnetar.roles import metadata_rebuild

    sources, progress = rebuild.bookies_in(bookies), rebuild.ProgressNotes()
    options = metadata_rebuild.Options(at_us=rebuild.time_us_in(at), **choices)
    target = store.url, store.tls_dir, store.user
    next_step = "start the servers that have exited, unless a supervisor does that"
    with listening(WaitNotes()):
        if not isinstance(sources, Path):
            rebuilt = metadata_rebuild.rebuild(sources, bookies_tls_dir, *target, options, progress)
        elif store.is_named:
            rebuilt, settings = metadata_rebuild.move_standalone(sources, *target, options, progress)
            rebuild.show_settings(settings)
            next_step = (
                f"start a bookie on each bookie's directory in {sources}, and then the other servers, all with the "
                f"setting cluster={rebuilt.backup.header.cluster}"
            )
        else:
            rebuilt = metadata_rebuild.rebuild_standalone(sources, options, progress)
    rebuild.show(rebuilt, output, dry_run=options.dry_run)
    if not options.dry_run:
        note(f"magnetar: {next_step}")
        _warn_of_tiering(rebuilt.backup)
    if not rebuilt.is_exact:
        _warn_of_loss(rebuilt.backup)


def _cancel(bookies: str, tls_dir: str, *, dry_run: bool) -> None:
    from magnetar.roles import metadata_rebuild

    if dry_run:
        fail("--cancel has no dry run: remove one of the two options", EXIT_USAGE)
    rebuild.warn_of_missing(metadata_rebuild.cancel(rebuild.bookies_in(bookies), tls_dir))
    note("magnetar: the bookies follow their metadata store again")


def _warn_of_tiering(found: Backup) -> None:
    if found.tier_url:
        note("magnetar: tiering is paused: unless this is a rehearsal, run `magnetar tier resume --take-over`")


def _etcd_user(name: str, password_file: Path | None) -> EtcdUser | None:
    from magnetar.roles.metadata_backup import EtcdUser

    if bool(name) != (password_file is not None):
        fail(
            "etcd needs a user name and a password: give both --metadata-user and --metadata-password-file", EXIT_USAGE
        )
    return None if password_file is None else EtcdUser(name, password_file)


def _warn_of_loss(found: Backup) -> None:
    copied_at = datetime.fromtimestamp(found.header.copied_us // 1_000_000, UTC).isoformat()
    note(
        f"magnetar: warning: the messages of segments that were created after {copied_at} are lost, and their number "
        "is unknown; if the bookies still have them, --from-bookies without --at keeps them all"
    )
    note(
        "magnetar: warning: a message can stay acknowledged although what its worker published is lost: to process "
        f"such messages again, run `magnetar subscriptions seek` to a time before {copied_at}"
    )
    if found.compacted:
        note(
            "magnetar: warning: compacted topics can lose keys of any age, because the bookies may have deleted "
            f"segments that the restored metadata lists ({_listed(found.compacted)})"
        )
    _warn_of_archives(found)
    _warn_of_schedules(found)


def _listed(topics: Sequence[str]) -> str:
    return f"topics=`{', '.join(topics[:TOPICS_SHOWN_MAX])}` count=`{len(topics)}`"


def _warn_of_schedules(found: Backup) -> None:
    if found.schedules:
        note(
            "magnetar: warning: scheduled messages that became due after the backup can be lost, and "
            "a schedule that has exceeded 1 GiB can lose waiting messages of any age if the backup "
            "is older than the bookies' keep_deleted_s: check them with `magnetar subscriptions peek TOPIC schedule` "
            f"({_listed(found.schedules)})"
        )


def _warn_of_access(found: Backup) -> None:
    if found.unenforced_mode is not None:
        note(
            "magnetar: warning: the restored cluster will have the backup's access mode "
            f"`{found.unenforced_mode.value}`, so every client may do everything: to apply tokens and grants, run "
            "`magnetar access mode enforce` before clients can reach the brokers"
        )


def _warn_of_archives(found: Backup) -> None:
    for topic in found.damaged_archives:
        note(f"magnetar: warning: archived objects are missing or damaged: run `magnetar tier verify {topic}`")
    for topic in found.unknown_archives:
        note(
            f"magnetar: warning: {topic} has archived shards that are not in the backup: recover their messages with "
            "`magnetar tier restore`"
        )


def _show(found: Backup, output: Output) -> None:
    header = found.header
    if output is Output.json:
        emit_json(
            {
                "cluster": header.cluster,
                "revision": header.revision,
                "copied_at": header.copied_us / 1e6,
                "version": header.version,
                "records": found.records,
                "bytes": found.size_bytes,
            }
        )
        return
    emit_facts(
        [
            ("cluster", header.cluster),
            ("copied at", time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(header.copied_us / 1e6))),
            ("records", found.records),
            ("size", Size(found.size_bytes)),
        ]
    )
