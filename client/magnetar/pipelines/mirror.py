"""Mirrors PostgreSQL tables into topics."""

import asyncio
import logging
import re
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING

from magnetar.client import Client, InvalidArgument, MagnetarError, ProducerFenced, RetriableError, TopicNotFound
from magnetar.client._tooling.values import checked_namespace
from magnetar.pipelines.sinks.messages import one_line
from magnetar.runtime.extras import install_command

if TYPE_CHECKING:
    from magnetar.pipelines._mirror.run import MirrorRun

RETRY_S = 1.0
STANDBY_S = 30.0
"""How long a run with `wait=False` waits for another instance to stop, or retries during an outage."""

log = logging.getLogger("magnetar.pipelines")


class PostgresMirror:
    """Publishes the rows of PostgreSQL tables, and then all their changes, to one compacted topic for each table.

    `magnetar mirror run` does the same from the command line.

    Example:
        async with connect() as client:
            await PostgresMirror(client, "shop", "dbname=shop", ["items", "sales.orders"]).run()
    """

    def __init__(
        self,
        client: Client,
        name: str,
        dsn: str,
        tables: Sequence[str] = (),
        *,
        namespace: str = "public/default",
        report: Callable[[str], None] = log.info,
        exclude_tables: Sequence[str] = (),
        exclude_columns: Sequence[str] = (),
        include_columns: Sequence[str] = (),
    ) -> None:
        """Validates the arguments, without connecting.

        Args:
            client: An open client.
            name: Identifies the mirror. The table `public.items` goes to the topic `<name>.public.items`, and the
                replication slot and the publication are called `magnetar_<name>`.
            dsn: The address of the database, such as `postgresql://ann@db.example/shop`.
            tables: The names of the tables, as in SQL. `public.*` stands for the present and future tables of a schema.
            namespace: The namespace of the topics.
            report: Receives a line of text for each snapshot, outage and other event.
            exclude_tables: The tables to leave out of a schema.
            exclude_columns: The columns to leave out, such as `users.password`, or `*.password` for all tables. They
                stay excluded after a rename, and in later runs.
            include_columns: The values of an earlier run's `exclude_columns` that no longer apply.

        Raises:
            InvalidArgument: An argument is not valid, or psycopg is not installed.
        """
        _check_usable(name)
        import psycopg

        from magnetar.pipelines._mirror.run import MirrorRun
        from magnetar.pipelines._mirror.selection import TABLES_MAX, Selection

        if isinstance(tables, str) or len(tables) > TABLES_MAX:
            raise InvalidArgument(f"tables must be a list of at most {TABLES_MAX} names")
        if any(isinstance(one, str) for one in (exclude_tables, exclude_columns, include_columns)):
            raise InvalidArgument("exclude_tables, exclude_columns and include_columns must be lists of names")
        if both := {*exclude_columns} & {*include_columns}:
            raise InvalidArgument(f"a column is both excluded and included: remove one option (column=`{min(both)}`)")
        try:
            psycopg.conninfo.conninfo_to_dict(dsn)
        except psycopg.Error:  # The library's message may quote the password.
            raise InvalidArgument(
                "the database address is not valid: use one such as postgresql://ann@db.example/shop"
            ) from None
        namespace = checked_namespace(namespace)
        chosen = map(tuple, (tables, exclude_tables, exclude_columns, include_columns))
        self._run: MirrorRun = MirrorRun(
            client, name, dsn, Selection(f"{namespace}/{name}.", *chosen), namespace, report
        )

    @staticmethod
    def trigger_sql(name: str) -> str:
        """Returns the SQL with which a superuser installs the event trigger of the mirror with this name.

        The trigger keeps a table writable if it loses its key. A mirror installs it itself if its role may do that.

        Raises:
            InvalidArgument: The name is not valid, or psycopg is not installed.
        """
        _check_usable(name)
        from magnetar.pipelines._mirror.database import LOCK_TIMEOUT_MS
        from magnetar.pipelines._mirror.run import SLOT_PREFIX
        from magnetar.pipelines._mirror.write_guard import create_statements

        return f"BEGIN;{create_statements(SLOT_PREFIX + name, LOCK_TIMEOUT_MS)};\nCOMMIT;"

    async def check(self) -> dict[str, str]:
        """Checks the server and the tables, and changes nothing.

        Returns:
            The topic of each table.

        Raises:
            MagnetarError: The server or a table cannot be mirrored.
        """
        from magnetar.pipelines._mirror.topics import StateTopic

        run = self._run
        with _database_errors():
            async with AsyncExitStack() as stack:
                database = await run.database(stack)
                found = await run.check(database)
                for one in found.values():
                    one.check_snapshot()
                tables = [one.table for one in found.values()]
                if run.selection.exclude_columns:
                    state = await StateTopic(run.client, run.state_topic).load()
                    stored = state.exclusions_in(await database.identity())
                    exclusions = await run.selection.exclusions(database, stored, tables)
                    run.report_once(run.selection.notices(exclusions, tables))
                if run.selection.tables:
                    await database.publish(tables, dry_run=True)
                    run.report_once(await database.guard_writes(dry_run=True))
                return {one.table.name: topic for topic, one in found.items()}

    async def run(self, *, wait: bool = True, resnapshot: bool = False) -> int:
        """Runs the mirror until it is cancelled. It resumes where the last run with its name stopped.

        While another instance of the mirror runs, this call waits to take over. During an outage, it keeps retrying.

        Args:
            wait: If false, the call returns once the topics have all transactions that were committed before the call.
            resnapshot: Whether to replace the slot, and to bring all topics up to date from a new snapshot.

        Returns:
            The number of messages that were published.

        Raises:
            MagnetarError: The mirror cannot continue. The message gives the cause and the remedy.
        """
        from magnetar.pipelines._mirror.cleanup import clean_up
        from magnetar.pipelines._mirror.run import Created

        if not self._run.selection.tables:
            raise InvalidArgument("a mirror needs at least one table")
        self._run.created = Created()
        try:
            return await self._run_sessions(wait=wait, resnapshot=resnapshot)
        except MagnetarError as error:
            if isinstance(error, ProducerFenced):
                self._run.created.topics.clear()  # They belong to the other mirror now.
            if self._run.has_connected:
                await clean_up(self._run)
            raise

    async def _run_sessions(self, *, wait: bool, resnapshot: bool) -> int:
        import psycopg

        from magnetar.pipelines._mirror.giving_way import GaveWay
        from magnetar.pipelines._mirror.session import InUse, MirrorSession, Restart

        run, shown, failed_at = self._run, "", None
        run.waits, run.resnapshots, run.stop_lsn, before = wait, resnapshot, None, run.counts.total()
        with _database_errors():
            while True:
                progress = run.confirmed_at, run.snapshots
                try:
                    async with AsyncExitStack() as stack:
                        await MirrorSession(run, stack).run()
                    return run.counts.total() - before
                except Restart:
                    problem = ""
                except GaveWay:
                    problem = ""
                    run.report("a migration was waiting for the mirror, which has released its locks and will resume")
                    await asyncio.sleep(RETRY_S)
                except InUse, psycopg.errors.ObjectInUse:
                    problem = "another instance of this mirror is running"
                except RetriableError as error:
                    problem = f"the cluster is unavailable: {error}"
                except TopicNotFound:  # The next session creates the topic, unless it is being restored.
                    problem = "a topic was deleted or is being restored"
                except psycopg.OperationalError as error:
                    if not run.has_started or not _is_outage(error.sqlstate):
                        raise
                    problem = f"PostgreSQL is unavailable: {one_line(error)}"
                if failed_at is None or not problem or progress != (run.confirmed_at, run.snapshots):
                    failed_at, shown = time.monotonic(), ""
                if not wait and time.monotonic() - failed_at > STANDBY_S:
                    raise RetriableError(problem)
                if problem not in ("", shown):
                    run.report(f"waiting, because {(shown := problem)}")
                await asyncio.sleep(RETRY_S if problem else RETRY_S / 10)

    async def delete(self, *, dry_run: bool = False) -> None:
        """Deletes the slot, the publication and the state of a stopped mirror. The topics of its tables stay.

        Args:
            dry_run: If true, nothing is changed.

        Raises:
            MagnetarError: The mirror is running or does not exist, or the database could not be changed.
        """
        from magnetar.pipelines._mirror.ended_topics import mark_ended
        from magnetar.pipelines._mirror.topics import StateTopic

        run = self._run
        with _database_errors():
            async with AsyncExitStack() as stack:
                database = await run.database(stack)
                slot = await database.slot()
                if not await database.try_lock() or (slot is not None and slot.is_active):
                    raise MagnetarError("the mirror is running: stop it first")
                if slot is not None and not slot.is_here:
                    raise InvalidArgument(f"the slot {run.slot} belongs to another database: check the address")
                state = await StateTopic(run.client, run.state_topic).load()
                if (owner := state.database) not in ("", await database.identity()):
                    raise InvalidArgument(
                        "the mirror belongs to another database: check the address, or delete the topic "
                        f"{run.state_topic} if that database no longer exists"
                    )
                if slot is None and not owner and not await database.has_publication():
                    raise InvalidArgument(
                        f"there is no such mirror: check the name and the address (name=`{run.name}`)"
                    )
                if dry_run:
                    return
                if slot is not None:
                    await database.drop_slot()
                for topic in state.tables:
                    await mark_ended(run.client, topic, f"the mirror {run.name} was deleted")
                with suppress(TopicNotFound):
                    await run.client.admin.topics.delete(run.state_topic)
                run.report_once(await database.drop_guard())
                await database.drop_publication()


def _check_usable(name: str) -> None:
    if not re.fullmatch(r"[a-z][a-z0-9_]{0,49}", name):
        raise InvalidArgument(
            "the name of a mirror must have 1 to 50 lowercase letters, digits or `_`, and begin with a letter"
        )
    if not find_spec("psycopg"):
        raise InvalidArgument(f"a mirror needs psycopg: run {install_command('postgres')}")


def _is_outage(sqlstate: str | None) -> bool:
    """Returns whether an error is a lost connection, a shutdown, a deadlock or a lack of connections."""
    return sqlstate is None or sqlstate.startswith(("08", "57", "40", "53300"))


@contextmanager
def _database_errors() -> Iterator[None]:
    import psycopg

    try:
        yield
    except ProducerFenced:
        raise ProducerFenced("another mirror with this name has taken over the topics: rename one of them") from None
    except sqlite3.OperationalError as error:
        raise MagnetarError(f"the temporary copy of a table failed: provide more space in TMPDIR ({error})") from None
    except psycopg.Error as error:
        text = ": ".join(filter(None, (error.diag.message_primary, error.diag.message_hint))) or one_line(error)
        raise MagnetarError(f"PostgreSQL: {text}") from None
