"""Prints on stderr what a command is waiting for. Each cause is printed once, however many shards it affects."""

import asyncio
import re
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from magnetar.cli.framework.output import note, printable
from magnetar.runtime.waits import REPORT_AFTER_S, Wait, listening

if TYPE_CHECKING:
    from magnetar.client import Client

REPEAT_S = 60.0
NOTES_MAX = 5
"""The maximum number of lines within REPEAT_S."""
DESCRIBE_S = 1.0
DESCRIBE_PAUSE_S = 3.0
READ_CHECK_S_MAX = 15.0

_FACTS = re.compile(r"\w+=`[^`]*`")


class WaitNotes:
    """A listener that prints waits."""

    def __init__(self) -> None:
        self._printed_at: dict[str, float] = {}

    def __call__(self, wait: Wait) -> None:
        now, key = time.monotonic(), _FACTS.sub("", wait.cause)
        recent = self._printed_at = {key: at for key, at in self._printed_at.items() if now - at < REPEAT_S}
        if key not in recent and len(recent) < (NOTES_MAX if wait.cause else 1):
            recent[key] = now
            note(printable(f"still waiting for {wait.subject}" + (f": {wait.cause}" if wait.cause else "")))


@asynccontextmanager
async def explaining_waits(client: Client) -> AsyncIterator[None]:
    """Prints the waits in the block. For a wait for a shard, it asks the cluster what blocks the shard."""
    from magnetar.client import MagnetarError

    show = WaitNotes()
    asking: set[asyncio.Task[None]] = set()

    async def explain(wait: Wait) -> None:
        with suppress(MagnetarError, TimeoutError), listening(None):
            async with asyncio.timeout(DESCRIBE_S):
                topic = await client.admin.topics.describe(wait.topic, open_only=True)
            wait = wait._replace(cause=next(filter(None, (one.stalled_because for one in topic.shards)), wait.cause))
        show(wait)
        await asyncio.sleep(DESCRIBE_PAUSE_S)

    def listen(wait: Wait) -> None:
        if not wait.topic:
            show(wait)
        elif not asking:
            asking.add(task := asyncio.create_task(explain(wait)))
            task.add_done_callback(asking.discard)

    try:
        with listening(listen):
            yield
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


@asynccontextmanager
async def explaining_reads(client: Client, topic: str, subscription: str | None = None) -> AsyncIterator[None]:
    """Prints why a broker cannot read the topic's messages. To a client, that looks like a topic without traffic."""
    from magnetar.client import MagnetarError

    async def check() -> None:
        show, pause_s = WaitNotes(), REPORT_AFTER_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(1.2 * pause_s, READ_CHECK_S_MAX)
            with suppress(MagnetarError), listening(None):
                for cause in await client.admin.subscriptions.explain(topic, subscription, open_only=True):
                    if (cause.code, cause.subscription) == ("read-failed", subscription):
                        show(Wait(f"topic {topic}", cause.text))

    checking = asyncio.create_task(check())
    try:
        yield
    finally:
        checking.cancel()
        await asyncio.wait([checking])
