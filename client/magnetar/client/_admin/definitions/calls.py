"""What planning, applying and exporting need of the admin API, and how they make many calls."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, TypeAlias, TypeVar

from magnetar.client._admin.access import KafkaAcl
from magnetar.client._admin.definitions.steps import Step
from magnetar.client._admin.results import TopicDescription
from magnetar.client._core.names import checked_name, checked_namespace
from magnetar.client.errors import MagnetarError
from magnetar.wire.names import SCHEDULE_SUBSCRIPTION, SCHEDULE_SUFFIX

CALLS_AT_ONCE = 16

AdminApi: TypeAlias = Any
"""`magnetar.client.Admin`, which cannot be imported here because it imports this package."""
OnProgress: TypeAlias = Callable[[int, int], None]

T = TypeVar("T")
R = TypeVar("R")


class Progress:
    """Counts finished work, and reports it together with the total."""

    def __init__(self, on_progress: OnProgress | None) -> None:
        self.total = self._done = 0
        self._on_progress = on_progress

    async def map(self, function: Callable[[T], Awaitable[R]], items: Collection[T]) -> list[R]:
        """Calls the function for CALLS_AT_ONCE items at a time. The first error cancels the rest, and is raised."""
        results: dict[int, R] = {}
        waiting = enumerate(items)

        async def work() -> None:
            for number, item in waiting:
                results[number] = await function(item)
                self._done += 1
                if self._on_progress is not None:
                    self._on_progress(self._done, self.total)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(CALLS_AT_ONCE, len(items))):
                    group.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return [results[number] for number in range(len(items))]


@contextmanager
def about(entry: str) -> Iterator[None]:
    """Puts the name of an entry in front of the message of an error."""
    try:
        yield
    except MagnetarError as error:
        named = error.again()
        named.args = (f"{entry}: {error}",)
        raise named from None


async def call(admin: AdminApi, step: Step, **more: Any) -> Any:
    if step.method.endswith(".policy"):
        more["allow_drop"] = True  # The plan as a whole needs the confirmation.
    with about(step.entry):
        return await attrgetter(step.method)(admin)(*step.arguments, **step.keywords, **more)


def checked_prefix(prefix: str) -> str:
    """Validates `tenant`, `tenant/namespace` or "*", which becomes "". Raises InvalidArgument."""
    if prefix == "*":
        return ""
    return checked_namespace(prefix) if "/" in prefix else checked_name("tenant", prefix)


def is_under(prefix: str, topics: str) -> bool:
    """Returns whether a topic, or every topic of a pattern, is in the tenant or namespace. "" contains all."""
    return not prefix or topics.startswith(f"{prefix}/")


def is_acl_under(prefix: str, acl: KafkaAcl) -> bool:
    """Like `is_under`. An ACL on the cluster belongs to no tenant."""
    return is_under(prefix, "*/*/*" if acl.resource == "cluster" else f"{acl.namespace}/*")


def is_schedule(topic: TopicDescription) -> bool:
    """Returns whether the topic holds scheduled messages, to which no retention applies."""
    return topic.topic.endswith(SCHEDULE_SUFFIX) and topic.subscriptions == (SCHEDULE_SUBSCRIPTION,)


def open_shards(topic: TopicDescription) -> int:
    return sum(shard.state == "OPEN" for shard in topic.shards)
