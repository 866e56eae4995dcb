"""The cluster is asked once for all who look."""

import asyncio

import pytest

from magnetar.client import Admin, Client, ClusterUnavailable, TopicNotFound
from magnetar.console.data import query_cache as module
from magnetar.console.data.query_cache import RESPONSES_MAX, RETRY_S, SHARE_MIN, ClusterAccess, QueryCache, Seen
from magnetar.runtime.waits import Wait, report
from testing.clock import Clock


class Question:
    """Counts how often it is asked, and answers with that number when it may."""

    def __init__(self) -> None:
        self.asked = 0
        self.may_response = asyncio.Event()
        self.may_response.set()
        self.error: Exception | None = None

    async def __call__(self) -> int:
        self.asked += 1
        await self.may_response.wait()
        if self.error is not None:
            raise self.error
        return self.asked


async def test_an_answer_serves_all_until_it_is_due_again() -> None:
    query, clock = Question(), Clock(100.0, 0.0)
    responses = QueryCache(5.0, clock)
    assert await asyncio.gather(*(responses.get("q", query) for _ in range(100))) == [Seen(1)] * 100
    clock.now += 1.9
    assert await responses.get("q", query) == Seen(1, age_s=pytest.approx(1.9))
    clock.now += 0.2
    assert await responses.get("q", query) == Seen(2)


async def test_a_slow_cluster_is_asked_less_often_and_no_page_waits_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE_WAIT_S", 0.01)
    query, clock = Question(), Clock(100.0, 0.0)
    query.may_response.clear()
    responses = QueryCache(60.0, clock)
    assert await responses.get("q", query) == Seen(None)
    clock.now += 1.0
    assert await responses.get("q", query) == Seen(None)
    monkeypatch.setattr(module, "PAGE_WAIT_S", 30.0)
    query.may_response.set()
    assert await responses.get("q", query) == Seen(1)
    clock.now += SHARE_MIN - 0.1
    assert (await responses.get("q", query, for_page=False)).value == 1
    clock.now += 0.2
    assert (await responses.get("q", query, for_page=False)).value == 2


async def test_a_response_that_waited_for_a_hung_server_does_not_freeze_a_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAGE_WAIT_S", 30.0)
    query, clock = Question(), Clock(100.0, 0.0)

    async def slow() -> int:
        clock.now += 5.0
        return await query()

    responses, seen = QueryCache(60.0, clock), []
    for _ in range(3):
        seen.append(await responses.get("q", slow))
        clock.now += 18.0
    assert [(one.value, one.is_overdue) for one in seen] == [(1, False), (1, True), (2, False)]


async def test_a_recent_error_of_the_metadata_store_explains_other_timeouts() -> None:
    async def retrying() -> None:
        report(5.0, lambda: Wait("the cluster", "the metadata store does not respond"))
        raise TimeoutError

    query, clock = Question(), Clock(100.0, 0.0)
    query.error, responses = ClusterUnavailable("no response"), QueryCache(60.0, clock)
    await responses.get("scan", retrying)
    assert (await responses.get("q", query)).problem == "the metadata store does not respond"
    clock.now += 60.0
    assert (await responses.get("q", query)).problem == "no response"


async def test_an_error_leaves_the_last_answer_unless_its_subject_is_gone() -> None:
    query, clock = Question(), Clock(100.0, 0.0)
    responses = QueryCache(5.0, clock)
    await responses.get("q", query)
    query.error = ClusterUnavailable("no response")
    clock.now += 3.0
    assert await responses.get("q", query) == Seen(1, "no response", 3.0)
    query.error = TopicNotFound("the topic does not exist")
    clock.now += 3.0
    assert await responses.get("q", query) == Seen(None, "the topic does not exist")
    query.error = None
    clock.now += RETRY_S
    assert await responses.get("q", query, every_s=30.0) == Seen(4), "names of topics are not missing for 30 s"
    silent = Question()
    silent.may_response.clear()
    assert (await QueryCache(0.01).get("q", silent)).problem == "the cluster did not respond within 0.01 s"


async def test_memory_is_bounded() -> None:
    query = Question()
    responses = QueryCache(5.0)
    for key in range(RESPONSES_MAX + 10):
        await responses.get(key, query)
    assert len(responses._queries) == RESPONSES_MAX


async def test_what_is_asked_rarely_may_take_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """The names of 10,000 topics are not there within a moment, when a cluster is busy."""
    monkeypatch.setattr(module, "LARGE_QUERY_S", 0.3)
    monkeypatch.setattr(module, "PAGE_WAIT_S", 30.0)
    silent = Question()
    silent.may_response.clear()
    assert (await QueryCache(0.01).get("q", silent, every_s=0.3)).problem == "the cluster did not respond within 0.3 s"


async def test_no_page_waits_again_for_what_took_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else each look at a cluster with 10,000 topics would take a second."""
    monkeypatch.setattr(module, "PAGE_WAIT_S", 30.0)
    query, clock = Question(), Clock(100.0, 0.0)

    async def slow() -> int:
        clock.now += 31.0
        return await query()

    responses = QueryCache(60.0, clock)
    assert (await responses.get("q", slow)).value == 1
    query.may_response.clear()
    clock.now += 31.0 * SHARE_MIN
    async with asyncio.timeout(20.0):
        assert (await responses.get("q", slow)).value == 1
    await responses.close()


@pytest.mark.parametrize(("is_down", "seen"), [(False, Seen("all records")), (True, Seen(None, "no broker responds"))])
async def test_a_scan_may_outlast_the_timeout_as_long_as_the_cluster_responds(
    client: Client, monkeypatch: pytest.MonkeyPatch, is_down: bool, seen: Seen[str]
) -> None:
    monkeypatch.setattr(module, "PAGE_WAIT_S", 30.0)
    checks, has_outlasted = [], asyncio.Event()

    async def check() -> None:
        checks.append(None)
        if len(checks) > 2 * module.SCAN_CHECKS_PER_TIMEOUT:
            if is_down:
                raise ClusterUnavailable("no broker responds")
            has_outlasted.set()

    async def read_all(_admin: Admin) -> str:
        await has_outlasted.wait()
        return "all records"

    monkeypatch.setattr(client.admin.cluster, "level", check)
    access = ClusterAccess(client, QueryCache(0.01, Clock(100.0, 0.0)), client)
    assert await access.scan("q", read_all) == seen
