"""A cache of cluster responses shared by all viewers. At most one request for each query is in flight at a time.

1. A response stays fresh for `every_s`, and for at least SHARE_MIN times as long as the cluster took to produce it. The
   console therefore never uses more than a fiftieth of a broker's time, however many viewers there are.
2. A page waits at most PAGE_WAIT_S. It then shows the last response with its age, or says that there is none yet. If
   the last response took longer than that, the page does not wait for a new response.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, cast

from magnetar.client import Client, MagnetarError, NotAuthorized
from magnetar.console.data.downloads import DOWNLOADS_AT_ONCE

PAGE_WAIT_S = 1.0
ASKED_AT_ONCE = 8
SEARCHES_AT_ONCE = 3
SHARE_MIN = 50
PATIENT_S = 30.0
"""A query that is repeated this rarely is large, such as listing all topics, and may take as long as its interval."""

RETRY_S = 5.0
"""Delay before a failed query is retried."""

RESPONSES_MAX = 2_000
"""Maximum number of cached responses. The least recently used responses are evicted."""

log = logging.getLogger("magnetar.console.answers")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Seen(Generic[T]):
    """The latest response to a query.

    Attributes:
        value: The response, or None if there is none yet or the caller may not see it.
        problem: Why the last request failed. Empty if it succeeded.
        age_s: The age of `value`.
        is_refused: Whether the cluster rejected the request for lack of a token or a permission.
    """

    value: T | None
    problem: str = ""
    age_s: float = 0.0
    is_refused: bool = False


class _Question:
    def __init__(self) -> None:
        self.value: Any = None
        self.problem = ""
        self.answered_at = self.due_at = self.took_s = 0.0
        self.task: asyncio.Task[None] | None = None
        self.is_outdated = self.is_refused = False


class QueryCache:
    """Caches the responses to cluster queries. It must be used and closed in a single event loop.

    Args:
        response_s: How long the cluster may take to respond to a query.
    """

    def __init__(self, response_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self._response_s = response_s
        self._now = now
        self._questions: OrderedDict[Hashable, _Question] = OrderedDict()
        self._slots = asyncio.Semaphore(ASKED_AT_ONCE)

    async def get(self, key: Hashable, ask: Callable[[], Awaitable[T]], every_s: float = 2.0) -> Seen[T]:
        """Returns the response for `key`, refreshing it if it is due. Cluster errors are returned, not raised."""
        question = self._questions.setdefault(key, _Question())
        self._questions.move_to_end(key)
        self._drop_oldest()
        if question.task is None and self._now() >= question.due_at:
            question.task = asyncio.create_task(self._ask(question, ask, every_s))
        if question.task is not None and (question.value is None or question.took_s < PAGE_WAIT_S):
            await asyncio.wait({question.task}, timeout=PAGE_WAIT_S)
        age_s = self._now() - question.answered_at if question.answered_at else 0.0
        return Seen(cast("T | None", question.value), question.problem, age_s, question.is_refused)

    def renew(self) -> None:
        """Expires all responses after a change, including responses in flight, which may predate the change."""
        for question in self._questions.values():
            question.due_at, question.is_outdated = 0.0, question.task is not None

    async def close(self) -> None:
        tasks = [question.task for question in self._questions.values() if question.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _ask(self, question: _Question, ask: Callable[[], Awaitable[Any]], every_s: float) -> None:
        limit_s = max(self._response_s, every_s) if every_s >= PATIENT_S else self._response_s
        try:
            async with self._slots:
                began = self._now()
                try:
                    async with asyncio.timeout(limit_s):
                        question.value = await ask()
                    question.problem, question.answered_at, question.is_refused = "", self._now(), False
                finally:
                    question.took_s = self._now() - began
        except TimeoutError:
            question.problem = f"the cluster did not respond within {limit_s:g} s"
        except NotAuthorized as error:
            question.value, question.answered_at, question.is_refused = None, 0.0, True
            question.problem = str(error)
        except MagnetarError as error:
            question.problem = str(error)
        except Exception as error:
            log.exception("the console could not query the cluster")
            question.problem = f"internal error, please report it: {type(error).__name__}: {error}"
        finally:
            question.task = None
            pause_s = min(every_s, RETRY_S) if question.problem else max(every_s, SHARE_MIN * question.took_s)
            if question.is_outdated:
                pause_s = 0.0
            question.due_at, question.is_outdated = self._now() + pause_s, False

    def _drop_oldest(self) -> None:
        while len(self._questions) > RESPONSES_MAX:
            key, question = next(iter(self._questions.items()))
            if question.task is not None:
                return
            del self._questions[key]


@dataclass(frozen=True, slots=True)
class Asking:
    """A client with its response cache, and the semaphores that limit concurrent searches and downloads."""

    client: Client
    responses: QueryCache
    searches: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SEARCHES_AT_ONCE))
    downloads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(DOWNLOADS_AT_ONCE))
