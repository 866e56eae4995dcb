"""Keeps a mirror that has failed from harming its database.

A slot makes PostgreSQL keep its log, so a failed first run removes what it has created. A publication makes PostgreSQL
reject the updates of a table that has lost its replica identity, so such a table leaves the publication.
"""

import asyncio
from contextlib import AsyncExitStack, suppress

import psycopg

from magnetar.client import MagnetarError
from magnetar.client._tooling.schemas import VALUE_SUFFIX
from magnetar.pipelines._mirror.database import Database
from magnetar.pipelines._mirror.run import MirrorRun
from magnetar.pipelines.sinks.messages import one_line

CLEANUP_S = 20.0
LOCK_RETRY_S = 0.05


async def clean_up(run: MirrorRun) -> None:
    """Does what it can after a failure, and reports what is left for the operator."""
    created = run.created
    try:
        async with asyncio.timeout(CLEANUP_S), AsyncExitStack() as stack:
            database = await run.database(stack)
            async for notice in database.unblock_writes():
                run.report(notice)
            if created.slot or created.publication or created.topics:
                await _undo(run, database)
    except (psycopg.Error, MagnetarError, TimeoutError) as error:
        if created.slot or created.publication:
            run.report(
                f"the slot or the publication {run.slot} could not be removed: unless you run the mirror again, run "
                f"`magnetar mirror delete` ({one_line(error) or 'timed out'})"
            )


async def _undo(run: MirrorRun, database: Database) -> None:
    # PostgreSQL releases the lock of the failed session a moment after its connection has closed.
    while not await database.try_lock():  # noqa: ASYNC110
        await asyncio.sleep(LOCK_RETRY_S)
    created, topics = run.created, run.client.admin.topics
    if created.slot and await database.slot() is not None:
        await database.drop_slot()
    if created.publication:
        await database.drop_publication()
    run.report_once(await database.drop_guard())
    created.slot = created.publication = False
    for name in created.topics:
        # A consumer may have read the rows of a table's topic. The next snapshot needs them to publish the differences.
        with suppress(MagnetarError):
            if name == run.state_topic or not (await topics.describe(name)).shards[0].end_offset:
                await topics.delete(name)
                await run.client.admin.schemas.delete(f"{name}{VALUE_SUFFIX}")
