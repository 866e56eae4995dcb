"""Why messages of a subscription are not delivered, as `client.admin.subscriptions.explain` returns it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from magnetar.client.message import from_microseconds
from magnetar.v1 import admin_pb2


@dataclass(frozen=True, slots=True)
class Cause:
    """One cause, for all shards together.

    code           for programs: `no-consumer`, `delayed`, `all-acknowledged` and others
    text           the same for people
    remedy         what you can do, with the command; empty if it passes by itself
    shard, consumer  None: it concerns several, or none in particular
    messages       that it concerns
    until          when it ends by itself; None: not known
    subscription   None: messages cannot be published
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
