"""A cache of cluster responses shared by all viewers. At most one request for each query is in flight at a time.

1. A response stays fresh for `every_s`, and for at least SHARE_MIN times as long as the cluster took to produce it, so
   that a query uses at most a fiftieth of a broker's time. Responses are also slow during an incident, when they matter
   most. For a page, that pause therefore ends after PAGE_PAUSE_S, or PAGE_SHARE_MIN times the duration if that is more.
2. A page waits at most PAGE_WAIT_S. It then shows the last response with its age, or says that there is none yet. If
   the last response took longer than that, the page does not wait for a new response.
"""

import asyncio
import logging
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar, cast

from magnetar.client import (
    Admin,
    BookieDescription,
    BrokerDescription,
    Client,
    MagnetarError,
    NotAuthorized,
    RetriableError,
    SubscriptionNotFound,
    TopicNotFound,
)
from magnetar.console.data.downloads import DOWNLOADS_AT_ONCE
from magnetar.console.data.outages import MetadataOutage, readable
from magnetar.runtime.waits import listening

EVERY_S = 2.0
PAGE_WAIT_S = 1.0
ASKED_AT_ONCE = 8
SEARCHES_AT_ONCE = 3
SHARE_MIN = 50
PAGE_SHARE_MIN = 4
PAGE_PAUSE_S = 15.0
OVERDUE_S = PAGE_PAUSE_S
"""A page shows the age of a response whose refresh is this late."""

LARGE_QUERY_S = 30.0
"""A query with at least this refresh interval counts as large, such as listing all topics.

The timeout of a large query is its refresh interval.
"""

SCAN_S = 30.0
"""The timeout of a query for which a broker reads the records of all topics. With 100,000 topics that takes seconds."""

SCAN_CHECKS_PER_TIMEOUT = 5
"""How often, within the usual timeout, a waiting scan checks that the cluster still responds."""

RETRY_S = 5.0
"""Delay before a failed query is retried."""

RESPONSES_MAX = 2_000
"""Maximum number of cached responses. The least recently used responses are evicted."""

log = logging.getLogger("magnetar.console.answers")

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Seen[T]:
    """The latest response to a query.

    Attributes:
        value: The response, or None if there is none yet or the caller may not see it.
        problem: Why the last request failed. Empty if it succeeded.
        age_s: The age of `value`.
        is_refused: Whether the cluster rejected the request for lack of a token or a permission.
        is_outage: Whether the last request failed because the cluster is unavailable.
        is_overdue: Whether `value` is older than its query's refresh interval allows.
        is_gone: Whether the topic or the subscription does not exist.
    """

    value: T | None
    problem: str = ""
    age_s: float = 0.0
    is_refused: bool = False
    is_outage: bool = field(default=False, compare=False)
    is_overdue: bool = field(default=False, compare=False)
    is_gone: bool = field(default=False, compare=False)


_used: ContextVar[list[Seen[Any]]] = ContextVar("used responses")


@contextmanager
def responses_used() -> Iterator[list[Seen[Any]]]:
    """Collects every response that a cache returns within the block, so that no page can hide a stale one."""
    used: list[Seen[Any]] = []
    with _used.set(used):
        yield used


class _Query:
    def __init__(self) -> None:
        self.value: Any = None
        self.problem = ""
        self.answered_at = self.due_at = self.page_due_at = self.took_s = 0.0
        self.task: asyncio.Task[None] | None = None
        self.is_outdated = self.is_refused = self.is_outage = self.is_gone = False


class QueryCache:
    """Caches the responses to cluster queries. It must be used and closed in a single event loop.

    Args:
        response_s: How long the cluster may take to respond to a query.
    """

    def __init__(self, response_s: float, now: Callable[[], float] = time.monotonic) -> None:
        self.response_s = response_s
        self._now = now
        self._queries: OrderedDict[Hashable, _Query] = OrderedDict()
        self._slots = asyncio.Semaphore(ASKED_AT_ONCE)
        self._metadata = MetadataOutage()

    async def get(
        self,
        key: Hashable,
        ask: Callable[[], Awaitable[T]],
        every_s: float = EVERY_S,
        *,
        limit_s: float = 0.0,
        for_page: bool = True,
    ) -> Seen[T]:
        """Returns the response for `key`, refreshing it if it is due. Cluster errors are returned, not raised.

        `limit_s` raises the timeout of this query.
        """
        query = self._queries.setdefault(key, _Query())
        self._queries.move_to_end(key)
        self._drop_oldest()
        if query.task is None and self._now() >= (query.page_due_at if for_page else query.due_at):
            query.task = asyncio.create_task(self._ask(query, ask, every_s, limit_s))
        if query.task is not None and (query.value is None or query.took_s < PAGE_WAIT_S):
            await asyncio.wait({query.task}, timeout=PAGE_WAIT_S)
        age_s = self._now() - query.answered_at if query.answered_at else 0.0
        is_overdue = age_s > every_s + OVERDUE_S
        value = cast("T | None", query.value)
        seen = Seen(value, query.problem, age_s, query.is_refused, query.is_outage, is_overdue, query.is_gone)
        _used.get([]).append(seen)
        return seen

    def renew(self) -> None:
        """Expires all responses after a change, including responses in flight, which may predate the change."""
        for query in self._queries.values():
            query.due_at, query.page_due_at, query.is_outdated = 0.0, 0.0, query.task is not None

    async def close(self) -> None:
        tasks = [query.task for query in self._queries.values() if query.task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _ask(self, query: _Query, ask: Callable[[], Awaitable[Any]], every_s: float, limit_s: float) -> None:
        limit_s = max(limit_s, self.response_s, every_s if every_s >= LARGE_QUERY_S else 0.0)
        is_outage = is_gone = False
        try:
            async with self._slots:
                began = self._now()
                try:
                    async with asyncio.timeout(limit_s):
                        with listening(lambda wait: self._metadata.observe(wait.cause, self._now())):
                            query.value = await ask()
                    query.problem, query.answered_at, query.is_refused = "", self._now(), False
                finally:
                    query.took_s = self._now() - began
        except (TimeoutError, RetriableError) as error:
            is_outage = True
            known = self._metadata.error(self._now())
            query.problem = known or readable(error) or f"the cluster did not respond within {limit_s:g} s"
        except NotAuthorized as error:
            query.value, query.answered_at, query.is_refused = None, 0.0, True
            query.problem = str(error)
        except (TopicNotFound, SubscriptionNotFound) as error:
            query.value, query.answered_at, query.problem, is_gone = None, 0.0, str(error), True
        except MagnetarError as error:
            query.problem = str(error)
        except Exception as error:
            log.exception("the console could not query the cluster")
            query.problem = f"internal error, please report it: {type(error).__name__}: {error}"
        finally:
            query.task, query.is_outage, query.is_gone = None, is_outage, is_gone
            pause_s = min(every_s, RETRY_S) if query.problem else max(every_s, SHARE_MIN * query.took_s)
            if query.is_outdated:
                pause_s = 0.0
            query.due_at, query.is_outdated = self._now() + pause_s, False
            query.page_due_at = self._now() + min(pause_s, max(every_s, PAGE_PAUSE_S, PAGE_SHARE_MIN * query.took_s))

    def _drop_oldest(self) -> None:
        while len(self._queries) > RESPONSES_MAX:
            key, query = next(iter(self._queries.items()))
            if query.task is not None:
                return
            del self._queries[key]


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """A client with its response cache, and the semaphores that limit concurrent searches and downloads.

    Attributes:
        scan_client: A client with a timeout of at least SCAN_S. If None, scans use `client`.
    """

    client: Client
    responses: QueryCache
    scan_client: Client | None = None
    searches: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SEARCHES_AT_ONCE))
    downloads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(DOWNLOADS_AT_ONCE))

    async def scan(
        self, key: Hashable, ask: Callable[[Admin], Awaitable[T]], every_s: float = EVERY_S, *, for_page: bool = True
    ) -> Seen[T]:
        """Like `QueryCache.get`, for a query whose duration grows with the number of topics."""
        if self.scan_client is None:
            return await self.responses.get(key, partial(ask, self.client.admin), every_s, for_page=for_page)
        patiently = partial(self._while_responding, partial(ask, self.scan_client.admin))
        return await self.responses.get(key, patiently, every_s, limit_s=SCAN_S, for_page=for_page)

    async def _while_responding(self, ask: Callable[[], Awaitable[T]]) -> T:
        """Returns the result of `ask`, unless a cheap request fails first, which shows that the cluster is down."""
        asking = asyncio.ensure_future(ask())
        try:
            while not (await asyncio.wait({asking}, timeout=self.responses.response_s / SCAN_CHECKS_PER_TIMEOUT))[0]:
                await self.client.admin.cluster.level()
            return asking.result()
        finally:
            asking.cancel()
            await asyncio.gather(asking, return_exceptions=True)

    async def brokers(self, *, for_page: bool = True) -> Seen[list[BrokerDescription]]:
        return await self.scan("brokers", lambda admin: admin.brokers.list(), for_page=for_page)

    async def bookies(self, *, for_page: bool = True) -> Seen[list[BookieDescription]]:
        return await self.scan("bookies", lambda admin: admin.bookies.list(), for_page=for_page)
