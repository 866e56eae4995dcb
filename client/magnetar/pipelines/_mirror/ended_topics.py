"""Tells the readers of a topic that its mirror no longer writes to it.

A message would count as a row, so the mirror registers the topic's schema again with the keyword ENDED. If the table
returns, its definition becomes the newest schema again.
"""

import json
from collections.abc import Mapping
from contextlib import suppress

from magnetar.client import Client, NotAuthorized
from magnetar.client._tooling.schemas import newest_schema
from magnetar.pipelines._mirror.database import FoundTable
from magnetar.pipelines._mirror.run import MirrorRun
from magnetar.pipelines._mirror.tables import Table
from magnetar.pipelines._mirror.topics import register_newest
from magnetar.pipelines._model.evolution.mirrored import ENDED, TABLE


async def mark_left_topics(run: MirrorRun, former: Mapping[str, Table], current: Mapping[str, FoundTable]) -> None:
    """Marks the topics of a mirror that have no current table. Both mappings are by topic."""
    topics, names = {*former}, {one.table.oid: one.table.name for one in current.values()}
    with suppress(NotAuthorized):  # The state lacks the tables that left earlier, or while they needed a snapshot.
        listed = await run.client.admin.topics.list(run.namespace)
        topics |= {one for one in listed if one.startswith(run.selection.prefix)}
    for topic in sorted(topics - current.keys() - {run.state_topic}):
        name = names.get(former[topic].oid) if topic in former else None
        reason = f"its table was renamed to {name}" if name else "its table was dropped, renamed, skipped or excluded"
        await mark_ended(run.client, topic, reason)


async def mark_ended(client: Client, topic: str, reason: str) -> None:
    """Marks a topic, unless it is marked already or has never had a mirrored table."""
    with suppress(NotAuthorized):  # The grants may have been withdrawn together with the table.
        newest = await newest_schema(client, topic)
        schema = json.loads(newest[0].text) if newest is not None and newest[0].type == "JSON" else None
        if isinstance(schema, dict) and schema.get("sourceType") == TABLE and ENDED not in schema:
            await register_newest(client, topic, json.dumps({**schema, ENDED: reason}))
