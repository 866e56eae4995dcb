"""Warns of changes that let topics delete stored messages, by the rules with which `magnetar apply` asks."""

from contextlib import suppress
from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note

if TYPE_CHECKING:
    from magnetar.client import Client, Position
    from magnetar.wire.filters import Filter


async def warn_of_first_subscription(client: Client, topic: str, start: Position, where: Filter) -> bool:
    """Warns, and returns true, if a subscription that is about to be created lets the messages that it skips go."""
    from magnetar.client import EARLIEST, MagnetarError
    from magnetar.client._tooling.admin import drops_once_subscribed, has_messages, policy_values

    if start == EARLIEST and not where:
        return False
    with suppress(MagnetarError):  # The command may work without these calls.
        found = await client.admin.topics.describe(topic, open_only=True)
        if found.subscriptions or not has_messages(found):
            return False
        if drops_once_subscribed(policy_values(await client.admin.topics.policy(topic))):
            note(
                f"warning: {topic} can delete the messages that its first subscription skips, within seconds; "
                f"`magnetar topics policy {topic} --retention 7d` keeps those that it still has"
            )
            return True
    return False
