"""The reasons why a subscription receives no messages, as returned by `client.admin.subscriptions.explain`."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from magnetar.client.message import from_microseconds
from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class Cause:
    """One reason why messages are not delivered, aggregated over all shards.

    Attributes:
        code: A machine-readable code, such as `no-consumer`, `delayed` or `all-acknowledged`.
        text: A human-readable description.
        shard: The affected shard. None if there are several, or no particular shard.
        consumer: The affected consumer. None if there are several, or no particular consumer.
        messages: The number of affected messages.
        until: When the condition resolves itself. None if unknown.
        remedy: What you can do, including the command. Empty if the condition resolves itself.
        subscription: The affected subscription. None if the cause concerns the whole topic.
    """

    code: str
    text: str
    shard: int | None
    consumer: str | None
    messages: int
    until: datetime | None
    remedy: str
    subscription: str | None


def causes(found: Iterable[admin_pb2.Cause]) -> list[Cause]:
    return [
        Cause(
            one.code,
            one.text,
            one.shard_id or None,
            one.consumer or None,
            one.messages,
            from_microseconds(one.until_us) if one.until_us else None,
            one.remedy,
            one.subscription or None,
        )
        for one in found
    ]
