"""Warns of changes that let topics delete stored messages, by the rules with which `magnetar apply` asks."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note

if TYPE_CHECKING:
    from magnetar.client import Client, PolicyDescription, Position
    from magnetar.wire.filters import Filter


async def warn_of_first_subscription(client: Client, topic: str, start: Position, where: Filter) -> None:
    """Warns if a subscription that is about to be created ends the retention of the messages that it skips."""
    from magnetar.client import EARLIEST, MagnetarError
    from magnetar.client._admin.definitions.keys import drops_once_subscribed, values_of
    from magnetar.client._admin.definitions.planner import has_messages

    if start == EARLIEST and not where:
        return
    with suppress(MagnetarError):  # The command may work without these calls, for example on an older broker.
        found = await client.admin.topics.describe(topic, open_only=True)
        if found.subscriptions or not has_messages(found):
            return
        if drops_once_subscribed(values_of(await client.admin.topics.policy(topic))):
            note(
                f"warning: {topic} can delete the messages that its first subscription skips, within seconds; "
                f"`magnetar topics policy {topic} --retention 7d` keeps those that it still has"
            )


async def warn_of_policy(
    client: Client, scope: str, name: str, before: PolicyDescription, after: PolicyDescription
) -> None:
    """Warns if the new policy of a "topic", a "namespace" or the "cluster" keeps less than the old one."""
    from magnetar.client import MagnetarError
    from magnetar.client._admin.definitions.keys import dropping_keys, values_of
    from magnetar.client._admin.definitions.planner import PARTITIONS_RETENTION, has_messages

    old = values_of(before)
    if scope != "topic" and before.sources["retention"] == "default" != after.sources["retention"]:
        old["retention"] = PARTITIONS_RETENTION  # The new value also replaces the default of topics with partitions.
    keys = dropping_keys(old, values_of(after))
    if not keys:
        return
    with suppress(MagnetarError):  # The change has succeeded. If its topics are unknown, they may have messages.
        if scope == "topic" and not has_messages(await client.admin.topics.describe(name, open_only=True)):
            return
        if scope == "namespace" and not await client.admin.topics.list(name):
            return
    topics = name if scope == "topic" else "the topics that inherit it"
    note(f"warning: the change of {' and '.join(keys).replace('_', '-')} can drop messages of {topics}")
